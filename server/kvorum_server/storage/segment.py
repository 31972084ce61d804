"""Encodes and decodes a segment of the write-ahead log.

A segment consists of a header (the *prefix*), a sequence of atomic *writes*, and zeros. A write
consists of checksummed *frames*: one with the claim, by which recovery detects lost data, then one
per record.

The first write of a segment has a *start* frame after its claim frame. The remaining frames of that
write hold a copy of the node's current metadata (see ``log_state.py``).

Sizes are in bytes, and integers are little-endian::

    prefix (32)   b"kvorumwl", format number (4), segment number (8), size of the file (8),
                  CRC-32C of those 28 bytes (4)
    frame (24+)   CRC-32C (4), body length (4), kind (1), zero (3), group (4), replica (8), body
    claim body    segment (8) and offset (8) up to which the log was synced,
                  total length of this write (8)
    start body    offset at which the previous segment's writes end (8); 0 in the first segment

Every future format must keep the prefix's magic bytes, format number and checksum in place.

A frame's checksum covers the segment number, the frame's offset and the rest of the frame. A frame
that was written to the wrong place or left over from an older file is therefore invalid.

``wal.py`` explains the design.
"""

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from google_crc32c import extend

from kvorum_server.storage.disk import DiskFile
from kvorum_server.storage.errors import CorruptRecord, NewerFormat
from kvorum_server.storage.log_state import LogState
from kvorum_server.storage.record import Frame, RecordKind
from kvorum_server.types import GroupId, ReplicaId

FORMAT: Final = 2
"""Incremented with every change to segment contents. A program rejects newer formats."""

SUFFIX: Final = ".wal"
PREFIX_BYTES: Final = 32

_MAGIC: Final = b"kvorumwl"
_PREFIX: Final = struct.Struct("<8sIQQ")
_CRC: Final = struct.Struct("<I")
_SEALED: Final = struct.Struct("<QQIB3xIQ")
"""The input of a frame's checksum before the body: segment number, offset and header."""
_POSITION_BYTES: Final = 16
"""The size of the segment number and offset in ``_SEALED``, which are not stored."""
_HEAD: Final = struct.Struct("<IIB3xIQ")
_HEAD_BYTES: Final = _HEAD.size
_KIND_OFFSET: Final = 8
_START: Final = struct.Struct("<Q")
_CLAIM: Final = struct.Struct("<QQQ")
_CLAIM_KIND: Final[int] = RecordKind.CLAIM
_CLAIM_FRAME_BYTES: Final = _HEAD.size + _CLAIM.size
# The bytes after the checksum that all claim frames share, used to search for them.
_CLAIM_PATTERN: Final = _HEAD.pack(0, _CLAIM.size, RecordKind.CLAIM, 0, 0)[_CRC.size :]


class Position(NamedTuple):
    """A byte position in the write-ahead log. Earlier positions compare as smaller."""

    segment: int
    offset: int


@dataclass(frozen=True, slots=True)
class IntactWrite:
    """A write whose checksums are valid. ``frames`` omits the claim frame, and ``end`` is the
    offset after the write.
    """

    claim: Position
    frames: list[Frame]
    end: int


@dataclass(frozen=True, slots=True)
class SegmentFile:
    """A segment and its file. The log closes the file when it no longer writes to the segment."""

    number: int
    file: DiskFile
    size_bytes: int

    @property
    def name(self) -> str:
        return segment_name(self.number)


def segment_name(number: int) -> str:
    """Return the file name of the segment `number`.

    >>> segment_name(3)
    '0000000000000003.wal'
    """
    return f"{number:016d}{SUFFIX}"


def segment_number(name: str) -> int | None:
    """Return the number of the segment file `name`, or None if it is not a segment."""
    stem = name.removesuffix(SUFFIX)
    if stem == name or len(stem) != 16 or not (stem.isascii() and stem.isdigit()):
        return None
    return int(stem)


def encode_prefix(number: int, size_bytes: int, *, version: int = FORMAT) -> bytes:
    start = _PREFIX.pack(_MAGIC, version, number, size_bytes)
    return start + _CRC.pack(extend(0, start))


def check_prefix(data: bytes, number: int) -> None:
    """Raise CorruptRecord unless `data` has a valid prefix that matches `number` and its length.

    Raise NewerFormat if the segment's format is too new.
    """
    start = data[: _PREFIX.size]
    checksum = data[_PREFIX.size : PREFIX_BYTES]
    if checksum != _CRC.pack(extend(0, start)) or not start.startswith(_MAGIC):
        raise CorruptRecord(
            "the file does not start with a valid log segment header, so it is corrupt or is not "
            "a write-ahead log file"
        )
    _, version, found_number, size_bytes = _PREFIX.unpack(start)
    if version > FORMAT:
        raise NewerFormat(segment_name(number), version, FORMAT)
    if (found_number, size_bytes) != (number, len(data)):
        raise CorruptRecord(
            f"the header of a write-ahead log file describes segment {found_number} with "
            f"{size_bytes} bytes, but the file is named as segment {number} and has {len(data)} "
            "bytes"
        )


def write_bytes(frames: list[Frame]) -> int:
    """Return the size of a write of `frames`, including its claim."""
    size = _CLAIM_FRAME_BYTES
    for frame in frames:
        size += _HEAD_BYTES + len(frame[3])
    return size


def encode_write(at: Position, claim: Position, frames: list[Frame]) -> bytes:
    """Encode a write of `frames` for the position `at`. The log is synced up to `claim`."""
    claim_body = _CLAIM.pack(claim.segment, claim.offset, write_bytes(frames))
    parts = [_encode_frame(at.segment, at.offset, _CLAIM_KIND, 0, 0, claim_body)]
    offset = at.offset + _CLAIM_FRAME_BYTES
    for kind, group, replica, body in frames:
        parts.append(_encode_frame(at.segment, offset, kind, group, replica, body))
        offset += _HEAD_BYTES + len(body)
    return b"".join(parts)


def _encode_frame(
    number: int, offset: int, kind: int, group: GroupId, replica: ReplicaId, body: bytes
) -> bytes:
    sealed = _SEALED.pack(number, offset, len(body), kind, group, replica) + body
    return _CRC.pack(extend(0, sealed)) + sealed[_POSITION_BYTES:]


def _frame_at(data: bytes, number: int, offset: int, end: int) -> Frame | None:
    """Return the frame at `offset`, or None if it is corrupt or extends beyond `end`."""
    if offset + _HEAD.size > end:
        return None
    checksum, size, kind, group, replica = _HEAD.unpack_from(data, offset)
    start = offset + _HEAD.size
    if start + size > end:
        return None
    body = data[start : start + size]
    sealed = _SEALED.pack(number, offset, size, kind, group, replica)
    # The checksum assumes that the three padding bytes are zero, so verify them.
    if data[offset + _CRC.size : start] != sealed[_POSITION_BYTES:]:
        return None
    return (kind, group, replica, body) if checksum == extend(extend(0, sealed), body) else None


def write_at(data: bytes, number: int, offset: int) -> IntactWrite | None:
    """Return the write at `offset` in `data`, the content of the segment `number`.

    Return None if there is none, or if it is incomplete or corrupt.
    """
    claim = _claim_at(data, number, offset)
    if claim is None:
        return None
    durable, size = claim
    end = offset + size
    if end > len(data):
        return None
    frames: list[Frame] = []
    offset += _CLAIM_FRAME_BYTES
    while offset < end:
        frame = _frame_at(data, number, offset, end)
        if frame is None:
            return None
        frames.append(frame)
        offset += _HEAD.size + len(frame[3])
    return IntactWrite(durable, frames, end) if offset == end else None


def _claim_at(data: bytes, number: int, offset: int) -> tuple[Position, int] | None:
    """Return the claim at `offset` and the size of its write, or None if it is invalid."""
    frame = _frame_at(data, number, offset, min(len(data), offset + _CLAIM_FRAME_BYTES))
    if frame is None or frame[0] != RecordKind.CLAIM or len(frame[3]) != _CLAIM.size:
        return None
    segment, durable, size = _CLAIM.unpack(frame[3])
    return Position(segment, durable), size


def bodies_of(
    data: bytes, number: int, kind: RecordKind, group: GroupId, replica: ReplicaId
) -> Iterator[bytes]:
    """Yield the bodies of the intact frames in `data` with this `kind`, `group` and `replica`."""
    # Search for the part of the header that follows the checksum and length.
    pattern = _HEAD.pack(0, 0, kind, group, replica)[_KIND_OFFSET:]
    found = data.find(pattern)
    while found >= 0:
        frame = _frame_at(data, number, found - _KIND_OFFSET, len(data))
        if frame is not None:
            yield frame[3]
        found = data.find(pattern, found + 1)


def claims_from(data: bytes, number: int, offset: int) -> Iterator[Position]:
    """Yield the intact claims in `data` from `offset` on, even those that follow corrupt bytes."""
    found = data.find(_CLAIM_PATTERN, offset + _CRC.size)
    while found >= 0:
        claim = _claim_at(data, number, found - _CRC.size)
        if claim is not None:
            yield claim[0]
        found = data.find(_CLAIM_PATTERN, found + 1)


def intact_writes(data: bytes, number: int) -> Iterator[tuple[int, IntactWrite]]:
    """Yield each intact write in `data` with its offset, even those that follow corrupt bytes."""
    found = data.find(_CLAIM_PATTERN, PREFIX_BYTES + _CRC.size)
    while found >= 0:
        offset = found - _CRC.size
        write = write_at(data, number, offset)
        if write is not None:
            yield offset, write
        start = offset + 1 if write is None else write.end
        found = data.find(_CLAIM_PATTERN, start + _CRC.size)


def used_bytes(data: bytes) -> int:
    """Return the length of `data` without its trailing zeros."""
    # The rest of a segment is usually blank, and a comparison is much faster than `rstrip`.
    return 0 if data == bytes(len(data)) else len(data.rstrip(b"\0"))


def start_frames(previous_end: int, state: LogState) -> list[Frame]:
    """Return the frames of a segment's first write. The previous segment ends at `previous_end`."""
    return [(RecordKind.SEGMENT_START, 0, 0, _START.pack(previous_end)), *state.frames()]


def decode_start(frames: Sequence[Frame]) -> tuple[int, LogState]:
    """Return the arguments of :func:`start_frames`. Raise CorruptRecord if `frames` are invalid."""
    if not frames or frames[0][0] != RecordKind.SEGMENT_START or len(frames[0][3]) != _START.size:
        raise CorruptRecord(
            "the write-ahead log segment does not begin with a valid segment start record"
        )
    (previous_end,) = _START.unpack(frames[0][3])
    return previous_end, LogState.from_frames(frames[1:])
