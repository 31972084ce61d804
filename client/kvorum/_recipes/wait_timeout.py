"""A timeout for waiting on other clients, separate from the deadline of a call.

A call's deadline limits how long the cluster may take to respond. This timeout starts only when the
caller has to wait for other clients, so `timeout=0` still acquires a free lock.
"""

import asyncio
from collections.abc import Callable
from types import TracebackType
from typing import Self

from kvorum._errors import KvorumError, Locked
from kvorum._operations import as_timeout
from kvorum._types import Duration

Begin = Callable[[], None]
"""Starts a `WaitTimer`. The first call determines the deadline."""


class WaitTimer:
    """A context manager that cancels its block `timeout` seconds after `begin`, and raises `error`.

    `message` is the reason in the error's text, such as "the barrier 'start' stayed closed".
    `remedy` replaces the advice to wait longer.
    """

    def __init__(
        self,
        timeout: Duration | None,
        error: type[KvorumError],
        message: str,
        remedy: str | None = None,
    ) -> None:
        self._remedy = remedy
        self.seconds = None if timeout is None else as_timeout(timeout)
        self._error = error
        self._message = message
        self._limit = None if timeout is None else asyncio.timeout(None)
        self._earlier_cancellations = 0
        self._deadline: float | None = None

    async def __aenter__(self) -> Self:
        if self._limit is not None:
            await self._limit.__aenter__()
            self._earlier_cancellations = _cancellations()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._limit is None or self.seconds is None:
            return
        try:
            await self._limit.__aexit__(kind, error, traceback)
        except TimeoutError:
            raise timed_out(self._error, self._message, self.seconds, self._remedy) from None

    def begin(self) -> None:
        if self._limit is None or self.seconds is None or self._limit.expired():
            return
        if self._deadline is None:
            self._deadline = asyncio.get_running_loop().time() + self.seconds
        if self._limit.when() != self._deadline:
            self._limit.reschedule(self._deadline)

    def extend(self, seconds: float) -> None:
        """Expire up to `seconds` after the deadline, unless `begin` is called again."""
        if self._limit is not None and self._deadline is not None and not self._limit.expired():
            self._limit.reschedule(self._deadline + seconds)

    def has_expired(self) -> bool:
        """Return whether this timer, and nothing else, has cancelled the current task."""
        if self._limit is None or not self._limit.expired():
            return False
        return _cancellations() <= self._earlier_cancellations + 1


def _cancellations() -> int:
    task = asyncio.current_task()
    return task.cancelling() if task else 0


def timed_out(
    error: type[KvorumError], message: str, seconds: float, remedy: str | None = None
) -> KvorumError:
    remedy = remedy or "try again, or use a longer timeout"
    failure = error(f"the wait timed out: {message} for {seconds:g} s; {remedy}")
    if isinstance(failure, Locked):
        failure._is_from_wait = True
    return failure
