"""The writes that jobs and transactions cost."""

import asyncio
from dataclasses import replace

import pytest

from kvorum import DeadlineExceeded
from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, quiet_cluster


def run(program, **config):
    """Run `program(kv, entries)`, where `entries()` counts the applied log entries."""

    async def connect(process):
        async with process.client() as kv:
            await kv.put("session", "open")
            await program(kv, lambda: setup.cluster.nodes[0].manager.replicas[1].applied[0])

    with quiet_cluster(partitions=1, config=replace(QUIET_CONFIG, **config)) as setup:
        setup.enter(connect).start()


async def consume(queue, timeout=None):
    async with queue.take(timeout=timeout) as job:
        assert job.deliveries == 1
        return int(job.value)


def test_transfer_in_one_partition_costs_one_entry():
    async def transfer(t):
        for key in "ab":
            await t.get(key)
            t.put(key, "1")

    async def program(kv, entries):
        before = entries()
        for _ in range(50):
            await kv.run_transaction(transfer)
        assert entries() - before == 50

    run(program)


def test_free_job_is_taken_and_finished_with_two_entries():
    async def program(kv, entries):
        queue, costs = kv.queue("q", retry_delay=0), []
        with pytest.raises(DeadlineExceeded):
            await consume(queue, timeout=0)
        await queue.put_many(list("0123"))
        for number in range(4):
            before = entries()
            assert await consume(queue) == number
            costs.append(entries() - before)
        assert costs == [2, 2, 2, 2]

    run(program)


def test_concurrent_consumers_get_jobs_in_order_with_one_claim_each():
    async def program(kv, _):
        queue, count = kv.queue("q"), 40
        *_, before = await queue.put_many(map(str, range(count)))
        taken = await asyncio.gather(*(consume(queue, timeout=0) for _ in range(count)))
        assert taken == list(range(count))
        assert await kv.current_revision() - before == 2 * count
        assert await kv.leases() == ()

    run(program)


def test_work_finishes_a_job_and_claims_the_next_in_one_entry():
    async def program(kv, entries):
        queue, stop, seen = kv.queue("q"), asyncio.Event(), []

        def process(job):
            seen.append(entries())
            if job.text == "last":
                stop.set()

        await queue.put_many(["job"] * 9 + ["last"], group="g")
        await queue.work(process, stop=stop)
        assert seen == list(range(seen[0], seen[0] + 10))

    run(program)
