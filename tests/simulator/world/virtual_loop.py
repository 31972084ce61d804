"""An asyncio event loop that runs in virtual time, without sockets or threads.

Tasks, timers, timeouts, locks, queues, task groups and asynchronous generators work unchanged. Each
simulated process has its own loop, and all loops of a run share one scheduler. A *pass* is one loop
iteration: due timers become ready, and then all ready callbacks run. The next pass follows a few
random microseconds later, so processes interleave and a busy task cannot stop time.

A loop can be paused, as by SIGSTOP, and handles all accumulated events in its next pass. While the
machine is suspended, the loop's clock also stops, and only :meth:`VirtualLoop.boot_time` advances.
In a frozen virtual machine, neither advances. :meth:`VirtualLoop.run_detached` lets the code of a
killed process finish on a separate scheduler.

*Determinism.* Tasks and futures are hashed by sequence number instead of memory address, so the
sets that asyncio uses iterate in the same order in every run.

*Errors.* Errors that asyncio would only log, such as a failed callback or a destroyed pending task,
are raised from the pass. :meth:`VirtualLoop.lost_errors` finds unretrieved exceptions without
waiting for garbage collection.

Methods that need real I/O raise NotImplementedError.
"""

import asyncio
import heapq
import random
import sys
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextvars import Context
from typing import Any, TypeVarTuple

from tests.simulator.world.scheduler import SECOND, Scheduler

Arguments = TypeVarTuple("Arguments")

PASS_MAX = 40
"""The longest delay between two passes of a busy loop, in microseconds."""

TASKS_KEPT = 1000
"""The number of tracked tasks at which successfully finished ones are discarded."""


class NumberedTask[T](asyncio.Task[T]):
    """A task with a deterministic hash."""

    def __init__(self, number: int, coroutine: Coroutine[Any, Any, T], **options: Any) -> None:
        self.number = number
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self.number


class NumberedFuture[T](asyncio.Future[T]):
    """A future with a deterministic hash, which reports its failure to its loop."""

    def __init__(self, number: int, loop: VirtualLoop) -> None:
        self.number = number
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self.number

    def set_exception(self, exception: type | BaseException, /) -> None:
        """Set the exception and record the failure in the loop."""
        super().set_exception(exception)
        loop = self.get_loop()
        assert isinstance(loop, VirtualLoop)
        loop.failed.append(self)


class VirtualLoop(asyncio.AbstractEventLoop):
    """A virtual-time event loop. `rate` is the speed of its clock relative to the simulation."""

    def __init__(
        self, scheduler: Scheduler, generator: random.Random, *, rate: float = 1.0
    ) -> None:
        self.scheduler = scheduler
        self.failed: list[asyncio.Future[Any]] = []
        """Futures that got an exception."""
        self.passes = 0
        self._generator = generator
        self._rate = rate
        self._origin = generator.uniform(1.0, 1e6)
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[int, int, asyncio.TimerHandle]] = []
        self._numbers = 0
        self._wake_at = 0
        self._paused = False
        self._suspended_at: int | None = None
        self._suspended_time = 0
        """The microseconds spent suspended, which ``time`` does not count."""
        self._is_frozen = False
        self._frozen = 0
        """The microseconds spent frozen, which no clock counts."""
        self._ignores_errors = False
        self._tasks: list[NumberedTask[Any]] = []
        self._prune_at = TASKS_KEPT
        self._pending_errors: list[BaseException] = []

    # --- Lifecycle ---

    def pause(self) -> None:
        """Stop running callbacks until :meth:`resume`."""
        self._paused = True

    def suspend(self, *, is_frozen: bool = False) -> None:
        """Pause the loop and stop its clock."""
        self._paused = True
        self._suspended_at, self._is_frozen = self.scheduler.now, is_frozen

    def resume(self) -> None:
        """Resume the loop. Timers that became due in the meantime run late."""
        self._paused = False
        if self._suspended_at is not None:
            gap = self.scheduler.now - self._suspended_at
            self._suspended_time += gap
            self._frozen += gap * self._is_frozen
            self._suspended_at = None
        self._schedule_pass()

    def run_detached(self, scheduler: Scheduler) -> None:
        """Move this event loop to `scheduler` and resume it, ignoring errors that asyncio reports.

        This lets the tasks of a killed process finish without advancing the simulation's own clock.
        """
        self.scheduler = scheduler
        self._wake_at = 0
        self._ignores_errors = True
        self.resume()

    def run_inside(self, action: Callable[[], None]) -> None:
        """Run `action` now, with this loop as the running loop."""
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            action()
        finally:
            asyncio._set_running_loop(outer)
            self._schedule_pass()

    def is_running(self) -> bool:
        """Return whether a pass is in progress."""
        return asyncio._get_running_loop() is self

    def is_closed(self) -> bool:
        """Return False, because the loop lasts as long as its process."""
        return False

    @property
    def is_late(self) -> bool:
        """Whether a timer is overdue."""
        return bool(self._timers) and self._timers[0][0] < self._elapsed

    def get_debug(self) -> bool:
        """Return False."""
        return False

    # --- Time and callbacks ---

    def boot_time(self) -> float:
        """Return the seconds of a clock that also advances while the machine is suspended."""
        return self._origin + (self.scheduler.now - self._frozen) * self._rate / SECOND

    @property
    def _elapsed(self) -> int:
        """The simulated microseconds that the loop's clock has counted."""
        now = self.scheduler.now if self._suspended_at is None else self._suspended_at
        return now - self._suspended_time

    def time(self) -> float:
        """Return the seconds of this loop's monotonic clock."""
        return self._origin + self._elapsed * self._rate / SECOND

    def call_soon(
        self,
        callback: Callable[[*Arguments], object],
        *args: *Arguments,
        context: Context | None = None,
    ) -> asyncio.Handle:
        """Schedule `callback` for the next pass."""
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        if not self.is_running():
            self._schedule_pass()
        return handle

    call_soon_threadsafe = call_soon

    def call_later(
        self,
        delay: float,
        callback: Callable[[*Arguments], object],
        *args: *Arguments,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        """Schedule `callback` after `delay` seconds."""
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[[*Arguments], object],
        *args: *Arguments,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        """Schedule `callback` for when ``time()`` reaches `when`."""
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        instant = int((when - self._origin) / self._rate * SECOND) + 1
        heapq.heappush(self._timers, (instant, self._number(), handle))
        if not self.is_running():
            self._schedule_pass()
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing. A cancelled timer is dropped when it becomes due."""

    def _number(self) -> int:
        self._numbers += 1
        return self._numbers

    # --- Passes ---

    def _schedule_pass(self) -> None:
        """Schedule the next iteration of this event loop, if it has callbacks or timers to run."""
        if self._paused:
            return
        now = self.scheduler.now
        if self._ready:
            at = now + self._generator.randrange(1, PASS_MAX)
        elif self._timers:
            at = max(now + 1, self._timers[0][0] + self._suspended_time)
        else:
            return
        if not now < self._wake_at <= at:
            self._wake_at = at
            self.scheduler.after(at - now, self._wake)

    def _wake(self) -> None:
        if self.scheduler.now == self._wake_at and not self._paused:
            self._pass()
            self._schedule_pass()

    def _pass(self) -> None:
        self.passes += 1
        ready, timers = self._ready, self._timers
        while timers and timers[0][0] <= self._elapsed:
            ready.append(heapq.heappop(timers)[2])
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(finalizer=self._end_generator)
        asyncio._set_running_loop(self)
        try:
            for _ in range(len(ready)):
                handle = ready.popleft()
                if not handle.cancelled():
                    handle._run()
                if self._pending_errors:
                    raise self._pending_errors.pop(0)
        finally:
            asyncio._set_running_loop(None)
            sys.set_asyncgen_hooks(*hooks)

    def _end_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Close an abandoned asynchronous generator."""
        # The loop of a killed process never runs again, so `aclose` is called only in the callback.
        self.call_soon(lambda: self.create_task(generator.aclose()))

    # --- Futures and tasks ---

    def create_future(self) -> asyncio.Future[Any]:
        """Create a future with a deterministic hash."""
        return NumberedFuture(self._number(), self)

    def create_task[T](
        self,
        coro: Coroutine[Any, Any, T] | Generator[Any, None, T],
        *,
        name: str | None = None,
        context: Context | None = None,
    ) -> asyncio.Task[T]:
        """Create a task that starts in the next pass."""
        assert isinstance(coro, Coroutine)
        task = NumberedTask(self._number(), coro, loop=self, name=name, context=context)
        if len(self._tasks) >= self._prune_at:
            self._tasks = [each for each in self._tasks if not each.done() or _is_lost(each)]
            # Doubling keeps the total cost linear if thousands of tasks run concurrently.
            self._prune_at = max(TASKS_KEPT, 2 * len(self._tasks))
        self._tasks.append(task)
        return task

    def get_task_factory(self) -> None:
        return None

    def pending_tasks(self) -> list[asyncio.Task[Any]]:
        """Return the unfinished tasks, oldest first."""
        return [task for task in self._tasks if not task.done()]

    def lost_errors(self) -> list[BaseException]:
        """Return and clear the unretrieved exceptions of tasks and futures."""
        lost = []
        for future in (*self._tasks, *self.failed):
            if _is_lost(future):
                exception = future.exception()
                assert exception is not None
                lost.append(exception)
        self.failed.clear()
        return lost

    def report_error(self, error: BaseException) -> None:
        """Make the event loop raise `error` as soon as the running callback returns."""
        self._pending_errors.append(error)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Raise the error after the running callback returns, instead of logging it."""
        if not self._ignores_errors:
            self.report_error(context.get("exception") or RuntimeError(context["message"]))


def _is_lost(future: asyncio.Future[Any]) -> bool:
    """Return whether `future` has an exception that was never retrieved."""
    return future.done() and bool(future._log_traceback)
