"""Queues stay usable while a transaction stalls in its commit."""

import asyncio
from functools import partial

import pytest

from kvorum import (
    DeadlineExceeded,
    Locked,
    QueueCounts,
)
from kvorum._core.results import DECIDED, PREPARED
from kvorum._io.transaction_ids import new_identity
from kvorum._kv.jobs import Completion
from kvorum_proto.command_pb2 import CommandBatch, Decide, JobOptions, Prepare
from kvorum_proto.wire.queue_keys import job_put
from tests.simulator.scenarios.process_cluster import run_client
from tests.simulator.scenarios.queues.steps import consume, now


async def prepare(kv, queue, writes, *, shares_appends):
    """Prepare `writes` in the partition of `queue`, and return a function that commits them."""
    caller = kv._caller
    group = (await caller.table("put", None)).group_of(queue._keys.job)
    primary = group % 4 + 1
    identity = await new_identity(caller, primary, now() + 20)
    part = {"writes": writes, "shares_appends": shares_appends}
    batch = CommandBatch(submissions=[{"prepare": Prepare(transaction=identity, part=part)}])
    await caller.command_on(queue._keys.job, batch, PREPARED, None)

    async def commit():
        decide = Decide(transaction=identity, commit=True, participants=[group])
        batch = CommandBatch(submissions=[{"decide": decide}])
        await caller.command(caller.dispatcher.route(primary), batch, DECIDED, None)

    return commit


async def prepare_append(kv, queue, value, *, shares_appends, **options):
    put = job_put(queue._keys.prefix, value, JobOptions(**options))
    return await prepare(kv, queue, [{"put": put}], shares_appends=shares_appends)


def test_stalled_append_blocks_neither_producers_nor_consumers_but_the_size():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("older")
        commit = await prepare_append(kv, queue, b"stalled", shares_appends=True)
        started = now()
        await queue.put("newer")
        async with kv.transaction() as t:
            for name in ("a", "b", "c", "q"):
                t.enqueue(kv.queue(name), "enqueued")
        taken = [await consume(queue, timeout=0) for _ in range(3)]
        assert taken == [b"older", b"newer", b"enqueued"]
        assert await queue.clear() == 0
        assert await queue.counts() == QueueCounts(0, 0, 0, 0, 0)
        assert now() - started < 1
        with pytest.raises((DeadlineExceeded, Locked)):
            await queue.size(timeout=1)
        waiting = asyncio.create_task(consume(queue, timeout=0))
        await asyncio.sleep(2)
        await commit()
        assert await waiting == b"stalled"

    run_client(program)


@pytest.mark.parametrize(("name", "values"), [("group", [b"first", b"next"]), ("key", [b"next"])])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_later_job_does_not_overtake_a_stalled_append(name, values, in_transaction):
    async def program(kv):
        async def add():
            if in_transaction:
                async with kv.transaction() as t:
                    t.enqueue(queue, "next", **{name: "n"})
            else:
                await queue.put("next", **{name: "n"})

        queue = kv.queue("q")
        commit = await prepare_append(kv, queue, b"first", shares_appends=True, **{name: b"n"})
        await queue.put("unrelated", timeout=0.5, **{name: "other"})
        assert await consume(queue) == b"unrelated"
        adding = asyncio.create_task(add())
        await asyncio.sleep(1)
        await commit()
        await adding
        assert [job.value async for job in queue.jobs()] == values

    run_client(program)


def test_equal_put_with_a_key_does_not_wait_for_a_stalled_append():
    async def program(kv):
        queue = kv.queue("q")
        commit = await prepare_append(kv, queue, b"7", shares_appends=True, key=b"k")
        await queue.put("7", key="k", timeout=0.5)
        await commit()
        assert await queue.size() == 1

    run_client(program)


@pytest.mark.parametrize("queues", [1, 4])
def test_concurrent_transactions_all_enqueue_into_one_group(queues):
    async def program(kv):
        async def fill(t, number):
            await t.get(f"order/{number}")
            t.put(f"order/{number}", "")
            for queue in targets:
                t.enqueue(queue, str(number), group="g")

        targets = [kv.queue(f"q{number}") for number in range(queues)]
        await asyncio.gather(*(kv.run_transaction(partial(fill, number=n)) for n in range(60)))
        assert [await queue.size() for queue in targets] == [60] * queues

    run_client(program)


@pytest.mark.parametrize("commits", [True, False])
def test_join_waits_for_a_stalled_append(commits):
    async def program(kv):
        queue = kv.queue("q")
        commit = await prepare_append(kv, queue, b"stalled", shares_appends=True)
        joining = asyncio.create_task(queue.join())
        await asyncio.sleep(2)
        assert not joining.done()
        if commits:
            await commit()
            await consume(queue)
        await asyncio.wait_for(joining, 0.1 if commits else 25)

    run_client(program)


def test_append_of_an_older_client_blocks_producers_but_not_consumers():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("older")
        await prepare_append(kv, queue, b"stalled", shares_appends=False)
        assert await consume(queue, timeout=0) == b"older"
        with pytest.raises((DeadlineExceeded, Locked)):
            await queue.put("newer", timeout=1)
        with pytest.raises(DeadlineExceeded, match="no job arrived"):
            await consume(queue, timeout=1)

    run_client(program)


def test_stalled_finish_blocks_neither_other_consumers_nor_inspection():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put_many(["stalled", "next"])
        async with queue.take() as job:
            completion: Completion = job._taken.completion
            deletes = [{"delete": {"key": job.fence._key, "finishes_job": True}}]
            commit = await prepare(kv, queue, deletes, shares_appends=False)
            started = now()
            assert await consume(queue) == b"next"
            with pytest.raises(DeadlineExceeded):
                await consume(queue, timeout=0)
            assert now() - started < 0.2
            await asyncio.sleep(2)
            for staleness in (None, 0, 1):
                assert await queue.counts(max_staleness=staleness) == QueueCounts(0, 1, 0, 0, 0)
                (listed,) = [info async for info in queue.jobs(max_staleness=staleness)]
                assert (listed.id, listed.state) == (job.id, "running")
            await queue.put("unwanted")
            assert await queue.clear("waiting") == 1
            await commit()
            completion.transactions += 1

    run_client(program)
