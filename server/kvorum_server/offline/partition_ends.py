"""Finds the time at which each partition of a survivor ends, and advises on differences.

Each partition has its own log, so a node that has fallen behind can hold one partition up to a
later time than another. The times are those of the leaders' wall clocks, from feature level 6.
"""

from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC

from kvorum_proto.command_pb2 import RecordArchive
from kvorum_proto.text.times import from_microseconds
from kvorum_server.kv.versions.timeline import ENTRY_TIME, TIME_TAG, trailer_of
from kvorum_server.storage.engine import RowSource
from kvorum_server.storage.recovery import RecoveredReplica
from kvorum_server.storage.rows import Table, table_end, table_prefix
from kvorum_server.types import Entry, EntryKind, GroupId


def entry_time_us(entry: Entry) -> int:
    """Return the Unix time at which the leader appended `entry`, or 0 if it has no time."""
    if entry.kind is not EntryKind.COMMANDS or len(entry.payload) < ENTRY_TIME.size:
        return 0
    tag, time_us = ENTRY_TIME.unpack_from(entry.payload)
    return int(time_us) if tag == TIME_TAG else 0


def end_time_us(rows: RowSource, replica: RecoveredReplica) -> int:
    """Return the time of the last write in the log or else in the history, or 0 if unknown."""
    for entry in reversed(replica.entries):
        if time_us := entry_time_us(entry):
            return time_us
    events = table_prefix(replica.space, Table.EVENT), table_end(replica.space, Table.EVENT)
    last = next(rows.scan(*events, reverse=True), None)
    return 0 if last is None else trailer_of(last[1]).time_us


def end_lines(ends_us: Mapping[GroupId, int]) -> Iterator[str]:
    """Yield the paragraphs of the warning that describe `ends_us`, each after an empty line."""
    if not ends_us:
        return
    yield ""
    yield "The last write that this node has of each partition:"
    for group, time_us in ends_us.items():
        yield f"  group {group}: {_time_text(time_us) if time_us else 'time unknown'}"
    known = [time_us for time_us in ends_us.values() if time_us]
    if seconds := (max(known, default=0) - min(known, default=0)) / 1e6:
        heading = f"THE PARTITIONS END AT DIFFERENT TIMES, up to {seconds:.3f} s apart."
    elif len(ends_us) > max(1, len(known)):
        heading = "THE PARTITIONS MAY END AT DIFFERENT TIMES."
    else:
        return
    yield ""
    yield heading
    yield "Unless the earlier ones were idle, transactions from that period can be incomplete."
    yield "This command lists only those that are still in this node's log."


def archive_lines(archive: str, reports: Iterable[RecordArchive]) -> Iterator[str]:
    """Yield the paragraph that recommends inspecting `archive`, with the catalog's `reports`."""
    yield ""
    yield "An archive of 'kvorum backup follow' restores all partitions to the same time, in whole"
    yield "transactions. If you have one, compare its end with this node's data before you confirm:"
    yield f"  kvorum backup inspect {archive}"
    for report in reports:
        name = f"The archive {report.location!r}" if report.location else "An archive"
        yield f"{name} has reported saves up to {_time_text(report.time_us)}."


def _time_text(time_us: int) -> str:
    try:
        return from_microseconds(time_us).astimezone(UTC).isoformat(timespec="milliseconds")
    except OverflowError:  # a wrong clock must not prevent the recovery
        return f"Unix time {time_us // 1_000_000}"
