"""The thread with an event loop in which the calls of a blocking client run.

A signal handler may raise in the thread that waits (Ctrl-C, an alarm, the soft time limit of a job
queue): Python does that between any two calls, also when the answer is there. So every step of a
Call can be repeated: who begins twice has begun once, and who waits again gets the same answer.

There are no locks, because a signal handler may use the client that it has interrupted. The loop is
told what to run by a queue and a socket of ours: asyncio's own way would swallow a TimeoutError
that a handler raises.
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

T = TypeVar("T")

WAIT_SECONDS = 0.5
"""No wait is longer: a signal that arrives just before one does not end it, and on Windows none
does."""
WAKES_MAX = 4096

Work = Callable[[], Coroutine[Any, Any, T]]


class LoopCall(Generic[T]):
    """A coroutine that the loop runs on behalf of the thread that makes this object.

    ``undo`` gives back what it has taken, which is nothing if it answers False, when the thread was
    interrupted before it had the answer. What changes a Call runs in the loop.
    """

    def __init__(self, loop: "LoopThread", work: Work[T], undo: Work[object] | None = None) -> None:
        self.loop = loop
        self.thread = threading.current_thread()
        self.is_over = False
        self.has_failed = False
        self.is_settled = False
        """After ``abandon``: nothing goes on, and nothing is taken."""
        self._work = work
        self._undo = undo
        self._context = contextvars.copy_context()
        self._callbacks: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        """What the waiting thread shall run; None: look whether it is over."""
        self._task: asyncio.Task[T] | None = None
        self._is_abandoned = False

    def begin(self) -> None:
        """Idempotent."""
        if self._task is None and not self._is_abandoned:
            self._context.run(_present.set, self)
            self._task = self._start(self._work, self._end)

    def _start(self, work: Work[Any], ended: Callable[[asyncio.Task[Any]], None]) -> Any:
        async def run() -> Any:
            return await work()

        task = asyncio.get_running_loop().create_task(run(), context=self._context)
        self.loop.calls.add(task)
        task.add_done_callback(self.loop.calls.discard)
        task.add_done_callback(ended)
        return task

    def abandon(self) -> None:
        """Nobody waits for the answer any more; idempotent."""
        if self._is_abandoned:
            return
        self._is_abandoned = True
        if self._task is not None and not self.is_over:
            self._task.cancel()  # ``_end`` gives back, also when it has just ended
        else:
            self._give_back()

    def _end(self, task: asyncio.Task[T]) -> None:
        self.has_failed = task.cancelled() or task.exception() is not None
        self.is_over = True
        self._callbacks.put(None)
        if self._is_abandoned:
            self._give_back()

    def _give_back(self) -> None:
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
        """In the waiting thread: returns when the call may be over."""
        with suppress(Empty):
            callback = self._callbacks.get(timeout=WAIT_SECONDS)
            if callback is None:
                self._callbacks.put(None)  # there may be other threads
            else:
                callback()

    def wait_to_settle(self) -> None:
        """The same for a thread that was interrupted: it runs nothing more for this call."""
        with suppress(Empty):
            self._callbacks.get(timeout=WAIT_SECONDS)

    def delegate(self, callback: Callable[[], None]) -> None:
        """Has the waiting thread run something."""
        self._callbacks.put(callback)

    def answer(self) -> T:
        """What came of it, once it is over."""
        if not self.is_over or self._task is None or self._task.cancelled():
            raise ClientClosed("the client was closed during the call")
        return self._task.result()


_present: contextvars.ContextVar[LoopCall[Any]] = contextvars.ContextVar("the call of a thread")


def is_for_thread() -> bool:
    """Whether what runs now was called without ``await``, by a thread."""
    return _present.get(None) is not None


def current_owner() -> threading.Thread | asyncio.Task[Any]:
    """Who has called the method that runs now, and will own what it gets: a thread or a task."""
    call = _present.get(None)
    if call is not None:
        return call.thread
    task = asyncio.current_task()
    assert task is not None, "methods of the SDK run in tasks"
    return task


def in_caller(function: Callable[..., Any]) -> Callable[..., Awaitable[Any]]:
    """A user's function, to be run by the thread that waits for the present call. A method that
    takes a function therefore awaits what it answers, if it can.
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

        present = _present.get()
        present.delegate(call_back)
        result = (await ended).result()
        return await result if inspect.isawaitable(result) else result

    return call


class LoopThread:
    """A thread with an event loop, in which the calls of any number of threads run.

    ``close`` ends the asynchronous client in it.
    """

    def __init__(self, connections: Connections, close: Callable[[], Awaitable[None]]) -> None:
        self._connections = connections
        self._close_client = close
        self._process = os.getpid()
        self.calls: set[asyncio.Task[Any]] = set()
        self.posted: SimpleQueue[Callable[[], object]] = SimpleQueue()
        """What the loop shall run when it is woken."""
        self._waker, self._woken = socket.socketpair()
        for end in (self._waker, self._woken):
            end.setblocking(False)
        self._closing = asyncio.Event()
        self._is_closed = False
        self._has_ended = False
        """Not ``is_alive()``: a thread that is asked just when a signal comes seems to be dead."""
        self._thread = threading.Thread(target=self._serve, name="kvorum client", daemon=True)
        self._thread.start()

    # --- In the thread of the loop ---

    def _serve(self) -> None:
        async def life() -> None:
            asyncio.get_running_loop().add_reader(self._woken, self._hear)
            self._hear()
            await self._closing.wait()
            await self._close_client()
            for call in self.calls:  # they wait for something else than the cluster
                call.cancel()
            await asyncio.gather(*self.calls, return_exceptions=True)

        # On Windows the usual loop cannot wait for a socket.
        factory = asyncio.SelectorEventLoop if sys.platform == "win32" else None
        try:
            with asyncio.Runner(loop_factory=factory) as runner:
                runner.run(life())
        finally:
            self._has_ended = True
            self._waker.close()
            self._woken.close()

    def _hear(self) -> None:
        with suppress(BlockingIOError):
            self._woken.recv(WAKES_MAX)
        with suppress(Empty):
            while True:
                asyncio.get_running_loop().call_soon(self.posted.get_nowait())

    # --- In others ---

    def close(self) -> None:
        """Closes the client, ends all calls and then the thread; idempotent."""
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
        """Runs a coroutine in the loop on behalf of this thread, and waits until it has ended.

        An interrupt cancels it, undoes it if that comes too late, and waits for that, so nothing
        goes on behind the back of the program; a second one does not wait.
        """
        self._check()
        call = self.call(work, undo)
        try:
            self._wait(call)
            return call.answer()
        except BaseException:
            if not call.has_failed:
                try:
                    self.posted.put(call.abandon)  # the first call: another signal may have come
                    self.wake()
                    while not (call.is_settled or self._is_gone):
                        call.wait_to_settle()
                finally:
                    self.wake()
            raise

    def call(self, work: Work[T], undo: Work[object] | None = None) -> LoopCall[T]:
        """To be begun by who waits for it."""
        return LoopCall(self, work, undo)

    def wait(self, call: LoopCall[Any]) -> None:
        """Begins a call, unless it has begun, and returns when it is over, or the loop."""
        self._check()
        self._wait(call)

    def _wait(self, call: LoopCall[Any]) -> None:
        self.post(call.begin)
        while not (call.is_over or self._is_gone):
            call.run_callbacks()

    @property
    def is_current(self) -> bool:
        """Whether this is the thread of the loop."""
        return threading.current_thread() is self._thread

    @property
    def _is_gone(self) -> bool:
        """Whether the loop does nothing more: it has ended, or Python is about to, or this process
        is a child of the one in which it runs.
        """
        return self._has_ended or sys.is_finalizing() or os.getpid() != self._process

    def _check(self) -> None:
        if self.is_current:
            raise RuntimeError("a coroutine in the client's own loop would wait for itself")
        if (unusable := self._connections.unusable) is not None:
            raise unusable
        if self._is_closed:
            raise ClientClosed("the client is closed; make a new one")

    def post(self, callback: Callable[[], object]) -> None:
        """Has the loop run something, unless it ends before. Any thread may ask for that."""
        self.posted.put(callback)
        self.wake()

    def wake(self) -> None:
        try:
            self._waker.send(b"\0")
        except BlockingIOError:  # it has not heard of so many others yet
            pass
        except OSError:
            if not self._is_gone:  # a signal handler has raised it
                raise
