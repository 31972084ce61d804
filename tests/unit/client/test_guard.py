"""What a body is told when the ground under it is gone: an event, an interrupt, an error."""

import asyncio
from types import TracebackType

import pytest

from kvorum import LockLost
from kvorum._kv.guard import LossGuard


class Ground:
    """What a body rests on, as a lock or a lease would be."""

    def __init__(self, guard: LossGuard) -> None:
        self._guard = guard

    async def __aenter__(self) -> None:
        self._guard.reset(str)
        self._guard.enter()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        failure = self._guard.exit(error)
        if failure is not None:
            raise failure from error


async def run_body(guard: LossGuard, body: "asyncio.Future[None]") -> None:
    """A body that waits for something."""
    async with Ground(guard):
        await body


async def test_a_loss_is_an_event_and_an_error_at_the_end() -> None:
    guard = LossGuard(LockLost, "the lock 'a'", cancel=False)
    body: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    running = asyncio.create_task(run_body(guard, body))
    await asyncio.sleep(0)
    guard.lose("it was asleep")
    assert guard.lost.is_set()
    assert not running.done(), "nobody asked to be interrupted"
    body.set_result(None)
    with pytest.raises(LockLost, match="the lock 'a' was lost: it was asleep"):
        await running


async def test_a_body_can_ask_to_be_interrupted() -> None:
    guard = LossGuard(LockLost, "the lock 'a'", cancel=True)
    running = asyncio.create_task(run_body(guard, asyncio.Future()))
    await asyncio.sleep(0)
    guard.lose("it was asleep")
    with pytest.raises(LockLost):
        await running
    assert running.cancelling() == 0


async def test_who_is_cancelled_by_somebody_else_stays_cancelled() -> None:
    guard = LossGuard(LockLost, "the lock 'a'", cancel=True)
    running = asyncio.create_task(run_body(guard, asyncio.Future()))
    await asyncio.sleep(0)
    running.cancel()
    guard.lose("it was asleep")
    with pytest.raises(asyncio.CancelledError):
        await running


async def test_the_error_of_a_body_is_not_hidden() -> None:
    guard = LossGuard(LockLost, "the lock 'a'", cancel=False)
    body: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    running = asyncio.create_task(run_body(guard, body))
    await asyncio.sleep(0)
    guard.lose("it was asleep")
    body.set_exception(ValueError("its own"))
    with pytest.raises(ValueError, match="its own"):
        await running


async def test_a_guard_can_be_used_again() -> None:
    guard = LossGuard(LockLost, "the lock 'a'", cancel=False)
    guard.lose("it was asleep")
    body: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    body.set_result(None)
    await run_body(guard, body)
    assert not guard.lost.is_set()


async def test_who_looks_learns_of_a_loss_that_nobody_could_tell() -> None:
    """A body that blocks the event loop lets nobody set an event."""

    guard = LossGuard(LockLost, "the lock 'a'", cancel=False)
    reason = ""

    async def body() -> None:
        nonlocal reason
        async with Ground(guard):
            guard.lost.reason = lambda: reason
            assert not guard.lost.is_set()
            reason = "it was asleep"
            assert guard.lost.is_set()

    with pytest.raises(LockLost, match="the lock 'a' was lost: it was asleep"):
        await body()
