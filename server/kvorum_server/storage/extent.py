"""Detects that the newest segments of the write-ahead log are missing.

A log that has lost its newest segments looks like a shorter log, because older segments do not
refer to newer ones. A separate file named ``extent`` therefore records the number of the newest
segment.

Older releases do not update ``extent``, so the file can be outdated after a downgrade. To detect
this, the file also stores how many times the node had started. Every release counts those starts in
the log. If the log has the higher count, the node has run without updating ``extent``, and the file
is ignored.
"""

import struct
from collections.abc import Collection
from contextlib import closing

from google_crc32c import extend

from kvorum_server.storage.disk import Disk, DiskFile, LogDirectory, NoSpaceLeft

EXTENT_FILE = "extent"
_NOTE = struct.Struct(">QQ")
_USED_BYTES = _NOTE.size + 4
# The padding is for `kvorum-server recover` of release 0.1.0. That command creates log files that
# are as large as the smallest file in the log directory, so no file there may be tiny.
EXTENT_BYTES = 4096
"""The size of the file, most of which is padding."""


class Extent:
    """Writes the file ``extent``. In each method, `boot` is the number of the node's starts."""

    __slots__ = ("_disk", "_file")

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._file: DiskFile | None = None

    @property
    def size_bytes(self) -> int:
        return EXTENT_BYTES if self._file is not None else 0

    def write(self, boot: int, segment: int) -> bool:
        """Durably record `segment` as the newest, and return True.

        If the disk is full, keep the old number and return False. Raise OSError for other failures.
        """
        note = _NOTE.pack(boot, segment)
        try:
            if self._file is None:
                self._file = self._open()
            self._file.write(0, note + _checksum(note))
        except NoSpaceLeft:
            return False
        self._file.sync()
        return True

    def lower(self, boot: int, segment: int) -> None:
        """Record `segment` as the newest, before the caller deletes the later ones.

        If the disk is too full for that, delete the file, which disables the check at startup.
        """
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
        if self._file is not None:
            self._file.close()
            self._file = None


def missing_after(disk: LogDirectory, segments: Collection[int], boot: int) -> int | None:
    """Return the first segment that is missing after the existing `segments`, or None.

    The result is also None if ``extent`` is absent, corrupt or outdated. `boot` is the number of
    the node's starts according to the log.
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
    if noted_boot < boot:
        return None  # the node has run without updating the file
    return newest + 1 if newest < segment else None


def _checksum(note: bytes) -> bytes:
    value: int = extend(0, note)
    return value.to_bytes(4, "big")
