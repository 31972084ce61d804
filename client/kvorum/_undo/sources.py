"""Read the earlier state of a revert from a backup file or an archive.

The archive's modules are imported on first use, because most programs never need them.
"""

import asyncio
import inspect
import os
import threading
from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import BinaryIO, NamedTuple

from kvorum._errors import InvalidRequest, KeyNotFound
from kvorum._io.caller import Caller
from kvorum._io.tasks import start_task
from kvorum._kv.ranges.timeline import unix_time_hint
from kvorum._undo.plan import BackupSelector, BackupState, read_backup
from kvorum._undo.selection import RevertSelection
from kvorum_proto.runtime.threads import in_daemon_thread
from kvorum_proto.text.times import RelativeTime, from_microseconds, to_microseconds

type ReadProgress = Callable[[str, int, int | None], object]


class SourceTarget(NamedTuple):
    """The `to` or `before` of a revert from a backup. Only an archive accepts a `point`."""

    point: int | datetime | None
    is_before: bool
    is_preview: bool
    """Whether `AsyncClient.revert` was called with `dry_run`."""


def revision_hint(revision: int) -> str:
    """Return the end of the error message for a `revision` given where an archive needs a time."""
    remedy = "; 'kvorum history --from-backup' lists the times of the changes"
    return f", not a revision{unix_time_hint(revision) or remedy}"


async def read_source(
    caller: Caller,
    source: str | os.PathLike[str] | BinaryIO,
    target: SourceTarget,
    selection: RevertSelection,
    progress: ReadProgress | None,
) -> BackupState:
    """Return the selected keys of a backup, or those of an archive at the time of `target`."""
    to = target.point
    if isinstance(source, str | bytes | os.PathLike):
        location = os.fsdecode(source)
        if await in_daemon_thread(lambda: _is_archive(location)):
            # The latest state is not a default, because it usually has the change to undo.
            if not isinstance(to, datetime):
                raise InvalidRequest("with an archive, give a time as to or before")
            return await _read_archive(caller, location, to, target, selection, progress)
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
    caller: Caller,
    location: str,
    point: datetime,
    target: SourceTarget,
    selection: RevertSelection,
    progress: ReadProgress | None,
) -> BackupState:
    loop = asyncio.get_running_loop()
    cluster = caller.dispatcher.cluster_id.hex()
    abandoned = threading.Event()
    updates: asyncio.Queue[Callable[[], object] | None] = asyncio.Queue()

    def show(activity: str, done: int, total: int | None) -> None:
        if abandoned.is_set():
            raise asyncio.CancelledError  # ends the thread, which deletes its temporary files
        if progress is not None:
            loop.call_soon_threadsafe(updates.put_nowait, partial(progress, activity, done, total))

    def matches(key: bytes) -> bool:
        namespace = caller.name_prefix
        return key.startswith(namespace + selection.stem) and key[len(namespace) :] in selection

    def read() -> BackupState:
        from kvorum._archive.named_changes import changes_between, preceding
        from kvorum._archive.state import archived_state

        warnings: list[str] = []
        to = point
        time_us = to_microseconds(point)
        history_of = None
        if target.is_before and not isinstance(point, RelativeTime):  # an age names no change
            to = preceding(location, matches, time_us)
            history_of = matches
        elif target.is_preview and list(changes_between(location, matches, time_us, time_us)):
            text = from_microseconds(time_us).isoformat()
            warnings.append(f"the target includes the change at {text}; --before {text} undoes it")
        with archived_state(
            location, to, warnings.append, show=show, history_of=history_of
        ) as state:
            reader = BackupSelector(state.file, selection, caller.name_prefix)
            for offset in reader.read():
                show("selecting keys", offset, None)
        # This is not an error, because a restored cluster has a new id.
        if state.cluster != cluster:
            warnings.append(
                f"{state.source} is the archive of another cluster; this cluster is {cluster}"
            )
        try:
            backup = reader.state()
        except KeyNotFound as error:
            # A warning may name the cause, such as a target that includes the delete of the keys.
            raise KeyNotFound("; ".join([str(error), *warnings])) from None
        backup.time = state.time  # the header has only milliseconds
        backup.source = state.source
        backup.source_warnings = warnings
        return backup

    reading = start_task(in_daemon_thread(read))
    reading.add_done_callback(lambda _: updates.put_nowait(None))
    try:
        # This task calls `progress`, because the callbacks of the blocking client must be awaited.
        while update := await updates.get():
            reported = update()
            if inspect.isawaitable(reported):
                await reported
        return reading.result()
    finally:
        reading.cancel()
        abandoned.set()
