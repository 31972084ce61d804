"""The loops of `Queue.work`, for each client.

A single blocking loop without a time limit runs in the calling thread, so that signals and
interrupts affect a job exactly as in the application's own `with` block.
"""

import asyncio
import contextvars
import inspect
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from kvorum._errors import ClientClosed, DeadlineExceeded, InvalidRequest, Stopped
from kvorum._io.green import Inbox
from kvorum._io.logger import LOGGER
from kvorum._io.loop_thread import WAIT_SECONDS, LoopThread
from kvorum._kv.fences.fencing import raise_known_loss
from kvorum._operations import as_int64, as_seconds
from kvorum._recipes.outages import is_outage_or_loss, underlying_interrupt
from kvorum._recipes.queues.claims import Consumer, NextClaim
from kvorum._recipes.queues.deliveries import Deliveries
from kvorum._recipes.queues.job import BlockingJob, Job
from kvorum._recipes.queues.turns import Turns
from kvorum._recipes.queues.waiting import RETRYING, TAKE
from kvorum._recipes.stop import Stop, check_stop, until_set
from kvorum._types import Duration
from kvorum_proto.runtime.backoff import backoff

PAUSE_SECONDS_MIN = 0.1
PAUSE_SECONDS_MAX = 2.0
CONCURRENCY_MAX = 1024

NEEDS_ASYNC_CLIENT = "the blocking Client cannot run an async function; use AsyncClient"
IS_GENERATOR = "the function must not be a generator, whose code would not run; remove its 'yield'"


class _End(asyncio.Event):
    """Set by the application's `stop`, the end of the queue, or the first error that ends a loop.
    Thread-safe.
    """

    def __init__(self, stop: Stop | None) -> None:
        super().__init__()
        self._stop = stop
        self.errors: list[BaseException] = []

    def is_set(self) -> bool:
        is_stopped = self._stop is not None and self._stop.is_set()
        return is_stopped or bool(self.errors) or super().is_set()


class Workers:
    """The `concurrency` loops of one call of `Queue.work`."""

    def __init__(
        self,
        deliveries: Deliveries,
        function: object,
        stop: Stop | None,
        concurrency: int,
        *,
        until_empty: bool,
        time_limit: Duration | None,
    ) -> None:
        check_stop(stop)
        if not callable(function):
            raise TypeError(f"function must be callable, not {type(function).__name__}")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(IS_GENERATOR)
        if until_empty and not deliveries.policy.deliveries_max:
            raise InvalidRequest(
                "until_empty would retry a job that always fails forever; pass deliveries_max to "
                "kv.queue()"
            )
        seconds = None if time_limit is None else as_seconds(time_limit)
        if seconds is not None and not seconds > 0:  # also rejects NaN
            raise InvalidRequest(f"time_limit is {time_limit}; it must be above 0, or None")
        if not 1 <= as_int64(concurrency, "concurrency") <= CONCURRENCY_MAX:
            raise InvalidRequest(
                f"concurrency is {concurrency}; it must be from 1 to {CONCURRENCY_MAX}"
            )
        self._end = _End(stop)
        turns = Turns() if concurrency > 1 else None
        self._consumer = consumer = Consumer(self._end, until_empty, turns, seconds)
        self._loops = [_Loop(deliveries, consumer, self._end) for _ in range(concurrency)]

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
        if len(self._loops) == 1 and self._consumer.time_limit is None:
            self._loops[0].run_blocking(function, thread, None)
            return

        def abandon(loop: _Loop, job_id: int) -> None:
            error = DeadlineExceeded(
                f"job {job_id} has exceeded its time limit, and its thread cannot be stopped; "
                "restart the process"
            )
            self._end.errors.append(error)
            ended.put(loop)

        def run(loop: _Loop) -> None:
            try:
                loop.run_blocking(function, thread, partial(abandon, loop))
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


class _Delivery(NamedTuple):
    id: int
    number: int
    group: bytes | None


class _Loop:
    """Calls a function for one job after another, until `end` is set."""

    def __init__(self, deliveries: Deliveries, consumer: Consumer, end: _End) -> None:
        self._deliveries = deliveries
        self._consumer = consumer
        self._end = end
        self._next = NextClaim(deliveries.claims, consumer)
        self._job: _Delivery | None = None
        """The job of the current iteration; None until it is taken."""
        self._failed_takes = 0
        """The number of failed takes since the last job."""
        self._call: asyncio.Future[object] | None = None
        """The running call of an async function."""

    def _take(self, on_overrun: Callable[[int], None] | None) -> Job:
        self._job = None
        return Job(self._deliveries, self._consumer, next_claim=self._next, on_overrun=on_overrun)

    async def run(self, function: Callable[[Job], Awaitable[object] | None]) -> None:
        task = asyncio.current_task()
        assert task is not None, "methods of the SDK run in tasks"
        cancellations = task.cancelling()
        try:
            while not self._end.is_set():
                try:
                    async with self._take(self._cancel_call) as job:
                        self._job = _Delivery(job.id, job.deliveries, job.group)
                        if inspect.isawaitable(result := _not_generator(function(job))):
                            await self._run_in_own_task(result)
                except Exception as error:  # logged, or raised again
                    if task.cancelling() > cancellations:  # the cleanup after a cancellation failed
                        raise asyncio.CancelledError from error
                    await self._pause(self._handle(error))
                else:
                    self._failed_takes = 0
        finally:
            self._next.discard()

    async def _run_in_own_task(self, work: Awaitable[object]) -> None:
        """Await `work`, so that only a cancellation from outside ends the worker's task.

        A job can leak a cancellation, for example by awaiting a cancelled task.
        """
        worker = asyncio.current_task()
        assert worker is not None, "methods of the SDK run in tasks"
        cancellations = worker.cancelling()
        self._call = asyncio.ensure_future(work)
        try:
            await self._call
        except asyncio.CancelledError as error:
            if worker.cancelling() > cancellations:
                raise
            raise RuntimeError("the job's function was cancelled, but not its worker") from error
        finally:
            self._call = None

    def _cancel_call(self, job_id: int) -> None:
        if self._call is not None:
            self._call.cancel()

    def run_blocking(
        self,
        function: Callable[[BlockingJob], object],
        thread: LoopThread,
        on_overrun: Callable[[int], None] | None,
    ) -> None:
        take = partial(self._take, on_overrun)
        try:
            while not self._end.is_set():
                try:
                    with BlockingJob(thread.run_here(take), thread) as job:
                        self._job = _Delivery(job.id, job.deliveries, job.group)
                        if inspect.isawaitable(_not_generator(function(job))):
                            raise TypeError(NEEDS_ASYNC_CLIENT)  # the job has not been processed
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
        if self._job is not None:
            # If the error needs a restart, the next take raises it too.
            self._log_failure(self._job, error)
            # After the loss of a lock around this loop, every job that writes would fail too.
            raise_known_loss(self._deliveries.client.caller)
            self._failed_takes = 0
            # Without a delay, the next take gets the same job.
            return 0.0 if self._deliveries.policy.delay_ms else PAUSE_SECONDS_MIN
        if isinstance(error, Stopped):
            return 0.0
        if not is_outage_or_loss(error):
            raise error
        LOGGER.error(RETRYING, TAKE, name, error)
        self._failed_takes += 1
        return backoff(self._failed_takes - 1, PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX)

    def _log_failure(self, job: _Delivery, error: Exception) -> None:
        is_last = self._deliveries.policy.is_last(job.number)
        LOGGER.error(
            "job %d of the queue %s %s after delivery %d%s",
            job.id,
            self._deliveries.name,
            "has failed" if is_last else "will run again",
            job.number,
            "" if job.group is None else ", and holds up its group",
            exc_info=error,
        )

    async def _pause(self, seconds: float) -> None:
        self._next.discard()  # the queue may be paused before its job would start
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await until_set(self._end)


def _not_generator[T](result: T) -> T:
    """Reject the result of a wrapped generator function, which `Workers` cannot recognize."""
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError(IS_GENERATOR)
    return result
