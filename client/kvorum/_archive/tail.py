"""The end of an archive, to which a follower appends."""

import io
from dataclasses import dataclass
from typing import BinaryIO

from kvorum._archive.change_feed import Cut
from kvorum._archive.objects import Archive, Segment, segment_name
from kvorum._archive.segment_file import SegmentWriter
from kvorum._archive.store import EXCLUSIVE_BYTES_MAX
from kvorum_proto.archive_pb2 import ArchiveBase, SegmentHeader
from kvorum_proto.wire.backup_file import checksum_of

CLOCK_STEP_US = 60_000_000
"""If a clock is set by more than this between two segments, the times between them are unknown."""

IDLE_US = 300_000_000
"""An idle cluster gets a segment this often, which shows that nothing has changed."""


@dataclass(frozen=True, slots=True)
class NewBase:
    """A stored base that no segment names yet."""

    base: ArchiveBase
    revisions: list[int]

    def precedes(self, header: SegmentHeader) -> bool:
        """Return whether all writes in the base precede the time of `header`."""
        return all(r <= one.start for r, one in zip(self.revisions, header.groups, strict=True))


@dataclass(frozen=True, slots=True)
class Tail:
    """The `last` undamaged segment and the `number` of the next.

    With a `problem`, the next segment must start from a new base.
    """

    number: int
    last: Segment
    problem: str = ""

    @classmethod
    def read(cls, archive: Archive, numbers: list[int] | None = None) -> "Tail":
        """Find the tail among the segments `numbers`, or list the archive."""
        numbers = numbers or archive.numbers()
        number, last = max(numbers, default=0) + 1, archive.first_readable(reversed(numbers))
        if last is None:
            none = Segment(SegmentHeader(oldest_segment=1), b"", 0, [])
            return cls(number, none, f"{archive.location} has no backup yet")
        base, intact = last.header.base, {one for one in numbers if one <= last.header.number}
        lost = next(
            (segment_name(n) for n in range(base.first_segment, number) if n not in intact), ""
        )
        lost = lost if archive.exists(base.file.name) else base.file.name
        return cls(number, last, lost and f"{archive.location}/{lost} is missing or corrupt")

    def refreshed(self, archive: Archive) -> "Tail":
        """Return the current tail. Another follower may have appended, or a user deleted."""
        tail = self
        while archive.exists(segment_name(tail.number)):
            if (segment := archive.first_readable([tail.number])) is None:
                return Tail.read(archive)
            tail = Tail(tail.number + 1, segment)
        needed = segment_name(tail.number - 1), tail.last.header.base.file.name
        return tail if all(name and archive.exists(name) for name in needed) else Tail.read(archive)

    def next_header(self, cut: Cut, new: NewBase | None, oldest: int) -> SegmentHeader | None:
        """Return the header of the next segment, or None if it would add nothing."""
        last = self.last.header
        header = SegmentHeader(number=self.number, groups=cut.groups, base=last.base)
        header.oldest_segment = max(last.oldest_segment, oldest)
        header.catalog_digest = checksum_of(cut.catalog)
        header.clock_offset_us = cut.clock_offset_us
        is_new_run = not last.number or cut.time_us < last.time_us - CLOCK_STEP_US
        header.run_start = self.number if is_new_run else last.run_start
        header.time_us = cut.time_us if is_new_run else max(cut.time_us, last.time_us + 1)
        is_step = is_new_run or abs(cut.clock_offset_us - last.clock_offset_us) > CLOCK_STEP_US
        header.since_us = header.time_us if is_step or self.problem else last.time_us
        if self.problem:
            assert new is not None, "the follower saves a base first"
            for group, revision in zip(header.groups, new.revisions, strict=True):
                group.after = group.floor = revision
        else:
            header.previous = self.last.checksum
            for group, before in zip(header.groups, last.groups, strict=True):
                group.after, group.floor = before.through, before.start
        is_newer = new and last.base.first_segment < new.base.first_segment <= self.number
        if new and is_newer and (self.problem or new.precedes(last)):
            header.base.CopyFrom(new.base)
        else:
            header.bytes_since_base = last.bytes_since_base + self.last.size_bytes
        if (header.base, header.catalog_digest) != (last.base, last.catalog_digest):
            header.catalog.MergeFromString(cut.catalog)
        # The archive may have been replaced since `oldest` was chosen.
        header.oldest_segment = min(header.oldest_segment, header.base.first_segment)
        has_news = header.HasField("catalog") or header.oldest_segment > last.oldest_segment
        has_news |= any(one.floor < one.through for one in header.groups)
        return header if has_news or is_step or header.time_us - last.time_us >= IDLE_US else None


def append(archive: Archive, header: SegmentHeader, file: BinaryIO, checksum: bytes) -> Tail | None:
    """Store the segment in `file`. Return the new tail, or None if another follower was first."""
    size_bytes = file.tell()
    if size_bytes > EXCLUSIVE_BYTES_MAX:
        header.body.CopyFrom(archive.add("bodies", header.number, file, checksum))
        file = io.BytesIO()
        checksum = SegmentWriter(file, header).finish()
    if not archive.add_segment(header.number, file):
        return None
    return Tail(header.number + 1, Segment(header, checksum, size_bytes, []))
