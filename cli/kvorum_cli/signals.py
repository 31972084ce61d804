"""Temporary signal handlers."""

import asyncio
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from kvorum_cli.exits import DIED_BY_SIGNAL

REPEAT_SECONDS = 1.0
"""Termination signals within this time count as one request. GNU ``timeout`` sends two."""


def available_signals(*names: str) -> tuple[int, ...]:
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


@contextmanager
def handling_signals(numbers: Iterable[int], action: Callable[[int], object]) -> Iterator[None]:
    """Call `action` in the event loop for each of the signals `numbers` during the block.

    Signals that the parent process set to be ignored stay ignored.
    """
    loop = asyncio.get_running_loop()
    with _handling(numbers, lambda number: loop.call_soon_threadsafe(action, number)):
        yield


@contextmanager
def exiting_on_termination() -> Iterator[None]:
    """Raise `SystemExit` on SIGTERM or SIGHUP during the block, so that its cleanup runs.

    Another signal after `REPEAT_SECONDS` ends the process immediately.
    """
    code = 0
    received_at = 0.0

    def terminate(number: int) -> None:
        nonlocal code, received_at
        if code:
            if time.monotonic() - received_at >= REPEAT_SECONDS:
                os._exit(code)  # the cleanup may be blocked, such as by a full pipe
            return
        code = DIED_BY_SIGNAL + number
        received_at = time.monotonic()
        if loop := _running_loop():
            # Exit between two callbacks. An exception at an arbitrary point of the loop could be
            # discarded, or lose the wakeup of a task, and the command would never end.
            loop.call_soon_threadsafe(sys.exit, code)
        else:
            sys.exit(code)

    with _handling(available_signals("SIGTERM", "SIGHUP"), terminate):
        yield
    if code:  # the loop stopped before it ran the callback
        sys.exit(code)


@contextmanager
def deferring_signals() -> Iterator[None]:
    """Delay SIGINT, SIGTERM and SIGHUP until the end of a short block that must not be split."""
    received: list[int] = []
    try:
        with _handling(available_signals("SIGINT", "SIGTERM", "SIGHUP"), received.append):
            yield
    finally:
        if received:
            signal.raise_signal(received[0])


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


@contextmanager
def _handling(numbers: Iterable[int], action: Callable[[int], object]) -> Iterator[None]:
    def handle(number: int, _frame: object) -> None:
        action(number)

    handled = [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]
    before = {number: signal.signal(number, handle) for number in handled}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
