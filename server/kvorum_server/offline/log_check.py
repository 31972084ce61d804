"""Verifies the whole write-ahead log of a stopped node.

The check reads the log with the same code as a starting node (``storage/recovery.py``). It
therefore reports all corruption of the log that would prevent a start:

- bad checksums, or wrong metadata at the start of a log file;
- gaps between writes, or the loss of data that had been synced;
- contradictory records, or missing entries.

In addition, each entry must parse according to its kind, and the terms and timestamps of a group's
entries must never decrease.

The check changes nothing. An incomplete write at the end of the log is reported as a note and is
not truncated.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from google.protobuf.message import DecodeError

from kvorum_proto.levels import FEATURE_LEVEL, OLDEST_LEVEL
from kvorum_server.offline.report import Findings
from kvorum_server.state_machine import parse_batch
from kvorum_server.storage.data_directory import LOG_DIRECTORY
from kvorum_server.storage.disk import LogDirectory
from kvorum_server.storage.errors import WalDamage
from kvorum_server.storage.record import EntriesAppended, Record
from kvorum_server.storage.recovery import FoundLog, LogReader, RecoveredReplica
from kvorum_server.storage.segment import PREFIX_BYTES, SegmentFile, used_bytes
from kvorum_server.types import Configuration, Entry, EntryKind, GroupId


@dataclass(slots=True)
class LogCheck:
    """One pass over the log, and its results.

    ``replicas`` is empty if the log cannot be replayed to its end. ``records`` counts the records
    by type, and ``entries`` counts all stored entries, including overwritten ones. ``locations``
    maps each (group, index) to the file and offset of the last write with that entry.
    """

    findings: Findings
    notes: list[str]
    reading: LogReader = field(default_factory=LogReader)
    records: Counter[str] = field(default_factory=Counter)
    files: list[SegmentFile] = field(default_factory=list)
    replicas: dict[GroupId, RecoveredReplica] = field(default_factory=dict)
    locations: dict[tuple[GroupId, int], tuple[str, int]] = field(default_factory=dict)
    entries: int = 0

    def run(self, disk: LogDirectory, advanced: Callable[[int, int], None]) -> None:
        """Read the log, and add corruption to ``findings``.

        Call ``advanced(files_read, files_total)`` after each file. Raise NewerFormat or OSError if
        the log cannot be checked.
        """
        self.reading.on_record = self._check_record
        try:
            self.files = self.reading.read(disk, advanced)
            if self.files:
                self.replicas = self._recovered()
        except WalDamage as damage:
            self.findings.add(f"{LOG_DIRECTORY}/{damage.file}", damage.offset, damage.reason)
            return
        for group, replica in sorted(self.replicas.items()):
            self._check_order(group, replica)
        self._note_torn_tail()

    @property
    def used_segments(self) -> int:
        """The number of segments that contain data."""
        return sum(1 for file in self.files if file.number <= self.reading.end.segment)

    def _recovered(self) -> dict[GroupId, RecoveredReplica]:
        reading = self.reading
        used = [file for file in self.files if file.number <= reading.end.segment]
        found = FoundLog(
            reading.state, reading.live, reading.entries, used, [], reading.end, reading.claim, 0
        )
        return found.recovered_replicas()

    def _check_record(self, file: str, offset: int, record: Record) -> None:
        self.records[type(record).__name__] += 1
        if not isinstance(record, EntriesAppended):
            return
        location = f"{LOG_DIRECTORY}/{file}", offset
        self.entries += len(record.entries)
        for entry in record.entries:
            self.locations[record.group, entry.index] = location
            reason = entry_error(entry)
            if reason is not None:
                message = f"entry {entry.index} of group {record.group} {reason}"
                self.findings.add(*location, message)
            if entry.level > FEATURE_LEVEL:
                self.notes.append(
                    f"entry {entry.index} of group {record.group} needs feature level "
                    f"{entry.level}, but this release supports only {FEATURE_LEVEL}; upgrade "
                    "before starting the node"
                )

    def _check_order(self, group: GroupId, replica: RecoveredReplica) -> None:
        term, stamp = replica.log_start[1], replica.log_start_stamp
        for entry in replica.entries:
            if entry.term < term or entry.stamp < stamp:
                self.findings.add(
                    *self.locations[group, entry.index],
                    f"entry {entry.index} of group {group} has term {entry.term} and log time "
                    f"{entry.stamp}, but neither may be lower than in the previous entry (term "
                    f"{term}, log time {stamp})",
                )
            term, stamp = entry.term, entry.stamp

    def _note_torn_tail(self) -> None:
        end = self.reading.end
        for file in self.files:
            if file.number < end.segment:
                continue
            start = end.offset if file.number == end.segment else PREFIX_BYTES
            torn_bytes = used_bytes(file.file.read(start, file.size_bytes - start))
            if torn_bytes:
                self.notes.append(
                    f"{LOG_DIRECTORY}/{file.name} at byte {start}: a torn tail (an interrupted "
                    f"write) of {torn_bytes} bytes that were never acknowledged; the next start "
                    "truncates it"
                )


def last_entry(replica: RecoveredReplica) -> Entry:
    """Return the last entry of `replica`. For an empty log, return a no-op with the index, term and
    log time of the last compacted entry.
    """
    if replica.entries:
        return replica.entries[-1]
    index, term = replica.log_start
    return Entry(index, term, EntryKind.NO_OP, replica.log_start_stamp, OLDEST_LEVEL, b"")


def newest_configuration(replica: RecoveredReplica) -> Configuration:
    """Return the latest valid configuration in the log of `replica`, even if uncommitted."""
    for entry in reversed(replica.entries):
        if entry.kind is EntryKind.CONFIGURATION and entry_error(entry) is None:
            return Configuration.decode(entry.payload)
    return replica.configuration


def entry_error(entry: Entry) -> str | None:
    """Return how the payload of `entry` contradicts its kind, or None if it is valid.

    >>> entry_error(Entry(1, 1, EntryKind.CONFIGURATION, 0, 1, b"\\xff"))
    'does not parse as a configuration'
    """
    try:
        match entry.kind:
            case EntryKind.COMMANDS:
                what = "commands"
                parse_batch(entry.payload)
            case EntryKind.CONFIGURATION:
                what = "a configuration"
                Configuration.decode(entry.payload)
            case EntryKind.NO_OP:
                return "is a no-op with a payload" if entry.payload else None
    except DecodeError:
        return f"does not parse as {what}"
    return None
