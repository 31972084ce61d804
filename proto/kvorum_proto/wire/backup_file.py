"""The backup file format, with its writer and reader.

::

    file     = preamble  block*  [padding  sha256 (32)]
    preamble = magic (8)  format (4)
    block    = kind (1)  count (4)  length (4)  payload (length)  digest (16)
    item     = key length (4)  value length (4)
               create revision (8)  mod revision (8)  version (8)  lease (8)  key  value
    lease    = id (8)  ttl in milliseconds (8)  ending (1)  private (1)
               [owner (8)  [remaining (8)]]

Sizes are in bytes, and integers are big-endian. ``ending`` and ``private`` are booleans. ``owner``
is the numeric id of the lease's user. ``remaining`` is the time until the lease expires in
milliseconds, or 0 for its full TTL. Only archives have this field.

The file starts with one HEADER block (a ``BackupHeader``). Each group then has one GROUP block
(a ``BackupGroup``), any number of LEASES blocks and any number of ITEMS blocks. A LEASES or ITEMS
block holds ``count`` records. Within a group, leases are sorted by ID and items by key. One TRAILER
block (a ``BackupTrailer``) ends the file with the totals. Format 1 had no leases.

A block's digest is the BLAKE2b-128 of the previous digest and the block's other bytes; the chain
starts with the digest of the preamble. The chain detects lost, duplicated, reordered and foreign
blocks as well as flipped bits. The trailer detects truncation between blocks. Its digest depends on
every byte and serves as the checksum of the backup.

A file from etcd's ``Snapshot`` call continues after the trailer, as etcdctl requires: zero bytes up
to a multiple of 512 bytes, then the SHA-256 of all preceding bytes.

For any file contents, reading raises only :class:`BackupError`, apart from I/O errors.
"""

import hashlib
import struct
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import BinaryIO, NamedTuple

from google.protobuf.message import DecodeError, Message

from kvorum_proto.backup_pb2 import BackupCount, BackupGroup, BackupHeader, BackupTrailer

FORMAT = 2
"""Increment this when the format changes, so that older releases reject the file. A golden file in
the tests detects accidental changes.
"""

MAGIC = b"\x93KVORUM\n"
"""The first bytes of every backup file.

They include a non-ASCII byte and a newline on purpose. A transfer in text mode alters such bytes,
so the damaged file is rejected immediately.
"""

PIECE_BYTES = 4 << 20
"""The size limit of one read from the file."""
DIGEST_BYTES = 16
SHA256_BYTES = 32
ETCD_ALIGNMENT = 512

PREAMBLE = struct.Struct(">8sI")
BLOCK_HEAD = struct.Struct(">BII")
ITEM_HEAD = struct.Struct(">IIqqqq")
LEASE = struct.Struct(">qq??")
# Adding the owner did not require a new FORMAT. Older clients copy lease records without parsing
# them, and older servers reject the file because they do not support its feature level.
OWNED_LEASE = struct.Struct(">qq??Q")
"""``LEASE`` and the number of the owning user. Clusters use this layout from feature level 5 on."""

TIMED_LEASE = struct.Struct(">qq??Qq")
"""``OWNED_LEASE`` and the remaining time. Archives use this layout from feature level 8 on."""


class BlockKind(IntEnum):
    """The type of a block in a backup file. The values are stored, so never renumber them."""

    HEADER = 1
    GROUP = 2
    ITEMS = 3
    TRAILER = 4
    LEASES = 5
    CHANGES = 6
    """Only in the segments of an archive."""


class BackupError(ValueError):
    """A backup cannot be restored. `offset` is the file position at which the error was found."""

    def __init__(self, message: str, offset: int) -> None:
        super().__init__(message)
        self.offset = offset


class NotABackup(BackupError):
    def __init__(self, name: str, start: bytes) -> None:
        remedy = "check the file name"
        if not start:
            remedy = "it is empty, so check the command that produced it"
        elif start.startswith(b"\x1f\x8b"):
            remedy = "decompress it with gunzip first"
        super().__init__(f"{name} is not a kvorum backup; {remedy}", 0)


class NewerBackup(BackupError):
    def __init__(self, name: str, found: int) -> None:
        super().__init__(
            f"{name} has backup format {found}, but this release supports formats up to {FORMAT}: "
            "it was written by a newer kvorum; upgrade kvorum to read it",
            len(MAGIC),
        )


class CorruptBackup(BackupError):
    def __init__(self, name: str, offset: int, reason: str) -> None:
        super().__init__(
            f"{name} is corrupt at byte {offset}: {reason}; use another copy of the backup", offset
        )


class BackupItem(NamedTuple):
    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


class BackupLease(NamedTuple):
    lease: int
    ttl_ms: int
    is_ending: bool
    is_private: bool
    owner: int | None = None
    """The number of the owning user, or 0 for none. None before feature level 5."""
    remaining_ms: int | None = None
    """If this is None or 0, a restore gives the lease its full TTL."""


@dataclass(frozen=True, slots=True)
class LeasesBlock:
    """Encoded leases of the preceding group. `offset` is the position of `payload` in the file."""

    name: str
    offset: int
    count: int
    payload: bytes

    def leases(self) -> list[BackupLease]:
        """Return the leases in ID order. Raise CorruptBackup if the block is malformed."""
        for layout in (LEASE, OWNED_LEASE, TIMED_LEASE):
            if len(self.payload) == self.count * layout.size:
                return [BackupLease(*fields) for fields in layout.iter_unpack(self.payload)]
        raise CorruptBackup(
            self.name,
            self.offset,
            "a block of the backup file ends with an incomplete lease record",
        )


@dataclass(frozen=True, slots=True)
class ItemsBlock:
    """Encoded items of the preceding group. `offset` is the position of `payload` in the file."""

    name: str
    offset: int
    count: int
    payload: bytes

    def items(self) -> Iterator[BackupItem]:
        """Yield the items in key order. Raise CorruptBackup if the block is malformed."""
        payload = self.payload
        offset = 0
        for _ in range(self.count):
            if offset + ITEM_HEAD.size > len(payload):
                raise CorruptBackup(
                    self.name,
                    self.offset + offset,
                    "a key-value record is truncated: its header extends past the end of its block "
                    "in the backup file",
                )
            key_bytes, value_bytes, *numbers = ITEM_HEAD.unpack_from(payload, offset)
            key_start = offset + ITEM_HEAD.size
            value_start = key_start + key_bytes
            end = value_start + value_bytes
            if end > len(payload):
                raise CorruptBackup(
                    self.name,
                    self.offset + offset,
                    "a key-value record is truncated: it extends past the end of its block in the "
                    "backup file",
                )
            yield BackupItem(payload[key_start:value_start], payload[value_start:end], *numbers)
            offset = end
        if offset != len(payload):
            raise CorruptBackup(
                self.name,
                self.offset + offset,
                "a block of the backup file has extra bytes after its last item",
            )


def encode_item(
    key: bytes, value: bytes, create_revision: int, mod_revision: int, version: int, lease: int
) -> bytes:
    """Encode one record of an ITEMS block.

    >>> block = ItemsBlock("a.kvb", 0, 1, encode_item(b"k", b"v", 2, 3, 2, 0))
    >>> list(block.items())
    [BackupItem(key=b'k', value=b'v', create_revision=2, mod_revision=3, version=2, lease=0)]
    """
    head = ITEM_HEAD.pack(len(key), len(value), create_revision, mod_revision, version, lease)
    return head + key + value


def encode_lease(
    lease: int,
    ttl_ms: int,
    is_ending: bool,
    is_private: bool,
    owner: int | None = None,
    remaining_ms: int | None = None,
) -> bytes:
    """Encode one record of a LEASES block.

    >>> LeasesBlock("a.kvb", 0, 1, encode_lease(5, 1000, False, True)).leases()[0][:4]
    (5, 1000, False, True)
    """
    if remaining_ms is not None:
        return TIMED_LEASE.pack(lease, ttl_ms, is_ending, is_private, owner or 0, remaining_ms)
    if owner is None:
        return LEASE.pack(lease, ttl_ms, is_ending, is_private)
    return OWNED_LEASE.pack(lease, ttl_ms, is_ending, is_private, owner)


def checksum_of(payload: bytes) -> bytes:
    """Return the digest that protects backup data in transit from a node to the client."""
    return hashlib.blake2b(payload, digest_size=DIGEST_BYTES).digest()


def omission_note(header: BackupHeader) -> str:
    """Describe the partitions that a backup omits, or return "" if it names none.

    >>> omission_note(BackupHeader(omitted={"groups": [2, 3]}))
    'saved without partitions 2, 3'
    """
    groups = header.omitted.groups
    noun = "partition" if len(groups) == 1 else "partitions"
    return f"saved without {noun} {', '.join(map(str, groups))}" if groups else ""


def etcd_padding(size_bytes: int) -> bytes:
    """Return the padding of a backup of `size_bytes` in a file from etcd's ``Snapshot`` call."""
    return bytes(-size_bytes % ETCD_ALIGNMENT)


def _chain(before: bytes, head: bytes, payload: bytes) -> bytes:
    """Return the digest of a block. `before` is the previous digest.

    BLAKE2b needs no dependency in the client, is cheap compared with processing the items, and
    makes accidental collisions negligible, unlike a 32-bit CRC.
    """
    digest = hashlib.blake2b(before, digest_size=DIGEST_BYTES)
    digest.update(head)
    digest.update(payload)
    return digest.digest()


class BlockWriter:
    """Passes a preamble and checksummed blocks to `write`, and counts their bytes."""

    def __init__(self, write: Callable[[bytes], object]) -> None:
        self._write = write
        self._digest = b""
        self.size_bytes = 0

    def _preamble(self, magic: bytes, version: int) -> None:
        assert not self.size_bytes, "a file begins once"
        preamble = PREAMBLE.pack(magic, version)
        self._digest = checksum_of(preamble)
        self._write(preamble)
        self.size_bytes = len(preamble)

    def _block(self, kind: BlockKind, count: int, payload: bytes) -> None:
        head = BLOCK_HEAD.pack(kind, count, len(payload))
        self._digest = _chain(self._digest, head, payload)
        for part in (head, payload, self._digest):
            self._write(part)
            self.size_bytes += len(part)


class BlockReader:
    """Reads the blocks that follow `preamble`. `size_bytes` is the file's size, if known."""

    def __init__(self, file: BinaryIO, name: str, preamble: bytes, size_bytes: int | None) -> None:
        self._file = file
        self.name = name
        self.size_bytes = size_bytes
        self._offset = len(preamble)
        self._sha256 = hashlib.sha256(preamble)
        self._digest = checksum_of(preamble)

    @property
    def offset(self) -> int:
        """The number of bytes that have been verified."""
        return self._offset

    def _read_block(self) -> tuple[int, int, bytes]:
        """Verify the next block, and return its kind, count and payload."""
        start = self._offset
        head = self._file.read(BLOCK_HEAD.size)
        if not head:
            raise self._corrupt(
                start,
                "the backup file is truncated before its trailer (the block that ends every "
                "backup)",
            )
        if len(head) < BLOCK_HEAD.size:
            raise self._corrupt(
                start, "the backup file is truncated in the middle of a block header"
            )
        kind, count, length = BLOCK_HEAD.unpack(head)
        payload = digest = b""
        # A corrupt length that exceeds the file is reported without reading the rest of the file.
        if self.size_bytes is None or start + length < self.size_bytes:
            payload = b"".join(self._pieces(length))
            digest = self._file.read(DIGEST_BYTES)
        if len(digest) < DIGEST_BYTES:
            raise self._corrupt(start, "the backup file is truncated in the middle of a block")
        expected = _chain(self._digest, head, payload)
        if digest != expected:
            raise self._corrupt(
                start,
                "the checksum of a block in the backup file does not match the block's contents",
            )
        for part in (head, payload, digest):
            self._sha256.update(part)
        self._digest = digest
        self._offset = start + BLOCK_HEAD.size + length + DIGEST_BYTES
        return kind, count, payload

    def _pieces(self, length: int) -> Iterator[bytes]:
        """Yield up to `length` bytes. A single read would allocate a corrupt `length` in full."""
        while piece := self._file.read(min(length, PIECE_BYTES)):
            length -= len(piece)
            yield piece

    def _parsed[Parsed: Message](self, kind: type[Parsed], payload: bytes, start: int) -> Parsed:
        try:
            return kind.FromString(payload)
        except DecodeError:
            raise self._corrupt(
                start, f"a block of the backup file is not a valid {kind.__name__} message"
            ) from None

    def _corrupt(self, offset: int, reason: str) -> CorruptBackup:
        return CorruptBackup(self.name, offset, reason)


class BackupWriter(BlockWriter):
    """Writes a backup file from start to end.

    A backup contains items with their revisions, and leases. It deliberately omits sessions (the
    original cluster may still be serving them), old versions of keys, and node state such as logs,
    votes and identities. Use external tools for encryption and compression.

    >>> import io
    >>> file = io.BytesIO()
    >>> writer = BackupWriter(file.write)
    >>> writer.begin(BackupHeader(partitions=1))
    >>> writer.group(BackupGroup(group=1, revision=2))
    >>> writer.items(1, encode_item(b"k", b"v", 2, 2, 1, 0))
    >>> checksum = writer.finish()
    >>> file.seek(0)
    0
    >>> verify_backup(file, "a.kvb").checksum == checksum
    True
    """

    def __init__(self, write: Callable[[bytes], object]) -> None:
        super().__init__(write)
        self._counts: list[BackupCount] = []

    def begin(self, header: BackupHeader) -> None:
        self._preamble(MAGIC, FORMAT)
        self._block(BlockKind.HEADER, 0, _encoded(header))

    def group(self, group: BackupGroup) -> None:
        """Start the section of `group`, to which the following leases and items belong."""
        assert self.size_bytes, "the header comes first"
        self._counts.append(BackupCount(group=group.group))
        self._block(BlockKind.GROUP, 0, _encoded(group))

    def leases(self, count: int, payload: bytes) -> None:
        """Append `count` encoded leases. Successive calls must supply them in ID order."""
        assert self._counts, "leases belong to a group"
        assert not self._counts[-1].items, "leases come before items"
        self._counts[-1].leases += count
        self._block(BlockKind.LEASES, count, payload)

    def items(self, count: int, payload: bytes) -> None:
        """Append `count` encoded items. Successive calls must supply them in key order."""
        assert self._counts, "items belong to a group"
        counts = self._counts[-1]
        counts.items += count
        counts.item_bytes += len(payload)
        self._block(BlockKind.ITEMS, count, payload)

    def finish(self) -> bytes:
        """Write the trailer, and return the whole file's checksum."""
        self._block(BlockKind.TRAILER, 0, _encoded(BackupTrailer(counts=self._counts)))
        return self._digest


class BackupReader(BlockReader):
    """Reads a backup sequentially, verifying each block's digest before returning the block.

    Raises NotABackup, NewerBackup or CorruptBackup. `name` identifies the file in their messages.
    """

    def __init__(self, file: BinaryIO, name: str) -> None:
        size_bytes = None
        self.stated_checksum = b""
        """The checksum at the end of the file. It is verified once ``blocks`` is exhausted, and for
        a pipe it is empty until then.
        """
        if file.seekable():
            size_bytes = file.seek(0, 2)
            file.seek(max(0, _trailer_end(file, size_bytes) - DIGEST_BYTES))
            self.stated_checksum = file.read(DIGEST_BYTES)
            file.seek(0)
        preamble = file.read(PREAMBLE.size)
        super().__init__(file, name, preamble, size_bytes)
        self._check_preamble(preamble)
        self._counts: list[BackupCount] = []
        self.header = self._read_header()

    @property
    def counts(self) -> tuple[BackupCount, ...]:
        return tuple(self._counts)

    def blocks(self) -> Iterator[BackupGroup | LeasesBlock | ItemsBlock]:
        """Yield each group, its leases and its items in order. Finally, verify the trailer."""
        while True:
            start = self._offset
            kind, count, payload = self._read_block()
            match kind:
                case BlockKind.GROUP:
                    group = self._parsed(BackupGroup, payload, start)
                    if self._counts and group.group <= self._counts[-1].group:
                        raise self._corrupt(
                            start,
                            f"the data of group {group.group} is out of order: groups must appear "
                            "in the backup file in ascending order",
                        )
                    self._counts.append(BackupCount(group=group.group))
                    yield group
                case BlockKind.LEASES if self._counts and not self._counts[-1].items:
                    self._counts[-1].leases += count
                    yield LeasesBlock(self.name, start + BLOCK_HEAD.size, count, payload)
                case BlockKind.ITEMS if self._counts:
                    self._counts[-1].items += count
                    self._counts[-1].item_bytes += len(payload)
                    yield ItemsBlock(self.name, start + BLOCK_HEAD.size, count, payload)
                case BlockKind.TRAILER:
                    return self._end(start, self._parsed(BackupTrailer, payload, start))
                case _:
                    raise self._corrupt(
                        start,
                        f"the backup file has a block of kind {kind}, which is unknown or not "
                        "allowed at this position",
                    )

    def _check_preamble(self, preamble: bytes) -> None:
        if not preamble.startswith(MAGIC):
            raise NotABackup(self.name, preamble)
        if len(preamble) < PREAMBLE.size:
            raise self._corrupt(
                len(preamble),
                "the backup file is truncated within its preamble (the file signature and format "
                "number)",
            )
        _, found = PREAMBLE.unpack(preamble)
        if found > FORMAT:
            raise NewerBackup(self.name, found)
        if found < 1:
            raise self._corrupt(
                len(MAGIC),
                f"the backup file declares format version {found}, but the lowest valid version is "
                "1",
            )

    def _read_header(self) -> BackupHeader:
        start = self._offset
        kind, _, payload = self._read_block()
        if kind != BlockKind.HEADER:
            raise self._corrupt(
                start,
                "the backup file must begin with a header block, but its first block is of kind "
                f"{kind}",
            )
        return self._parsed(BackupHeader, payload, start)

    def _end(self, start: int, trailer: BackupTrailer) -> None:
        if list(trailer.counts) != self._counts:
            raise self._corrupt(
                start,
                "the item counts in the trailer of the backup file do not match the items that "
                "the file contains",
            )
        self.stated_checksum = self._digest
        padding = etcd_padding(self._offset)
        footer = b"".join(self._pieces(len(padding) + SHA256_BYTES))
        more = len(footer) + sum(map(len, self._pieces(sys.maxsize)))
        if more == len(padding) + SHA256_BYTES:
            self._sha256.update(padding)
            if footer != padding + self._sha256.digest():
                raise self._corrupt(
                    self._offset, "the SHA-256 at the end of the file does not match its contents"
                )
            self._offset += more
        elif more:
            raise self._corrupt(
                self._offset,
                f"{more} unexpected bytes follow the trailer, which must be the end of the backup "
                "file",
            )


def _trailer_end(file: BinaryIO, size_bytes: int) -> int:
    """Return the position after the trailer of a seekable `file`, without verifying the file."""
    # Only a file from etcd's Snapshot call continues after the trailer. Its size is a multiple of
    # the alignment plus the SHA-256.
    if size_bytes % ETCD_ALIGNMENT != SHA256_BYTES:
        return size_bytes
    offset: int = PREAMBLE.size
    while offset + BLOCK_HEAD.size < size_bytes:
        file.seek(offset)
        kind, _, length = BLOCK_HEAD.unpack(file.read(BLOCK_HEAD.size))
        offset += BLOCK_HEAD.size + length + DIGEST_BYTES
        if kind == BlockKind.TRAILER:
            return int(offset)
        if not length:  # corruption; a file of zeros would be read in tiny steps
            break
    return size_bytes


@dataclass(frozen=True, slots=True)
class BackupContents:
    """The summary of a verified backup, without its items."""

    header: BackupHeader
    groups: tuple[tuple[BackupGroup, BackupCount], ...]
    checksum: bytes
    size_bytes: int

    @property
    def items(self) -> int:
        return sum(count.items for _, count in self.groups)


def verify_backup(
    file: BinaryIO, name: str, progress: Callable[[BackupReader], None] | None = None
) -> BackupContents:
    """Verify the whole `file`, and call `progress` after each block between the header and the
    trailer.

    Raise NotABackup, NewerBackup or CorruptBackup if the file is invalid.
    """
    reader = BackupReader(file, name)
    groups = []
    for block in reader.blocks():
        if isinstance(block, BackupGroup):
            groups.append(block)
        if progress is not None:
            progress(reader)
    counted = tuple(zip(groups, reader.counts, strict=True))
    return BackupContents(reader.header, counted, reader.stated_checksum, reader.offset)


def _encoded(message: Message) -> bytes:
    return message.SerializeToString(deterministic=True)
