"""The client's logger, which keeps a locked log handler from blocking a `Client`.

If a signal arrives while the application logs, the log handler stays locked until the signal
handler returns. That signal handler may wait for a `Client`, whose event loop therefore must not
wait for the lock indefinitely.
"""

import logging
from _thread import RLock
from collections.abc import Iterator
from contextlib import ExitStack

from kvorum._io.loop_runner import background_loop

LOCK_SECONDS_MAX = 0.1
RETRY_SECONDS = 0.1

_logger = logging.getLogger("kvorum")
# Without a handler, Python would print warnings in programs that have not configured logging.
_logger.addHandler(logging.NullHandler())


class Logger:
    def debug(self, message: str, /, *arguments: object) -> None:
        _log(logging.DEBUG, message, arguments)

    def info(self, message: str, /, *arguments: object) -> None:
        _log(logging.INFO, message, arguments)

    def warning(self, message: str, /, *arguments: object) -> None:
        _log(logging.WARNING, message, arguments)


LOGGER = Logger()


def _log(level: int, message: str, arguments: tuple[object, ...]) -> None:
    if _logger.isEnabledFor(level):
        path, line, function, _ = _logger.findCaller(stacklevel=3)  # the caller of `Logger`
        record = _logger.makeRecord(
            _logger.name, level, path, line, message, arguments, None, function
        )
        _handle(record, LOCK_SECONDS_MAX)


def _handle(record: logging.LogRecord, seconds: float) -> None:
    """Pass `record` to the handlers, or postpone it if one stays locked for `seconds`."""
    loop = background_loop()
    if loop is None:
        _logger.handle(record)
        return
    # Keep the locks, so that no other thread can acquire one after the check.
    with ExitStack() as locks:
        for handler in _handlers():
            lock = getattr(handler, "lock", None)
            # A custom lock may not be reentrant, and the handler acquires it again.
            if not isinstance(lock, RLock) or record.levelno < handler.level:
                continue
            if not lock.acquire(timeout=seconds):
                loop.call_later(RETRY_SECONDS, _handle, record, 0)
                return
            locks.callback(lock.release)
        _logger.handle(record)


def _handlers() -> Iterator[logging.Handler]:
    logger: logging.Logger | None = _logger
    while logger is not None:
        yield from logger.handlers
        logger = logger.parent if logger.propagate else None
