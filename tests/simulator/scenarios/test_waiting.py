"""Somebody waits for something, and the node that should tell it is cut off from the others.

The node does not know more than before, and for its clients silence looks as if nothing happened.
So who waits looks for itself, where a quorum is heard. Time is simulated: what is asserted of it
does not depend on the machine.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from itertools import islice
from typing import Any

import pytest

from kvorum import AsyncClient
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.process_cluster import ProcessCluster, quiet_cluster

LATE_SECONDS = 2.5
"""A silence, two checks and some calls; the node itself says nothing for 5 s."""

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


@asynccontextmanager
async def empty_queue(kv: AsyncClient) -> AsyncIterator[None]:
    yield
    await kv.queue("mail").put("to: ada")


def job(kv: AsyncClient) -> AbstractAsyncContextManager[Any]:
    return kv.queue("mail", ttl=60).take()


SCENES: list[tuple[Scene, Scene]] = [
    (lock, lock),
    (permit, permit),
    (leadership, leadership),
    (leadership, no_leader),
    (closed_barrier, open_barrier),
    (empty_queue, job),
]
"""What is there until it ends, and what another client waits for meanwhile."""


def cut_off(setup: ProcessCluster, kv: AsyncClient) -> bool:
    """Cuts the node that serves the watches of a client off from the others; False: it leads."""
    cluster = setup.cluster
    streams = kv._caller.connections.watches._streams.values()
    (serving,) = {cluster.endpoints[one.link.address] for one in streams if one.feeds}
    node = next(node for node in cluster.members if node.number == serving)
    assert node.manager is not None
    if any(replica.is_leader for replica in node.manager.replicas.values()):
        return False
    cluster.network.split([serving], {one.number for one in cluster.members} - {serving})
    return True


def lateness(before: Scene, after: Scene, seed: int) -> float | None:
    """For how long somebody goes on waiting; None when his node leads."""
    found: list[float] = []

    with quiet_cluster(seed=seed, nodes=3) as setup:

        async def story(process: Process) -> None:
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

        setup.enter(story).start()
    return found[0] if found else None


@pytest.mark.parametrize(("before", "after"), SCENES, ids=lambda scene: scene.__name__)
def test_who_waits_does_not_depend_on_one_node(before: Scene, after: Scene) -> None:
    found = (lateness(before, after, seed) for seed in range(1, 30))
    late = list(islice(filter(None, found), 3))
    assert len(late) == 3
    assert max(late) < LATE_SECONDS
