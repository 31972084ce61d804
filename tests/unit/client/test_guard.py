"""Tests for how a guarded block learns of a loss: by an event, cancellation or an error."""

import asyncio
from types import TracebackType

import pytest

from kvorum import LockLost
from kvorum._kv.leases.guard import LossGuard


class Resource:
    """A guarded resource that simulates a lock or a lease."""

    def __init__(self, guard: LossGuard) -> None:
        self._guard = guard

    async def __aenter__(self) -> None:
        self._guard.reset(lambda: None)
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


async def run_body(guard: LossGuard, body: asyncio.Future[None]) -> None:
    """Wait for `body` in an ``async with`` block that fails if `guard` reports a lost resource."""
    async with Resource(guard):
        await body


async def test_loss_sets_event_and_raises_on_exit() -> None:
    guard = LossGuard(LockLost, "the lock 'a'", lambda: None, cancel=False)
    body: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    running = asyncio.create_task(run_body(guard, body))
    await asyncio.sleep(0)
    guard.lose("it was asleep")
    assert guard.lost.is_set()
    assert not running.done(), "cancellation was not requested"
    body.set_result(None)
    with pytest.raises(LockLost, match="the lock 'a' was lost: it was asleep"):
        await running


async def test_loss_cancels_body_when_requested() -> None:
    guard = LossGuard(LockLost, "the lock 'a'", lambda: None, cancel=True)
    running = asyncio.create_task(run_body(guard, asyncio.Future()))
    await asyncio.sleep(0)
    guard.lose("it was asleep")
    with pytest.raises(LockLost):
        await running
    assert running.cancelling() == 0


async def test_external_cancellation_is_preserved() -> None:
    guard = LossGuard(LockLost, "the lock 'a'", lambda: None, cancel=True)
    running = asyncio.create_task(run_body(guard, asyncio.Future()))
    await asyncio.sleep(0)
    running.cancel()
    guard.lose("it was asleep")
    with pytest.raises(asyncio.CancelledError):
        await running


async def test_body_exception_is_not_masked_by_loss() -> None:
    guard = LossGuard(LockLost, "the lock 'a'", lambda: None, cancel=False)
    body: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    running = asyncio.create_task(run_body(guard, body))
    await asyncio.sleep(0)
    guard.lose("it was asleep")
    body.set_exception(ValueError("its own"))
    with pytest.raises(ValueError, match="its own"):
        await running


async def test_guard_is_reusable_after_loss() -> None:
    guard = LossGuard(LockLost, "the lock 'a'", lambda: None, cancel=False)
    guard.lose("it was asleep")
    body: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    body.set_result(None)
    await run_body(guard, body)
    assert not guard.lost.is_set()


async def test_is_set_detects_loss_while_loop_is_blocked() -> None:
    """No other task can set the event while the body blocks the event loop."""

    guard = LossGuard(LockLost, "the lock 'a'", lambda: None, cancel=False)
    reason: str | None = None

    async def body() -> None:
        nonlocal reason
        async with Resource(guard):
            guard.lost.reason = lambda: reason
            assert not guard.lost.is_set()
            reason = "it was asleep"
            assert guard.lost.is_set()

    with pytest.raises(LockLost, match="the lock 'a' was lost: it was asleep"):
        await body()
