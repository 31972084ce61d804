"""The write-ahead log, which makes a node's votes and entries durable.

All replicas of a node share one log, so one fdatasync covers the new records of all groups.
The log is replayed only at startup; ``retained_log.py`` reads entries for lagging followers.

This module writes the log. ``record.py`` defines the records, ``segment.py`` the file format,
and ``log_state.py`` the resulting metadata, called the *live state*. ``recovery.py`` reads the log
and detects corruption.
"""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final

from kvorum_server.storage.disk import Disk, NoSpaceLeft
from kvorum_server.storage.errors import DiskFailure, WalDamage, is_resource_shortage
from kvorum_server.storage.extent import Extent
from kvorum_server.storage.log_state import LiveEntries, LogState
from kvorum_server.storage.record import NodeIdentity, Record, frame_of
from kvorum_server.storage.recovery import (
    TEMPORARY_SUFFIX,
    FoundLog,
    Recovered,
    RecoveredReplica,
    read_back,
    read_log,
)
from kvorum_server.storage.retained_log import RetainedSegments, SegmentRead, retained_name
from kvorum_server.storage.segment import (
    PREFIX_BYTES,
    Position,
    SegmentFile,
    encode_prefix,
    encode_write,
    segment_name,
    start_frames,
    write_bytes,
)
from kvorum_server.storage.segment_check import SegmentCheck
from kvorum_server.types import Entry, GroupId, LogRead

__all__ = ["SPARE_SEGMENTS", "Position", "Recovered", "RecoveredReplica", "WriteAheadLog"]

SPARE_SEGMENTS: Final = 2
"""On a full disk, the spare segments let the node still record operations that free space."""

REWRITE_DIVISOR: Final = 4
"""Entries are copied to free the oldest segment only if the segments that hold them make up at most
``1 / REWRITE_DIVISOR`` of the log.
"""


class WriteAheadLog:
    """An open write-ahead log, created by :meth:`open`.

    The log is a sequence of segments, numbered from ``0000000000000001.wal``. They are created
    atomically, filled with zeros, and usually in advance.

    One ``append`` is one write, of which recovery accepts all records or none. A write never spans
    segments. If it does not fit, it starts the next segment, which is made larger than usual if
    necessary. The write's claim lets recovery determine whether unreadable data may have been
    acknowledged.

    The first write of a segment repeats the live state, so older segments are needed only for their
    entries.

    A running node calls ``sync`` in a background thread, and the other methods in its main thread.
    The caller must ensure that these calls never overlap, which an assertion checks. Properties may
    be read at any time.
    """

    __slots__ = (
        "_claim",
        "_disk",
        "_disk_bytes",
        "_durable",
        "_durable_boot",
        "_end",
        "_extent",
        "_failed",
        "_live",
        "_must_probe",
        "_records_end",
        "_rewrite_failed",
        "_segment_bytes",
        "_segments",
        "_spares",
        "_state",
        "_syncing",
        "_unsynced",
        "needs_check",
        "retained",
    )

    def __init__(self, disk: Disk, segment_bytes: int, found: FoundLog) -> None:
        """Use :meth:`open` instead."""
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._must_probe = False
        self._state = found.state
        self._live = found.live
        self.retained = RetainedSegments(disk, found.live)
        self._segments = found.segments
        self._spares = found.spares
        self._end = found.end
        self._durable = found.end
        self._durable_boot = found.state.boot
        """The number of the node's starts as of the last sync, which ``_extent`` records."""
        self._extent = Extent(disk)
        self._claim = found.claim
        """The highest claim written. Invariant: ``_claim <= _durable <= _end``."""
        self._records_end = found.end
        """The end of the last write that has records."""
        self._unsynced: list[SegmentFile] = []
        """The segments that were written since the last sync. They stay open until synced."""
        self._syncing = False
        self._failed = False
        self._rewrite_failed = False
        """Whether the last :meth:`_rewrite_old_entries` could not read or append its entries."""
        self.needs_check = False
        """Whether a sync has failed to read an old segment since the last ``begin_check``."""
        self._disk_bytes = sum(segment.size_bytes for segment in (*self._segments, *self._spares))

    @classmethod
    def open(
        cls, disk: Disk, *, segment_bytes: int, new_identity: Callable[[], int]
    ) -> tuple[WriteAheadLog, Recovered]:
        """Open or create the log in `disk`, and durably count this start of the node.

        Raise WalDamage, NewerFormat, DiskFailure, or NoSpaceLeft if the disk is too full to start.
        All files are closed on failure.
        """
        try:
            found = read_log(disk, segment_bytes)
            fresh = found is None
            if found is None:
                found = _create_log(disk, segment_bytes, new_identity())
        except NoSpaceLeft:
            raise
        except OSError as error:
            raise DiskFailure("cannot open the write-ahead log", str(error)) from error
        with ExitStack() as opened:
            opened.callback(found.close)
            replicas = found.recovered_replicas()
            log = cls(disk, segment_bytes, found)
            opened.callback(log.close)
            if not fresh:  # a new log has already counted its first start
                log.append([NodeIdentity(log._state.identity, log._state.boot + 1)])
            log.sync()
            log._write_extent()
            opened.pop_all()
        state = log._state
        recovered = Recovered(
            state.identity,
            state.boot,
            state.bootstrap,
            replicas,
            dict(state.retired),
            found.torn_bytes,
            fresh,
            found.end,
        )
        return log, recovered

    @property
    def durable_end(self) -> Position:
        return self._durable

    @property
    def has_unsynced(self) -> bool:
        return self._durable != self._end

    @property
    def reserve_ok(self) -> bool:
        """Whether all spare segments exist. False means that the disk is too full for them."""
        return len(self._spares) >= SPARE_SEGMENTS

    @property
    def disk_bytes(self) -> int:
        """The total size of the write-ahead log's files, including spare and retained ones."""
        return self._disk_bytes + self._extent.size_bytes + self.retained.size_bytes

    @property
    def segment_names(self) -> tuple[str, ...]:
        """The names of the segments that contain data, oldest first."""
        return tuple(segment.name for segment in self._segments)

    @property
    def segment_numbers(self) -> range:
        """The numbers of all segments that recovery would read, including the spare ones."""
        return range(self._segments[0].number, self._segments[-1].number + len(self._spares) + 1)

    def append(self, records: Sequence[Record]) -> None:
        """Write `records` atomically to the page cache. They are durable after the next ``sync``.

        Raise NoSpaceLeft if a new segment is needed and does not fit. The log is then unchanged and
        still usable.
        """
        assert records, "an append needs at least one record"
        self._check_usable()
        self._append(list(records))

    def _append(self, records: list[Record]) -> None:
        frames = [frame_of(record) for record in records]
        size = write_bytes(frames)
        self._ensure_space(size)
        for record in records:
            contradiction = self._state.contradiction(record)
            assert contradiction is None, f"{type(record).__name__}: {contradiction}"
            self._live.track(record, self._state)
            self._state.apply(record)
        self._write(encode_write(self._end, self._durable, frames))
        self._records_end = self._end

    def claim(self) -> None:
        """Append a claim to an idle log, so that recovery reports corruption of the last write
        instead of discarding it as torn.

        Do nothing if that write is already claimed or not synced, or if there is no preallocated
        space.
        """
        self._check_usable()
        # Every write starts with a claim, so only the last one can be unclaimed. Its corruption
        # goes undetected until the claim is written. This is an accepted risk.
        if self._durable < self._records_end or self._claim >= self._records_end:
            return
        size = write_bytes([])
        if self._end.offset + size > self._segments[-1].size_bytes and not self._spares:
            return
        self._ensure_space(size)
        self._write(encode_write(self._end, self._durable, []))

    def begin_read(self, reads: Sequence[LogRead]) -> SegmentRead | None:
        """Open the oldest segment in which one of `reads` starts, for all reads that start there.

        Return None if no segment holds the first entry of any read.
        """
        self._check_usable()
        live = self._live
        replicas = self._state.replicas
        located = [
            (live.segment_of(read.group, read.first), read)
            for read in reads
            if read.group in replicas and replicas[read.group].replica == read.replica
        ]
        number = min([segment for segment, _ in located if segment], default=0)
        if not number:
            return None
        served = [read for segment, read in located if segment == number]
        highest = {read.group: live.range_of(number, read.group)[1] for read in served}
        end = self._end.offset if number == self._end.segment else live.ends[number]
        name = retained_name(number) if number in self.retained.sizes else segment_name(number)
        return SegmentRead(self._disk.open(name), number, end, served, highest)

    def begin_check(self, number: int) -> SegmentCheck | None:
        """Return a check of the segment `number`, or None if the log no longer has it."""
        self._check_usable()
        self.needs_check = False
        if number not in self.segment_numbers:
            return None
        if number < self._durable.segment:
            end = self._live.ends[number]
        elif number == self._durable.segment:
            end = self._durable.offset
        else:
            end = PREFIX_BYTES  # recovery rejects even a spare segment if its header is corrupt
        return SegmentCheck(partial(self._disk.open, segment_name(number)), number, end)

    def supersede(self, number: int, logs: Mapping[GroupId, tuple[Entry, ...]]) -> bool:
        """Append the entries in `logs` again, so that the next sync deletes the segments up to
        `number`. The node uses this to replace a corrupt segment with the entries in its memory.

        If `number` is a spare segment, delete it and the later spares instead. Otherwise return
        False unless `logs` has exactly the uncompacted entries of each group. Raise NoSpaceLeft as
        ``append`` does.
        """
        self._check_usable()
        if number > self._end.segment:  # a spare has no entries, and the next sync recreates it
            while number in self.segment_numbers:
                self.release_spare()
            return True
        records: list[Record] = []
        for group, replica in self._state.replicas.items():
            entries = logs.get(group, ())
            indexes = [entry.index for entry in entries]
            if indexes != list(range(replica.start_index + 1, replica.last_index + 1)):
                return False
            if entries:
                records += self._state.rewrite_records(group, entries)
        if self._end.segment == number:
            self._start_segment(size=0)  # the newest segment is never deleted
        if records:
            self._append(records)
        return True

    def sync(self) -> None:
        """Make all records durable, delete obsolete segments and preallocate new ones. Blocks.

        Raise DiskFailure on an I/O error, after which the log is unusable. If an old segment is
        unreadable, only ``needs_check`` becomes True. If the disk is too full to preallocate, only
        ``reserve_ok`` becomes False.
        """
        self._check_usable()
        self._syncing = True
        try:
            self._make_durable()
            while self._rewrite_old_entries():
                self._make_durable()
        except OSError as error:
            # Never retry: a second sync can succeed without writing the data that the first lost.
            self._failed = True
            raise DiskFailure("cannot sync the write-ahead log", str(error)) from error
        finally:
            self._syncing = False

    def probe(self) -> None:
        """Make the next sync write to the disk even without new records, to detect a hung disk."""
        self._must_probe = True

    def _probe(self) -> None:
        current = self._segments[-1]
        if self._end.offset < current.size_bytes:
            # This byte is already zero, so the write only gives the sync some work. It can fail on
            # a full copy-on-write file system, which needs space even to overwrite.
            with contextlib.suppress(NoSpaceLeft):
                current.file.write(self._end.offset, b"\0")
        current.file.sync()

    def _make_durable(self) -> None:
        if self._must_probe:
            self._must_probe = False
            self._probe()
        for segment in self._unsynced:
            segment.file.sync()
            if segment is not self._segments[-1]:
                segment.file.close()
        self._unsynced = []
        self._durable = self._end
        self._durable_boot = self._state.boot
        self._remove_old_segments()
        self.retained.remove_unneeded()
        self._allocate_spares()

    def close(self) -> None:
        """Close all files without syncing. The log is unusable afterwards."""
        assert not self._syncing, "closed during a sync"
        self._failed = True
        self._extent.close()
        for segment in (*self._unsynced, self._segments[-1], *self._spares):
            segment.file.close()

    def check_invariants(self) -> None:
        self._state.check_invariants()
        assert self._claim <= self._durable, f"claim {self._claim} of {self._durable}"
        assert self._durable <= self._end, f"durable {self._durable} beyond {self._end}"
        assert self._records_end <= self._end, f"records to {self._records_end} beyond {self._end}"
        assert self._end.segment == self._segments[-1].number, "the end is not in the last segment"
        assert self._end.offset <= self._segments[-1].size_bytes, "the end is beyond its segment"
        numbers = [segment.number for segment in (*self._segments, *self._spares)]
        assert numbers == list(range(numbers[0], numbers[0] + len(numbers))), f"gap in {numbers}"
        sizes = sum(segment.size_bytes for segment in (*self._segments, *self._spares))
        assert self._disk_bytes == sizes, f"{self._disk_bytes} bytes counted, {sizes} held"
        assert self._live.segments() == [*self.retained.sizes, *numbers[: len(self._segments)]], (
            "the tracked segments differ"
        )
        assert self.has_unsynced == bool(self._unsynced), "unsynced writes in no segment"
        if not (self.has_unsynced or self._rewrite_failed):
            assert not self._stragglers()[0], "a few entries keep a large log"

    def _check_usable(self) -> None:
        assert not self._syncing, "the log is used during a sync"
        assert not self._failed, "the log is used after a failure or close"

    def _write(self, data: bytes) -> None:
        current = self._segments[-1]
        number, offset = self._end
        assert offset + len(data) <= current.size_bytes, "a write across the end of a segment"
        try:
            current.file.write(offset, data)
        except OSError as error:
            # After a failed write, the contents of the file are unknown. Even NoSpaceLeft is
            # therefore fatal here. It is recoverable only while allocating a new segment.
            self._failed = True
            raise DiskFailure("cannot write the write-ahead log", str(error)) from error
        self._end = Position(number, offset + len(data))
        self._claim = self._durable
        if not self._unsynced or self._unsynced[-1] is not current:
            self._unsynced.append(current)

    def _ensure_space(self, size: int) -> None:
        """Start the next segment if `size` bytes do not fit. On NoSpaceLeft, nothing changes."""
        if self._end.offset + size > self._segments[-1].size_bytes:
            self._start_segment(size)

    def _start_segment(self, size: int) -> None:
        """Continue in the next segment, which must have space for a write of `size` bytes."""
        frames = start_frames(self._end.offset, self._state)
        needed = PREFIX_BYTES + write_bytes(frames) + size
        number = self._end.segment + 1
        if not self._spares or self._spares[0].size_bytes < needed:
            allocated = self._allocate_now(number, max(needed, self._segment_bytes))
            if self._spares:
                # The larger file has replaced the spare, which frees the spare's blocks.
                self._disk_bytes -= self._spares[0].size_bytes
                self._spares.pop(0).file.close()
            self._spares.insert(0, allocated)
        if self._segments[-1] not in self._unsynced:
            self._segments[-1].file.close()
        # Assign a new list instead of appending, because another thread may be reading the old one.
        self._segments = [*self._segments, self._spares.pop(0)]
        self._live.ends[number - 1] = self._end.offset
        self._live.begin(number)
        self._end = Position(number, PREFIX_BYTES)
        self._write(encode_write(self._end, self._durable, frames))

    def _allocate_now(self, number: int, size_bytes: int) -> SegmentFile:
        """Create the segment `number` for an append that fits in no preallocated file.

        The log stays usable after NoSpaceLeft, but not after DiskFailure.
        """
        try:
            return self._allocate(number, size_bytes)
        except NoSpaceLeft:
            raise
        except OSError as error:
            self._failed = True
            raise DiskFailure(
                "cannot allocate a segment of the write-ahead log", str(error)
            ) from error

    def _allocate(self, number: int, size_bytes: int) -> SegmentFile:
        """Create and sync the zero-filled segment `number`, including its directory entry. Segments
        must be created in order, because recovery reports a gap in the numbers as corruption.
        """
        # The file is zero-filled so that recovery never reads stale data: after a crash, each byte
        # that was not synced holds either the written value or zero.
        try:
            made = _create_segment(
                self._disk, number, encode_prefix(number, size_bytes), size_bytes
            )
        except NoSpaceLeft:
            # The directory can run out of space after the blocks are allocated. Remove the
            # temporary file.
            temporary = segment_name(number) + TEMPORARY_SUFFIX
            if temporary in self._disk.names():
                self._disk.remove(temporary)
            raise
        try:
            # On a full disk, `extent` keeps a lower segment number. That only weakens the check for
            # missing segments at startup (``extent.py``).
            self._extent.write(self._durable_boot, number)
        except BaseException:
            made.file.close()
            raise
        self._disk_bytes += size_bytes
        return made

    def release_spare(self) -> bool:
        """Delete the newest spare segment, for example so that the engine can start on a full disk.
        Return False if there is none. The next sync recreates the segment if there is space.
        """
        self._check_usable()
        if not self._spares:
            return False
        newest = self._spares[-1]
        try:
            self._extent.lower(self._durable_boot, newest.number - 1)
            newest.file.close()
            with contextlib.suppress(FileNotFoundError):  # ``supersede`` replaces a missing file
                self._disk.remove(newest.name)
            self._disk.sync_directory()
        except OSError as error:
            self._failed = True
            raise DiskFailure(
                "cannot remove a segment of the write-ahead log", str(error)
            ) from error
        self._spares.pop()
        self._disk_bytes -= newest.size_bytes
        return True

    def _write_extent(self) -> None:
        newest = (*self._segments, *self._spares)[-1]
        try:
            self._extent.write(self._durable_boot, newest.number)
        except OSError as error:
            self._failed = True
            raise DiskFailure("cannot write the write-ahead log", str(error)) from error

    def _allocate_spares(self) -> None:
        while len(self._spares) < SPARE_SEGMENTS:
            number = self._segments[-1].number + len(self._spares) + 1
            try:
                self._spares.append(self._allocate(number, self._segment_bytes))
            except NoSpaceLeft:
                return

    def _remove_old_segments(self) -> None:
        """Delete or retain segments, oldest first, until reaching one with entries that a
        replica still needs. The file that is being appended to is never deleted.
        """
        # A segment becomes unneeded when later records compact or replace its entries. If a crash
        # lost those records, the segment would be needed again.
        assert not self.has_unsynced, "segments may be removed only after a sync"
        while len(self._segments) > 1:
            oldest = self._segments[0]
            if self._live.needed_by(oldest.number, self._state):
                return
            self.retained.retain_or_remove(oldest)
            # Sync each removal separately, so that a crash cannot leave a gap in the file numbers.
            self._disk.sync_directory()
            self._segments = self._segments[1:]
            self._disk_bytes -= oldest.size_bytes

    def _rewrite_old_entries(self) -> bool:
        """Copy the entries that pin the oldest segment to the end of the log, if they are a small
        part of the log. Return whether any were copied.

        Without this, a group that cannot compact, for example because it has no quorum, would keep
        all later segments on disk.
        """
        if self.needs_check:
            return False
        self._rewrite_failed = False
        groups, holding = self._stragglers()
        if not groups:
            return False
        state = self._state
        try:
            logs = read_back(self._disk, holding, groups, self._live, state)
        except (WalDamage, OSError) as error:
            # Stopping the node would lose the entries in memory, which can replace the segment.
            self.needs_check = not is_resource_shortage(error)
            self._rewrite_failed = True
            return False
        try:
            self._append(
                [record for group in logs for record in state.rewrite_records(group, logs[group])]
            )
        except NoSpaceLeft:
            self._rewrite_failed = True
        return not self._rewrite_failed

    def _stragglers(self) -> tuple[frozenset[GroupId], list[SegmentFile]]:
        """Return the groups that still need the oldest segment, and the segments with their
        entries. Both are empty if copying is unnecessary or too expensive.
        """
        if len(self._segments) == 1:
            return frozenset(), []
        live = self._live
        state = self._state
        groups = live.needed_by(self._segments[0].number, state)
        holding = [
            segment for segment in self._segments if groups & live.needed_by(segment.number, state)
        ]
        part = sum(segment.size_bytes for segment in holding)
        # This limits write amplification: entries are copied again only after the log has grown to
        # several times their size.
        if part * REWRITE_DIVISOR > sum(segment.size_bytes for segment in self._segments):
            return frozenset(), []
        return groups, holding


def _create_log(disk: Disk, segment_bytes: int, identity: int) -> FoundLog:
    assert identity > 0, "an identity is a positive number"
    state = LogState(identity, boot=1)
    start = encode_write(Position(1, PREFIX_BYTES), Position(1, 0), start_frames(0, state))
    size_bytes = max(segment_bytes, PREFIX_BYTES + len(start))
    data = encode_prefix(1, size_bytes) + start
    segments = [_create_segment(disk, 1, data, size_bytes)]
    live = LiveEntries()
    live.begin(1)
    return FoundLog(state, live, {}, segments, [], Position(1, len(data)), Position(1, 0), 0)


def _create_segment(disk: Disk, number: int, start: bytes, size_bytes: int) -> SegmentFile:
    """Create a segment file that holds the bytes `start`, padded with zeros to `size_bytes`.

    The file has a temporary name until it is fully durable.
    """
    name = segment_name(number)
    temporary = name + TEMPORARY_SUFFIX
    with ExitStack() as opened:
        file = disk.create(temporary, size_bytes)
        opened.callback(file.close)
        file.write(0, start)
        file.sync()
        disk.rename(temporary, name)
        disk.sync_directory()
        opened.pop_all()
    return SegmentFile(number, file, size_bytes)
