"""Short-lived threads that do blocking work for a client's event loop.

Python before 3.11.6, and 3.12.0, crash if a new thread first runs after the interpreter has begun
to finalize (gh-108987). The exit therefore waits until each new thread runs, and then allows no
more of them.
"""

import atexit
from collections.abc import Callable

from kvorum._io.green import Inbox, start_thread
from kvorum._io.process import current_process

START_SECONDS_MAX = 5.0
"""How long an exit waits for one thread to start."""

_starting: dict[Inbox[None], int] = {}
"""For each thread that has not run yet: the inbox that it notifies, and its process."""
_is_exiting = False


def try_in_thread(function: Callable[[], object]) -> bool:
    """Run `function` in a new thread. Return False if no thread can be started."""
    started: Inbox[None] = Inbox()

    def end_wait() -> None:
        del _starting[started]
        started.put(None)

    def run() -> None:
        end_wait()
        function()

    # Register before the check, so that a concurrent exit either waits or prevents the start.
    _starting[started] = current_process()
    if _is_exiting:
        end_wait()
        return False
    try:
        start_thread(run, ())
    except RuntimeError:  # Python 3.12 starts no threads in an `atexit` handler
        end_wait()
        return False
    return True


@atexit.register
def _wait_for_starts() -> None:
    global _is_exiting
    _is_exiting = True
    for started, process in _starting.copy().items():
        if process == current_process():
            started.get(START_SECONDS_MAX)
