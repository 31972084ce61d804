"""Manages the retained segments, and reads entries from disk for lagging followers.

A retained segment is not part of the log that recovery replays. Its name has the suffix of
temporary files, so a node deletes it at startup, even after a downgrade.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress

from kvorum_server.storage.disk import Disk, DiskFile
from kvorum_server.storage.errors import CorruptRecord
from kvorum_server.storage.log_state import LiveEntries
from kvorum_server.storage.record import RecordKind, decode_entries
from kvorum_server.storage.recovery import TEMPORARY_SUFFIX
from kvorum_server.storage.segment import PREFIX_BYTES, SegmentFile, segment_name, write_at
from kvorum_server.types import Entry, GroupId, LogRead

REMOVALS_PER_SYNC = 2
"""Limits the delay that deleting retained segments adds to a sync."""

WRITES_PER_STEP = 64
"""The number of writes that a background read decodes before it releases the GIL."""


def retained_name(number: int) -> str:
    """Return the file name of the retained segment `number`.

    >>> retained_name(3)
    'retained-0000000000000003.wal.new'
    """
    return f"retained-{segment_name(number)}{TEMPORARY_SUFFIX}"


class RetainedSegments:
    """The retained segments of one log. `live` locates the entries of all segments."""

    def __init__(self, disk: Disk, live: LiveEntries) -> None:
        self._disk = disk
        self._live = live
        self.sizes: dict[int, int] = {}
        """The size of each retained segment, by number."""
        self.size_bytes = 0
        self.needed_after: Mapping[GroupId, int] = {}
        """For each group with a lagging follower, the index after which entries must be kept."""

    def retain_or_remove(self, segment: SegmentFile) -> None:
        """Retain `segment` if a follower needs it, or else delete it.

        The change is durable only after the caller has synced the directory.
        """
        with suppress(FileNotFoundError):  # a lost file; see `WriteAheadLog.supersede`
            if self._is_needed(segment.number):
                self._disk.rename(segment.name, retained_name(segment.number))
                self.sizes[segment.number] = segment.size_bytes
                self.size_bytes += segment.size_bytes
                return
            self._disk.remove(segment.name)
        self._live.forget(segment.number)

    def unneeded(self) -> list[int]:
        return [number for number in self.sizes if not self._is_needed(number)]

    def remove_unneeded(self) -> None:
        for number in self.unneeded()[:REMOVALS_PER_SYNC]:
            with suppress(FileNotFoundError):  # an operator may have deleted it to free space
                self._disk.remove(retained_name(number))
            self.size_bytes -= self.sizes.pop(number)
            self._live.forget(number)

    def _is_needed(self, number: int) -> bool:
        needed = self.needed_after.items()
        return any(self._live.range_of(number, group)[1] > index for group, index in needed)


class SegmentRead:
    """Reads the entries that `reads` request from the segment `number`, up to the offset `end`.

    `highest` has each group's last index in the segment, not counting overwritten entries.
    """

    def __init__(
        self,
        file: DiskFile,
        number: int,
        end: int,
        reads: Sequence[LogRead],
        highest: Mapping[GroupId, int],
    ) -> None:
        self.reads = reads
        self.error = ""
        """Why the segment is unreadable. The reads then have no entries."""
        self._file = file
        self._number = number
        self._end = end
        self._highest = highest

    def steps(self) -> Iterator[None]:
        """Read and close the segment. The caller iterates in a thread and releases the GIL between
        steps, so that decoding does not block the event loop.
        """
        found: dict[tuple[int, int], dict[int, Entry]] = {
            (read.group, read.replica): {} for read in self.reads
        }
        try:
            with closing(self._file):
                data = self._file.read(0, self._end)
            yield from self._decode(data, found)
        except (OSError, CorruptRecord) as error:
            self.error = f"segment {self._number}: {error}"
            return
        for read in self.reads:
            entries = found[read.group, read.replica]
            last = self._highest[read.group]
            read.entries = [entries[index] for index in range(read.first, min(last, read.last) + 1)]

    def _decode(
        self, data: bytes, found: Mapping[tuple[int, int], dict[int, Entry]]
    ) -> Iterator[None]:
        offset = PREFIX_BYTES
        writes = 0
        # Every write must be intact, because a later one may overwrite an entry.
        while offset < self._end:
            write = write_at(data, self._number, offset)
            if write is None:
                raise CorruptRecord(f"the write at offset {offset} is corrupt")
            for kind, group, replica, body in write.frames:
                if kind == RecordKind.ENTRIES_APPENDED and (group, replica) in found:
                    found[group, replica].update(
                        (entry.index, entry) for entry in decode_entries(body)
                    )
            offset = write.end
            writes += 1
            if writes % WRITES_PER_STEP == 0:
                yield
