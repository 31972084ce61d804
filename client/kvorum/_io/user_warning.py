"""Issue warnings that show the source line at which the application called the SDK."""

import sys
import warnings
from collections.abc import Callable
from functools import partial
from types import FrameType

from kvorum._io.green import spawn_in_main_thread
from kvorum._io.loop_runner import background_loop
from kvorum._io.loop_thread import waiting_frame


def warn_application(message: str) -> None:
    warn = _prepare_warning(message)
    # With gevent or eventlet, the loop's thread can wait forever for a log handler's lock.
    if not (background_loop() and _is_only_logged() and spawn_in_main_thread(warn)):
        warn()


def _is_only_logged() -> bool:
    """Return whether `logging.captureWarnings` is on, and no filter can raise a `UserWarning`."""
    raised = tuple(category for action, _, category, _, _ in warnings.filters if action == "error")
    is_captured = getattr(warnings.showwarning, "__module__", None) == "logging"
    return is_captured and not issubclass(UserWarning, raised)


def _prepare_warning(message: str) -> Callable[[], None]:
    """Return a function that issues a `UserWarning` for the application's current source line."""
    # The `stacklevel` argument of `warnings.warn` cannot find that line, because a method of the
    # blocking client runs in another thread.
    frame = waiting_frame() or sys._getframe()
    # A waiting thread can be inside a function of the standard library that the SDK has called.
    while frame.f_back is not None and not is_in_sdk(frame):
        frame = frame.f_back
    while frame.f_back is not None and is_in_sdk(frame):
        frame = frame.f_back
    return partial(
        warnings.warn_explicit,
        message,
        UserWarning,
        frame.f_code.co_filename,
        frame.f_lineno,
        module=frame.f_globals.get("__name__", "<string>"),
        registry=frame.f_globals.setdefault("__warningregistry__", {}),
    )


def is_in_sdk(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("kvorum.")
