"""The order of the jobs that one call adds."""

from dataclasses import replace

import pytest

from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, run_processes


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
