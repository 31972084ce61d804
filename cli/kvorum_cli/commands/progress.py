"""The progress bar of the commands that process large files or many keys."""

import contextlib
import sys
from collections.abc import Callable, Iterator

from rich.console import Console
from rich.progress import (
    BarColumn,
    DownloadColumn,
    MofNCompleteColumn,
    Progress,
    TextColumn,
    TimeRemainingColumn,
    TransferSpeedColumn,
)

from kvorum_cli.settings import settings

Show = Callable[[str, int, int | None], None]
"""Updates a progress bar with a label, the amount done, and the total if it is known."""


@contextlib.contextmanager
def progress_bar(activity: str, *, hidden: bool = False, in_bytes: bool = True) -> Iterator[Show]:
    """Show a progress bar on standard error. The amounts are counts unless `in_bytes` is set."""
    if hidden or not sys.stderr.isatty() or settings().json:
        yield lambda words, done_bytes, total_bytes: None
        return
    progress = Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        *((DownloadColumn(), TransferSpeedColumn()) if in_bytes else (MofNCompleteColumn(),)),
        TextColumn("{task.fields[words]}"),
        TimeRemainingColumn(),
        console=Console(stderr=True),
        transient=True,
        redirect_stdout=False,
    )
    task = progress.add_task(activity, total=None, words="")

    def show(words: str, done_bytes: int, total_bytes: int | None) -> None:
        progress.update(task, completed=done_bytes, total=total_bytes, words=words)

    with progress:
        yield show
