"""Reverse the changes of a segment without holding them in memory."""

import struct
from contextlib import suppress
from tempfile import SpooledTemporaryFile

from kvorum_proto.command_pb2 import HistoryEvent

MEMORY_BYTES_MAX = 256 << 10
"""Above this size, the changes move to a temporary file."""

RECORD = struct.Struct("<qI")
"""Precedes each change: the offset of the group's previous record or `BOTTOM`, and the size."""
BOTTOM = -1


class ChangeStacks:
    """A stack of changes for each group. All calls of `push` must precede the first `pop`."""

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile()  # noqa: SIM115 - see `close`
        self._size = 0
        self.tops: dict[int, int] = {}
        """For each group that has changes, the offset of its last record."""

    def close(self) -> None:
        self._file.close()

    def push(self, group: int, change: HistoryEvent) -> None:
        encoded = change.SerializeToString()
        record = RECORD.pack(self.tops.get(group, BOTTOM), len(encoded)) + encoded
        if self._size <= MEMORY_BYTES_MAX < self._size + len(record):
            # Without a writable temporary directory, the changes stay in memory.
            with suppress(FileNotFoundError):
                self._file.rollover()
        self.tops[group] = self._size
        self._size += self._file.write(record)

    def pop(self, group: int) -> HistoryEvent:
        self._file.seek(self.tops.pop(group))
        previous, size = RECORD.unpack(self._file.read(RECORD.size))
        if previous != BOTTOM:
            self.tops[group] = previous
        return HistoryEvent.FromString(self._file.read(size))
