"""Issue warnings from the event loop of a client."""

import warnings
from functools import partial

from kvorum._io.green import spawn_in_main_thread
from kvorum._io.loop_runner import background_loop


def warn_application(message: str) -> None:
    warn = partial(warnings.warn, message, UserWarning)
    # With gevent or eventlet, the loop's thread can wait forever for a log handler's lock.
    if not (background_loop() and _is_only_logged() and spawn_in_main_thread(warn)):
        warn()


def _is_only_logged() -> bool:
    """Return whether `logging.captureWarnings` is on, and no filter can raise a `UserWarning`."""
    raised = tuple(category for action, _, category, _, _ in warnings.filters if action == "error")
    is_captured = getattr(warnings.showwarning, "__module__", None) == "logging"
    return is_captured and not issubclass(UserWarning, raised)
