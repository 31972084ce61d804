"""When a holder loses its lock after late renewals, and which cause the error names."""

import asyncio

import pytest

from kvorum import LockLost
from tests.simulator.scenarios.process_cluster import quiet_cluster, run_processes
from tests.simulator.world.scheduler import SECOND

EXPIRED = "could not be renewed within its ttl of 10 s"
BUSY = f"{EXPIRED}, because this process was busy or paused"
UNEXPLAINED = f"{EXPIRED}; this client no longer holds it"


async def compute(process, seconds):
    """Block the event loop for `seconds`."""
    process.loop.scheduler.after(int(seconds * SECOND), process.resume)
    process.pause()
    await asyncio.sleep(0)


@pytest.mark.parametrize("step", [3, 7, 30])
def test_busy_holder_gets_an_error_that_names_its_process(step):
    async def work(process, kv):
        async with kv.lock("job", ttl=10):
            for _ in range(30 // step):
                await compute(process, step)

    async def program(process):
        async with process.client() as kv:
            with pytest.raises(LockLost, match=BUSY):
                await work(process, kv)

    run_processes(program, partitions=1)


@pytest.mark.parametrize(
    ("earlier_stall", "step"),
    [(0, 0), (5, 0), (0, 1)],
    ids=["idle", "stall before the last renewal", "short steps"],
)
def test_outage_is_not_blamed_on_the_holder(earlier_stall, step):
    async def work(process, kv):
        async with kv.lock("job", ttl=10) as lock:
            await asyncio.sleep(3)
            await compute(process, earlier_stall)
            await asyncio.sleep(1)
            setup.cluster.nodes[0].pause()
            await asyncio.sleep(3)
            await compute(process, 1.5)  # one stall during the outage does not explain the loss
            while step and lock.held:
                await compute(process, step)
            await lock.lost.wait()
            setup.cluster.nodes[0].resume()

    async def program(process):
        async with process.client() as kv:
            with pytest.raises(LockLost, match=UNEXPLAINED):
                await work(process, kv)

    with quiet_cluster(partitions=1) as setup:
        setup.enter(program).start()


def test_ttl_counts_from_the_request_of_a_renewal_with_a_late_response():
    """The cluster renews the lease after 3.3 s, and the holder reads the response after 8 s."""

    async def holder(process):
        async with process.client() as kv:
            lock = kv.lock("job", ttl=10)
            await lock.acquire()
            await asyncio.sleep(lock.remaining - 20 / 3 + 0.01)  # the renewal is now in flight
            assert lock.remaining < 7
            await compute(process, 4.5)
            await asyncio.sleep(0.01)  # too short for the next renewal
            assert lock.remaining == pytest.approx(5.5, abs=0.1)
            await lock.release()

    run_processes(holder, partitions=1, delay_min=SECOND // 20)
