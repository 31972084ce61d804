"""Write an archive's state at a given time to a temporary backup file."""

import io
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import datetime
from functools import cache, partial
from pathlib import Path
from typing import BinaryIO

from kvorum._archive.changes import KeyFilter
from kvorum._archive.clusters import locate
from kvorum._archive.merge import Merge, scratch_errors
from kvorum._archive.objects import Show, show_nothing
from kvorum._archive.sequel import Sequel
from kvorum_proto.backup_pb2 import BackupUsers
from kvorum_proto.text.times import from_microseconds, to_microseconds


@dataclass(frozen=True, slots=True)
class ArchivedState:
    """An open backup `file` with the state at `time`."""

    file: BinaryIO
    time: datetime
    source: str
    """The path or URL of the cluster's folder in the archive: `ARCHIVE/CLUSTER_ID`."""
    cluster: str
    """The cluster's id in hexadecimal."""
    dropped_revisions: int
    """How many revisions `file` lacks below those that it states."""
    sequel: Callable[[], Sequel]
    """Reads on the first call, because a revert does not need the other clusters."""


@contextmanager
def archived_state(
    location: str,
    to: datetime | None,
    warn: Callable[[str], None],
    scratch: Path | None = None,
    show: Show = show_nothing,
    history_of: KeyFilter | None = None,
    choose_users: Callable[[Sequel, BackupUsers, BackupUsers], BackupUsers] | None = None,
) -> Iterator[ArchivedState]:
    """Yield the state at `to`, or the latest, in a temporary file in the directory `scratch`.

    See `Merge.write` for `warn`, `SelectedChanges` for `history_of`, and `ChooseUsers`.
    """
    time_us = None if to is None else to_microseconds(to)
    index, target = locate(location, time_us)
    if not time_us:
        time_us = target.time_us
    # A time that was copied from the history must select the changes as the history lists them.
    span = None
    if history_of:
        span = index.with_neighbors(target, time_us)
    elif to:
        span = index.with_named_changes(target, time_us)
    archive = index.archive
    sequel = cache(partial(Sequel.read, index))
    choose = (lambda *users: choose_users(sequel(), *users)) if choose_users else None
    with ExitStack() as kept:
        # After a failed write, closing the file fails too, so that must happen in `scratch_errors`.
        # After a successful write, `kept` takes over the file for the caller's block.
        with scratch_errors(scratch), ExitStack() as stack:
            file = stack.enter_context(tempfile.TemporaryFile(dir=scratch))
            merge = Merge(archive, target, time_us, scratch, show, history_of, span, choose)
            dropped = merge.write(file, warn)
            kept.push(stack.pop_all())
        file.seek(0)
        time = from_microseconds(time_us)
        if isinstance(file.raw, io.FileIO):
            file.raw.name = f"{location} at {time.isoformat()}"  # for error messages
        yield ArchivedState(file, time, archive.location, archive.cluster, dropped, sequel)
