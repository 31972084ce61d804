"""Jobs keep the order in which they were added."""

import asyncio
from dataclasses import replace

import pytest

from kvorum._recipes.queues.claims import LONE_CLAIMS
from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, run_client, run_processes
from tests.simulator.scenarios.queues.steps import consume


@pytest.mark.parametrize(
    ("count", "size", "limit"),
    [
        (60, 200_000, {"log_inflight_bytes_max": 4 << 20}),
        (3000, 4, {"pending_commands_max": 2048}),
    ],
)
def test_put_many_beyond_the_capacity_of_the_leader_keeps_the_order(count, size, limit):
    values = [number.to_bytes(size) for number in range(count)]

    async def main(process):
        async with process.client() as kv:
            queue = kv.queue("q")
            ids = await queue.put_many(values)
            jobs = [(job.id, int.from_bytes(job.value)) async for job in queue.jobs()]
            assert jobs == list(zip(ids, range(count), strict=True))

    run_processes(main, config=replace(QUIET_CONFIG, **limit))


@pytest.mark.parametrize("protocol", ["2pc", "3pc"])
def test_next_put_does_not_overtake_the_jobs_of_a_transaction(protocol):
    async def program(kv):
        queues = [kv.queue(name) for name in "abcdef"]
        for number in range(0, 20, 2):
            async with kv.transaction(protocol=protocol) as t:
                for queue in queues:
                    t.enqueue(queue, str(number))
            await asyncio.gather(*(queue.put(str(number + 1)) for queue in queues))
        for queue in queues:
            assert [int(job.value) async for job in queue.jobs()] == list(range(20))

    run_client(program)


def test_consumer_that_was_alone_skips_the_job_of_a_new_one():
    async def program(kv):
        queue, other = kv.queue("q"), kv.queue("q")
        values = [b"%d" % number for number in range(LONE_CLAIMS + 4)]
        await queue.put_many(values)
        taken = [await consume(queue) for _ in range(LONE_CLAIMS + 1)]
        async with other.take() as job:
            before = await kv.current_revision()
            taken += [job.value, await consume(queue), await consume(queue)]
            assert await kv.current_revision() == before + 4  # no registration
        assert taken == values

    run_client(program, partitions=1)
