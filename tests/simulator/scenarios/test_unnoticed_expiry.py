"""A release reports an expiry that the client's renewal timer has not detected yet."""

import asyncio

import pytest

from kvorum import LeaseLost
from tests.simulator.scenarios.process_cluster import run_processes
from tests.simulator.world.scheduler import SECOND


async def suspend_beyond_ttl(process):
    scheduler = process.loop.scheduler
    scheduler.after(60 * SECOND, process.resume)
    process.suspend()
    await asyncio.sleep(0)


def test_expired_lock_stays_lost_after_its_release():
    async def program(process):
        async with process.client() as kv:
            lock = kv.lock("job")
            await lock.acquire()
            monitor = asyncio.create_task(lock.lost.wait())
            await suspend_beyond_ttl(process)
            await lock.release()
            assert lock.lost.is_set()
            assert await monitor
            async with lock:
                assert not lock.lost.is_set()

    run_processes(program, partitions=1)


@pytest.mark.parametrize("cancel_on_loss", [False, True])
def test_block_that_revokes_its_expired_lease_raises(cancel_on_loss):
    async def block(process):
        async with process.client() as kv, kv.lease(cancel_on_loss=cancel_on_loss) as lease:
            await suspend_beyond_ttl(process)
            await lease.revoke()

    async def program(process):
        with pytest.raises(LeaseLost, match="within its ttl"):
            await block(process)

    run_processes(program, partitions=1)


def test_leader_campaigns_again_after_a_suspend():
    async def program(process):
        tokens = []

        async def lead(leadership):
            tokens.append(leadership.token)
            if len(tokens) == 1:
                await suspend_beyond_ttl(process)
            await kv.put("key", "value", holding=leadership)

        async with process.client() as kv:
            await kv.run_as_leader("job", lead)
        assert len(tokens) == 2

    run_processes(program, partitions=1)
