"""The event loop of a blocking client, and the operating-system thread that runs it.

Nothing here refers to the client's twins, so that they can be garbage collected. Work reaches the
loop through a private queue and socket, because `call_soon_threadsafe` ignores any `OSError` while
it wakes the loop. That would include a `TimeoutError` that a signal handler raises.
"""

import _socket
import asyncio
import logging
import selectors
import socket
import sys
from _queue import SimpleQueue
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from contextvars import Context
from functools import partial
from typing import Any

from kvorum._io.green import (
    Inbox,
    clean_up_thread,
    create_hub,
    start_thread,
    thread_id,
    try_in_thread,
    unpatched,
)
from kvorum._io.process import current_process
from kvorum_proto.runtime.clock import boot_time

WAKES_MAX = 4096
"""The most wake-up bytes that the loop reads from its socket at a time."""
IDLE_POLL_SECONDS = 1.0
CLOSING_ITERATIONS = 16
"""Enough loop iterations for a request's outcome to reach its call through nested tasks."""

_running: set[asyncio.AbstractEventLoop] = set()
"""References to the loops, so that a forked child never finalizes their tasks and connections."""


def _selector() -> selectors.BaseSelector:
    """Prefer `poll`, because a forked child would share an `epoll` object with its parent."""
    try:
        poll = unpatched("select", "poll")
    except AttributeError:  # Windows
        return selectors.DefaultSelector()

    # gevent modifies `PollSelector`, and eventlet removes it.
    class KvorumSelector(selectors._PollLikeSelector):
        _selector_cls = poll
        _EVENT_READ, _EVENT_WRITE = unpatched("select", "POLLIN"), unpatched("select", "POLLOUT")

    return KvorumSelector()


# A new event loop logs its selector, but the loop's thread must not run log handlers; see `logger`.
logging.getLogger("asyncio").addFilter(lambda record: record.args != ("KvorumSelector",))


class _EventLoop(asyncio.SelectorEventLoop):  # the default Windows loop lacks `add_reader`
    """An event loop that works even if a test freezes time, or gevent patches threads."""

    def time(self) -> float:
        return boot_time()

    def call_at(self, *args: Any, context: Context | None = None) -> asyncio.TimerHandle:  # type: ignore[override]
        # Use an empty context by default. Even a cancelled timer would retain the caller's context
        # variables, which may refer to the client.
        return super().call_at(*args, context=Context() if context is None else context)

    async def getaddrinfo(self, *args: Any, **options: Any) -> Any:
        look_up = partial(unpatched("socket", "getaddrinfo"), *args, **options)
        return await self.run_in_executor(None, look_up)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        if executor is not None:
            return super().run_in_executor(executor, func, *args)
        future = self.create_future()

        def run() -> None:
            try:
                settle = partial(future.set_result, func(*args))
            except Exception as error:  # noqa: BLE001 - raised where the result is awaited
                settle = partial(future.set_exception, error)

            def settle_if_pending() -> None:
                if not future.done():
                    settle()

            with suppress(RuntimeError):  # the loop is closed
                self.call_soon_threadsafe(settle_if_pending)

        if not try_in_thread(run):
            run()
        return future


def background_loop() -> asyncio.AbstractEventLoop | None:
    """Return the running loop if it belongs to a blocking client."""
    loop = asyncio._get_running_loop()
    return loop if isinstance(loop, _EventLoop) else None


class LoopRunner:
    """Runs an event loop from `start` until `closing` is set, and then awaits `close`."""

    def __init__(self, close: Callable[[], Awaitable[None]]) -> None:
        self.process = current_process()
        self.calls: set[asyncio.Task[Any]] = set()
        self.posted: SimpleQueue[Callable[[], object]] = SimpleQueue()
        """The callbacks that the loop runs when it is woken."""
        self.closing = asyncio.Event()
        self.ended: Inbox[None] = Inbox()
        self.thread: dict[str, int] = {}
        """Maps "id" to the loop's thread once that has started."""
        self._close = close
        self._is_started = self._has_ended = False
        self._waker: _socket.socket | None = None

    @property
    def is_gone(self) -> bool:
        """Whether the loop has stopped, the interpreter is exiting, or this is a forked child."""
        return self._has_ended or sys.is_finalizing() or current_process() != self.process

    def start(self, failed: Callable[[Exception], object]) -> None:
        """Start the thread, or pass the error to `failed`. Safe to repeat, also concurrently."""
        create_hub()
        was_started, self._is_started = self._is_started, True
        try:
            start_thread(self._serve, (failed,))
        except RuntimeError as error:
            if "new thread" not in str(error):  # any other error comes from a signal handler
                raise
            if not was_started:  # otherwise an earlier thread is about to run the loop
                self._is_started = False
                failed(error)

    def post(self, callback: Callable[[], object]) -> None:
        """Schedule `callback` in the loop, unless the loop stops first. Thread-safe.

        `callback` must not raise, because later callbacks would wait for the next wake-up.
        """
        self.posted.put(callback)
        self.wake()

    def wake(self) -> None:
        # A loop that has not started yet runs the posted callbacks when it starts. A forked child
        # must not wake the loop of its parent.
        if self._waker is None or current_process() != self.process:
            return
        try:
            self._waker.send(b"\0")
        except BlockingIOError:  # the socket is full of pending wake-ups
            pass
        except OSError:
            # While the loop runs, its socket is open, so the error comes from a signal handler.
            if not (self._has_ended or self.closing.is_set()):
                raise

    # --- In the loop's thread ---

    def close_when_idle(self, is_holding: Callable[[], bool]) -> None:
        """Set `closing` once no call is running and `is_holding` returns False."""
        if self.calls or is_holding():
            loop = asyncio.get_running_loop()
            loop.call_later(IDLE_POLL_SECONDS, self.close_when_idle, is_holding)
        else:
            self.closing.set()

    def _serve(self, failed: Callable[[Exception], object]) -> None:
        own = thread_id()
        # If `start` has started several threads, the atomic `setdefault` selects one of them
        # without a lock.
        if self.thread.setdefault("id", own) != own or self._has_ended:
            return
        with ExitStack() as stack:
            try:
                # Use plain sockets, because gevent ties a patched socket to one thread.
                waker, woken = (_socket.socket(fileno=end.detach()) for end in socket.socketpair())
                for end in (waker, woken):
                    stack.callback(end.close)
                    end.setblocking(False)
                loop = _EventLoop(_selector())
            except OSError as error:  # no file descriptors; the next call tries again
                self._is_started = False
                failed(error)
                self.thread.clear()
                return
            self._waker = waker
            _running.add(loop)
            try:
                with stack, asyncio.Runner(loop_factory=lambda: loop):
                    loop.run_until_complete(self._main(woken))
                clean_up_thread()
            finally:
                _running.discard(loop)
                self._has_ended = True
                self.ended.put(None)

    async def _main(self, woken: _socket.socket) -> None:
        loop = asyncio.get_running_loop()
        loop.add_reader(woken, self._run_posted, woken)
        loop.call_soon(self._run_posted, woken)  # for the callbacks posted before the start
        await self.closing.wait()
        await self._close()
        # Closing has ended all requests. Their calls must finish first, because a cancellation
        # would replace a result or `UnknownOutcome` with `ClientClosed`.
        for _ in range(CLOSING_ITERATIONS):
            await asyncio.sleep(0)
        for call in self.calls:
            call.cancel()
        await asyncio.gather(*self.calls, return_exceptions=True)

    def _run_posted(self, woken: _socket.socket) -> None:
        with suppress(BlockingIOError):
            woken.recv(WAKES_MAX)
        # A callback that is posted meanwhile comes with its own wake-up.
        for _ in range(self.posted.qsize()):
            callback = self.posted.get_nowait()
            callback()
