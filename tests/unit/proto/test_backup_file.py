"""Tests for the backup file format: round trips and detection of corrupt or modified files."""

import hashlib
import io
import itertools
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum_proto.backup_pb2 import BackupGroup, BackupHeader, BackupTrailer
from kvorum_proto.wire.backup_file import (
    BLOCK_HEAD,
    DIGEST_BYTES,
    FORMAT,
    MAGIC,
    PREAMBLE,
    BackupError,
    BackupItem,
    BackupLease,
    BackupReader,
    BackupWriter,
    BlockKind,
    CorruptBackup,
    ItemsBlock,
    LeasesBlock,
    NewerBackup,
    NotABackup,
    checksum_of,
    encode_item,
    encode_lease,
    verify_backup,
)

HEADER = BackupHeader(
    cluster_id=b"c" * 16,
    created_ms=1_700_000_000_000,
    partitions=2,
    level=1,
    protocol="raft",
    settings={"session_window": 64, "range_keys_max": 1000},
    version="0.1.0",
)
GROUPS = (
    BackupGroup(group=1, revision=9, compacted_revision=2, index=14, term=3, log_time=5000),
    BackupGroup(group=2, revision=1),
)
ITEMS = (
    BackupItem(b"a", b"1", 2, 2, 1, 0),
    BackupItem(b"a\x00b", b"", 3, 7, 4, 0),
    BackupItem(b"\xff", b"x" * 40, 5, 9, 2, 77),
)
LEASES = (BackupLease(77, 60_000, False, False), BackupLease(1 << 40, 1000, True, True))
GOLDEN = """
934b564f52554d0a 00000002
01 00000000 00000053
    0a10636363636363636363636363636363631080d095ffbc31180220012a047261667432130a0e72616e6765
    5f6b6579735f6d617810e80732120a0e73657373696f6e5f77696e646f7710403a05302e312e30
    8fccdfebdaaec65412a3f3a25d12aab0
02 00000000 0000000d
    080110091802200e2803308827
    9a8290a178a984223da2fb920425b6cd
05 00000002 00000024
    000000000000004d000000000000ea600000000001000000000000000000000003e80101
    05f3b843e7b8482aa0f48b2ae0c7201e
03 00000002 00000055
    0000000100000001000000000000000200000000000000020000000000000001000000000000000061310000
    0003000000000000000000000003000000000000000700000000000000040000000000000000610062
    6c6128d695a9cc46ac8ba8f80a3e5b08
03 00000001 00000051
    0000000100000028000000000000000500000000000000090000000000000002000000000000004dff787878
    78787878787878787878787878787878787878787878787878787878787878787878787878
    96d33b2c45f1380b8f9449cbe6485f32
02 00000000 00000004
    08021001
    a11ac02f2d328e462d74d2ee4cbba578
04 00000000 0000000f
    0a090801100318a60120020a020802
    2380f3d15005e863eab6c69c9d5c55d0
"""
"""The preamble, then the head (kind, count, length), payload and digest of each block."""

GOLDEN_OF_FORMAT_1 = """
934b564f52554d0a 00000001
01 00000000 00000053
    0a10636363636363636363636363636363631080d095ffbc31180220012a047261667432130a0e72616e6765
    5f6b6579735f6d617810e80732120a0e73657373696f6e5f77696e646f7710403a05302e312e30
    c7785b63aa76401d28cef33e236ff484
02 00000000 0000000d
    080110091802200e2803308827
    3fe495584d780830247e76f36e94c8e3
03 00000002 00000055
    0000000100000001000000000000000200000000000000020000000000000001000000000000000061310000
    0003000000000000000000000003000000000000000700000000000000040000000000000000610062
    972407911231e1bcf468e8403962e727
03 00000001 00000051
    0000000100000028000000000000000500000000000000090000000000000002000000000000004dff787878
    78787878787878787878787878787878787878787878787878787878787878787878787878
    0f4d3da435f04c30a4e8c67511f3dee0
02 00000000 00000004
    08021001
    da67b0a74a324abe5508b5c24ff5ce00
04 00000000 0000000d
    0a070801100318a6010a020802
    a87bc97b1824e63b468757b2735187e7
"""
"""The same backup in format 1, which has no leases."""


def items_payload(items: Sequence[BackupItem]) -> bytes:
    return b"".join(encode_item(*item) for item in items)


def written(blocks: Sequence[Sequence[BackupItem]] = (ITEMS[:2], ITEMS[2:])) -> bytes:
    """Return a backup file with two groups: one with leases and `blocks`, and one empty."""
    file = io.BytesIO()
    writer = BackupWriter(file.write)
    writer.begin(HEADER)
    writer.group(GROUPS[0])
    writer.leases(len(LEASES), b"".join(encode_lease(*lease) for lease in LEASES))
    for items in blocks:
        writer.items(len(items), items_payload(items))
    writer.group(GROUPS[1])
    checksum = writer.finish()
    data = file.getvalue()
    assert data.endswith(checksum)
    assert len(data) == writer.size_bytes
    return data


Contents = tuple[list[BackupGroup], list[BackupLease], list[BackupItem]]


def read(data: bytes) -> tuple[BackupReader, Contents]:
    reader = BackupReader(io.BytesIO(data), "a.kvb")
    groups: list[BackupGroup] = []
    leases: list[BackupLease] = []
    items: list[BackupItem] = []
    for block in reader.blocks():
        if isinstance(block, ItemsBlock):
            items += block.items()
        elif isinstance(block, LeasesBlock):
            leases += block.leases()
        else:
            groups.append(block)
    return reader, (groups, leases, items)


def refused(data: bytes) -> BackupError:
    with pytest.raises(BackupError) as raised:
        read(data)
    return raised.value


def block_starts(data: bytes) -> list[int]:
    """Return the start offset of each block, followed by the end offset of the last one."""
    starts = [PREAMBLE.size]
    while starts[-1] < len(data):
        _, _, length = BLOCK_HEAD.unpack_from(data, starts[-1])
        starts.append(starts[-1] + BLOCK_HEAD.size + length + DIGEST_BYTES)
    return starts


def block(before: bytes, kind: int, count: int, payload: bytes) -> bytes:
    """Return a block with a valid chained digest for appending to `before`."""
    head = BLOCK_HEAD.pack(kind, count, len(payload))
    chained = before[-DIGEST_BYTES:] if len(before) > PREAMBLE.size else checksum_of(before)
    return head + payload + checksum_of(chained + head + payload)


def test_backup_round_trips() -> None:
    reader, contents = read(written())
    assert reader.header == HEADER
    assert contents == (list(GROUPS), list(LEASES), list(ITEMS))
    counts = [(count.group, count.leases, count.items) for count in reader.counts]
    assert counts == [(1, 2, 3), (2, 0, 0)]
    assert reader.offset == reader.size_bytes


ITEM = st.builds(
    BackupItem,
    st.binary(max_size=20),
    st.binary(max_size=300),
    *[st.integers(-(1 << 63), (1 << 63) - 1)] * 4,
)


@given(st.lists(st.lists(ITEM, max_size=5), max_size=4))
@settings(max_examples=60, deadline=None)
def test_arbitrary_items_round_trip(blocks: list[list[BackupItem]]) -> None:
    _, (groups, _, items) = read(written(blocks))
    assert groups == list(GROUPS)
    assert items == [item for block in blocks for item in block]


def test_written_file_matches_golden_bytes() -> None:
    """The layout must stay stable so that existing backups remain readable."""
    data = written()
    assert data == bytes.fromhex(GOLDEN)


def test_format_1_file_is_readable() -> None:
    _, contents = read(bytes.fromhex(GOLDEN_OF_FORMAT_1))
    assert contents == (list(GROUPS), [], list(ITEMS))


def test_read_through_returns_summary_and_reports_progress() -> None:
    data = written()
    seen: list[int] = []
    contents = verify_backup(io.BytesIO(data), "a.kvb", lambda reader: seen.append(reader.offset))
    assert contents.header == HEADER
    assert [group for group, _ in contents.groups] == list(GROUPS)
    assert contents.items == 3
    assert contents.size_bytes == len(data)
    assert contents.checksum == data[-DIGEST_BYTES:]
    assert seen == block_starts(data)[2:-1]


def test_flipped_bit_is_reported_at_its_block() -> None:
    data = written()
    starts = [0, *block_starts(data)]
    for offset in range(len(data)):
        for bit in (0x01, 0x80):
            corrupted = bytearray(data)
            corrupted[offset] ^= bit
            error = refused(bytes(corrupted))
            begin = max(start for start in starts if start <= offset)
            assert error.offset in {begin, offset, len(MAGIC)}, f"byte {offset}: {error}"
            if offset >= PREAMBLE.size:
                assert isinstance(error, CorruptBackup)
                assert f"a.kvb is corrupt at byte {begin}: " in str(error)


def test_truncated_file_is_rejected() -> None:
    data = written()
    starts = block_starts(data)
    for size in range(len(data)):
        error = refused(data[:size])
        if size < len(MAGIC):
            assert isinstance(error, NotABackup)
        else:
            assert isinstance(error, CorruptBackup)
            whole = [start for start in starts if start <= size]
            assert error.offset == (whole[-1] if whole else size)
        if size in starts:
            assert "the backup file is truncated before its trailer" in str(error)


def test_trailing_bytes_are_rejected() -> None:
    data = written()
    assert str(refused(data + b"\n")).startswith(
        f"a.kvb is corrupt at byte {len(data)}: 1 unexpected bytes follow the trailer"
    )
    assert refused(data + data).offset == len(data)


def test_missing_duplicated_or_reordered_blocks_are_detected() -> None:
    data = written([ITEMS[:1], ITEMS[1:2], ITEMS[2:]])
    starts = block_starts(data)
    blocks = [data[a:b] for a, b in itertools.pairwise(starts)]
    head = data[: PREAMBLE.size]
    for order in ([0, 1, 2, 4, 5, 6, 7], [0, 1, 2, 3, 3, 4, 5, 6, 7], [0, 1, 3, 2, 4, 5, 6, 7]):
        moved = head + b"".join(blocks[number] for number in order)
        assert "checksum of a block in the backup file does not match" in str(refused(moved))


def test_block_from_another_backup_is_detected() -> None:
    ours, theirs = written([ITEMS[:1]]), written([(ITEMS[0]._replace(value=b"2"),)])
    starts = block_starts(ours)
    mixed = ours[: starts[4]] + theirs[starts[4] :]
    assert refused(mixed).offset == starts[4]


def test_other_file_type_raises_not_a_backup() -> None:
    assert "it is empty" in str(refused(b""))
    assert "gunzip" in str(refused(b"\x1f\x8b\x08"))
    for data in (b"hello", b"\x89PNG\r\n\x1a\n" + bytes(100), MAGIC.replace(b"\n", b"\r\n")):
        error = refused(data)
        assert isinstance(error, NotABackup)
        assert str(error) == "a.kvb is not a kvorum backup; check the file name"


def test_newer_format_error_suggests_upgrade() -> None:
    data = PREAMBLE.pack(MAGIC, FORMAT + 1) + b"any value"
    error = refused(data)
    assert isinstance(error, NewerBackup)
    assert f"format {FORMAT + 1}" in str(error)
    assert "upgrade" in str(error)
    assert isinstance(refused(PREAMBLE.pack(MAGIC, 0)), CorruptBackup)


PLAIN = PREAMBLE.pack(MAGIC, FORMAT)
WITH_HEADER = PLAIN + block(PLAIN, BlockKind.HEADER, 0, HEADER.SerializeToString())
GROUP = GROUPS[0].SerializeToString()
IN_GROUP = WITH_HEADER + block(WITH_HEADER, BlockKind.GROUP, 0, GROUP)


@pytest.mark.parametrize(
    ("before", "kind", "payload", "reason"),
    [
        (PLAIN, BlockKind.GROUP, GROUP, "must begin with a header block"),
        (PLAIN, BlockKind.HEADER, b"\xff", "not a valid BackupHeader message"),
        (WITH_HEADER, BlockKind.ITEMS, b"", "kind 3, which is unknown or not allowed"),
        (WITH_HEADER, BlockKind.LEASES, b"", "kind 5, which is unknown or not allowed"),
        (WITH_HEADER, BlockKind.HEADER, b"", "kind 1, which is unknown or not allowed"),
        (WITH_HEADER, 9, b"", "kind 9, which is unknown or not allowed"),
        (WITH_HEADER, BlockKind.GROUP, b"\xff", "not a valid BackupGroup message"),
        (IN_GROUP, BlockKind.GROUP, GROUP, "group 1 is out of order"),
        (IN_GROUP, BlockKind.TRAILER, b"\xff", "not a valid BackupTrailer message"),
        (
            IN_GROUP,
            BlockKind.TRAILER,
            BackupTrailer().SerializeToString(),
            "the item counts in the trailer of the backup file do not match the items",
        ),
    ],
)
def test_inconsistent_file_with_valid_checksums_is_rejected(
    before: bytes, kind: int, payload: bytes, reason: str
) -> None:
    error = refused(before + block(before, kind, 0, payload))
    assert isinstance(error, CorruptBackup)
    assert error.offset == len(before)
    assert reason in str(error)


@pytest.mark.parametrize(
    ("count", "payload", "offset"),
    [
        (1, b"", 0),
        (2, encode_item(*ITEMS[0]), len(encode_item(*ITEMS[0]))),
        (1, encode_item(*ITEMS[0])[:-1], 0),
        (1, encode_item(*ITEMS[0]) + b"x", len(encode_item(*ITEMS[0]))),
    ],
)
def test_malformed_items_are_reported_with_offset(count: int, payload: bytes, offset: int) -> None:
    with pytest.raises(CorruptBackup) as raised:
        list(ItemsBlock("a.kvb", 100, count, payload).items())
    assert raised.value.offset == 100 + offset


def test_malformed_leases_are_rejected() -> None:
    with pytest.raises(
        CorruptBackup, match="a block of the backup file ends with an incomplete lease record"
    ):
        LeasesBlock("a.kvb", 100, 2, encode_lease(*LEASES[0])).leases()


@given(st.binary(max_size=200))
@settings(max_examples=100, deadline=None)
def test_arbitrary_bytes_raise_only_backup_error(data: bytes) -> None:
    for start in (b"", PLAIN, WITH_HEADER):
        assert isinstance(refused(start + data), BackupError)


def test_etcd_footer_is_verified_and_does_not_change_the_checksum() -> None:
    for size in range(512):  # every length of the padding
        data = written([[BackupItem(b"k", bytes(size), 2, 2, 1, 0)]])
        padded = data + bytes(-len(data) % 512)
        snapshot = padded + hashlib.sha256(padded).digest()
        for file in (data, snapshot):
            assert BackupReader(io.BytesIO(file), "a").stated_checksum == data[-DIGEST_BYTES:]
            assert verify_backup(io.BytesIO(file), "a").size_bytes == len(file)
        for position in (len(data), len(snapshot) - 1):
            changed = bytearray(snapshot)
            changed[position] ^= 1
            assert "SHA-256" in str(refused(bytes(changed)))
        assert "unexpected bytes" in str(refused(snapshot[:-1]))
