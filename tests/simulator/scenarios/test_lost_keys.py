"""Each recipe after the loss of one of its keys, as the salvage of a corrupt state can cause."""

import asyncio

import pytest

from kvorum import DeadlineExceeded, QueueCounts
from kvorum._recipes.queues.inspection import LISTED_PAGE_JOBS
from kvorum_proto.wire.job_failure import PAYLOAD_LOST, STATE_LOST
from kvorum_proto.wire.queue_keys import digits_of
from tests.simulator.scenarios.process_cluster import run_client
from tests.simulator.scenarios.queues.steps import consume, fail

JOB_KEYS = {
    "waiting": ["payload", "job", "deliveries"],
    "delayed": ["payload", "delayed", "later", "deliveries"],
    "failed": ["payload", "failed", "deliveries"],
}
LOSSES = [(state, kind) for state, kinds in JOB_KEYS.items() for kind in kinds]
OPTIONS = {
    "waiting": {"retry_delay": 0},
    "delayed": {"retry_delay": 5},
    "failed": {"deliveries_max": 1},
}


async def keys_under(kv, prefix):
    return [item.key async for item in kv.scan(prefix=prefix)]


async def lose(kv, queue, kind, job_id):
    """Delete the job's key under the prefix `kind` of `Keys`."""
    prefix = getattr(queue._keys, kind)
    (key,) = [key for key in await keys_under(kv, prefix) if key.endswith(digits_of(job_id))]
    key = prefix + key.removeprefix(prefix)
    # After the delete of a single payload, the node would delete the job's other keys.
    await kv.delete_range(key, key + b"\0")


async def job_without(kv, state, kind):
    """Return a queue, and the id of its only job, which is in `state` and has lost a key."""
    queue = kv.queue("q", **OPTIONS[state])
    job_id = await queue.put("job")
    await fail(queue)
    assert (await queue.job(job_id)).state == state
    await lose(kv, queue, kind, job_id)
    return kv.queue("q"), job_id


async def drain(queue):
    values = []
    while True:
        try:
            values.append(await consume(queue, timeout=8))
        except DeadlineExceeded:
            return values


@pytest.mark.parametrize(("state", "kind"), LOSSES)
def test_job_with_a_lost_key_is_listed_and_can_be_retried(state, kind):
    async def program(kv):
        queue, job_id = await job_without(kv, state, kind)
        (listed,) = [job async for job in queue.jobs()]
        assert listed == await queue.job(job_id)
        if kind == "payload":
            assert (listed.state, listed.value, listed.error) == (state, b"", PAYLOAD_LOST)
        elif kind in ("job", "delayed", "failed"):
            assert (listed.state, listed.value, listed.error) == ("failed", b"job", STATE_LOST)
        else:
            assert (listed.state, listed.value) == (state, b"job")
        await queue.put("next")
        await queue.retry(job_id)
        assert await drain(queue) == ([b"next"] if kind == "payload" else [b"job", b"next"])
        # After the loss of "delayed", the key under `later/` brings the finished job's id back.
        errors = [PAYLOAD_LOST] if kind in ("payload", "delayed") else []
        assert [job.error async for job in queue.jobs("failed")] == errors
        assert await queue.size() == 0

    run_client(program, partitions=1)


@pytest.mark.parametrize(("state", "kind"), LOSSES)
def test_job_with_a_lost_key_is_deleted_by_clear(state, kind):
    async def program(kv):
        queue, job_id = await job_without(kv, state, kind)
        assert await queue.clear() == 1
        assert not await queue.remove(job_id)
        assert await queue.retry(job_id) == 0
        left = await keys_under(kv, kv._recipes.prefix_of("queue", "q"))
        assert left == (await keys_under(kv, queue._keys.later) if kind == "delayed" else [])

    run_client(program, partitions=1)


def test_concurrent_consumers_fail_exactly_the_jobs_without_payloads():
    async def program(kv):
        queue = kv.queue("q")
        ids = await queue.put_many(map(str, range(6)))
        for job_id in ids[1:4]:
            await lose(kv, queue, "payload", job_id)
        values = await asyncio.gather(
            *(consume(kv.queue("q", retry_delay=0), timeout=5) for _ in range(3))
        )
        assert sorted(values) == [b"0", b"4", b"5"]
        failed = [(job.id, job.deliveries) async for job in queue.jobs("failed")]
        assert failed == [(job_id, 0) for job_id in ids[1:4]]
        assert await queue.counts() == QueueCounts(0, 0, 0, 3, 0)

    run_client(program, partitions=1)


def test_listing_with_lost_keys_on_several_pages_has_each_job_once():
    async def program(kv):
        queue = kv.queue("q")
        ids = await queue.put_many(["job"] * (2 * LISTED_PAGE_JOBS + 3))
        for position, job_id in enumerate(ids):
            await lose(kv, queue, "job" if position % 3 else "payload", job_id)
        assert [job.id async for job in queue.jobs()] == ids

    run_client(program, partitions=1)


async def lose_only_key(kv, kind):
    prefix = kv._recipes.prefix_of(kind, "name")
    (key,) = await keys_under(kv, prefix)
    await kv.delete(prefix + key.removeprefix(prefix))


HOLDERS = {
    "lock": lambda kv: kv.lock("name"),
    "semaphore": lambda kv: kv.semaphore("name", permits=1).permit(),
    "read_write_lock": lambda kv: kv.read_write_lock("name").write(),
    "election": lambda kv: kv.election("name").campaign("value"),
    "party": lambda kv: kv.party("name").join("value"),
    "double_barrier": lambda kv: kv.double_barrier("name", parties=1),
}


@pytest.mark.parametrize("kind", HOLDERS)
def test_object_whose_holder_lost_its_key_admits_the_next_client(kind):
    async def program(kv):
        async def enter():
            async with HOLDERS[kind](kv):
                assert len(await keys_under(kv, kv._recipes.prefix_of(kind, "name"))) == 1

        await asyncio.create_task(HOLDERS[kind](kv).__aenter__())
        await lose_only_key(kv, kind)
        await asyncio.wait_for(enter(), 1)

    run_client(program, partitions=1)


def test_barrier_without_its_key_is_open():
    async def program(kv):
        await kv.barrier("name").close()
        await lose_only_key(kv, "barrier")
        await kv.barrier("name").wait(timeout=1)

    run_client(program, partitions=1)


@pytest.mark.parametrize("mode", ["atomic", "optimistic", "pessimistic", "striped"])
def test_counter_without_its_key_restarts_at_zero(mode):
    async def program(kv):
        counter = kv.counter("name", mode=mode)
        await counter.add(5)
        (key,) = await keys_under(kv, "name")
        await kv.delete(key)
        await counter.add(2)
        assert await counter.get() == 2

    run_client(program, partitions=1)
