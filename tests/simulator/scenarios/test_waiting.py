"""Tests of waiting clients whose watch or query is served by a partitioned node.

The partitioned node receives no updates, and its clients cannot distinguish that from an idle
cluster. A waiting client therefore also checks with a quorum read. Time is simulated, so the
asserted durations do not depend on the machine.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from itertools import islice
from typing import Any

import pytest

from kvorum import AsyncClient
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.process_cluster import ProcessCluster, quiet_cluster, run_processes

LATE_SECONDS = 2.5
"""The longest time that a client on a partitioned node may take to notice that its wait is over.

The client needs up to 1.5 s to suspect the node, and then two checks and a few calls to move to
another node. The limit is below the 5 s after which the node itself would report the problem.
"""

Scene = Callable[[AsyncClient], AbstractAsyncContextManager[Any]]


def lock(kv: AsyncClient) -> AbstractAsyncContextManager[Any]:
    return kv.lock("door", ttl=60)


def permit(kv: AsyncClient) -> AbstractAsyncContextManager[Any]:
    return kv.semaphore("api", permits=1, ttl=60).permit()


def leadership(kv: AsyncClient) -> AbstractAsyncContextManager[Any]:
    return kv.election("chair", ttl=60).campaign()


@asynccontextmanager
async def no_leader(kv: AsyncClient) -> AsyncIterator[None]:
    async with aclosing(kv.election("chair").observe()) as leaders:
        async for leader in leaders:
            if leader is None:
                break
    yield


@asynccontextmanager
async def closed_barrier(kv: AsyncClient) -> AsyncIterator[None]:
    barrier = kv.barrier("gate")
    await barrier.close()
    yield
    await barrier.open()


@asynccontextmanager
async def open_barrier(kv: AsyncClient) -> AsyncIterator[None]:
    await kv.barrier("gate").wait()
    yield


SCENES: list[tuple[Scene, Scene]] = [
    (leadership, no_leader),
    (closed_barrier, open_barrier),
]
"""Pairs of context managers for two clients. Entering the second blocks until the first exits."""


def cut_off(setup: ProcessCluster, kv: AsyncClient) -> bool:
    """Partition the node that serves the watches of `kv` from the other nodes, and return True.

    If that node is a leader, do nothing and return False.
    """
    cluster = setup.cluster
    streams = kv._caller.connections.watches._streams.values()
    (serving,) = {cluster.endpoints[stream.link.address] for stream in streams if stream.feeds}
    node = next(node for node in cluster.members if node.number == serving)
    assert node.manager is not None
    if any(replica.is_leader for replica in node.manager.replicas.values()):
        return False
    cluster.network.split([serving], {one.number for one in cluster.members} - {serving})
    return True


def lateness(before: Scene, after: Scene, seed: int) -> float | None:
    """Return the seconds from one client leaving `before` until another client enters `after`.

    The second client's node is partitioned while it waits. Return None if that node is a leader
    with this `seed`, because the test partitions only followers.
    """
    found: list[float] = []

    with quiet_cluster(seed=seed, nodes=3) as setup:

        async def scripted(process: Process) -> None:
            async def wait() -> None:
                async with after(waiting):
                    found.append(process.loop.time())

            async with process.client() as other, process.client() as waiting:
                async with before(other):
                    task = asyncio.create_task(wait())
                    await asyncio.sleep(3)
                    assert not found
                    is_cut_off = cut_off(setup, waiting)
                    await asyncio.sleep(0.5)
                begin = process.loop.time()
                await task
                setup.cluster.network.heal()
                found[:] = [found[0] - begin] if is_cut_off else []

        setup.enter(scripted).start()
    return found[0] if found else None


@pytest.mark.parametrize(("before", "after"), SCENES, ids=lambda scene: scene.__name__)
def test_waiter_on_partitioned_node_still_wakes_up(before: Scene, after: Scene) -> None:
    found = (lateness(before, after, seed) for seed in range(1, 30))
    late = list(islice(filter(None, found), 3))
    assert len(late) == 3
    assert max(late) < LATE_SECONDS


@pytest.mark.parametrize(("before", "after"), SCENES, ids=lambda scene: scene.__name__)
def test_waiter_on_healthy_node_keeps_its_watch_and_wakes_promptly(before, after):
    async def program(process):
        async def wait():
            async with after(waiting):
                pass

        async with process.client() as other, process.client() as waiting:
            async with before(other):
                task = asyncio.create_task(wait())
                await asyncio.sleep(0.4)
                (stream,) = waiting._caller.connections.watches._streams.values()
                numbers = list(stream.feeds)
                for _ in range(10):
                    await other.put("unrelated", "")
                    await asyncio.sleep(0.5)
                assert list(stream.feeds) == numbers != []
            await asyncio.wait_for(task, 0.1)

    run_processes(program)


@pytest.mark.parametrize("scene", [lock, permit, leadership])
def test_waiter_in_a_partitioned_leader_still_wakes_up(scene):
    async def program(process):
        async def wait():
            async with scene(waiting):
                pass

        cluster = setup.cluster
        async with process.client() as other, process.client() as waiting:
            async with scene(other):
                task = asyncio.create_task(wait())
                await asyncio.sleep(3)
                (leader,) = [one for one in cluster.members if one.manager.replicas[1].is_leader]
                assert leader.manager.replicas[1].waiters.awaited
                others = {one.number for one in cluster.members} - {leader.number}
                cluster.network.split([leader.number], others)
            await asyncio.wait_for(task, 0.5)
            cluster.network.heal()

    with quiet_cluster(nodes=3, partitions=1) as setup:
        setup.enter(program).start()
