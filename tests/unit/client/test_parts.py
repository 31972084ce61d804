"""Tests for a transaction's visibility of its own writes and for its read set."""

from collections.abc import AsyncIterator

import pytest

from kvorum import Delete, Increment, Item, NotAnInteger, OutOfBounds, Put
from kvorum._core.routing import RoutingTable
from kvorum._transactions.parts import Parts, Scanned, Write, combined, sum_of, written_item
from kvorum_proto.command_pb2 import KeyRead, RangeRead, TransactionPart
from kvorum_proto.kv_pb2 import Partition, PartitionTable

HALF = 1 << 63
TABLE = RoutingTable(
    PartitionTable(
        version=1,
        partitions=[
            Partition(group=1, token_first=0, token_last=HALF - 1),
            Partition(group=2, token_first=HALF, token_last=2 * HALF - 1),
        ],
    )
)
KEYS = [b"k%d" % number for number in range(8)]
ONE, TWO = ([key for key in KEYS if TABLE.group_of(key) == group] for group in (1, 2))


def item(key: bytes, value: bytes = b"old", revision: int = 3) -> Item:
    return Item(key, value, revision, revision, 1)


async def pages(keys: list[bytes], size: int = 2) -> AsyncIterator[list[Item]]:
    for start in range(0, len(keys), size):
        yield [item(key) for key in keys[start : start + size]]


async def scanned(
    parts: Parts, keys: list[bytes], *, limit: int = 0, reverse: bool = False
) -> list[str]:
    """Return what the transaction sees from k0 to k9 when the cluster holds `keys`."""
    for group in (1, 2):
        parts.agree(group, 10 * group)

    progress = Scanned(b"k0", b"k9", (1, 2), reverse=reverse)
    found = pages(sorted(keys, reverse=reverse))
    return [
        f"{one.key.decode()}={one.value.decode()}"
        async for page in parts.scan(found, progress, limit)
        for one in page
    ]


def test_writes_to_one_key_are_combined() -> None:
    assert combined(Put(b"n", b"5"), Delete(b"n")) == Delete(b"n")
    assert combined(Delete(b"n"), Increment(b"n", 3)) == Put(b"n", b"3")
    assert combined(Increment(b"n", 3), Put(b"n", b"x")) == Put(b"n", b"x")
    with pytest.raises(NotAnInteger):
        combined(Put(b"n", b"x"), Increment(b"n", 3))


def test_increments_whose_bounds_exclude_each_other_are_out_of_bounds() -> None:
    with pytest.raises(OutOfBounds):
        combined(Increment(b"n", -1, 0, 10), Increment(b"n", -11, 0, 10))


@pytest.mark.parametrize("by", [-1, 1])
def test_increments_with_the_widest_bounds_are_combined(by: int) -> None:
    step = Increment(b"n", by, -HALF, HALF - 1)
    assert written_item(b"n", combined(step, step), None) == Item(b"n", b"%d" % (2 * by), 0, 0, 0)


@pytest.mark.parametrize("value", range(-3, 12))
def test_combined_increments_keep_bounds_of_both(value: int) -> None:
    first, second = Increment(b"n", -2, 0, 8), Increment(b"n", 3, 2, 9)
    both = combined(first, second)
    assert isinstance(both, Increment)

    def outcome(*steps: Increment) -> bytes:
        present: bytes = b"%d" % value
        for step in steps:
            present = sum_of(present, step)
        return present

    try:
        expected = outcome(first, second)
    except OutOfBounds:
        with pytest.raises(OutOfBounds):
            outcome(both)
    else:
        assert outcome(both) == expected


@pytest.mark.parametrize(
    ("write", "value"), [(Put(b"n", b"1"), b"1"), (Delete(b"n"), None), (Increment(b"n", 2), b"42")]
)
def test_own_writes_are_visible_with_zero_revisions(write: Write, value: bytes | None) -> None:
    seen = written_item(b"n", write, item(b"n", b"40"))
    assert seen == (None if value is None else Item(b"n", value, 0, 0, 0))


def test_first_response_fixes_group_snapshot_revision() -> None:
    parts = Parts()
    assert parts.revision_of(1) == 0
    assert parts.agree(1, 7)
    assert not parts.agree(1, 8)
    assert (parts.revision_of(1), parts.revision_of(2)) == (7, 0)


def test_reads_and_writes_are_split_by_group() -> None:
    parts = Parts()
    read, absent, written = ONE[0], TWO[0], TWO[1]
    parts.remember(read, item(read))
    parts.remember(absent, None)
    parts.write(written, Put(written, b"new"))
    one, two = parts.by_group(TABLE).values()
    assert one == TransactionPart(reads=[KeyRead(key=read, mod_revision=3)])
    assert list(two.reads) == [KeyRead(key=absent)]
    assert two.writes[0].put.key == written


@pytest.mark.parametrize("reverse", [False, True])
async def test_a_scan_shows_own_writes_in_order(reverse: bool) -> None:
    parts = Parts()
    parts.write(b"k1", Put(b"k1", b"new"))
    parts.write(b"k2", Delete(b"k2"))
    parts.write(b"k5", Put(b"k5", b"more"))
    parts.write(b"m", Put(b"m", b"elsewhere"))
    found = await scanned(parts, [b"k1", b"k2", b"k3"], reverse=reverse)
    expected = ["k1=new", "k3=old", "k5=more"]
    assert found == (expected[::-1] if reverse else expected)


@pytest.mark.parametrize(
    ("limit", "reverse", "start", "range_end", "seen"),
    [
        (0, False, b"k0", b"k9", KEYS),
        (3, False, b"k0", KEYS[2] + b"\x00", KEYS[:3]),
        (3, True, KEYS[5], b"k9", KEYS[5:]),
    ],
)
async def test_scan_records_only_range_that_was_read(
    limit: int, reverse: bool, start: bytes, range_end: bytes, seen: list[bytes]
) -> None:
    parts = Parts()
    assert len(await scanned(parts, KEYS, limit=limit, reverse=reverse)) == len(seen)
    for group, part in parts.by_group(TABLE).items():
        count = sum(TABLE.group_of(key) == group for key in seen)
        expected = RangeRead(key=start, range_end=range_end, revision=10 * group, count=count)
        assert list(part.scans) == [expected]


async def test_empty_scan_is_recorded_in_read_set() -> None:
    parts = Parts()
    assert await scanned(parts, []) == []
    scans = [list(part.scans) for part in parts.by_group(TABLE).values()]
    assert scans == [[RangeRead(key=b"k0", range_end=b"k9", revision=10 * n)] for n in (1, 2)]
