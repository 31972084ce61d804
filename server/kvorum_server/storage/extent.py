"""How far the log is allocated, noted in a file beside its segments.

A log that has lost its newest files looks like one that ended earlier: nothing in the older ones
speaks of them. The note does. It also has the boot of the program that wrote it, because one that
knows nothing of the note may have run since, and then it says nothing about the present log.
"""

import struct
from collections.abc import Collection
from contextlib import closing

from google_crc32c import extend

from kvorum_server.storage.disk import Disk, DiskFile, LogDirectory, NoSpaceLeft

EXTENT_FILE = "extent"
_NOTE = struct.Struct(">QQ")
_USED_BYTES = _NOTE.size + 4
EXTENT_BYTES = 4096
"""`kvorum-server recover` of release 0.1.0 makes segments of the size of the smallest file."""


class Extent:
    """The note of a log that is in use."""

    __slots__ = ("_disk", "_file")

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._file: DiskFile | None = None

    @property
    def size_bytes(self) -> int:
        """Size of the file; 0 while there is none."""
        return EXTENT_BYTES if self._file is not None else 0

    def write(self, boot: int, segment: int) -> bool:
        """The newest segment has this number. False: the disk is full, and the older note stays.

        Raises OSError.
        """
        note = _NOTE.pack(boot, segment)
        try:
            self._file = self._file or self._open()
            self._file.write(0, note + _checksum(note))
        except NoSpaceLeft:
            return False
        self._file.sync()
        return True

    def lower(self, boot: int, segment: int) -> None:
        """The same before newer segments are removed: a note that cannot be changed has to go."""
        if not self.write(boot, segment) and EXTENT_FILE in self._disk.names():
            self.close()
            self._disk.remove(EXTENT_FILE)
            self._disk.sync_directory()

    def _open(self) -> DiskFile:
        if EXTENT_FILE in self._disk.names():
            return self._disk.open(EXTENT_FILE)
        self._file = self._disk.create(EXTENT_FILE, EXTENT_BYTES)
        self._disk.sync_directory()
        return self._file

    def close(self) -> None:
        """Releases the file."""
        if self._file is not None:
            self._file.close()
            self._file = None


def missing_after(disk: LogDirectory, segments: Collection[int], boot: int) -> int | None:
    """The first segment that must be there and is not; None when the log is whole, or when nothing
    is known. ``boot`` is the last one that the log tells of.
    """
    if EXTENT_FILE not in disk.names():
        return None
    with closing(disk.open(EXTENT_FILE)) as file:
        data = file.read(0, _USED_BYTES)
    note = data[: _NOTE.size]
    if len(data) < _USED_BYTES or _checksum(note) != data[_NOTE.size :]:
        return None
    noted_boot, segment = _NOTE.unpack(note)
    newest = max(segments, default=0)
    return newest + 1 if noted_boot >= boot and newest < segment else None


def _checksum(note: bytes) -> bytes:
    value: int = extend(0, note)
    return value.to_bytes(4, "big")
