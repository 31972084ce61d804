"""The file format of an archive's segment. It has the preamble and the blocks of a backup file.

A HEADER block (a ``SegmentHeader``) is followed by CHANGES blocks and an empty TRAILER. A CHANGES
block holds a ``ChangePage``, and its ``count`` field holds the partition's group id.
"""

from collections.abc import Iterator
from typing import BinaryIO

from kvorum._archive.errors import ArchiveError
from kvorum_proto.archive_pb2 import SegmentHeader
from kvorum_proto.command_pb2 import ChangePage
from kvorum_proto.wire.backup_file import PREAMBLE, BlockKind, BlockReader, BlockWriter

MAGIC = b"\x93KVOSEG\n"
FORMAT = 1


class SegmentWriter(BlockWriter):
    def __init__(self, file: BinaryIO, header: SegmentHeader) -> None:
        super().__init__(file.write)
        self._preamble(MAGIC, FORMAT)
        self._block(BlockKind.HEADER, 0, header.SerializeToString())

    def page(self, group: int, page: ChangePage) -> None:
        self._block(BlockKind.CHANGES, group, page.SerializeToString())

    def finish(self) -> bytes:
        """Write the trailer, and return the checksum."""
        self._block(BlockKind.TRAILER, 0, b"")
        return self._digest


class SegmentReader(BlockReader):
    """Reads a segment. Raises `CorruptBackup`, or `ArchiveError` for a newer format."""

    def __init__(self, file: BinaryIO, name: str) -> None:
        preamble = file.read(PREAMBLE.size)
        super().__init__(file, name, preamble, None)
        if len(preamble) < PREAMBLE.size or not preamble.startswith(MAGIC):
            raise self._corrupt(0, "it is not a segment")
        # The first digest covers the preamble, so corruption cannot look like a newer format.
        _, _, payload = self._read_block()
        found = PREAMBLE.unpack(preamble)[1]
        if found > FORMAT:
            raise ArchiveError(f"{name} has archive format {found}; upgrade kvorum")
        self.header = self._parsed(SegmentHeader, payload, PREAMBLE.size)
        self.checksum = b""
        """Known when `pages` is exhausted."""

    def pages(self) -> Iterator[tuple[int, bytes]]:
        """Yield each encoded page with its partition."""
        kind, group, payload = self._read_block()
        while kind == BlockKind.CHANGES:
            yield group, payload
            kind, group, payload = self._read_block()
        if kind != BlockKind.TRAILER or self._file.read(1):
            raise self._corrupt(self.offset, "the segment does not end with its trailer")
        self.checksum = self._digest
