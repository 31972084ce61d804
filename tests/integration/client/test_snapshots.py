"""Snapshots, scans and listings on a node with several partitions."""

import asyncio
import itertools
import json
import random

import aiohttp
import pytest

from kvorum import JSON, Client, Compacted, InvalidRequest, RangeTooLarge, SeveralPartitions
from tests.kit.cluster import reusable_cluster

WALLETS = [f"wallet/{number:02}" for number in range(20)]


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("snapshots")
    with reusable_cluster(directory, 1, options=["--partitions", "4"]) as cluster:
        yield cluster


async def test_snapshot_ignores_later_writes(kv):
    await kv.put_many(dict.fromkeys(WALLETS, "1"))
    snapshot = await kv.snapshot(prefix="wallet/")
    await kv.delete_range(prefix="wallet/0")
    await kv.put_many({"wallet/10": "2", "wallet/new": "3"})
    assert [item.key.decode() async for item in snapshot.scan(page_size=3)] == WALLETS
    assert [item.key async for item in snapshot.scan(reverse=True, limit=1)] == [b"wallet/19"]
    assert len([item async for item in snapshot.scan(match="wallet/?5")]) == 2
    assert (await snapshot.get("wallet/10")).value == b"1"
    items = await snapshot.get_many(["wallet/00", "wallet/new"])
    assert (items["wallet/00"].value, items["wallet/new"]) == (b"1", None)
    assert (await snapshot.count(), await snapshot.count(start="wallet/15")) == (20, 5)


def test_blocking_and_typed_snapshots_read_more_than_a_transaction(cluster):
    with Client(cluster.endpoints) as kv:
        kv.put_many({f"{{shop}}/{number}": "2" for number in range(1500)})
        with pytest.raises(RangeTooLarge, match=r"snapshot\(\)"):
            kv.run_transaction(lambda t: list(t.scan(prefix="{shop}/")))
        plain, typed = kv.snapshot(prefix="{shop}/"), kv.typed(JSON).snapshot()
        kv.put("{shop}/7", "0")
        assert sum(int(item.value) for item in plain.scan()) == 3000
        assert sum(item.value for item in typed.scan()) == 3000
        assert typed.get("{shop}/7").value == typed.get_many(["{shop}/7"])["{shop}/7"].value == 2
        assert plain.count() == typed.count() == 1500


async def test_snapshot_rejects_keys_outside_its_range(kv):
    snapshot = await kv.snapshot(prefix="wallet/")
    for read in (snapshot.get("wallet"), snapshot.get_many(["x"]), snapshot.count(prefix="w")):
        with pytest.raises(InvalidRequest, match="wider range"):
            await read
    with pytest.raises(InvalidRequest, match="wider range"):
        snapshot.scan("wallet/1", "x")


async def test_snapshot_fails_after_a_compaction(kv):
    snapshot = await kv.snapshot()
    await kv.put("key", "1")
    written = await kv.put("key", "2")
    await kv.compact(written.revision, group=(await kv.partition_of("key")).group)
    with pytest.raises(Compacted):
        await snapshot.get("key")


async def test_watch_of_several_partitions_rejects_a_revision_number(kv):
    written = await kv.put("{one}/key", "1")
    with pytest.raises(SeveralPartitions, match="places"):
        await kv.watch(prefix="wallet/", from_revision=written.revision).next(timeout=5)
    async with kv.watch(prefix="{one}/", from_revision=written.revision) as watch:
        assert (await watch.next(timeout=5)).value == b"1"


async def transfer_forever(kv, protocol):
    chance = random.Random(protocol)
    for minimum in itertools.cycle((None, -(10**9))):
        source, target = chance.sample(WALLETS, 2)

        async def move(t, source=source, target=target, minimum=minimum):
            t.increment(source, -1, minimum=minimum)
            t.increment(target, 1)

        await kv.run_transaction(move, protocol=protocol)


async def test_every_listing_has_the_right_total_beside_transfers(kv, cluster):
    async def rest(session):
        url = f"http://{cluster.nodes[0].address}/v1/kv?prefix=wallet/"
        async with session.get(url) as response:
            return [item["value"] for item in json.loads(await response.read())["items"]]

    await kv.put_many(dict.fromkeys(WALLETS, "0"))
    writers = [asyncio.create_task(transfer_forever(kv, one)) for one in ("2pc", "3pc")]
    states = set()
    async with aiohttp.ClientSession() as session:
        while len(states) < 60:
            for values in (
                [item.value async for item in kv.scan(prefix="wallet/")],
                [entry.item.value async for entry in kv.list_level("wallet/")],
                await rest(session),
            ):
                assert sum(map(int, values)) == 0
                states.add(tuple(map(int, values)))
            assert not any(writer.done() for writer in writers)
    for writer in writers:
        writer.cancel()
    await asyncio.wait(writers)
