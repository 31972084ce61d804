"""The background thread whose event loop runs the methods of the blocking client.

The application's thread submits a coroutine to this event loop and waits for the result. A
`LoopCall` object represents one such submission.

The requests to start or abandon a `LoopCall` must be idempotent, and this module must use no locks
(see "Signal safety" in docs/develop/design.md).
"""

import asyncio
import contextvars
import inspect
import warnings
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from kvorum._errors import ClientClosed
from kvorum._interrupts import is_interrupt
from kvorum._io.caller import Caller
from kvorum._io.green import Inbox, create_hub, current_greenlet, thread_id, thread_or_greenlet
from kvorum._io.loop_runner import LoopRunner
from kvorum._io.process import INHERITED, UWSGI_WARNING, current_process, is_unsafe_uwsgi_master
from kvorum._io.tasks import ignore_error, start_task

WAIT_SECONDS = 0.5
"""How often a waiting thread wakes up to run signal handlers. On Windows, a signal never interrupts
a wait. On other systems, a wait misses a signal that arrives just before the wait starts.
"""

type Work[T] = Callable[[], Coroutine[Any, Any, T]]


class LoopCall[T]:
    """One call of the blocking client. `work`, `begin` and `abandon` run in the loop's thread.

    If the caller is interrupted before it gets the result, `undo` releases what `work` acquired,
    unless `work` returned False.
    """

    def __init__(
        self, loop: LoopRunner, work: Work[T] | None, undo: Work[object] | None = None
    ) -> None:
        self.loop = loop
        self.owner = thread_or_greenlet()
        self.greenlet = current_greenlet()
        self.is_over = False
        """Whether `work` has ended, or could not be started."""
        self.has_failed = False
        self.is_settled = False
        """Whether an abandoned call has been cancelled or undone."""
        self._work: Work[T] | None = work
        self._undo = undo
        self._context = contextvars.copy_context()
        self._callbacks: Inbox[Callable[[], None]] = Inbox()
        """The callbacks for the waiting thread. None only wakes that thread."""
        self._task: asyncio.Task[T] | None = None
        self._is_abandoned = False
        self._is_interrupted = False
        self._has_released = False
        self._start_error: Exception | None = None

    def fail(self, error: Exception) -> None:
        """End the call with `error`, because the loop could not be started."""
        if self._task is None:
            self._start_error = error
            self._is_abandoned = self.has_failed = self.is_over = True
            self._settle()

    def begin(self) -> None:
        """Start `work` as a task, unless it has started or the call was abandoned."""
        if self._work is not None and not self._is_abandoned:
            self._context.run(_current_call.set, self)
            self._task = self._start(self._work, self._end)
            self._work = None

    def _start(self, work: Work[Any], ended: Callable[[asyncio.Task[Any]], None]) -> Any:
        async def run() -> Any:
            return await work()

        task = start_task(run(), context=self._context)
        self.loop.calls.add(task)
        task.add_done_callback(ended)
        return task

    def abandon(self) -> None:
        """Cancel `work`, or run `undo` if `work` has finished. Idempotent."""
        if self._is_abandoned:
            return
        self._is_abandoned = True
        if self._task is not None and not self.is_over:
            self._task.cancel()  # if the task has just succeeded, `_end` still runs `undo`
        else:
            self._run_undo()

    def interrupt_release(self) -> None:
        """Run `work`, which releases a resource, but cancel what follows `mark_released`."""
        self._is_interrupted = True
        self.begin()
        if self._has_released:
            self.abandon()

    def mark_released(self) -> None:
        self._has_released = True
        if self._is_interrupted:
            self.abandon()

    def _end(self, task: asyncio.Task[T]) -> None:
        self.loop.calls.discard(task)
        self.has_failed = task.cancelled() or task.exception() is not None
        self.is_over = True
        self._callbacks.put(None)
        if self._is_abandoned:
            self._run_undo()

    def _run_undo(self) -> None:
        task = self._task
        if self._undo is None or task is None or self.has_failed or task.result() is False:
            self._settle()
        else:
            self._start(self._undo, self._settle)

    def _settle(self, undone: asyncio.Task[object] | None = None) -> None:
        if undone is not None:
            self.loop.calls.discard(undone)
            ignore_error(undone)
        self.is_settled = True
        self._callbacks.put(None)

    def run_callbacks(self) -> None:
        """Wait briefly, and run the next delegated callback. Repeat this until `is_over`."""
        callback = self._callbacks.get(WAIT_SECONDS)
        if callback is not None:
            callback()
        elif self.is_over:
            self._callbacks.put(None)  # other threads may be waiting too

    def wait_to_settle(self) -> None:
        """Wait briefly for the cleanup of an abandoned call. Repeat this until `is_settled`."""
        # If this returns an application callback, discard it, because the call was abandoned.
        self._callbacks.get(WAIT_SECONDS)

    def delegate(self, callback: Callable[[], None]) -> None:
        self._callbacks.put(callback)

    def answer(self) -> T:
        """Return or raise the outcome of `work`. Raise `ClientClosed` if `work` did not end."""
        if self._start_error is not None:
            raise self._start_error
        if not self.is_over or self._task is None or self._task.cancelled():
            if self.loop.process != current_process():
                raise ClientClosed("the call started before a fork, so only the parent finishes it")
            raise ClientClosed("the client was closed during the call")
        return self._task.result()


_current_call: contextvars.ContextVar[LoopCall[Any]] = contextvars.ContextVar(
    "the call of a thread"
)


def is_for_thread() -> bool:
    """Return whether the current coroutine was started by a method of the blocking `Client`."""
    return _current_call.get(None) is not None


def mark_released() -> None:
    """Let an interrupt cancel the rest of a blocking exit, which has released its resource."""
    if call := _current_call.get(None):
        call.mark_released()


@contextmanager
def close_as_error(caller: Caller) -> Iterator[None]:
    """Turn the cancellation by `Client.close` into `ClientClosed`.

    A call that waits after a write must handle that error, which claims that nothing was written.
    """
    try:
        yield
    except asyncio.CancelledError:
        if is_for_thread() and (closed := caller.connections.unusable):
            raise closed from None
        raise


def calling_thread() -> object:
    """Return the application's thread or greenlet for which the current code runs."""
    call = _current_call.get(None)
    return thread_or_greenlet() if call is None else call.owner


def current_owner() -> object:
    """Return the thread, greenlet or task that called the SDK, and owns any acquired locks."""
    call = _current_call.get(None)
    if call is not None:
        return call.owner
    task = asyncio.current_task()
    assert task is not None, "methods of the SDK run in tasks"
    return task


def in_caller(function: Callable[..., Any]) -> Callable[..., Awaitable[Any]]:
    """Wrap `function` to run in the thread that called the blocking `Client`.

    The wrapper is a coroutine function, so every SDK method with a callback must accept async ones.
    """

    async def call(*args: Any, **kwargs: Any) -> Any:
        ended: asyncio.Future[tuple[Any, Exception | None]]
        ended = asyncio.get_running_loop().create_future()

        def report(result: Any, error: Exception | None) -> None:
            if not ended.done():
                ended.set_result((result, error))

        def call_back() -> None:
            try:
                outcome = partial(report, function(*args, **kwargs), None)
            except Exception as error:  # raised where the result is awaited
                if is_interrupt(error):
                    raise  # `LoopThread.run` abandons the call, as after Ctrl-C
                outcome = partial(report, None, error)
            present.loop.post(outcome)

        present = _current_call.get()
        present.delegate(call_back)
        result, error = await ended
        if error is not None:
            raise error
        return await result if inspect.isawaitable(result) else result

    return call


class LoopThread:
    """The event loop of a blocking client in one process, shared by any number of threads.

    The loop starts with the first call at the latest. Every blocking object refers to its
    `LoopThread`. After the last of them is dropped, `close` runs in the loop as soon as no call is
    running and `is_holding` returns False, which means that the client renews no lease.
    """

    def __init__(
        self, close: Callable[[], Awaitable[None]], is_holding: Callable[[], bool]
    ) -> None:
        self._runner = runner = LoopRunner(close)
        self._is_holding = is_holding
        self._finalizer: weakref.finalize[..., LoopThread] | None = None
        self.process = runner.process
        self.calls = runner.calls
        self.posted = runner.posted
        self.post = runner.post
        self.wake = runner.wake
        self.is_closed = False
        self.warns_if_dropped = True
        """Whether to issue a `ResourceWarning` if the client is dropped without being closed."""

    def close(self) -> None:
        """Close the client, end all calls and stop the thread. Idempotent."""
        self.is_closed = True
        try:
            self._end()
        except BaseException:  # finish closing after an interrupt; a second interrupt ends the wait
            self._end()
            raise

    def _end(self) -> None:
        runner = self._runner
        self.posted.put(runner.closing.set)
        self.wake()
        if self._finalizer is not None:
            self._finalizer.detach()
        while runner.thread and not (runner.is_gone or self.is_current):
            runner.ended.get(WAIT_SECONDS)

    def run_here[T](self, function: Callable[[], T]) -> T:
        """Run `function` in the current thread, without starting the loop."""
        self.check_open()
        context = contextvars.copy_context()
        # This call never starts. It only makes `is_for_thread` and `current_owner` work.
        context.run(_current_call.set, LoopCall(self._runner, None))
        return context.run(function)

    def run[T](self, work: Work[T], undo: Work[object] | None = None) -> T:
        """Run `work` in the loop's thread, and return its result.

        On an interrupt, wait for the cleanup of `LoopCall.abandon`. A second interrupt ends the
        wait.
        """
        self._check()
        call = self.call(work, undo)
        try:
            self._wait(call)
            result = call.answer()
            # Timers and connections inherit a context that refers to `call`. Through `undo`, they
            # would keep the acquired object, such as a lock, from being garbage collected.
            call._undo = None
            return result
        except BaseException:
            if not call.has_failed:
                try:
                    # This must be the first function call in the handler, because a second
                    # signal can raise an exception after any call.
                    self.posted.put(call.abandon)
                    self.wake()
                    while not (call.is_settled or self._runner.is_gone):
                        self._ensure_started(call)
                        call.wait_to_settle()
                finally:
                    self.wake()
            raise

    def call[T](self, work: Work[T], undo: Work[object] | None = None) -> LoopCall[T]:
        return LoopCall(self._runner, work, undo)

    def wait(self, call: LoopCall[Any]) -> None:
        """Start `call` if necessary, and block until it finishes or the event loop stops."""
        self._check()
        self._wait(call)

    def _wait(self, call: LoopCall[Any]) -> None:
        if self._finalizer is None:
            self._finalizer = weakref.finalize(
                self, _dropped, self._runner, self._is_holding, self.warns_if_dropped
            )
            self._finalizer.atexit = False
            if is_unsafe_uwsgi_master():
                warnings.warn(UWSGI_WARNING, RuntimeWarning, stacklevel=1)
        if call.greenlet is not None:  # gevent may have been enabled after the thread started
            create_hub()
        self.post(call.begin)
        while not (call.is_over or self._runner.is_gone):
            self._ensure_started(call)
            call.run_callbacks()

    def _ensure_started(self, call: LoopCall[Any]) -> None:
        if not self._runner.thread:
            # The thread keeps `failed` until it ends, and `call` can refer to the client. A strong
            # reference would keep a dropped client from being garbage collected.
            reference = weakref.ref(call)

            def failed(error: Exception) -> None:
                if (first := reference()) is not None:
                    first.fail(error)

            self._runner.start(failed)

    @property
    def is_current(self) -> bool:
        return self._runner.thread.get("id") == thread_id() and not self._runner.is_gone

    def _check(self) -> None:
        if self.is_current:
            raise RuntimeError(
                "a blocking method cannot be called from the client's event loop: it would deadlock"
            )
        self.check_open()

    def check_open(self) -> None:
        if self.is_closed:
            raise ClientClosed("the client is closed; create a new one")
        if self.process != current_process():
            raise ClientClosed(INHERITED)


def _dropped(runner: LoopRunner, is_holding: Callable[[], bool], warn: bool) -> None:
    if runner.is_gone or not runner.thread:
        return
    runner.post(partial(runner.close_when_idle, is_holding))
    if warn and not is_holding():
        message = "unclosed kvorum.Client; reuse one client, or close it with close() or 'with'"
        warnings.warn(message, ResourceWarning, stacklevel=3)
