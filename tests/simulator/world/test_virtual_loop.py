"""Tests of the deterministic, virtual-time asyncio event loop."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import pytest

from tests.simulator.world.scheduler import SECOND, Scheduler
from tests.simulator.world.virtual_loop import VirtualLoop


def new_loop(seed: int = 1, *, rate: float = 1.0) -> VirtualLoop:
    return VirtualLoop(Scheduler(), random.Random(seed), rate=rate)  # type: ignore[abstract]


def run(program: Callable[[], Coroutine[Any, Any, None]], seconds: int = 100) -> VirtualLoop:
    """Run `program` to completion and return its loop."""
    loop = new_loop()
    task = loop.create_task(program())
    loop.scheduler.run(until=seconds * SECOND)
    task.result()
    assert loop.pending_tasks() == []
    return loop


def test_sleeping_takes_virtual_time_only() -> None:
    slept = []

    async def program() -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        await asyncio.gather(asyncio.sleep(30), asyncio.sleep(20))
        slept.append(loop.time() - began)

    run(program)
    assert 30 <= slept[0] < 30.001


def test_a_clock_may_be_slow() -> None:
    loop = new_loop(rate=0.5)
    task = loop.create_task(asyncio.sleep(10))
    loop.scheduler.run(until=19 * SECOND)
    assert not task.done()
    loop.scheduler.run(until=21 * SECOND)
    assert task.done()


def test_timeouts_groups_queues_and_threadsafe_calls_work() -> None:
    seen: list[object] = []

    async def produce(queue: asyncio.Queue[int]) -> None:
        for number in range(3):
            await asyncio.sleep(1)
            asyncio.get_running_loop().call_soon_threadsafe(queue.put_nowait, number)

    async def program() -> None:
        queue: asyncio.Queue[int] = asyncio.Queue()
        async with asyncio.TaskGroup() as group:
            group.create_task(produce(queue))
            seen.extend([await queue.get() for _ in range(3)])
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(5):
                await queue.get()
        seen.append("late")

    run(program)
    assert seen == [0, 1, 2, "late"]


def test_busy_task_does_not_stop_time() -> None:
    loop = new_loop()

    async def program() -> None:
        while True:
            await asyncio.sleep(0)

    task = loop.create_task(program())
    loop.scheduler.run(until=SECOND // 100)
    assert loop.scheduler.now == SECOND // 100
    assert loop.passes > 100
    task.cancel()
    loop.scheduler.run(until=SECOND)
    assert task.cancelled()


def test_resumed_loop_runs_ready_callbacks_before_timers() -> None:
    loop = new_loop()
    seen: list[str] = []
    loop.call_later(1, seen.append, "timer")
    loop.scheduler.run(until=SECOND // 2)
    loop.pause()
    loop.scheduler.run(until=3 * SECOND)
    loop.call_soon(seen.append, "arrived")
    loop.scheduler.run(until=4 * SECOND)
    assert seen == []
    loop.resume()
    loop.scheduler.run(until=5 * SECOND)
    assert seen == ["arrived", "timer"]


def test_callback_exception_is_raised_not_logged() -> None:
    loop = new_loop()
    loop.call_soon(lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        loop.scheduler.run(until=SECOND)


def test_unretrieved_exception_is_reported() -> None:
    async def fail() -> None:
        raise ValueError("never retrieved")

    async def program() -> None:
        task = asyncio.create_task(fail())
        await asyncio.sleep(1)
        assert task.done()
        asyncio.get_running_loop().create_future().set_exception(KeyError("either"))

    loop = run(program)
    assert [str(error) for error in loop.lost_errors()] == ["never retrieved", "'either'"]
    assert loop.lost_errors() == []


def test_a_generator_that_was_left_in_the_middle_cleans_up() -> None:
    seen = []

    async def count() -> AsyncIterator[int]:
        try:
            yield 1
        finally:
            await asyncio.sleep(1)
            seen.append("clean")

    async def program() -> None:
        async for _ in count():
            break

    run(program)
    assert seen == ["clean"]


def test_threads_and_sockets_are_unavailable() -> None:
    async def program() -> None:
        with pytest.raises(NotImplementedError):
            await asyncio.to_thread(print)
        with pytest.raises(NotImplementedError):
            await asyncio.open_connection("127.0.0.1", 1)

    assert run(program).passes


def test_sets_of_tasks_have_the_same_order_in_every_run() -> None:
    def order() -> list[str]:
        names: list[str] = []

        async def wait(name: str) -> None:
            try:
                await asyncio.sleep(100)
            finally:
                names.append(name)

        async def program() -> None:
            tasks = {asyncio.create_task(wait(str(number))) for number in range(50)}
            await asyncio.sleep(1)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

        run(program)
        return names

    kept = [object() for _ in range(7)]
    assert order() == order()
    assert len(kept) == 7
