"""The settings of an archiver."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass

from kvorum._archive.objects import Show


@dataclass(frozen=True, slots=True)
class Options:
    keep_seconds: float | None
    """The retention period. With None, `inherited_keep_us` chooses it."""
    interval_seconds: float
    """The time between the starts of two steps."""
    report: Callable[[str, str], None]
    """Receives the name and the text of each event to log."""
    progress: Callable[[str], AbstractContextManager[Show]]
    """Opens a progress bar with the given label."""
