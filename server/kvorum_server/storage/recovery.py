"""Reads a write-ahead log, truncates a torn tail, and detects corruption.

:class:`LogReader` is the read-only pass over the segments, which ``kvorum-server verify`` also
uses. :func:`read_log` runs that pass at startup and then repairs the tail. :func:`read_back` reads
the entries of individual groups from an open log.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field

from kvorum_server.storage.disk import Disk, LogDirectory
from kvorum_server.storage.errors import CorruptRecord, WalDamage
from kvorum_server.storage.extent import Extent, missing_after
from kvorum_server.storage.log_state import LiveEntries, LogState
from kvorum_server.storage.record import (
    EntriesAppended,
    LogCut,
    Record,
    RecordKind,
    ReplicaCreated,
    SnapshotInstalled,
    decode,
    decode_entries,
)
from kvorum_server.storage.segment import (
    PREFIX_BYTES,
    IntactWrite,
    Position,
    SegmentFile,
    bodies_of,
    check_prefix,
    claims_from,
    decode_start,
    segment_name,
    segment_number,
    used_bytes,
    write_at,
)
from kvorum_server.types import Configuration, Entry, GroupId, HardState, NodeId, ReplicaId

TEMPORARY_SUFFIX = ".new"

_NOWHERE = Position(0, 0)
_UNREADABLE = "data that was synced to disk is corrupt or missing"


@dataclass(frozen=True, slots=True)
class RecoveredReplica:
    """One replica's metadata and entries, as read at startup.

    ``log_start`` is the index and term of the last compacted entry. ``log_start_stamp`` and
    ``configuration`` are the log time and membership at that entry. ``entries`` has all later
    entries. The other fields are those of ``ReplicaState`` in ``log_state.py``.
    """

    group: GroupId
    replica: ReplicaId
    space: int
    hard_state: HardState
    log_start: tuple[int, int]
    log_start_stamp: int
    configuration: Configuration
    entries: list[Entry]
    checkpoint_index: int
    skipped: Mapping[int, int] = field(default_factory=dict)
    state_lost: bool = False


@dataclass(frozen=True, slots=True)
class Recovered:
    """The contents of the write-ahead log at startup.

    ``fresh`` is true if the directory had no log. ``boot`` counts the node's starts, including this
    one. ``retired`` maps each group to the highest removed replica id. ``torn_bytes`` is the size
    of the unacknowledged writes that were truncated. ``end`` is where the log ended when it was
    opened.
    """

    identity: NodeId
    boot: int
    bootstrap: bytes | None
    replicas: dict[GroupId, RecoveredReplica]
    retired: dict[GroupId, ReplicaId]
    torn_bytes: int
    fresh: bool
    # The node sends `end` in its handshake with each peer. If a peer has seen a later position from
    # this node before, the data directory is an old copy, and the peer rejects the node.
    end: Position
    unwritten: tuple[Record, ...] = ()
    """Records that ``replicas`` already reflects, and with which the next write must start."""


@dataclass(slots=True)
class FoundLog:
    """A log that has been read and repaired.

    New records go to the last of ``segments``. ``torn_bytes`` is as in ``Recovered``. For
    ``state``, ``end`` and ``claim``, see ``LogReader``.
    """

    state: LogState
    live: LiveEntries
    entries: dict[GroupId, list[Entry]]
    segments: list[SegmentFile]
    spares: list[SegmentFile]
    end: Position
    claim: Position
    torn_bytes: int

    def close(self) -> None:
        """Close all files after ``WriteAheadLog.open`` has failed."""
        for segment in (*self.segments, *self.spares):
            segment.file.close()

    def recovered_replicas(self) -> dict[GroupId, RecoveredReplica]:
        """Return each group's replica. Raise WalDamage if entries are missing."""
        return {group: self._recovered_replica(group) for group in self.state.replicas}

    def _recovered_replica(self, group: GroupId) -> RecoveredReplica:
        state = self.state.replicas[group]
        entries = self.entries.get(group, [])
        first = entries[0].index if entries else state.last_index + 1
        if first != state.start_index + 1:
            raise WalDamage(
                segment_name(self.segments[0].number - 1),  # the entries were in an earlier file
                0,
                f"entries {state.start_index + 1} to {first - 1} of group {group} are missing from "
                "the write-ahead log",
            )
        return RecoveredReplica(
            group,
            state.replica,
            state.space,
            state.hard_state,
            (state.start_index, state.start_term),
            state.start_stamp,
            state.configuration,
            entries,
            state.checkpoint_index,
            dict(state.skipped),
            state.state_lost,
        )


@dataclass(slots=True)
class LogReader:
    """Reads all segments without changing them, and detects corruption.

    After reading, these attributes hold the results:

    - ``state`` is the result of replaying the records, up to the first missing or invalid write.
    - ``end`` is the position at which the replay stopped.
    - ``claim`` is the highest claim of any write, including writes after ``end``.

    If ``claim <= end``, any data after ``end`` was never acknowledged, and the caller can truncate
    it. If ``claim > end``, or a segment file is missing, synced data is lost and the reader raises
    WalDamage. The node may then have lost a vote or an entry, so it must rejoin as an empty node.

    The callback ``on_record(file_name, write_offset, record)`` is called just before each record is
    replayed.
    """

    state: LogState = field(default_factory=lambda: LogState(0, 0))
    on_record: Callable[[str, int, Record], None] | None = None
    live: LiveEntries = field(default_factory=LiveEntries)
    entries: dict[GroupId, list[Entry]] = field(default_factory=dict)
    writes: int = 0
    """The number of replayed writes, not counting the first of each segment."""
    end: Position = _NOWHERE
    claim: Position = _NOWHERE
    suspect: tuple[str, int, str] | None = None
    """The (file name, offset, reason) of the first segment that does not continue the previous one.

    A crash or a preallocated segment has the same effect, so this is corruption only if synced
    data is missing.
    """

    def read(self, disk: LogDirectory, advanced: Callable[[int, int], None]) -> list[SegmentFile]:
        """Read all segments, and return the open files, oldest first.

        Call ``advanced(files_read, files_total)`` after each file. On failure, close all files and
        raise WalDamage, NewerFormat or OSError.
        """
        numbers = [number for number in map(segment_number, disk.names()) if number is not None]
        files: list[SegmentFile] = []
        with ExitStack() as opened:
            for expected, number in enumerate(numbers, numbers[0] if numbers else 1):
                if number != expected:
                    raise WalDamage(
                        segment_name(expected),
                        0,
                        "the segment is missing: the write-ahead log has segment files with "
                        "lower and higher numbers, but not this file",
                    )
                file = disk.open(segment_name(number))
                opened.callback(file.close)
                files.append(SegmentFile(number, file, file.size()))
                self._segment(number, file.read(0, files[-1].size_bytes))
                advanced(len(files), len(numbers))
            missing = missing_after(disk, numbers, self.state.boot)
            if missing is not None:
                raise WalDamage(
                    segment_name(missing),
                    0,
                    "the segment is missing: this file was at the end of the write-ahead log, "
                    "but no longer exists in the log directory, so the node may have lost its "
                    "most recent writes",
                )
            self._check_claims()
            opened.pop_all()
        return files

    def _segment(self, number: int, data: bytes) -> None:
        name = segment_name(number)
        try:
            check_prefix(data, number)
        except CorruptRecord as error:
            raise WalDamage(name, 0, str(error)) from error
        first = write_at(data, number, PREFIX_BYTES)
        if self.suspect is None:
            try:
                self.suspect = self._enter(number, first)
            except CorruptRecord as error:
                raise WalDamage(name, PREFIX_BYTES, str(error)) from error
        offset = 0
        if self.suspect is None and first is not None:
            offset = self._follow(data, number, first)
        # Replay stops at the first invalid write, but intact writes after it may still claim that
        # the invalid one was synced.
        for claim in claims_from(data, number, offset):
            self.claim = max(self.claim, claim)

    def _enter(self, number: int, first: IntactWrite | None) -> tuple[str, int, str] | None:
        """Return None if the segment `number` starts where the previous one ends, and otherwise the
        (file, offset, reason) at which the log stops being valid. `first` is the segment's first
        write, or None if that is unreadable.
        """
        name = segment_name(number)
        if self.end == _NOWHERE:  # the oldest segment, whose header supplies the initial state
            if first is None:
                raise WalDamage(name, PREFIX_BYTES, _UNREADABLE)
            _, self.state = decode_start(first.frames)
            return None
        if first is None:
            return name, PREFIX_BYTES, _UNREADABLE
        previous_end, state = decode_start(first.frames)
        # The log may switch segments between two syncs, so a crash can keep this segment but lose
        # the end of the previous one. The intact log then ends in the previous segment.
        if previous_end != self.end.offset:
            return segment_name(self.end.segment), self.end.offset, _UNREADABLE
        if state != self.state:
            raise CorruptRecord(
                "the header of a write-ahead log segment does not match the state recorded in the "
                "earlier segments"
            )
        return None

    def _follow(self, data: bytes, number: int, first: IntactWrite) -> int:
        """Replay the segment in `data` after its `first` write, which the caller has processed.
        Return the offset at which the intact data ends.
        """
        self.live.begin(number)
        self.claim = max(self.claim, first.claim)
        offset = first.end
        while (write := write_at(data, number, offset)) is not None:
            self.claim = max(self.claim, write.claim)
            try:
                for frame in write.frames:
                    record = decode(*frame)
                    if self.on_record is not None:
                        self.on_record(segment_name(number), offset, record)
                    self._apply(record)
            except CorruptRecord as error:
                raise WalDamage(segment_name(number), offset, str(error)) from error
            offset = write.end
            self.writes += 1
        self.end = Position(number, offset)
        self.live.ends[number] = offset
        return offset

    def _apply(self, record: Record) -> None:
        reason = self.state.contradiction(record)
        if reason is not None:
            raise CorruptRecord(f"{type(record).__name__}: {reason}")
        match record:
            case EntriesAppended(group, _, entries):
                log = self.entries.setdefault(group, [])
                if log:
                    # The oldest segment may start in the middle of a log whose earlier entries
                    # were truncated, so the new entries may start before `log` does.
                    del log[max(0, entries[0].index - log[0].index) :]
                log += entries
            case LogCut(group, _, index):
                log = self.entries.get(group, [])
                if log:
                    del log[: max(0, index + 1 - log[0].index)]
            case SnapshotInstalled(group) | ReplicaCreated(group):
                self.entries[group] = []
        self.live.track(record, self.state)
        self.state.apply(record)

    def _check_claims(self) -> None:
        """Raise WalDamage if synced data is missing."""
        if self.claim <= self.end:
            return
        # Report the end of the replay, unless the lost data reaches into a later segment.
        if self.suspect is None or self.claim.segment == self.end.segment:
            raise WalDamage(segment_name(self.end.segment), self.end.offset, _UNREADABLE)
        raise WalDamage(*self.suspect)


def read_back(
    disk: LogDirectory,
    segments: Iterable[SegmentFile],
    groups: Iterable[GroupId],
    live: LiveEntries,
    state: LogState,
) -> dict[GroupId, tuple[Entry, ...]]:
    """Return the entries of `groups`, except compacted and replaced ones.

    The log must be synced, and `segments` must include every file with live entries of `groups`.
    Raise WalDamage if an entry is missing or corrupt, and OSError if a file cannot be read.
    """
    found: dict[GroupId, list[Entry]] = {group: [] for group in sorted(groups)}
    for segment in segments:
        with closing(disk.open(segment.name)) as file:
            data = file.read(0, segment.size_bytes)
        for group, log in found.items():
            replica = state.replicas[group]
            lowest, highest = live.range_of(segment.number, group)
            indexes = range(max(lowest, replica.start_index + 1), highest + 1)
            place = group, replica.replica
            bodies = list(bodies_of(data, segment.number, RecordKind.ENTRIES_APPENDED, *place))
            # Finding every index is not enough, because a corrupt record may have overwritten the
            # entries of an intact one.
            if len(bodies) < live.append_count(segment.number, *place):
                reason = f"entries of group {group} cannot be read"
                raise WalDamage(segment.name, PREFIX_BYTES, reason)
            newest = {entry.index: entry for body in bodies for entry in decode_entries(body)}
            log.extend(newest[index] for index in indexes)
    return {group: tuple(log) for group, log in found.items()}


def read_log(disk: Disk, segment_bytes: int) -> FoundLog | None:
    """Read, validate and repair the log in `disk`. Return None if there is no log.

    On WalDamage, NewerFormat or OSError, all files are closed.
    """
    for name in disk.names():
        if name.endswith(TEMPORARY_SUFFIX):
            disk.remove(name)
    reading = LogReader()
    files = reading.read(disk, lambda done, count: None)
    if not files:
        return None
    with ExitStack() as opened:
        for held in files:
            opened.callback(held.file.close)
        found = _repaired(disk, reading, files, segment_bytes)
        opened.pop_all()
    return found


def _repaired(
    disk: Disk, reading: LogReader, files: Sequence[SegmentFile], segment_bytes: int
) -> FoundLog:
    """Erase everything after the last complete write, and close the older segments."""
    # A killed process can leave a segment whose name is visible but not durable. A later power
    # loss would remove it, with the entries that were synced to it.
    disk.sync_directory()
    segments = [found for found in files if found.number <= reading.end.segment]
    torn_bytes = sum(_repair_segment(found, reading.claim, reading.end) for found in segments)
    spares = list(files[len(segments) :])
    # Later segments remain as spares up to the first that has data or is too small.
    usable = 0
    while usable < len(spares) and _is_blank(spares[usable], segment_bytes):
        usable += 1
    if len(spares) > usable:
        # Otherwise the next start would report the removed segments as missing.
        with closing(Extent(disk)) as extent:
            extent.lower(reading.state.boot, segments[-1].number + usable)
    # Remove the newest first and sync each removal, so that a crash cannot leave a gap.
    while len(spares) > usable:
        found = spares.pop()
        torn_bytes += used_bytes(_content(found))
        found.file.close()
        disk.remove(found.name)
        disk.sync_directory()
    for found in segments[:-1]:
        found.file.close()
    return FoundLog(
        reading.state,
        reading.live,
        reading.entries,
        segments,
        spares,
        reading.end,
        reading.claim,
        torn_bytes,
    )


def _content(found: SegmentFile) -> bytes:
    return found.file.read(PREFIX_BYTES, found.size_bytes - PREFIX_BYTES)


def _is_blank(found: SegmentFile, segment_bytes: int) -> bool:
    content = _content(found)
    return found.size_bytes >= segment_bytes and content == bytes(len(content))


def _repair_segment(found: SegmentFile, claim: Position, end: Position) -> int:
    """Zero any torn write in `found`, sync the file, and return the size of that write.

    The caller must delete any later segments that contain data.
    """
    if found.number < claim.segment:
        return 0  # the whole segment is known to be synced
    start = claim.offset if found.number == claim.segment else 0
    data = found.file.read(start, found.size_bytes - start)
    torn_bytes = 0
    if found.number == end.segment:
        # All data after `end` must be erased, here and in later files. Otherwise an old write that
        # survived there could later appear to follow a new write.
        intact_bytes = end.offset - start
        torn_bytes = used_bytes(data[intact_bytes:])
        data = data[:intact_bytes] + bytes(len(data) - intact_bytes)
    # The intact writes between `claim` and `end` may exist only in the page cache. Write them again
    # and sync them, so that the next start finds the same log.
    found.file.write(start, data)
    found.file.sync()
    return torn_bytes
