"""Tests of releasing a lock or other leased object while the cluster is unreachable.

The client keeps trying until the lease expires, regardless of its ``timeout``. A longer wait is
useless, because the expiry releases the object. The same limit applies when a client acknowledges a
job that it took from a queue. Time is simulated.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

import pytest

from kvorum import AsyncClient, InvalidRequest, LeaseLost
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.process_cluster import ProcessCluster, quiet_cluster, run_processes

TTL = 10.0

HELD: dict[str, Callable[[AsyncClient], AbstractAsyncContextManager[Any]]] = {
    "lock": lambda kv: kv.lock("door", ttl=TTL),
    "permit": lambda kv: kv.semaphore("api", permits=2, ttl=TTL).permit(),
    "leadership": lambda kv: kv.election("chair", ttl=TTL).campaign(),
    "presence": lambda kv: kv.party("room", ttl=TTL).join(),
    "lease": lambda kv: kv.lease(ttl=TTL),
}


def cut_off(setup: ProcessCluster, process: Process) -> None:
    """Partition `process` from all nodes."""
    nodes = [node.number for node in setup.cluster.members]
    setup.cluster.network.split([process.endpoint], nodes)


@pytest.mark.parametrize("held", HELD)
def test_release_waits_at_most_lease_ttl(held: str) -> None:
    with quiet_cluster() as setup:

        async def program(process: Process) -> None:
            async with process.client(timeout=600) as kv:
                async with HELD[held](kv):
                    await kv.put("key", "value")
                    cut_off(setup, process)
                    begin = process.loop.time()
                assert process.loop.time() - begin <= TTL
                setup.cluster.network.heal()

        setup.enter(program).start()


def test_finished_job_is_acknowledged_while_lease_is_valid() -> None:
    with quiet_cluster() as setup:

        async def program(process: Process) -> None:
            async with process.client(timeout=1) as kv:
                mail = kv.queue("mail", ttl=TTL)
                await mail.put("to: ada")
                async with mail.take():
                    cut_off(setup, process)
                    heal = setup.cluster.network.heal
                    asyncio.get_running_loop().call_later(TTL / 2, heal)
                assert await mail.size() == 0

        setup.enter(program).start()


def test_reentrant_update_of_same_key_is_rejected() -> None:
    """The update function updates its own key, as a signal handler might."""

    async def program(process: Process) -> None:
        async with process.client() as kv:

            async def change(old: bytes | None) -> bytes:
                await kv.update("other", lambda _: b"fine")
                await kv.update("key", lambda _: b"never")
                return b"new"

            with pytest.raises(InvalidRequest, match="by the same thread or task"):
                await kv.update("key", change)
            item = await kv.update("key", lambda old: old or b"free again")
            assert item is not None
            assert item.value == b"free again"

    run_processes(program)


def test_close_cancels_a_lease_block_once_for_all_its_partitions() -> None:
    async def block(kv):
        async with kv.lease(cancel_on_loss=True) as lease:
            for number in range(20):
                await kv.put(f"service/{number}", "up", lease=lease)
            await asyncio.Event().wait()

    async def program(process: Process) -> None:
        async with process.client() as kv:
            task = asyncio.create_task(block(kv))
            await asyncio.sleep(5)
        with pytest.raises(LeaseLost, match="the client was closed"):
            await task

    run_processes(program, partitions=4)
