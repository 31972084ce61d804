"""Locks, leases and watches, cancelled at every await."""

import asyncio

import pytest

from tests.simulator.clients.process import Process
from tests.simulator.scenarios.cancellation import cancel_everywhere
from tests.simulator.scenarios.process_cluster import run_processes

pytestmark = pytest.mark.timeout(300)

TTL = 1.0


def test_lock_is_released_when_holder_is_cancelled() -> None:
    attempts = []

    async def program(process: Process) -> None:
        async with process.client() as kv, process.client() as other:
            newest = 0

            async def use() -> None:
                async with kv.lock("setup", ttl=TTL) as lock:
                    assert lock.token > newest
                    await asyncio.sleep(0.01)
                    assert not lock.lost.is_set()

            async def check() -> None:
                nonlocal newest
                async with asyncio.timeout(TTL + 1), other.lock("setup", ttl=TTL) as lock:
                    assert lock.token > newest
                    newest = lock.token

            attempts.append(await cancel_everywhere(use, check))

    run_processes(program)
    assert attempts[0] > 10


def test_cancelled_waiter_leaves_queue() -> None:
    attempts = []

    async def program(process: Process) -> None:
        async with process.client() as kv, process.client() as other:

            async def hold() -> None:
                async with other.lock("setup", ttl=TTL):
                    await asyncio.sleep(0.2)

            async def wait() -> None:
                holding = asyncio.create_task(hold())
                try:
                    await asyncio.sleep(0.1)
                    async with kv.lock("setup", ttl=TTL):
                        assert holding.done()
                finally:
                    holding.cancel()

            async def check() -> None:
                async with asyncio.timeout(TTL + 1), other.lock("setup", ttl=TTL):
                    pass

            attempts.append(await cancel_everywhere(wait, check))

    run_processes(program)
    assert attempts[0] > 10
