"""Tests of the cancellation fuzzer: it detects broken code, and the client library passes."""

import asyncio
import itertools

import pytest

from tests.simulator.checks.checkers import Violation
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.cancellation import cancel_everywhere
from tests.simulator.scenarios.process_cluster import run_processes

pytestmark = pytest.mark.timeout(300)


def test_writes_may_be_cancelled_anywhere() -> None:
    attempts = []

    async def program(process: Process) -> None:
        async with process.client() as kv:
            before = 0

            async def check_count() -> None:
                nonlocal before
                count = await kv.increment("count", 0)
                assert count in (before, before + 1)
                before = count

            attempts.append(await cancel_everywhere(lambda: kv.increment("count"), check_count))

            numbers = itertools.count()

            async def put_many() -> None:
                number = next(numbers)
                await kv.put_many({f"{number}/{each}": str(number) for each in range(3)})

            async def check_puts() -> None:
                assert await kv.put("alive", "yes")

            attempts.append(await cancel_everywhere(put_many, check_puts))

    run_processes(program)
    assert min(attempts) > 4


def test_client_cancelled_at_any_await_leaves_no_tasks() -> None:
    """A leaked task would keep the program from finishing."""
    attempts = []

    async def program(process: Process) -> None:
        async def use() -> None:
            async with process.client() as kv:
                await kv.put("key", "value")

        async def check() -> None:
            await asyncio.sleep(1)
            running = set(process.loop.pending_tasks()) - {asyncio.current_task()}
            assert not running

        attempts.append(await cancel_everywhere(use, check))

    run_processes(program)
    assert attempts[0] > 10


def test_a_broken_semaphore_is_detected() -> None:
    """The semaphore has a deliberate bug: a task that is cancelled never returns its permit."""

    async def program(process: Process) -> None:
        free: asyncio.Queue[str] = asyncio.Queue()
        free.put_nowait("token")

        async def use() -> None:
            token = await free.get()
            await asyncio.sleep(1)
            free.put_nowait(token)

        async def check() -> None:
            assert free.qsize() == 1

        with pytest.raises(AssertionError) as caught:
            await cancel_everywhere(use, check)
        assert "cancelled at await 1, as soon as it waits" in caught.value.__notes__[0]

    run_processes(program)


def test_swallowed_cancellation_is_detected() -> None:
    async def program(process: Process) -> None:
        async def swallow() -> str:
            try:
                await asyncio.sleep(1)
            except asyncio.CancelledError:
                return "done anyway"
            return "done"

        with pytest.raises(Violation, match="ended with"):
            await cancel_everywhere(swallow, lambda: asyncio.sleep(0))

    run_processes(program)


def test_leaked_task_is_detected() -> None:
    async def program(process: Process) -> None:
        process.leaked_task = asyncio.create_task(asyncio.sleep(10**6))  # type: ignore[attr-defined]

    with pytest.raises(Violation, match="these tasks are still running"):
        run_processes(program)
