"""Tests for the client's partition lookup and its validation of group numbers and names."""

import pytest

from kvorum import InvalidRequest, Partition
from tests.unit.client.client_watch_node import node_and_client

HALF = 1 << 63


async def test_partition_of_returns_partition_for_key() -> None:
    async with node_and_client(partitions=2) as (node, kv):
        for number, partition in enumerate(node.hello.table.partitions):
            partition.replicas.extend(["n1:7400", f"n{number + 2}:7400"])
        lower, upper = await kv.partitions()
        assert lower == Partition(1, 0, HALF - 1, "n1:7400", ("n1:7400", "n2:7400"))
        assert (upper.token_first, upper.token_last) == (HALF, 2 * HALF - 1)
        assert await kv.partition_of("plain") == lower
        assert await kv.partition_of("greeting") == upper
        assert await kv.partition_of("any/{greeting}") == upper


@pytest.mark.parametrize("group", [-1, 0, 99, 1 << 32])
async def test_compact_rejects_non_partition_group(group: int) -> None:
    async with node_and_client(partitions=2) as (_, kv):
        with pytest.raises(InvalidRequest, match=f"group {group} is not a partition"):
            await kv.compact(1, group=group)


@pytest.mark.parametrize("group", [-1, 0, 99, 1 << 32])
async def test_transaction_outcome_rejects_non_partition_group(group: int) -> None:
    async with node_and_client(partitions=2) as (_, kv):
        with pytest.raises(InvalidRequest, match=r"not a partition|not the id of a transaction"):
            await kv.transaction_outcome(f"{'00' * 16}-{group}-1700")


@pytest.mark.parametrize("group", [-1, 99, 1 << 32])
async def test_transfer_leadership_rejects_unknown_group(group: int) -> None:
    async with node_and_client(partitions=2) as (_, kv):
        with pytest.raises(InvalidRequest, match=f"group {group} is not a partition"):
            await kv.transfer_leadership(group)


async def test_member_name_with_invalid_unicode_is_rejected() -> None:
    async with node_and_client() as (_, kv):
        for call in (
            kv.add_member("\udcff", "n4:7400"),
            kv.replace_member("n1", new_name="\udcff", address="n4:7400"),
            kv.promote_member("\udcff"),
            kv.remove_member("\udcff"),
            kv.drain_member("\udcff"),
            kv.transfer_leadership(1, "\udcff"),
        ):
            with pytest.raises(InvalidRequest, match="the name of the member has bytes"):
                await call
