"""The client's logger, which keeps a blocked log handler from blocking a `Client`.

The client's event loop runs log handlers in another thread, because interrupted code may hold the
lock of a log handler, of a stream such as `sys.stderr`, or of the `logging` module (see
"Signal safety" in docs/develop/design.md).
"""

import asyncio
import atexit
import logging
import os
from collections import deque
from contextvars import Context, ContextVar, copy_context
from weakref import WeakKeyDictionary

from kvorum._io.green import clean_up_thread, spawn_in_main_thread, try_in_thread, unpatched
from kvorum._io.loop_runner import background_loop
from kvorum._io.process import current_process
from kvorum_proto.runtime.clock import boot_time

WAIT_SECONDS_MAX = 0.1
"""How long an event loop waits for log handlers per second. Waiting keeps the client's messages in
order with the application's, and the limit keeps a burst of messages from delaying renewals.
"""
FLUSH_SECONDS_MAX = 5.0
"""How long an exit or a fork waits for the log handlers of one client."""

_native_lock = unpatched("_thread", "allocate_lock")
_is_in_handler = ContextVar("whether a log handler is running", default=False)


class _ErrorsOnly(logging.NullHandler):
    """Prints errors, such as failed jobs, in a program that has not configured logging. Without
    this handler, Python would print warnings too.
    """

    def handle(self, record: logging.LogRecord) -> bool:
        is_only_handler = LOGGER.handlers == [self] and not logging.root.handlers
        if is_only_handler and record.levelno >= logging.ERROR and logging.lastResort:
            logging.lastResort.handle(record)
        return True


LOGGER = logging.getLogger("kvorum")
LOGGER.addHandler(_ErrorsOnly())


class _Backlog:
    """The unhandled records of one event loop. A thread runs only while there are any."""

    def __init__(self) -> None:
        self._process = current_process()
        self._records: deque[tuple[Context, logging.LogRecord]] = deque()
        self._handling = _native_lock()
        self._second = 0
        self._waited = 0.0
        """The time spent waiting during `_second`."""

    def add(self, context: Context, record: logging.LogRecord) -> None:
        """Queue `record`, and wait briefly for its handlers unless they are already late."""
        self._records.append((context, record))
        if self._handling.acquire(blocking=False):
            _busy.add(self)
            now = boot_time()
            if int(now) != self._second:
                self._second, self._waited = int(now), 0.0
            if not try_in_thread(self._run):
                self._handle_all()
            self.wait(max(0.0, WAIT_SECONDS_MAX - self._waited))
            self._waited += boot_time() - now

    def wait(self, seconds: float) -> None:
        if self._process == current_process() and self._handling.acquire(timeout=seconds):
            self._handling.release()

    def _run(self) -> None:
        self._handle_all()
        # A record may have been added just before the release.
        while self._records and self._handling.acquire(blocking=False):
            _busy.add(self)
            self._handle_all()
        clean_up_thread()

    def _handle_all(self) -> None:
        try:
            while self._records:
                context, record = self._records.popleft()
                _run_handlers_in(context, record)
        finally:
            _busy.discard(self)
            self._handling.release()


_backlogs: WeakKeyDictionary[asyncio.AbstractEventLoop, _Backlog] = WeakKeyDictionary()
_busy: set[_Backlog] = set()
"""The backlogs with unhandled records, which can outlive their loops."""


def _is_enabled_for(level: int) -> bool:
    """Like `Logger.isEnabledFor`, which can acquire the lock of the `logging` module."""
    if LOGGER.disabled or level <= LOGGER.manager.disable:
        return False
    return level >= LOGGER.getEffectiveLevel()


def _run_handlers(record: logging.LogRecord) -> None:
    type(LOGGER).handle(LOGGER, record)


def _run_handlers_in(context: Context, record: logging.LogRecord) -> None:
    context.run(_is_in_handler.set, True)
    context.run(_run_handlers, record)


def _handle(record: logging.LogRecord) -> None:
    if (loop := background_loop()) is None:
        _run_handlers(record)
        return
    context = copy_context()
    # With gevent or eventlet, a handler's locks and sockets work reliably in only one thread.
    # Unlike `partial`, the lambda adds a frame: handlers for loguru often call `sys._getframe(6)`.
    if not spawn_in_main_thread(lambda: _run_handlers_in(context, record)):
        _backlogs.setdefault(loop, _Backlog()).add(context, record)


# Replace the methods on the instance, because the application chooses the logger's class.
vars(LOGGER).update(isEnabledFor=_is_enabled_for, handle=_handle)


@atexit.register
def _wait_for_backlogs() -> None:
    """Python aborts if it exits while a daemon thread writes to a standard stream."""
    if _is_in_handler.get():  # a handler that forks would wait for itself
        return
    for backlog in _busy.copy():
        backlog.wait(FLUSH_SECONDS_MAX)


# A child would inherit the lock of a stream that a log handler is writing to.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_wait_for_backlogs)
