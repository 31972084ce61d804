"""The loop of `Queue.work`, for each client.

The blocking loop runs in the calling thread, so that signals and interrupts affect a job exactly as
in the application's own `with` block.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from kvorum._errors import Stopped
from kvorum._io.logger import LOGGER
from kvorum._io.loop_thread import LoopThread
from kvorum._kv.fencing import raise_known_loss
from kvorum._recipes.outages import is_outage_or_loss, underlying_interrupt
from kvorum._recipes.queues.deliveries import Deliveries
from kvorum._recipes.queues.job import BlockingJob, Job
from kvorum._recipes.stop import Stop, until_set
from kvorum_proto.runtime.backoff import backoff

PAUSE_SECONDS_MIN = 0.1
PAUSE_SECONDS_MAX = 2.0

NEEDS_ASYNC_CLIENT = "the blocking Client cannot run an async function; use AsyncClient"


class Worker:
    """Calls a function for each job of `deliveries` until `stop` is set. One object per call."""

    def __init__(self, deliveries: Deliveries, function: object, stop: Stop | None) -> None:
        if not callable(function):
            raise TypeError(f"function must be callable, not {type(function).__name__}")
        self._deliveries = deliveries
        self._stop = stop
        self._job_id: int | None = None
        """The job of the current iteration; None until it is taken."""
        self._failed_takes = 0
        """The number of failed takes since the last job."""

    async def run(
        self, take: Callable[[], Job], function: Callable[[Job], Awaitable[object] | None]
    ) -> None:
        task = asyncio.current_task()
        assert task is not None, "methods of the SDK run in tasks"
        cancellations = task.cancelling()
        while not self._is_stopped():
            self._job_id = None
            try:
                async with take() as job:
                    self._job_id = job.id
                    if inspect.isawaitable(result := function(job)):
                        await _run_in_own_task(result)
            except Exception as error:  # logged, or raised again
                if task.cancelling() > cancellations:  # the cleanup after a cancellation has failed
                    raise asyncio.CancelledError from error
                await self._pause(self._handle(error))
            else:
                self._failed_takes = 0

    def run_blocking(
        self,
        take: Callable[[], BlockingJob],
        function: Callable[[BlockingJob], object],
        thread: LoopThread,
    ) -> None:
        if inspect.iscoroutinefunction(function):
            raise TypeError(NEEDS_ASYNC_CLIENT)
        while not self._is_stopped():
            self._job_id = None
            try:
                with take() as job:
                    self._job_id = job.id
                    if inspect.isawaitable(function(job)):  # the job has not been processed
                        raise TypeError(NEEDS_ASYNC_CLIENT)
            except Exception as error:  # noqa: BLE001 - logged, or raised again
                if (interrupt := underlying_interrupt(error)) is not None:
                    raise interrupt from None
                thread.run(partial(self._pause, self._handle(error)))
            else:
                self._failed_takes = 0

    def _is_stopped(self) -> bool:
        return self._stop is not None and self._stop.is_set()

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
        LOGGER.error("cannot take a job from the queue %s, retrying: %s", name, error)
        self._failed_takes += 1
        return backoff(self._failed_takes - 1, PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX)

    async def _pause(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await until_set(self._stop or asyncio.Event())


async def _run_in_own_task(work: Awaitable[object]) -> None:
    """Await `work`, so that only a cancellation from outside ends the worker's task.

    A job can leak cancellations: a failing `asyncio.TaskGroup` does so before Python 3.13, and so
    does awaiting a cancelled task.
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
