"""A barrier that has been closed for longer than the history reaches."""

import asyncio

from tests.simulator.scenarios.process_cluster import run_client


def test_waiter_sees_a_brief_opening_after_a_compaction():
    async def program(kv):
        barrier = kv.barrier("migration")
        await barrier.close()
        for _ in range(3):
            written = await kv.put("other", "")
        await kv.compact(written.revision)
        waiting = asyncio.create_task(barrier.wait(timeout=5))
        await asyncio.sleep(1)
        assert not waiting.done()
        await asyncio.gather(barrier.open(), barrier.close())
        await waiting

    run_client(program, partitions=1)
