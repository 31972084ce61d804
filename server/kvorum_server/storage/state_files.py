"""Reads the files of a closed RocksDB database without changing them, and repairs its MANIFEST.

RocksDB and its binding create files even in read-only mode, and in normal mode delete the tables
(SST files) that the MANIFEST does not list. A database that may be corrupt is therefore opened in a
*mirror*: a temporary directory with symbolic links to its files.
"""

import struct
import tempfile
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import google_crc32c

from kvorum_proto.files.staged_file import write_durably
from kvorum_server.config.options import Config
from kvorum_server.storage.data_directory import ENGINE_FILE
from kvorum_server.storage.errors import EngineDamage
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.varint import varint

_COPIED = (ENGINE_FILE, "rocksdict-config.json")
"""The files that the binding rewrites. A mirror has symbolic links to all others."""

_MANIFESTS = "MANIFEST-*"

# A MANIFEST has RocksDB's log format: blocks of fragments, of which one or more form a record.
_BLOCK_BYTES = 32 * 1024
_FRAGMENT = struct.Struct("<IHB")
"""A fragment's header: masked checksum, length and type."""
_WHOLE_RECORD = 1
_ENDS_RECORD = (_WHOLE_RECORD, 4)
"""The types of a whole record and of a last fragment."""
_CHECKSUM_MASK = 0xA282EAD8
_DELETE_FROM_LEVEL_0 = bytes([6, 0])
"""The start of a record that removes a table. The table's number follows as a varint."""


@contextmanager
def mirrored(directory: Path, scratch: Path | None = None) -> Iterator[RocksEngine]:
    """Open the database in `directory` for reading, through a mirror.

    The mirror is created under `scratch`, or in the system's temporary directory. Raise
    EngineDamage if the database does not open.
    """
    with _opened_mirror(directory, scratch, {}) as engine:
        yield engine


@contextmanager
def mirrored_with_repairs(
    directory: Path, scratch: Path | None = None, *, is_salvage: bool = False
) -> Iterator[RocksEngine]:
    """Like `mirrored`, but as if `repair` had been called.

    The repairs may restore an earlier state, so the caller must compare the state with the log. For
    `is_salvage`, see ``RocksEngine``.
    """
    with _opened_mirror(directory, scratch, _repairs(directory, scratch), is_salvage) as engine:
        yield engine


@contextmanager
def mirrored_without(directory: Path, tables: Collection[int]) -> Iterator[RocksEngine]:
    """Like `mirrored_with_repairs` for a salvage, but omit `tables`, which must be in level 0.

    Only the rows outside the key ranges of `tables` are valid.
    """
    replaced = _repairs(directory, None)
    for manifest in directory.glob(_MANIFESTS):
        content = replaced.get(manifest.name, _read(manifest))
        for number in tables:
            content = _with_record(content, _DELETE_FROM_LEVEL_0 + varint(number))
        replaced[manifest.name] = content
    with _opened_mirror(directory, None, replaced, is_salvage=True) as engine:
        yield engine


def _with_record(manifest: bytes, record: bytes) -> bytes:
    block_rest = _BLOCK_BYTES - len(manifest) % _BLOCK_BYTES
    if block_rest < _FRAGMENT.size + len(record):
        manifest += bytes(block_rest)  # RocksDB skips zeros at the end of a block
    checksum = _masked_checksum(bytes([_WHOLE_RECORD]) + record)
    return manifest + _FRAGMENT.pack(checksum, len(record), _WHOLE_RECORD) + record


def repair(directory: Path, scratch: Path | None = None) -> None:
    """Undo the changes of the MANIFEST that a power loss has interrupted.

    Raise EngineDamage if a file cannot be read, and OSError for other I/O errors.
    """
    for name, content in _repairs(directory, scratch).items():
        write_durably(directory / name, content)


def undo_interrupted_creation(directory: Path) -> None:
    """Delete CURRENT if there is no MANIFEST and no table, so that RocksDB creates the database
    again. Raise OSError if that fails.
    """
    if not any(directory.glob(_MANIFESTS)) and not any(directory.glob("*.sst")):
        (directory / ENGINE_FILE).unlink(missing_ok=True)


def _repairs(directory: Path, scratch: Path | None) -> dict[str, bytes]:
    """Return the new content of each file that must change."""
    manifests = sorted(directory.glob(_MANIFESTS), key=lambda path: (len(path.name), path.name))
    repairs = {}
    # RocksDB rejects a last record of which a power loss has saved only some sectors.
    for manifest in manifests:
        content = _read(manifest)
        size = intact_bytes(content)
        if size < len(content):
            repairs[manifest.name] = content[:size]
    # RocksDB creates a MANIFEST and points CURRENT at it with only one sync of the directory. After
    # a power loss, CURRENT may therefore name a missing file. The previous MANIFEST then still
    # exists, possibly beside unfinished ones, so use the newest one that opens.
    pointers = [f"{manifest.name}\n".encode() for manifest in manifests]
    if not (directory / ENGINE_FILE).exists() or _read(directory / ENGINE_FILE) not in pointers:
        for pointer in reversed(pointers):
            candidate = repairs | {ENGINE_FILE: pointer}
            with suppress(EngineDamage), _opened_mirror(directory, scratch, candidate):
                return candidate
    return repairs


@contextmanager
def _opened_mirror(
    directory: Path, scratch: Path | None, replaced: dict[str, bytes], is_salvage: bool = False
) -> Iterator[RocksEngine]:
    with tempfile.TemporaryDirectory(prefix="kvorum-mirror-", dir=scratch) as name:
        mirror = Path(name)
        for file_name, content in replaced.items():
            (mirror / file_name).write_bytes(content)
        for file in directory.iterdir():
            if file.name in replaced:
                continue
            if file.name in _COPIED:
                (mirror / file.name).write_bytes(_read(file))
            elif file.is_file():
                (mirror / file.name).symlink_to(file.resolve())
        with closing(
            RocksEngine(mirror, Config(), read_only=True, is_salvage=is_salvage)
        ) as engine:
            yield engine


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        reason = f"While reading {file.name}: {error.strerror}"
        raise EngineDamage("read", str(file.parent), reason) from error


def intact_bytes(manifest: bytes) -> int:
    """Return the length of the whole, valid records at the start of `manifest`."""
    intact = 0
    offset = 0
    while True:
        block_rest = _BLOCK_BYTES - offset % _BLOCK_BYTES
        if block_rest < _FRAGMENT.size:  # padding
            offset += block_rest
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
