"""Read the earlier state of a revert from a backup file or an archive.

The archive's modules are imported on first use, because most programs never need them.
"""

import asyncio
import os
import threading
from collections.abc import Callable
from datetime import datetime
from typing import BinaryIO, TypeAlias

from kvorum._errors import InvalidRequest
from kvorum._io.caller import Caller
from kvorum._kv.timeline import unix_time_hint
from kvorum._undo.plan import BackupSelector, BackupState, read_backup
from kvorum._undo.selection import Selection
from kvorum_proto.threads import in_daemon_thread

ReadProgress: TypeAlias = Callable[[str, int, int | None], object]


def revision_hint(revision: int) -> str:
    """Return the end of an error message about a `revision` in place of a time of an archive."""
    remedy = "; 'kvorum history --from-backup' lists the times of the changes"
    return f", not a revision{unix_time_hint(revision) or remedy}"


async def read_source(
    caller: Caller,
    source: str | os.PathLike[str] | BinaryIO,
    to: int | datetime | None,
    selection: Selection,
    progress: ReadProgress | None,
) -> BackupState:
    """Return the selected keys of a backup, or those of an archive at the time `to`."""
    if isinstance(source, str | bytes | os.PathLike):
        location = os.fsdecode(source)
        if await in_daemon_thread(lambda: _is_archive(location)):
            # The latest state is not a default, because it usually contains the mistake.
            if not isinstance(to, datetime):
                raise InvalidRequest("with an archive, to must be a time before the mistake")
            return await _read_archive(caller, location, to, selection, progress)
        if to is not None:
            raise InvalidRequest(
                f"give exactly one of to, before and from_backup; {location} is not an archive"
            )
        with open(location, "rb") as file:
            return await read_backup(file, selection, caller.name_prefix)
    if to is not None:
        raise InvalidRequest("give exactly one of to, before and from_backup")
    return await read_backup(source, selection, caller.name_prefix)


def _is_archive(location: str) -> bool:
    from kvorum._archive.lookup import is_archive

    return is_archive(location)


async def _read_archive(
    caller: Caller, location: str, to: datetime, selection: Selection, progress: ReadProgress | None
) -> BackupState:
    loop = asyncio.get_running_loop()
    cluster = caller.dispatcher.cluster_id.hex()
    abandoned = threading.Event()

    def show(activity: str, done: int, total: int | None) -> None:
        if abandoned.is_set():
            raise asyncio.CancelledError  # ends the thread, which deletes its temporary files
        if progress is not None:
            loop.call_soon_threadsafe(progress, activity, done, total)

    def read() -> BackupState:
        from kvorum._archive.state import archived_state

        warnings: list[str] = []
        with archived_state(location, to, warnings.append, show=show) as state:
            reader = BackupSelector(state.file, selection, caller.name_prefix)
            for offset in reader.read():
                show("selecting keys", offset, None)
        # This is not an error, because a restored cluster has a new id.
        if state.cluster != cluster:
            warnings.append(
                f"{state.source} is the archive of another cluster; this cluster is {cluster}"
            )
        backup = reader.state()
        backup.time = state.time  # the header has only milliseconds
        backup.source = state.source
        backup.source_warnings = warnings
        return backup

    try:
        return await in_daemon_thread(read)
    finally:
        abandoned.set()
