"""The end of an archive, to which an archiver appends.

`kvorum_proto/archive.proto` defines the revisions `after`, `floor`, `start` and `through`.
"""

import io
from collections.abc import Sequence
from dataclasses import dataclass
from typing import BinaryIO

from kvorum._archive.objects import IDLE_US, Archive, ArchiveSegment, revision_max, segment_name
from kvorum._archive.segment_file import SegmentWriter
from kvorum._archive.store import EXCLUSIVE_BYTES_MAX
from kvorum_cli.archiver.change_feed import Cut, digest_of
from kvorum_cli.archiver.clocks import (
    elapsed_us,
    next_steady_time_us,
    was_clock_set,
    was_clock_set_back,
)
from kvorum_cli.archiver.segment_times import SegmentTimes
from kvorum_proto.archive_pb2 import ArchiveBase, SegmentGroup, SegmentHeader
from kvorum_proto.wire.backup_file import checksum_of


@dataclass(frozen=True, slots=True)
class NewBase:
    """A stored base that no segment names yet."""

    base: ArchiveBase
    revisions: list[int]
    """The revision of each partition in the base."""
    ends: Sequence[SegmentGroup] = ()
    """The `revisions` with the digests of their changes, for `ChangeFeed.continues`."""

    def precedes(self, header: SegmentHeader) -> bool:
        """Return whether all writes in the base precede the time of `header`."""
        pairs = zip(self.revisions, header.groups, strict=True)
        return all(revision <= bounds.start for revision, bounds in pairs)


@dataclass(frozen=True, slots=True)
class Tail:
    number: int
    """The number of the next segment."""
    last: ArchiveSegment
    """The last undamaged segment, or a placeholder with the number 0 if there is none."""
    problem: str = ""
    """Why the next segment must start from a new base, or "" if it can continue `last`."""
    is_damaged: bool = False
    """Whether the `problem` is a missing or corrupt object."""

    @classmethod
    def read(cls, archive: Archive, numbers: list[int] | None = None) -> Tail:
        """Return the tail of the segments `numbers`, by default of all segments in the archive."""
        numbers = numbers or archive.numbers()
        number = max(numbers, default=0) + 1
        last = archive.first_readable(reversed(numbers))
        if last is None:
            none = ArchiveSegment(SegmentHeader(oldest_segment=1), b"", 0, [])
            if numbers:
                return cls(number, none).damaged(f"all segments of {archive.location} are corrupt")
            return cls(number, none, f"{archive.location} has no backup yet")
        tail = cls(number, last)
        if lost := _lost_object(archive, last.header, numbers):
            return tail.damaged(f"{archive.location}/{lost} is missing or corrupt")
        return tail

    def damaged(self, damage: str) -> Tail:
        return Tail(self.number, self.last, damage, is_damaged=True)

    def refreshed(self, archive: Archive) -> Tail:
        """Return the current tail. Another archiver may have added segments, or a user may have
        deleted some.
        """
        tail = self
        while archive.exists(segment_name(tail.number)):
            if (segment := archive.first_readable([tail.number])) is None:
                return Tail.read(archive)
            tail = Tail(tail.number + 1, segment)
        last_name = segment_name(tail.number - 1)
        base_name = tail.last.header.base.file.name  # empty in a new archive
        if archive.exists(last_name) and base_name and archive.exists(base_name):
            return tail
        return Tail.read(archive)

    def is_intact(self, archive: Archive) -> bool:
        """Return whether `last` is still stored. If it was lost, another archiver may have reused
        its number, so the checksums are compared.
        """
        stored = archive.first_readable([self.last.header.number])
        return stored is not None and stored.checksum == self.last.checksum

    def ends(self, archive: Archive) -> Sequence[SegmentGroup]:
        """Return the last archived revision of each partition, with its digest if it is known."""
        last = self.last.header
        if all(bounds.HasField("change_digest") for bounds in last.groups):
            return last.groups
        # Release 0.5 stored no digests, so they are computed from the changes since the base.
        ends = [SegmentGroup(through=bounds.through) for bounds in last.groups]
        for read in archive.read_ahead(range(last.number, last.base.first_segment - 1, -1)):
            for group, page in archive.pages(read.result()):
                end = ends[group - 1]
                for change in page.changes:
                    if change.item.mod_revision == end.through and not end.change_digest:
                        end.change_digest = digest_of(change)
            if all(end.change_digest for end in ends):
                break
        return ends

    def next_header(
        self, cut: Cut, new: NewBase | None, oldest: int, earlier: Cut | None = None
    ) -> SegmentHeader:
        """Return the header of the segment up to `cut`. See `clocks` for `earlier`.

        The header decides what is restorable: the times from `since_us` to `time_us`. This period
        continues the previous segment's times only if no change is missing and no clock was set.
        Otherwise both times are equal, so that only the state at the cut can be restored.

        `new` becomes the base if it is usable, and `oldest` is the first segment to retain.
        """
        last = self.last.header
        header = SegmentHeader(number=self.number, groups=cut.groups)
        self._set_times(header, cut, earlier)
        SegmentTimes(last, header, cut, earlier).update_header()  # describes a gap, if any
        self._set_revisions(header, new)
        self._set_base(header, new)
        header.catalog_digest = checksum_of(cut.catalog)
        # A restore reads no segments before its base, so a new base repeats the catalog.
        if header.base != last.base or header.catalog_digest != last.catalog_digest:
            header.catalog.MergeFromString(cut.catalog)
        # The base must not expire, even if the archive was replaced since `oldest` was chosen.
        header.oldest_segment = min(max(last.oldest_segment, oldest), header.base.first_segment)
        return header

    def _set_times(self, header: SegmentHeader, cut: Cut, earlier: Cut | None) -> None:
        last = self.last.header
        header.clock_offset_us = cut.clock_offset_us
        header.steady_time_us = next_steady_time_us(last, cut, earlier)
        if not last.number or was_clock_set_back(last, cut, earlier):
            # A lookup bisects the times of a run, so times that may repeat need a new run.
            header.run_start = self.number
            header.previous_run_end_us = last.time_us + elapsed_us(last, cut, earlier)
            header.since_us = header.time_us = cut.time_us
            return
        header.run_start = last.run_start
        header.previous_run_end_us = last.previous_run_end_us
        # The clocks may go back within their tolerance, but the times of a run must increase.
        header.time_us = max(cut.time_us, last.time_us + 1)
        if self.problem or was_clock_set(last, cut, earlier):
            # The changes since `last` or their times are unknown, which leaves a gap.
            header.since_us = header.time_us
        else:
            header.since_us = last.time_us

    def _set_revisions(self, header: SegmentHeader, new: NewBase | None) -> None:
        last = self.last.header
        header.earlier_revision_max = revision_max(last)
        if self.problem:
            # `header.previous` stays empty, so no restore combines this segment with earlier ones.
            assert new is not None, "the archiver saves a base first"
            for group, revision in zip(header.groups, new.revisions, strict=True):
                group.after = group.floor = revision
        else:
            header.previous = self.last.checksum
            for group, before in zip(header.groups, last.groups, strict=True):
                group.after = before.through
                group.floor = before.start
                if group.through == before.through:
                    group.idle_since = _idle_since(before, group)

    def accepts(self, new: NewBase) -> bool:
        """Return whether `new` is later than the current base, and belongs to this archive."""
        # Another archiver may have added a later base, or the archive may have been replaced.
        return self.last.header.base.first_segment < new.base.first_segment <= self.number

    def _set_base(self, header: SegmentHeader, new: NewBase | None) -> None:
        last = self.last.header
        # A restore cannot remove writes from a base, so they must precede the segment's times.
        # After a problem, they always do: the segment then restores only its cut, which follows the
        # base.
        if new and self.accepts(new) and (self.problem or new.precedes(last)):
            header.base.CopyFrom(new.base)
        else:
            header.base.CopyFrom(last.base)
            header.bytes_since_base = last.bytes_since_base + self.last.size_bytes

    def assert_next(self, header: SegmentHeader) -> None:
        """Check that `header` can follow this tail. A stored segment cannot be corrected."""
        assert header.number == self.number, "the segment has another number"
        assert header.since_us <= header.time_us, "the segment ends before it starts"
        assert header.base.file.name, "the segment has no base"
        assert header.base.first_segment <= header.number, "the base follows the segment"
        assert 0 < header.oldest_segment <= header.base.first_segment, "the base would expire"
        if self.problem:
            assert not header.previous, "a chain with a problem must not be continued"
            assert header.since_us == header.time_us, "the times of a gap must not be restorable"
            return
        assert header.previous == self.last.checksum, "the segment continues another tail"
        for bounds, before in zip(header.groups, self.last.header.groups, strict=True):
            assert bounds.after == before.through, "the segment omits or repeats changes"

    def needs(self, header: SegmentHeader) -> bool:
        """Return whether the next segment, `header`, adds enough to be stored."""
        last = self.last.header
        # This compares `floor` and not `after`. The changes between the two are stored already, but
        # they may be dated after the end of `last`, so only a new segment makes them restorable.
        has_changes = any(bounds.floor < bounds.through for bounds in header.groups)
        has_metadata = (
            header.HasField("catalog")
            or header.oldest_segment > last.oldest_segment
            or header.keep_us > last.keep_us
        )
        follows_gap = header.since_us != last.time_us
        is_due = header.time_us - last.time_us >= IDLE_US
        return has_changes or has_metadata or follows_gap or is_due


def _lost_object(archive: Archive, last: SegmentHeader, numbers: list[int]) -> str:
    """Return the first missing or corrupt object since the base of `last`, or "".

    `last` is the last readable one of the segments `numbers`, so all later ones are corrupt.
    """
    if not archive.exists(last.base.file.name):
        return last.base.file.name
    stored = set(numbers)
    for number in range(last.base.first_segment, max(numbers) + 1):
        if number not in stored or number > last.number:
            return segment_name(number)
    return ""


def _idle_since(before: SegmentGroup, now: SegmentGroup) -> int:
    """Return a log time by which a partition without new changes had reached its last revision."""
    if before.idle_since:
        return before.idle_since
    # The partition had reached `start` by `log_time`, but a higher `through` possibly only later.
    return before.log_time if before.start == before.through else now.log_time


def append(archive: Archive, header: SegmentHeader, file: BinaryIO, checksum: bytes) -> Tail | None:
    """Store the segment in `file`. Return the new tail, or None if another archiver was first."""
    size_bytes = file.tell()
    if size_bytes > EXCLUSIVE_BYTES_MAX:
        # The store cannot write so large an object conditionally. The changes therefore go into a
        # uniquely named body, and a small segment that refers to the body competes for the number.
        header.body.CopyFrom(archive.add("bodies", header.number, file, checksum))
        file = io.BytesIO()
        checksum = SegmentWriter(file, header).finish()
    if not archive.add_segment(header.number, file):
        return None
    return Tail(header.number + 1, ArchiveSegment(header, checksum, size_bytes, []))
