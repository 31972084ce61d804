"""Tests that a recipe cancelled at any await does not block other clients."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from kvorum import AsyncClient
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.cancellation import cancel_everywhere
from tests.simulator.scenarios.process_cluster import run_processes

pytestmark = pytest.mark.timeout(300)

TTL = 1.0

Use = Callable[[AsyncClient], Coroutine[Any, Any, None]]


async def lead(kv: AsyncClient) -> None:
    """Campaign, proclaim and resign."""
    async with kv.election("setup", ttl=TTL).campaign("me") as leadership:
        await leadership.proclaim("me again")


async def write(kv: AsyncClient) -> None:
    """Acquire the read lock and then the write lock."""
    books = kv.read_write_lock("setup", ttl=TTL)
    async with books.read():
        await asyncio.sleep(0.01)
    async with books.write():
        await asyncio.sleep(0.01)


async def take_both_permits(kv: AsyncClient) -> None:
    tools = kv.semaphore("setup", permits=2, ttl=TTL)
    async with tools.permit(), tools.permit():
        await asyncio.sleep(0.01)


async def meet(kv: AsyncClient) -> None:
    """Pass a double barrier with two tasks."""

    async def party() -> None:
        async with kv.double_barrier("setup", parties=2, ttl=TTL):
            await asyncio.sleep(0.01)

    other = asyncio.create_task(party())
    try:
        await party()
        await other
    finally:
        other.cancel()


async def join(kv: AsyncClient) -> None:
    """Join and leave a membership group (``kv.party``)."""
    party = kv.party("setup", ttl=TTL)
    async with party.join("me"):
        assert len(await party.members()) <= 2, "a cancelled member must be removed within its TTL"


@pytest.mark.parametrize("use", [lead, write, take_both_permits, meet, join])
def test_cancelled_recipe_does_not_block_others(use: Use) -> None:
    attempts = []

    async def program(process: Process) -> None:
        async with process.client() as kv, process.client() as other:

            async def check() -> None:
                async with asyncio.timeout(TTL + 2):
                    await use(other)

            attempts.append(await cancel_everywhere(lambda: use(kv), check))

    run_processes(program)
    assert attempts[0] > 10


def test_job_of_cancelled_consumer_is_done_or_still_queued() -> None:
    attempts = []

    async def program(process: Process) -> None:
        async with process.client() as kv, process.client() as other:
            done: set[bytes] = set()
            number = 0

            async def work() -> None:
                nonlocal number
                number += 1
                queue = kv.queue("setup", ttl=TTL)
                await other.queue("setup").put(str(number))
                async with queue.take() as job:
                    value = job.value
                done.add(value)

            async def check() -> None:
                queue = other.queue("setup", ttl=TTL)
                await other.put("later", "")  # Any cancelled put has been applied after this.
                left = []
                async with asyncio.timeout(TTL + 2):
                    while await queue.size():
                        async with queue.take() as job:
                            left.append(job.value)
                assert len(left) <= 1
                assert not done.intersection(left)

            attempts.append(await cancel_everywhere(work, check))

    run_processes(program)
    assert attempts[0] > 10
