"""Verifies the checksums of one segment of an open write-ahead log."""

from collections.abc import Callable, Iterator
from contextlib import closing

from kvorum_server.storage.disk import DiskFile
from kvorum_server.storage.errors import CorruptRecord, NewerFormat, is_resource_shortage
from kvorum_server.storage.retained_log import WRITES_PER_STEP
from kvorum_server.storage.segment import PREFIX_BYTES, check_prefix, segment_name, write_at


class SegmentCheck:
    """Checks the writes of the segment `number` up to the offset `end`."""

    def __init__(self, open_file: Callable[[], DiskFile], number: int, end: int) -> None:
        self.number = number
        self.error = ""
        """A description of the corruption, or "". Valid once ``steps`` is exhausted."""
        self._open_file = open_file
        self._end = end

    def steps(self) -> Iterator[None]:
        """Read the segment. The caller iterates in a thread, and releases the GIL between steps."""
        try:
            with closing(self._open_file()) as file:
                file.evict()  # verify the disk, because the page cache can hide corruption
                data = file.read(0, file.size())
            check_prefix(data, self.number)
            yield from self._check_writes(data)
        except OSError as error:
            if not is_resource_shortage(error):
                self.error = f"{segment_name(self.number)}: {error.strerror}"
        except (CorruptRecord, NewerFormat) as error:
            self.error = f"{segment_name(self.number)}: {error}"

    def _check_writes(self, data: bytes) -> Iterator[None]:
        offset = PREFIX_BYTES
        writes = 0
        while offset < self._end:
            write = write_at(data, self.number, offset)
            if write is None:
                raise CorruptRecord(f"the write at offset {offset} is corrupt")
            offset = write.end
            writes += 1
            if writes % WRITES_PER_STEP == 0:
                yield
