"""Jobs keep the order in which they were added."""

import asyncio
from dataclasses import replace

import pytest

from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, run_client, run_processes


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
