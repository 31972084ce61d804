"""Tests the transfers on a single node, and on a cluster that loses a node."""

import asyncio

import pytest
from transfers import balances, transfer


@pytest.mark.asyncio
async def test_transfer_is_applied_once_and_never_overdraws(kvorum_async_client):
    kv = kvorum_async_client
    await kv.put("account/ann", "100")
    assert await transfer(kv, "first", "ann", "bob", 70)
    assert await transfer(kv, "first", "ann", "bob", 70)
    assert not await transfer(kv, "second", "ann", "bob", 70)
    assert await balances(kv) == {"ann": 30, "bob": 70}


@pytest.mark.asyncio
@pytest.mark.kvorum_cluster(partitions=4)
async def test_transfers_across_partitions_survive_leader_crash(kvorum_cluster):
    names = [f"user{number}" for number in range(8)]
    async with kvorum_cluster.async_client(timeout=30) as kv:
        await kv.put("account/bank", "80")
        assert len({(await kv.partition_of(f"account/{name}")).group for name in names}) > 1
        leader = kvorum_cluster.leader((await kv.partition_of("account/bank")).group)

        running = [asyncio.create_task(transfer(kv, name, "bank", name, 10)) for name in names]
        await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
        leader.kill()

        assert all(await asyncio.gather(*running))
        assert await balances(kv) == {"bank": 0} | dict.fromkeys(names, 10)
