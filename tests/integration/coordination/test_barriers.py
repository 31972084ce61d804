"""Barriers on real nodes: no party passes early, and crashed parties do not block the others."""

import asyncio
from pathlib import Path

import pytest

from kvorum import AsyncClient, Client, DeadlineExceeded, InvalidRequest, LeaseLost
from kvorum._recipes.barrier import PARTIES_MAX, Barrier, DoubleBarrier
from tests.kit.cluster import (
    Cluster,
    Program,
    eventually,
    running_cluster,
)

TTL = 1.5

MIGRATION = """
with kv.lease(ttl=1.5) as lease:
    kv.barrier("leased").close(lease=lease)
    print("closed", flush=True)
    threading.Event().wait()
"""

PARTY = """
print("comes", flush=True)
with kv.double_barrier("step", parties=3, ttl=1.5):
    print("inside", flush=True)
    threading.Event().wait()
"""


async def test_barrier_blocks_all_waiters_until_opened(cluster: Cluster, kv: AsyncClient) -> None:
    async with cluster.client() as other:
        barrier = kv.barrier("migration")
        assert isinstance(barrier, Barrier)
        await barrier.wait()
        await barrier.close()
        with pytest.raises(DeadlineExceeded, match=r"'migration' stayed closed for 0\.1 s"):
            await barrier.wait(timeout=0.1)
        waiting = [asyncio.create_task(other.barrier("migration").wait()) for _ in range(20)]
        await asyncio.wait(waiting, timeout=0.1)
        assert not any(task.done() for task in waiting)
        await barrier.open()
        await barrier.open()
        await asyncio.gather(*waiting)


@pytest.mark.slow
async def test_leased_barrier_opens_when_its_owner_dies(cluster: Cluster, kv: AsyncClient) -> None:
    with Program(cluster, MIGRATION) as program:
        assert await program.line() == "closed"
        waiting = asyncio.create_task(kv.barrier("leased").wait())
        program.kill()
        await waiting


async def test_double_barrier_keeps_parties_in_step(cluster: Cluster) -> None:
    clients = [cluster.client() for _ in range(3)]
    steps = [0, 0, 0]

    async def party(number: int) -> None:
        for step in range(5):
            async with clients[number].double_barrier("walk", parties=3):
                assert set(steps) <= {step, step + 1}, "all parties have finished the previous step"
                steps[number] += 1
            assert min(steps) > step, "all parties have finished this step"

    await asyncio.gather(*map(party, range(3)))
    assert await clients[0].leases() == (), "no leases may remain"
    for client in clients:
        await client.close()


@pytest.mark.slow
async def test_double_barrier_does_not_wait_for_crashed_parties(
    cluster: Cluster, kv: AsyncClient
) -> None:
    async def party() -> None:
        async with kv.double_barrier("step", parties=3, ttl=TTL) as barrier:
            assert isinstance(barrier, DoubleBarrier)

    async def wait_for_parties(count: int) -> None:
        async def have_arrived() -> bool:
            return len(await kv.leases()) == count

        await eventually(have_arrived, f"{count} parties have arrived")

    with Program(cluster, PARTY) as early, Program(cluster, PARTY) as late:
        assert await early.line() == "comes"
        await wait_for_parties(2)
        late.kill()
        await wait_for_parties(1)
        parties = [asyncio.create_task(party()) for _ in range(2)]
        assert await early.line() == "inside"
        early.kill()
        await asyncio.gather(*parties)


async def test_double_barrier_party_that_raises_leaves_without_waiting(kv: AsyncClient) -> None:
    entered = asyncio.Event()

    async def failing() -> None:
        async with kv.double_barrier("failing", parties=2):
            entered.set()
            raise ValueError("its own")

    async with asyncio.timeout(30):
        other = kv.double_barrier("failing", parties=2)
        failure = asyncio.create_task(failing())
        async with other:
            with pytest.raises(ValueError, match="its own"):
                await failure
            with pytest.raises(InvalidRequest, match="already in use"):
                await other.__aenter__()
    assert entered.is_set()


async def test_double_barrier_entry_and_exit_time_out(kv: AsyncClient) -> None:
    with pytest.raises(DeadlineExceeded, match=r"'lonely' was still missing parties for 0\.1 s"):
        async with kv.double_barrier("lonely", parties=2, timeout=0.1):
            raise AssertionError("the barrier opened for a single party")
    slow, impatient = (kv.double_barrier("slow", parties=2) for _ in range(2))
    await asyncio.gather(slow.__aenter__(), impatient.__aenter__())
    impatient._timeout = 0.1  # applies only to the exit
    with pytest.raises(DeadlineExceeded, match=r"other parties stayed in 'slow' for 0\.1 s"):
        await impatient.__aexit__(None, None, None)
    await slow.__aexit__(None, None, None)


async def test_double_barrier_raises_lease_lost_when_disconnected(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, count=1) as cluster, cluster.client() as kv:

        async def party() -> None:
            async with kv.double_barrier("cut", parties=1, ttl=TTL) as barrier:
                cluster.nodes[0].kill()
                await barrier.lost.wait()

        with pytest.raises(LeaseLost, match="the membership in 'cut' was lost"):
            await party()
        cluster.start()


def test_barriers_work_with_the_blocking_client(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as kv:
        barrier = kv.barrier("threads")
        barrier.close()
        barrier.open()
        barrier.wait()
        with kv.double_barrier("threads", parties=1) as entered:
            assert not entered.lost.is_set()
        with pytest.raises(InvalidRequest, match="parties"):
            kv.double_barrier("threads", parties=PARTIES_MAX + 1)
        with kv.double_barrier("again", parties=1), pytest.raises(DeadlineExceeded):
            kv.double_barrier("again", parties=2, timeout=0.1).__enter__()


INTERRUPTED_PARTY = """
import signal
signal.signal(signal.SIGALRM, signal.default_int_handler)
try:
    with kv.double_barrier("interrupted", parties=2, ttl=600):
        signal.setitimer(signal.ITIMER_REAL, DELAY)
except KeyboardInterrupt:
    print("interrupted", flush=True)
"""


@pytest.mark.parametrize("delay", ["0.0005", "0.5"], ids=["leaving", "waiting"])
async def test_one_signal_ends_the_exit_of_a_blocking_party(cluster, kv, delay) -> None:
    with Program(cluster, INTERRUPTED_PARTY.replace("DELAY", delay)) as party:
        async with kv.double_barrier("interrupted", parties=2, timeout=30):
            assert await party.line() == "interrupted"
