"""Reads the files of a closed RocksDB database without changing them, and repairs a torn MANIFEST.

RocksDB and its binding create files even in read-only mode, and in normal mode delete the tables
that the MANIFEST does not list. A database that may be corrupt is therefore opened in a mirror.
"""

import struct
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import google_crc32c

from kvorum_proto.staged_file import write_durably
from kvorum_server.config import Config
from kvorum_server.storage.data_directory import ENGINE_FILE
from kvorum_server.storage.errors import EngineDamage
from kvorum_server.storage.rocksdb import RocksEngine

_COPIED = (ENGINE_FILE, "rocksdict-config.json")
"""The files that the binding rewrites. A mirror has symbolic links to all others."""

# A MANIFEST has RocksDB's log format: blocks of fragments, of which one or more form a record.
_BLOCK_BYTES = 32 * 1024
_FRAGMENT = struct.Struct("<IHB")
"""A fragment's header: masked checksum, length and type."""
_ENDS_RECORD = (1, 4)
"""The types of a whole record and of a last fragment."""
_CHECKSUM_MASK = 0xA282EAD8


@contextmanager
def mirrored(directory: Path, scratch: Path | None = None) -> Iterator[RocksEngine]:
    """Open the database in `directory` for reading, through a temporary mirror under `scratch`.

    Raise EngineDamage if it does not open.
    """
    with _mirror(directory, scratch) as mirror, _open(mirror) as engine:
        yield engine


@contextmanager
def mirrored_without_torn_tail(
    directory: Path, scratch: Path | None = None
) -> Iterator[RocksEngine]:
    """Like `mirrored`, but ignore the MANIFEST from its first invalid record.

    That yields an earlier state of the database. The caller must compare it with the log.
    """
    with _mirror(directory, scratch) as mirror:
        for manifest, intact in _torn_manifests(directory):
            (mirror / manifest.name).unlink()
            (mirror / manifest.name).write_bytes(intact)
        with _open(mirror) as engine:
            yield engine


def cut_torn_tail(directory: Path) -> None:
    """Truncate the MANIFEST at its first invalid record, if it has one. Raise OSError.

    RocksDB rejects a last record of which a power loss has saved only some sectors.
    """
    for manifest, intact in _torn_manifests(directory):
        write_durably(manifest, intact)


@contextmanager
def _mirror(directory: Path, scratch: Path | None) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="kvorum-mirror-", dir=scratch) as name:
        mirror = Path(name)
        for file in directory.iterdir():
            if file.name in _COPIED:
                (mirror / file.name).write_bytes(_read(file))
            elif file.is_file():
                (mirror / file.name).symlink_to(file.resolve())
        yield mirror


def _open(mirror: Path) -> closing[RocksEngine]:
    return closing(RocksEngine(mirror, Config(), read_only=True))


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        reason = f"While reading {file.name}: {error.strerror}"
        raise EngineDamage("read", str(file.parent), reason) from error


def _torn_manifests(directory: Path) -> Iterator[tuple[Path, bytes]]:
    """Yield each MANIFEST that has an invalid record, with its content before that record."""
    for manifest in sorted(directory.glob("MANIFEST-*")):
        content = _read(manifest)
        size = intact_bytes(content)
        if size < len(content):
            yield manifest, content[:size]


def intact_bytes(manifest: bytes) -> int:
    """Return the length of the whole, valid records at the start of `manifest`."""
    intact = 0
    offset = 0
    while True:
        room = _BLOCK_BYTES - offset % _BLOCK_BYTES
        if room < _FRAGMENT.size:  # padding
            offset += room
        start = offset + _FRAGMENT.size
        if start > len(manifest):
            return intact
        checksum, length, kind = _FRAGMENT.unpack_from(manifest, offset)
        offset = start + length
        # The checksum covers the type, which is the last byte of the header.
        if offset > len(manifest) or checksum != _masked_checksum(manifest[start - 1 : offset]):
            return intact
        if kind in _ENDS_RECORD:
            intact = offset


def _masked_checksum(data: bytes) -> int:
    checksum: int = google_crc32c.value(data)
    rotated = checksum >> 15 | checksum << 17
    return (rotated + _CHECKSUM_MASK) & 0xFFFFFFFF
