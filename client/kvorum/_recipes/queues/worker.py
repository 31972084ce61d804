"""The loops of `Queue.work`, for each client.

A single blocking loop runs in the calling thread, so that signals and interrupts affect a job
exactly as in the application's own `with` block.
"""

import asyncio
import contextvars
import inspect
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from kvorum._errors import ClientClosed, InvalidRequest, Stopped
from kvorum._io.green import Inbox
from kvorum._io.logger import LOGGER
from kvorum._io.loop_thread import WAIT_SECONDS, LoopThread
from kvorum._kv.fencing import raise_known_loss
from kvorum._operations import as_int64
from kvorum._recipes.outages import is_outage_or_loss, underlying_interrupt
from kvorum._recipes.queues.claims import RETRYING, NextClaim
from kvorum._recipes.queues.deliveries import Deliveries
from kvorum._recipes.queues.job import BlockingJob, Job
from kvorum._recipes.stop import Stop, check_stop, until_set
from kvorum_proto.runtime.backoff import backoff

PAUSE_SECONDS_MIN = 0.1
PAUSE_SECONDS_MAX = 2.0
CONCURRENCY_MAX = 1024

NEEDS_ASYNC_CLIENT = "the blocking Client cannot run an async function; use AsyncClient"


class _End(asyncio.Event):
    """Set by the application's `stop`, or by the first error that ends a loop. Thread-safe."""

    def __init__(self, stop: Stop | None) -> None:
        super().__init__()
        self._stop = stop
        self.errors: list[BaseException] = []

    def is_set(self) -> bool:
        return bool(self.errors) or (self._stop is not None and self._stop.is_set())


class Workers:
    """The `concurrency` loops of one call of `Queue.work`."""

    def __init__(
        self, deliveries: Deliveries, function: object, stop: Stop | None, concurrency: int
    ) -> None:
        check_stop(stop)
        if not callable(function):
            raise TypeError(f"function must be callable, not {type(function).__name__}")
        if not 1 <= as_int64(concurrency, "concurrency") <= CONCURRENCY_MAX:
            raise InvalidRequest(
                f"concurrency is {concurrency}; it must be from 1 to {CONCURRENCY_MAX}"
            )
        self._end = _End(stop)
        self._loops = [_Loop(deliveries, self._end) for _ in range(concurrency)]

    async def run(self, function: Callable[[Job], Awaitable[object] | None]) -> None:
        if len(self._loops) == 1:
            await self._loops[0].run(function)
            return

        async def run(loop: _Loop) -> None:
            try:
                await loop.run(function)
            except Exception as error:  # noqa: BLE001 - raised once the other jobs have ended
                self._end.errors.append(error)

        async with asyncio.TaskGroup() as tasks:
            for loop in self._loops:
                tasks.create_task(run(loop))
        if self._end.errors:
            raise self._end.errors[0]

    def run_blocking(self, function: Callable[[BlockingJob], object], thread: LoopThread) -> None:
        if inspect.iscoroutinefunction(function):
            raise TypeError(NEEDS_ASYNC_CLIENT)
        if len(self._loops) == 1:
            self._loops[0].run_blocking(function, thread)
            return

        def run(loop: _Loop) -> None:
            try:
                loop.run_blocking(function, thread)
            except BaseException as error:  # noqa: BLE001 - raised in the calling thread
                self._end.errors.append(error)
            finally:
                ended.put(loop)

        # `Thread.join` can report a running thread as ended after an interrupt.
        ended: Inbox[_Loop] = Inbox()
        running: set[_Loop] = set()

        def wait() -> None:
            while running:
                if (loop := ended.get(WAIT_SECONDS)) is not None:
                    running.discard(loop)

        try:
            for loop in self._loops:
                # With a copy of the context, an enclosing lock fences the jobs of every thread.
                target = partial(contextvars.copy_context().run, run, loop)
                threading.Thread(target=target, name="kvorum worker", daemon=True).start()
                running.add(loop)
            wait()
        except BaseException as error:  # a thread cannot be interrupted, so let its job end
            self._end.errors.append(error)
            wait()
            raise
        if self._end.errors:
            raise self._end.errors[0]


class _Loop:
    """Calls a function for one job after another, until `end` is set."""

    def __init__(self, deliveries: Deliveries, end: _End) -> None:
        self._deliveries = deliveries
        self._end = end
        self._next = NextClaim(deliveries.claims, end)
        self._job_id: int | None = None
        """The job of the current iteration; None until it is taken."""
        self._failed_takes = 0
        """The number of failed takes since the last job."""

    def _take(self) -> Job:
        self._job_id = None
        return Job(self._deliveries, timeout=None, stop=self._end, next_claim=self._next)

    async def run(self, function: Callable[[Job], Awaitable[object] | None]) -> None:
        task = asyncio.current_task()
        assert task is not None, "methods of the SDK run in tasks"
        cancellations = task.cancelling()
        try:
            while not self._end.is_set():
                try:
                    async with self._take() as job:
                        self._job_id = job.id
                        if inspect.isawaitable(result := function(job)):
                            await _run_in_own_task(result)
                except Exception as error:  # logged, or raised again
                    if task.cancelling() > cancellations:  # the cleanup after a cancellation failed
                        raise asyncio.CancelledError from error
                    await self._pause(self._handle(error))
                else:
                    self._failed_takes = 0
        finally:
            self._next.discard()

    def run_blocking(self, function: Callable[[BlockingJob], object], thread: LoopThread) -> None:
        try:
            while not self._end.is_set():
                try:
                    with BlockingJob(thread.run_here(self._take), thread) as job:
                        self._job_id = job.id
                        if inspect.isawaitable(function(job)):  # the job has not been processed
                            raise TypeError(NEEDS_ASYNC_CLIENT)
                except Exception as error:  # noqa: BLE001 - logged, or raised again
                    if (interrupt := underlying_interrupt(error)) is not None:
                        raise interrupt from None
                    thread.run(partial(self._pause, self._handle(error)))
                else:
                    self._failed_takes = 0
        finally:
            with suppress(ClientClosed):  # closing has freed the job
                thread.run(partial(self._pause, 0))

    def _handle(self, error: Exception) -> float:
        """Log `error` and return the pause before the next take, or raise `error`."""
        name = self._deliveries.name
        if self._job_id is not None:
            # If the error needs a restart, the next take raises it too.
            LOGGER.error("job %d of the queue %s has failed", self._job_id, name, exc_info=error)
            # After the loss of a lock around this loop, every job that writes would fail too.
            raise_known_loss(self._deliveries.client.caller)
            self._failed_takes = 0
            # Without a delay, the next take gets the same job.
            return 0.0 if self._deliveries.policy.delay_ms else PAUSE_SECONDS_MIN
        if isinstance(error, Stopped):
            return 0.0
        if not is_outage_or_loss(error):
            raise error
        LOGGER.error(RETRYING, name, error)
        self._failed_takes += 1
        return backoff(self._failed_takes - 1, PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX)

    async def _pause(self, seconds: float) -> None:
        self._next.discard()  # the queue may be paused before its job would start
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await until_set(self._end)


async def _run_in_own_task(work: Awaitable[object]) -> None:
    """Await `work`, so that only a cancellation from outside ends the worker's task.

    A job can leak a cancellation, for example by awaiting a cancelled task.
    """
    worker = asyncio.current_task()
    assert worker is not None, "methods of the SDK run in tasks"
    cancellations = worker.cancelling()
    try:
        await asyncio.ensure_future(work)
    except asyncio.CancelledError as error:
        if worker.cancelling() > cancellations:
            raise
        raise RuntimeError("the job's function was cancelled, but not its worker") from error
