"""A timeout for waiting on other clients, separate from the deadline of a call.

A call's deadline limits how long the cluster may take to respond. This timeout starts only when the
caller has to wait for other clients, so `timeout=0` still acquires a free lock.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from kvorum._errors import KvorumError, Locked
from kvorum._operations import as_timeout
from kvorum._types import Duration

Begin = Callable[[], None]
"""Starts the timer of `wait_timeout`. The first call determines the deadline."""


class WaitTimer:
    def __init__(self, limit: asyncio.Timeout, seconds: float | None) -> None:
        self._limit = limit
        self.seconds = seconds
        self._earlier_cancellations = _cancellations()
        self._deadline: float | None = None

    def begin(self) -> None:
        if self.seconds is None or self._limit.expired():
            return
        if self._deadline is None:
            self._deadline = asyncio.get_running_loop().time() + self.seconds
        if self._limit.when() != self._deadline:
            self._limit.reschedule(self._deadline)

    def extend(self, seconds: float) -> None:
        """Expire up to `seconds` after the deadline, unless `begin` is called again."""
        if self._deadline is not None and not self._limit.expired():
            self._limit.reschedule(self._deadline + seconds)

    def has_expired(self) -> bool:
        """Return whether this timer, and nothing else, has cancelled the current task."""
        return self._limit.expired() and _cancellations() <= self._earlier_cancellations + 1


def _cancellations() -> int:
    task = asyncio.current_task()
    return task.cancelling() if task else 0


@asynccontextmanager
async def wait_timeout(
    timeout: Duration | None, error: type[KvorumError], message: str
) -> AsyncIterator[WaitTimer]:
    """Yield a timer, whose `begin` the block calls before waiting.

    After `timeout`, cancel the block and raise `error`. `message` is the reason in the error's
    text, such as "the barrier 'start' stayed closed".
    """
    seconds = None if timeout is None else as_timeout(timeout)
    try:
        async with asyncio.timeout(None) as limit:
            yield WaitTimer(limit, seconds)
    except TimeoutError:
        if seconds is None or not limit.expired():
            raise
        raise timed_out(error, message, seconds) from None


def timed_out(error: type[KvorumError], message: str, seconds: float) -> KvorumError:
    failure = error(
        f"the wait timed out: {message} for {seconds:g} s; try again, or use a longer timeout"
    )
    if isinstance(failure, Locked):
        failure._is_from_wait = True
    return failure
