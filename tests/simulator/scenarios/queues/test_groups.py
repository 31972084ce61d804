"""Groups of jobs, and the pause."""

import asyncio
from contextlib import suppress

import pytest

from kvorum import (
    DeadlineExceeded,
    InvalidRequest,
    LeaseLost,
    LimitExceeded,
    QueueCounts,
    unfenced,
)
from tests.simulator.scenarios.process_cluster import run_client
from tests.simulator.scenarios.queues.steps import consume, fail, now, states


async def is_idle(queue):
    try:
        await consume(queue, timeout=0.5)
    except DeadlineExceeded:
        return True
    return False


def test_group_waits_for_a_retry_while_other_jobs_proceed():
    async def program(kv):
        queue = kv.queue("q", retry_delay=5)
        await queue.put_many(["a1", "a2"], group="a")
        await queue.put("ab", group="ab")
        await queue.put("plain")
        assert await fail(queue) == b"a1"
        assert await queue.counts() == QueueCounts(2, 0, 1, 0, 0, blocked=1)
        assert [await consume(queue) for _ in range(4)] == [b"ab", b"plain", b"a1", b"a2"]
        assert await kv.queues() == ()

    run_client(program)


@pytest.mark.parametrize("repair", ["retry", "remove"])
def test_failed_job_halts_its_group_until_it_is_repaired(repair):
    async def program(kv):
        queue = kv.queue("q", deliveries_max=1)
        first, second = await queue.put_many(["first", "second"], group="g")
        await fail(queue)
        assert await queue.counts() == QueueCounts(0, 0, 0, 1, 0, blocked=1, halted=1)
        assert await queue.retry(second) == 0
        assert await is_idle(queue)
        await getattr(queue, repair)(first)
        assert (await queue.counts()).halted == 0
        if repair == "retry":
            assert await consume(queue) == b"first"
        assert await consume(queue) == b"second"

    run_client(program)


@pytest.mark.parametrize(
    ("state", "left"),
    [
        ("waiting", [(b"delayed", "delayed", 0), (b"next", "waiting", 0)]),
        ("delayed", [(b"first", "waiting", 0), (b"next", "blocked", 0)]),
        ("blocked", [(b"delayed", "delayed", 0), (b"first", "waiting", 0)]),
        (None, []),
    ],
)
def test_clear_deletes_only_the_jobs_that_were_in_the_state(state, left):
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("delayed", delay=60)
        await queue.put("first", group="g")
        if state == "waiting":  # the successor is on a later page
            await queue.put_many(["plain"] * 600)
        await queue.put("next", group="g")
        await queue.clear(state)
        assert await states(queue) == left

    run_client(program)


def test_jobs_show_their_group_and_key():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("plain")
        async with kv.transaction() as t:
            t.enqueue(queue, "replaced", key="k")
            t.enqueue(queue, "first", group="g\0/", key="k")
            t.enqueue(queue, "next", group="g\0/")
        expected = [(None, None), (b"g\0/", b"k"), (b"g\0/", None)]
        assert [(job.group, job.key) async for job in queue.jobs()] == expected
        assert [job.value async for job in queue.jobs("blocked")] == [b"next"]
        for names in expected:
            async with queue.take() as job:
                assert (job.group, job.key) == names

    run_client(program)


def test_clear_starts_no_job_of_a_halted_group():
    async def program(kv):
        queue = kv.queue("q", deliveries_max=1)
        await queue.put_many(map(str, range(700)), group="g")
        await fail(queue)
        waiting = asyncio.create_task(is_idle(queue))
        assert await queue.clear() == 700
        assert await waiting

    run_client(program)


@pytest.mark.parametrize(
    ("options", "is_fenced"),
    [
        ({}, False),
        ({"group": "g"}, True),
        ({"key": "k"}, True),
        ({"key": "k", "remember": 9}, False),
    ],
)
def test_only_an_exclusive_job_fences_its_block(options, is_fenced):
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("job", **options)
        with suppress(LeaseLost):
            async with queue.take() as job:
                await queue.remove(job.id)
                with unfenced():
                    await kv.put("sent", "")
                await kv.put("stale", "")
        await kv.put("behind", "")
        written = {item.key async for item in kv.scan()}
        assert written == {b"sent", b"behind"} | (set() if is_fenced else {b"stale"})

    run_client(program)


@pytest.mark.parametrize("protocol", ["2pc", "3pc"])
def test_commit_of_a_finish_ends_the_fence_of_a_grouped_job(protocol):
    async def program(kv):
        async def write(delay):
            await asyncio.sleep(delay)
            await kv.increment(f"n/{delay}")

        queue = kv.queue("q")
        await queue.put_many(["first", "second"], group="g")
        async with queue.take() as job:
            writes = asyncio.gather(*(write(step * 0.0005) for step in range(30)))
            async with kv.transaction(protocol=protocol) as t:
                t.finish(job)
                t.enqueue(queue, "third", group="g")
                for number in range(8):
                    t.increment(f"done/{number}")
            await kv.put("after", "")
            await writes
        assert [item.value async for item in kv.scan(prefix="n/")] == [b"1"] * 30
        assert [await consume(queue, timeout=0) for _ in range(2)] == [b"second", b"third"]

    run_client(program)


def test_paused_queue_accepts_jobs_and_resumes_its_waiting_consumer():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("running")
        async with queue.take():
            await queue.pause()
            await queue.put("later")
        assert await queue.counts() == QueueCounts(1, 0, 0, 0, 0, paused=True)
        assert await is_idle(queue)
        waiting = asyncio.create_task(consume(queue))
        await asyncio.sleep(5)
        started = now()
        await queue.resume()
        assert await waiting == b"later"
        assert now() - started < 0.1

    run_client(program)


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"group": ""}, InvalidRequest, "pass None"),
        ({"key": "k" * 1025}, LimitExceeded, "limit is 1024"),
        ({"group": "g", "delay": 1}, InvalidRequest, "cannot have a delay"),
        ({"remember": 5}, InvalidRequest, "give a key"),
        ({"key": "k", "remember": 0}, InvalidRequest, "above 0"),
        ({"group": 7}, TypeError, "group must be"),
    ],
)
def test_invalid_options_add_no_job(options, error, message):
    async def program(kv):
        queue = kv.queue("q")
        with pytest.raises(error, match=message):
            await queue.put("job", **options)
        async with kv.transaction() as t:
            with pytest.raises(error, match=message):
                t.enqueue(queue, "job", **options)
        assert await queue.size() == 0

    run_client(program, partitions=1)
