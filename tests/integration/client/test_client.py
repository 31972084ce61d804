"""Every method of the SDK against a cluster of three real nodes."""

import asyncio
import os
import subprocess
import sys

import pytest

from kvorum import (
    AsyncClient,
    Client,
    ClientClosed,
    Compacted,
    Conflict,
    Delete,
    FutureRevision,
    Get,
    Increment,
    InvalidRequest,
    Item,
    LimitExceeded,
    NotAnInteger,
    OutOfBounds,
    Put,
    PutResult,
    RangeTooLarge,
    Scan,
    ScanResult,
    Unavailable,
    WrongLoop,
)
from kvorum._cluster.status import cluster_status
from kvorum._core.scan import items
from kvorum_proto.command_pb2 import Query
from kvorum_proto.wire.stream import dial
from tests.kit.cluster import UNREACHABLE, WAIT_TIMEOUT_SECONDS, Cluster, eventually, python_path


async def test_put_get_delete(kv: AsyncClient) -> None:
    first = await kv.put("basic", "one")
    second = await kv.put(b"basic", b"two", previous=True)
    assert second.revision > first.revision
    assert second.previous == Item(b"basic", b"one", first.revision, first.revision, 1)
    item = await kv.get("basic")
    assert item == Item(b"basic", b"two", first.revision, second.revision, 2)
    assert (await kv.get("basic", revision=first.revision)) == second.previous
    deleted = await kv.delete("basic", previous=True)
    assert (deleted.deleted, deleted.previous) == (True, item)
    assert not (await kv.delete("basic")).deleted
    assert await kv.get("basic") is None


async def test_compare_and_set_accepts_none_item_or_value(kv: AsyncClient) -> None:
    await kv.compare_and_set("cas", "1", expected=None)
    with pytest.raises(Conflict) as caught:
        await kv.compare_and_set("cas", "2", expected=None)
    assert caught.value.current is not None
    assert caught.value.current.value == b"1"
    await kv.compare_and_set("cas", "2", expected=caught.value.current)
    await kv.compare_and_set("cas", "3", expected="2")
    with pytest.raises(Conflict, match="revision"):
        await kv.compare_and_set("cas", "4", expected=caught.value.current)
    with pytest.raises(Conflict, match="absent"):
        await kv.compare_and_set("no such key", "4", expected="3")


async def test_increment_enforces_bounds(kv: AsyncClient) -> None:
    assert await kv.increment("visits") == 1
    assert await kv.increment("visits", by=-3) == -2
    with pytest.raises(OutOfBounds):
        await kv.increment("visits", by=5, maximum=2)
    await kv.put("word", "hello")
    with pytest.raises(NotAnInteger):
        await kv.increment("word")


async def test_paged_scan_reads_one_snapshot(kv: AsyncClient) -> None:
    names = [f"scan/{number:03}" for number in range(250)]
    await kv.put_many({name: name for name in names})
    seen: list[str] = []
    async for item in kv.scan(prefix="scan/", page_size=40):
        if not seen:
            await kv.put("scan/999", "written during the scan")
            await kv.delete("scan/249")
        seen.append(item.key.decode())
    assert seen == names
    part = [item.key async for item in kv.scan("scan/010", "scan/020", reverse=True)]
    assert part == [f"scan/{number:03}".encode() for number in range(19, 9, -1)]
    first = kv.scan(prefix="scan/", limit=7, page_size=3, keys_only=True)
    assert [item.value async for item in first] == [b""] * 7
    assert await kv.count(prefix="scan/") == 250
    found = await kv.get_many(["scan/000", "scan/none"])
    assert [item is None for item in found.values()] == [False, True]


async def test_scans_of_several_groups_are_merged_by_key() -> None:
    groups = {1: [b"a", b"d", b"e"], 2: [], 3: [b"b", b"c", b"f"]}

    async def read_page(group: int, query: object) -> ScanResult:
        return ScanResult(2, tuple(Item(key, b"", 1, 1, 1) for key in groups[group]), 3)

    assert [item.key async for item in items(read_page, (1, 2, 3), Query(), 5)] == [
        b"a",
        b"b",
        b"c",
        b"d",
        b"e",
    ]


async def test_delete_range_continues_beyond_the_key_limit(kv: AsyncClient) -> None:
    await kv.put_many({f"range/{number:04}": "x" for number in range(1500)})
    with pytest.raises(RangeTooLarge, match="range_keys_max is 1000"):
        await kv.delete_range(prefix="range/", atomic=True, previous=True)
    few = await kv.delete_range("range/0000", "range/0003", previous=True, atomic=True)
    assert [item.key for item in few.previous] == [b"range/0000", b"range/0001", b"range/0002"]
    assert (await kv.delete_range(prefix="range/")).deleted == 1497
    assert await kv.count(prefix="range/") == 0


async def test_atomic_delete_range_takes_one_revision(kv: AsyncClient) -> None:
    await kv.put_many({f"range/{number:04}": "x" for number in range(2500)})
    before = (await kv.put("other", "x")).revision
    result = await kv.delete_range(prefix="range/", atomic=True)
    assert (result.deleted, result.revision) == (2500, before + 1)
    assert await kv.count(prefix="range/") == 0


async def test_a_txn_takes_one_branch(kv: AsyncClient) -> None:
    await kv.put("txn/a", "1")
    result = await kv.txn(
        when=[kv.value("txn/a") == "1", kv.version("txn/b") == 0],
        then=[Put("txn/a", "2"), Get("txn/none"), Increment("txn/n"), Scan(prefix="txn/")],
        otherwise=[Get("txn/a")],
    )
    assert result.succeeded
    assert result.results[:3] == (PutResult(result.revision), None, 1)
    again = await kv.txn(when=[kv.value("txn/a") == "1"], otherwise=[Get("txn/a")])
    assert not again.succeeded
    (item,) = again.results
    assert isinstance(item, Item)
    assert (item.value, item.mod_revision) == (b"2", result.revision)
    with pytest.raises(InvalidRequest):
        await kv.txn(then=[Put("txn/a", "1"), Delete("txn/a")])


async def test_limit_errors_name_the_limit(kv: AsyncClient) -> None:
    with pytest.raises(LimitExceeded, match="key_bytes_max"):
        await kv.put("k" * 9000, "v")
    with pytest.raises(LimitExceeded, match="value_bytes_max"):
        await kv.put("k", b"v" * ((3 << 19) + 1))
    with pytest.raises(LimitExceeded, match="the request size limit is"):
        await kv.put("k", b"v" * (3 << 20))


async def test_history_can_be_read_until_it_is_compacted(kv: AsyncClient) -> None:
    old = await kv.put("history", "old")
    new = await kv.put("history", "new")
    with pytest.raises(FutureRevision):
        await kv.get("history", revision=new.revision + 1_000_000)
    await kv.compact(new.revision)
    with pytest.raises(Compacted) as caught:
        await kv.get("history", revision=old.revision)
    assert caught.value.oldest_revision == new.revision


async def test_any_replica_serves_stale_reads(cluster: Cluster, kv: AsyncClient) -> None:
    await kv.put("stale", "1")
    for node in cluster.nodes:
        async with AsyncClient(node.address) as one:

            async def seen(client: AsyncClient = one) -> bool:
                return await client.get("stale", max_staleness=10.0) is not None

            await eventually(seen, f"{node.name} has seen the write")


async def test_members_status_and_leadership_transfer(cluster: Cluster, kv: AsyncClient) -> None:
    assert [member.name for member in await kv.members()] == ["n1", "n2", "n3"]
    status = await kv.cluster_status()
    assert not status.unreachable
    leader = next(group.leader for group in status.nodes[0].groups if group.group == 1)
    target = next(node.name for node in status.nodes if node.name != leader)
    await kv.transfer_leadership(1, target)

    async def moved() -> bool:
        addresses = [node.address for node in cluster.nodes]
        nodes = (await cluster_status(dial, addresses, 5.0)).nodes
        return any(
            group.leader == target for node in nodes for group in node.groups if group.group == 1
        )

    await eventually(moved, f"{target} leads")
    assert await kv.put("after the transfer", "1")
    with pytest.raises(Unavailable, match="gave no status"):
        await kv.status(UNREACHABLE)


def test_client_works_after_its_event_loop_is_closed(cluster: Cluster) -> None:
    kv = cluster.client()
    lock = kv.lock("loops", ttl=5)

    async def leave(key: str) -> None:
        """Start ten puts and return without awaiting them, so that they are still in flight."""
        done = await kv.put(key, "x")
        await anext(kv.watch(key, from_revision=done.revision))
        for _ in range(10):
            asyncio.ensure_future(kv.put(key, "y")).add_done_callback(lambda call: call.cancelled())
        await asyncio.sleep(0)

    asyncio.run(lock.acquire())
    watch = kv.watch("loops/1")
    asyncio.run(leave("loops/1"))
    asyncio.run(watch.__aenter__())
    with pytest.raises(WrongLoop, match="start a new watch"):
        asyncio.run(anext(watch))

    async def wait_for_renewal() -> None:
        """Wait until the client renews the lock, which it acquired on an event loop now closed."""
        await leave("loops/2")
        before = lock.remaining

        async def is_renewed() -> bool:
            return lock.remaining > before

        await eventually(is_renewed, "the lock is renewed")
        assert await kv.count(prefix="loops/") == 2

    asyncio.run(wait_for_renewal())
    asyncio.run(lock.release())
    asyncio.run(kv.close())
    with pytest.raises(ClientClosed):
        asyncio.run(kv.get("loops/1"))


def test_blocking_client_supports_the_same_operations(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as kv:
        kv.put_many({f"sync/{number}": "x" for number in range(5)})
        assert [item.key for item in kv.scan(prefix="sync/", limit=2)] == [b"sync/0", b"sync/1"]
        assert kv.increment("sync counter", by=2) == 2
        assert kv.txn(when=[kv.version("sync/0") == 1], then=[Delete("sync/0")]).succeeded
        assert kv.count(prefix="sync/") == 4


FORK_SCRIPT = """
import asyncio, os, sys
from kvorum import AsyncClient

# asyncio itself hangs if a child exits in a task, so fork between two runs of the loop.
with asyncio.Runner() as runner:
    kv = AsyncClient(sys.argv[1], timeout=20)
    runner.run(kv.put("forked", "before"))
    if os.fork() == 0:
        sys.exit()
    os.wait()
    for number in range(3):
        runner.run(kv.put("forked", str(number)))
    print(runner.run(kv.get("forked")).value.decode())
    runner.run(kv.close())
"""


@pytest.mark.slow
def test_forked_child_exit_does_not_break_the_parent_client(cluster: Cluster) -> None:
    """The exiting child closes the event loop that it shares with the parent."""
    done = subprocess.run(
        [sys.executable, "-c", FORK_SCRIPT, cluster.endpoints],
        env=os.environ | {"PYTHONPATH": python_path()},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_SECONDS,
        check=False,
    )
    assert done.stdout == "2\n", done.stderr
