"""The `timeout` and `stop` of `Queue.take` (see `queues.claims`).

Like `WaitTimer`, the timer starts only when the take has to wait. It differs in two ways:

- It never interrupts a claim. A claim increments the job's delivery count, so the job could use
  up a delivery without being processed.
- Consumers read without waiting for transactions, so they may not see a job whose transaction has
  already committed. Before expiring, the timer therefore confirms that there is no job.

`stop` does not interrupt a claim either, but it needs no such confirmation.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from kvorum._errors import DeadlineExceeded, KvorumError, Stopped
from kvorum._recipes.contender import PAUSE_SECONDS
from kvorum._recipes.stop import Stop, until_set
from kvorum._recipes.wait_timeout import timed_out


class TakeTimer:
    """Cancels a take that has waited for `seconds`, or whose `stop` is set."""

    def __init__(
        self, seconds: float | None, grace_seconds: float, stop: Stop | None = None
    ) -> None:
        self._seconds = seconds
        self._stop = stop
        self._grace_seconds = grace_seconds
        """How long the expiry may be postponed while `expects_job` returns True."""
        self._limit = asyncio.timeout(None)
        self._sleep: asyncio.Timeout | None = None
        self._alarm: asyncio.TimerHandle | None = None
        self._expiry: asyncio.Task[None] | None = None
        self._is_paused = False
        self._is_stopped = False
        """Stays True even if the application clears `stop` again."""
        self.expects_job: Callable[[], Awaitable[bool]] | None = None
        """Returns whether the waiting consumer may get a job that is already in the queue."""

    @asynccontextmanager
    async def running(self, message: str) -> AsyncIterator[None]:
        """Enclose the take, and raise `DeadlineExceeded` with `message` if the timer expires."""
        self._raise_if_stopped()
        stopping = None if self._stop is None else asyncio.create_task(self._obey(self._stop))
        try:
            async with self._limit:
                yield
        except TimeoutError:
            self._raise_if_stopped()
            if self._seconds is None or not self._limit.expired():
                raise
            raise timed_out(DeadlineExceeded, message, self._seconds) from None
        finally:
            for pending in (self._alarm, self._expiry, stopping):
                if pending is not None:
                    pending.cancel()

    def begin(self) -> None:
        """Start the timer on the first call, and end a `pause`."""
        self.resume()
        if self._seconds is not None and self._alarm is None:
            self._alarm = asyncio.get_running_loop().call_later(self._seconds, self._ring)

    def pause(self) -> None:
        """Prevent the expiry until `resume`, because a claim is about to be sent."""
        self._raise_if_stopped()  # `stop` may have been set since the last poll
        self._is_paused = True
        self._limit.reschedule(None)

    def resume(self) -> None:
        self._is_paused = False

    @asynccontextmanager
    async def sleeping(self) -> AsyncIterator[None]:
        """Enclose a wait that `wake` ends early."""
        sleep = self._sleep = asyncio.timeout(None)
        try:
            async with sleep:
                yield
        except TimeoutError:
            if not sleep.expired():
                raise
        finally:
            self._sleep = None

    def wake(self) -> None:
        if self._sleep is not None and not self._sleep.expired():
            self._sleep.reschedule(asyncio.get_running_loop().time())

    def _raise_if_stopped(self) -> None:
        if self._is_stopped or (self._stop is not None and self._stop.is_set()):
            raise Stopped("no job was taken, because the event 'stop' is set") from None

    async def _obey(self, stop: Stop) -> None:
        await until_set(stop)
        self._is_stopped = True
        await self._expire()

    def _ring(self) -> None:
        self._expiry = asyncio.create_task(self._expire())

    async def _expire(self) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._grace_seconds
        while not self._limit.expired():
            is_expected = loop.time() < deadline and await self._is_job_expected()
            # With both `timeout` and `stop`, another task may have expired the limit meanwhile.
            if not (is_expected or self._is_paused or self._limit.expired()):
                # This takes effect in the next iteration of the loop, unless `pause` comes first.
                self._limit.reschedule(loop.time())
            await asyncio.sleep(PAUSE_SECONDS)

    async def _is_job_expected(self) -> bool:
        if self._is_stopped or self.expects_job is None:
            return False
        try:
            return await self.expects_job()
        except KvorumError:  # an outage must not extend the timeout
            return False
