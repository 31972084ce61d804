"""The background thread whose event loop runs the methods of the blocking client.

The application's thread submits a coroutine to this event loop and waits for the result. A
`LoopCall` object represents one such submission.

A signal handler can raise an exception in the application's thread at almost any point, even when
the result is already available. Examples are Ctrl-C, an alarm and a task queue's soft time limit.
The thread then cannot know whether its last request to start or abandon a `LoopCall` was delivered.
These requests are therefore idempotent, so that they are safe to repeat.

This module uses no locks, because a signal handler may use the client that it interrupted, which
would deadlock. Work reaches the event loop through a private queue and socket.
`call_soon_threadsafe` is not used, because it would swallow a `TimeoutError` that a signal handler
raises.
"""

import asyncio
import contextvars
import inspect
import os
import socket
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Generic, TypeVar

from kvorum._errors import ClientClosed
from kvorum._io.caller import ignore_error
from kvorum._io.connections import Connections
from kvorum_proto.clock import boot_time

T = TypeVar("T")

WAIT_SECONDS = 0.5
"""How often a waiting thread wakes up to run signal handlers. A signal does not interrupt a wait on
Windows, nor anywhere if it arrives just before the wait.
"""
WAKES_MAX = 4096

Work = Callable[[], Coroutine[Any, Any, T]]


class LoopCall(Generic[T]):
    """One call of the blocking client. `work` and all modifying methods run in the loop's thread.

    If the caller is interrupted before it gets the result, `undo` releases what `work` acquired,
    unless `work` returned False.
    """

    def __init__(self, loop: "LoopThread", work: Work[T], undo: Work[object] | None = None) -> None:
        self.loop = loop
        self.thread = threading.current_thread()
        self.is_over = False
        self.has_failed = False
        self.is_settled = False
        """Whether the cleanup after an interrupted client method has finished. The cleanup cancels
        the method's coroutine, or undoes its effect, for example by releasing a lock.
        """
        self._work: Work[T] | None = work
        self._undo = undo
        self._context = contextvars.copy_context()
        self._callbacks: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        """The queue of callbacks that the application's thread runs while it waits for a client
        method. A None item only wakes that thread, so that it checks whether the method has
        finished.
        """
        self._task: asyncio.Task[T] | None = None
        self._is_abandoned = False

    def begin(self) -> None:
        """Start the asyncio task that does the work of a blocking client method. Do nothing if the
        task has already started or the method was interrupted.
        """
        if self._work is not None and not self._is_abandoned:
            self._context.run(_current_call.set, self)
            self._task, self._work = self._start(self._work, self._end), None

    def _start(self, work: Work[Any], ended: Callable[[asyncio.Task[Any]], None]) -> Any:
        async def run() -> Any:
            return await work()

        task = asyncio.get_running_loop().create_task(run(), context=self._context)
        self.loop.calls.add(task)
        task.add_done_callback(self.loop.calls.discard)
        task.add_done_callback(ended)
        return task

    def abandon(self) -> None:
        """Cancel `work`, or run `undo` if it has finished. Idempotent."""
        if self._is_abandoned:
            return
        self._is_abandoned = True
        if self._task is not None and not self.is_over:
            self._task.cancel()  # `_end` undoes it, even if it has just finished
        else:
            self._run_undo()

    def _end(self, task: asyncio.Task[T]) -> None:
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
            ignore_error(undone)
        self.is_settled = True
        self._callbacks.put(None)

    def run_callbacks(self) -> None:
        """Run the next queued application callback in the current thread. If none is queued, wait
        briefly for one.

        A thread that is blocked in a `Client` method calls this repeatedly until `is_over` is true.
        """
        with suppress(Empty):
            callback = self._callbacks.get(timeout=WAIT_SECONDS)
            if callback is None:
                self._callbacks.put(None)  # other threads may be waiting too
            else:
                callback()

    def wait_to_settle(self) -> None:
        """Block briefly to give the event loop time to clean up after an interrupted `Client`
        method, for example after Ctrl-C. The caller must repeat this until `is_settled` is true.
        """
        with suppress(Empty):
            # If this returns an application callback, discard it, because the call was abandoned.
            self._callbacks.get(timeout=WAIT_SECONDS)

    def delegate(self, callback: Callable[[], None]) -> None:
        """Queue `callback` so that it runs in the application's thread instead of the event loop's
        thread. The application's thread runs it while waiting for this blocking call to return.
        """
        self._callbacks.put(callback)

    def answer(self) -> T:
        """Return the result of this call's finished coroutine, or raise its exception. Raise
        `ClientClosed` if the coroutine was cancelled or did not finish.
        """
        if not self.is_over or self._task is None or self._task.cancelled():
            raise ClientClosed("the client was closed during the call")
        return self._task.result()


_current_call: contextvars.ContextVar[LoopCall[Any]] = contextvars.ContextVar(
    "the call of a thread"
)


def is_for_thread() -> bool:
    """Return whether the current coroutine was started by a method of the blocking `Client`."""
    return _current_call.get(None) is not None


def waiting_thread() -> threading.Thread | None:
    """Return the thread whose `Client` call started the current coroutine, if there is one."""
    call = _current_call.get(None)
    return None if call is None else call.thread


def current_owner() -> threading.Thread | asyncio.Task[Any]:
    """Return the thread or task that called the current SDK method. It owns any lock that the
    method acquires.
    """
    call = _current_call.get(None)
    if call is not None:
        return call.thread
    task = asyncio.current_task()
    assert task is not None, "methods of the SDK run in tasks"
    return task


def in_caller(function: Callable[..., Any]) -> Callable[..., Awaitable[Any]]:
    """Wrap `function` to run in the thread that called the blocking `Client`.

    The wrapper is a coroutine function, so every SDK method with a callback must accept async ones.
    """

    async def call(*args: Any, **kwargs: Any) -> Any:
        ended: asyncio.Future[Future[Any]] = asyncio.get_running_loop().create_future()
        outcome: Future[Any] = Future()

        def report() -> None:
            if not ended.done():
                ended.set_result(outcome)

        def call_back() -> None:
            try:
                result = function(*args, **kwargs)
            except Exception as error:  # noqa: BLE001 - raised where the result is awaited
                outcome.set_exception(error)
            else:
                outcome.set_result(result)
            present.loop.post(report)

        present = _current_call.get()
        present.delegate(call_back)
        result = (await ended).result()
        return await result if inspect.isawaitable(result) else result

    return call


class _EventLoop(asyncio.SelectorEventLoop):  # the default Windows loop lacks `add_reader`
    """An event loop whose timers also run while a test has frozen `time.monotonic`."""

    def time(self) -> float:
        return boot_time()

    async def shutdown_default_executor(self, *timeout: Any, **options: Any) -> None:
        with suppress(RuntimeError):  # Python 3.12 starts no threads during shutdown
            await super().shutdown_default_executor(*timeout, **options)


class LoopThread:
    """The thread and event loop of a blocking client, shared by any number of threads. The
    coroutine function `close` runs in the loop at shutdown.
    """

    def __init__(self, connections: Connections, close: Callable[[], Awaitable[None]]) -> None:
        self._connections = connections
        self._close_client = close
        self._process = os.getpid()
        self.calls: set[asyncio.Task[Any]] = set()
        self.posted: SimpleQueue[Callable[[], object]] = SimpleQueue()
        """The callbacks that the loop runs when it is woken."""
        self._waker, self._woken = socket.socketpair()
        for end in (self._waker, self._woken):
            end.setblocking(False)
        self._closing = asyncio.Event()
        self._is_closed = False
        self._has_ended = False
        """Whether the event loop's thread has finished. `Thread.is_alive()` is not used, because it
        can report a live thread as dead after a signal has interrupted a call to it.
        """
        self._thread = threading.Thread(target=self._serve, name="kvorum client", daemon=True)
        self._thread.start()

    # --- In the loop's thread ---

    def _serve(self) -> None:
        async def main() -> None:
            asyncio.get_running_loop().add_reader(self._woken, self._run_posted)
            self._run_posted()
            await self._closing.wait()
            await self._close_client()
            for call in self.calls:  # these wait for something other than the cluster
                call.cancel()
            await asyncio.gather(*self.calls, return_exceptions=True)

        try:
            with asyncio.Runner(loop_factory=_EventLoop) as runner:
                runner.run(main())
        finally:
            self._has_ended = True
            self._waker.close()
            self._woken.close()

    def _run_posted(self) -> None:
        with suppress(BlockingIOError):
            self._woken.recv(WAKES_MAX)
        with suppress(Empty):
            while True:
                asyncio.get_running_loop().call_soon(self.posted.get_nowait())

    # --- In other threads ---

    def close(self) -> None:
        """Close the client, end all calls and stop the thread. Idempotent."""
        self._is_closed = True
        try:
            self._end()
        except BaseException:  # an interrupt; a second one does not wait
            self._end()
            raise

    def _end(self) -> None:
        self.posted.put(self._closing.set)
        self.wake()
        if not (self._is_gone or self.is_current):
            self._thread.join()

    def run(self, work: Work[T], undo: Work[object] | None = None) -> T:
        """Run `work` in the loop's thread, and return its result.

        On an interrupt, cancel `work`, or run `undo` if it has finished, and wait until that
        completes. A second interrupt ends the wait.
        """
        self._check()
        call = self.call(work, undo)
        try:
            self._wait(call)
            result = call.answer()
            # Timers and connections inherit the call's context, and must not keep a lock alive.
            call._undo = None
            return result
        except BaseException:
            if not call.has_failed:
                try:
                    # must be the first call: another signal may be pending
                    self.posted.put(call.abandon)
                    self.wake()
                    while not (call.is_settled or self._is_gone):
                        call.wait_to_settle()
                finally:
                    self.wake()
            raise

    def call(self, work: Work[T], undo: Work[object] | None = None) -> LoopCall[T]:
        """Return a handle to start, wait for or abandon `work`. `undo` runs if `work` succeeds but
        the handle is abandoned.
        """
        return LoopCall(self, work, undo)

    def wait(self, call: LoopCall[Any]) -> None:
        """Block the current thread until the coroutine of `call` finishes or the event loop stops.

        The coroutine runs in the event loop's background thread. This method starts the coroutine
        if it has not been started yet.
        """
        self._check()
        self._wait(call)

    def _wait(self, call: LoopCall[Any]) -> None:
        self.post(call.begin)
        while not (call.is_over or self._is_gone):
            call.run_callbacks()

    @property
    def is_current(self) -> bool:
        """Whether the current thread is the loop's thread."""
        return threading.current_thread() is self._thread

    @property
    def _is_gone(self) -> bool:
        """Whether the event loop can no longer run calls: it has stopped, the interpreter is
        exiting, or this process is a forked child.
        """
        return self._has_ended or sys.is_finalizing() or os.getpid() != self._process

    def _check(self) -> None:
        if self.is_current:
            raise RuntimeError(
                "a blocking method cannot be called from the client's event loop: it would deadlock"
            )
        if (unusable := self._connections.unusable) is not None:
            raise unusable
        if self._is_closed:
            raise ClientClosed("the client is closed; create a new one")

    def post(self, callback: Callable[[], object]) -> None:
        """Schedule `callback` in the loop, unless the loop stops first. Thread-safe."""
        self.posted.put(callback)
        self.wake()

    def wake(self) -> None:
        try:
            self._waker.send(b"\0")
        except BlockingIOError:  # the socket is full of pending wake-ups
            pass
        except OSError:
            if not self._is_gone:  # raised by a signal handler
                raise
