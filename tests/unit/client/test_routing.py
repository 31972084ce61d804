"""Tests for mapping a key, a range or a txn to groups."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._core.routing import RoutingTable
from kvorum._errors import InvalidRequest, SeveralPartitions
from kvorum._operations import Field, Put, Txn, write_txn
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import Partition, PartitionTable
from kvorum_proto.wire.tokens import TOKENS, TokenRange


def table_of(count: int) -> RoutingTable:
    """Return a table of groups 1 to `count` with equal token ranges."""
    partitions = []
    for number in range(count):
        tokens = TokenRange.of_partition(number, count)
        partitions.append(
            Partition(group=number + 1, token_first=tokens.first, token_last=tokens.last)
        )
    return RoutingTable(PartitionTable(version=1, partitions=partitions))


@given(st.binary(), st.binary(), st.binary(min_size=1))
def test_keys_with_one_tag_share_a_group(before: bytes, after: bytes, tag: bytes) -> None:
    clean = tag.replace(b"}", b"") or b"x"
    key = before.replace(b"{", b"") + b"{" + clean + b"}" + after
    assert table_of(16).group_of(key) == table_of(16).group_of(clean.join((b"{", b"}")))


@given(st.binary(), st.integers(1, 64))
def test_the_group_is_the_one_whose_range_holds_the_token(key: bytes, count: int) -> None:
    group = table_of(count).group_of(key)
    assert TokenRange.of_partition(group - 1, count).holds(key)


def test_one_partition_serves_everything() -> None:
    assert table_of(1).group_of(b"whatever") == 1


@pytest.mark.parametrize(
    "partitions",
    [
        [],
        [Partition(group=1, token_first=0, token_last=5)],
        [Partition(group=1, token_first=1, token_last=TOKENS - 1)],
        [
            Partition(group=1, token_first=0, token_last=7),
            Partition(group=2, token_first=7, token_last=TOKENS - 1),
        ],
    ],
    ids=["empty", "ends early", "begins late", "overlap"],
)
def test_table_with_gaps_or_overlaps_is_rejected(partitions: list[Partition]) -> None:
    with pytest.raises(InvalidRequest, match="newer client"):
        RoutingTable(PartitionTable(version=3, partitions=partitions))


@given(st.binary().filter(lambda stem: b"{" not in stem), st.binary(), st.binary())
def test_range_within_one_tag_maps_to_one_group(stem: bytes, one: bytes, other: bytes) -> None:
    table = table_of(8)
    start, end = sorted((stem + b"{tag}" + one, stem + b"{tag}" + other))
    groups = table.groups_of_range(start, end)
    assert groups == (table.group_of(start),)
    assert groups == (table.group_of(end),)


@pytest.mark.parametrize(
    ("start", "end"),
    [(b"a", b"b"), (b"{a}", b"{b}"), (b"{a", b"{a}"), (b"{}{a}", b"{}{a}x"), (b"{a}", b"\x00")],
)
def test_range_without_common_tag_maps_to_all_groups(start: bytes, end: bytes) -> None:
    assert table_of(8).groups_of_range(start, end) == tuple(range(1, 9))
    assert table_of(1).groups_of_range(start, end) == (1,)


def txn_on(*keys: str, range_end: str = "") -> wire.Txn:
    """Return a txn that puts `keys`, with a condition on the first one."""
    txn = wire.Txn()
    write_txn(
        txn,
        Txn(
            when=[Field("version", keys[0], range_end or None) == 0],
            then=[Put(key, "") for key in keys],
        ),
    )
    return txn


def test_keys_of_a_txn_must_share_a_group() -> None:
    table = table_of(8)
    assert table.group_of_txn(txn_on("{a}1", "{a}2")) == table.group_of(b"a")
    with pytest.raises(SeveralPartitions, match="common"):
        table.group_of_txn(txn_on("1", "2", "3", "4"))
    with pytest.raises(SeveralPartitions, match="common"):
        table.group_of_txn(txn_on("1", range_end="2"))
    assert table_of(1).group_of_txn(txn_on("1", "2", range_end="3")) == 1
