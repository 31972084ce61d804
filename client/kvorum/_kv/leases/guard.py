"""Notify an `async with` block that its lock or lease is lost.

When that happens, the `lost` event is set. On exit, the block raises `LockLost` or `LeaseLost`,
unless it is already raising another exception.

With `cancel_on_loss`, the task that runs the block is also cancelled. The block then raises
`LockLost` or `LeaseLost` instead of `CancelledError`. The blocking client rejects this option,
because a thread cannot be cancelled.

None of this stops a write that is in flight. Only its fence does (see `fences.fence`).
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Literal

from kvorum._errors import InvalidRequest, KvorumError
from kvorum._io.loop_thread import is_for_thread


class Loss(asyncio.Event):
    """An event that is set when a lock or lease is lost. The thread-safe `is_set` reports an expiry
    even before `LeaseKeeper` has noticed it, for example while the event loop is blocked.

    Unlike `asyncio.Event`, a `Loss` works in successive event loops. `resume` restarts the renewals
    that detect a loss, in case `wait` is the first use of the client in a new loop.
    """

    def __init__(self, resume: Callable[[], None]) -> None:
        super().__init__()
        self._resume = resume
        self._waiting: list[asyncio.Future[None]] = []
        self.reason: Callable[[], str | None] = lambda: None
        """A thread-safe function that returns why the lease is lost, or None while it is held."""

    def is_set(self) -> bool:
        # Read the flag last, because another thread may set it and then discard the reason.
        return self.reason() is not None or super().is_set()

    def set(self) -> None:
        super().set()
        for waiter in self._waiting:
            with suppress(asyncio.InvalidStateError, RuntimeError):  # done, or its loop is closed
                waiter.set_result(None)

    def sibling(self) -> Loss:
        """Return a new event of the same client."""
        return Loss(self._resume)

    def refresh(self) -> None:
        """Wake the waiters if `reason` reports a loss."""
        if self.is_set():
            self.set()

    async def wait(self) -> Literal[True]:
        if not self.is_set():
            self._resume()
            waiter = asyncio.get_running_loop().create_future()
            self._waiting.append(waiter)
            try:
                await waiter
            finally:
                self._waiting.remove(waiter)
        return True


class LossGuard:
    """Guards the `async with` blocks of one lock or lease, which may nest.

    `error` is the class to raise, and `name` starts its message, as in "the lease". `cancel` is the
    option `cancel_on_loss`. For `resume`, see `Loss`.
    """

    def __init__(
        self, error: type[KvorumError], name: str, resume: Callable[[], None], *, cancel: bool
    ) -> None:
        if cancel and is_for_thread():
            raise InvalidRequest(
                "cancel_on_loss can only cancel an asyncio task; in a thread, check the 'lost' "
                "attribute instead"
            )
        self.lost = Loss(resume)
        self._error = error
        self._name = name
        self.cancels = cancel
        self._reason = ""
        self._depth = 0
        """The nesting depth; a reentrant lock can be entered repeatedly."""
        self._task: asyncio.Task[object] | None = None
        self._cancelling = 0
        """The task's number of pending cancellations when it entered the block."""
        self._has_cancelled = False

    def reset(self, reason: Callable[[], str | None]) -> Callable[[str], None]:
        """Start to monitor a new acquisition, with `reason` as its `Loss.reason`.

        Return a version of `lose` that has no effect after the next `reset`.
        """
        self.lost.clear()
        self.lost.reason = reason
        self._reason = ""
        self._depth = 0
        self._has_cancelled = False

        def lose(message: str) -> None:
            if self.lost.reason is reason:
                self.lose(message)

        return lose

    def enter(self) -> None:
        """Start to guard a block that runs in the current task."""
        self._depth += 1
        if self.cancels and self._depth == 1:
            self._task = asyncio.current_task()
            assert self._task is not None, "a body runs in a task"
            self._cancelling = self._task.cancelling()

    def record_loss(self, reason: str) -> None:
        """Set `lost` without cancelling the block."""
        self._reason = reason
        self.lost.set()

    def lose(self, reason: str) -> None:
        self.record_loss(reason)
        # Each part of a lease can report the loss, but `exit` undoes only one cancellation.
        if self._task is not None and not self._has_cancelled:
            self._has_cancelled = self._task.cancel()

    def exit(self, error: BaseException | None) -> KvorumError | None:
        """Return the exception that the exiting block should raise for a loss, or None if there was
        none or the block's own `error` is unrelated to it.
        """
        task = self._task
        self._depth -= 1
        if not self._depth:
            self._task = None
        if not self.lost.is_set():
            return None
        if self._has_cancelled and task is not None:
            self._has_cancelled = False
            # If other code has also cancelled the task, its `CancelledError` must propagate.
            was_cancelled = task.uncancel() > self._cancelling
            if isinstance(error, asyncio.CancelledError):
                return None if was_cancelled else self.failure()
        return self.failure() if error is None else None

    def failure(self, reason: str | None = None) -> KvorumError:
        reason = reason or self._reason or self.lost.reason()
        return self._error(f"{self._name} was lost: {reason}; this client no longer holds it")
