"""Temporary signal handlers."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager

from kvorum_cli.exits import DIED_BY_SIGNAL


def available_signals(*names: str) -> tuple[int, ...]:
    """Return the numbers of the signals `names`, omitting those that this system does not have."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


@contextmanager
def handling_signals(numbers: Iterable[int], action: Callable[[int], object]) -> Iterator[None]:
    """Handle the signals listed in `numbers` while a ``with`` block runs. For each received signal,
    call `action` in the event loop with the signal number.

    Signals that the parent process set to be ignored stay ignored.
    """
    loop = asyncio.get_running_loop()
    with _handling(numbers, lambda number: loop.call_soon_threadsafe(action, number)):
        yield


def exiting_on_termination() -> AbstractContextManager[None]:
    """Raise `SystemExit` on SIGTERM or SIGHUP during the block, so that its cleanup runs."""
    scheduled: asyncio.Handle | None = None

    def terminate(number: int) -> None:
        nonlocal scheduled
        code = DIED_BY_SIGNAL + number
        if scheduled is not None:
            scheduled.cancel()  # a second signal: the loop may be blocked, such as by a full pipe
        elif loop := _running_loop():
            # Exit between two callbacks. An exception at an arbitrary point of the loop could be
            # discarded, or lose the wakeup of a task, and the command would never end.
            scheduled = loop.call_soon_threadsafe(sys.exit, code)
            return
        sys.exit(code)

    return _handling(available_signals("SIGTERM", "SIGHUP"), terminate)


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
