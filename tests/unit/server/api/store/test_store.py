"""Watches, scans and shutdown of ``kvorum.v1.Store``, on one node and through grpcio."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from kvorum import AsyncClient
from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from kvorum_server.api.backend.backends import reachable
from kvorum_server.api.store.methods import MESSAGE_BYTES
from kvorum_server.node.node import Node
from kvorum_server.node.shutdown import hand_over
from tests.kit.cluster import eventually
from tests.kit.local_node import local_node
from tests.kit.store_stub import final_status, read_changes, start_call, start_watch

LARGE_VALUE = b"x" * 200_000
SMALL_WINDOW = [
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 1 << 16),
    ("grpc.use_local_subchannel_pool", 1),
]
ALL = api.WatchRequest(prefix=b"k")


@dataclass
class Setup:
    """A node, an SDK client, and a gRPC channel that buffers little."""

    node: Node
    kv: AsyncClient
    channel: grpc.aio.Channel

    async def wait_for_attached(self, count: int) -> None:
        async def has_count() -> bool:
            return self.node.core.manager.watches == count

        await eventually(has_count, f"{count} watches are attached")


def connect(node: Node) -> grpc.aio.Channel:
    return grpc.aio.insecure_channel(reachable(node.config.listen), SMALL_WINDOW)


@contextlib.asynccontextmanager
async def serving(directory: Path, **options: Any) -> AsyncIterator[Setup]:
    async with (
        local_node(directory, **options) as node,
        AsyncClient(node.config.listen) as kv,
        connect(node) as channel,
    ):
        yield Setup(node, kv, channel)


async def test_compare_and_set_of_an_expiring_key_requires_keep_ttl(tmp_path: Path) -> None:
    async with serving(tmp_path) as setup:
        revision = (await setup.kv.put("k", "held", ttl=60)).revision
        retried = {"expected_revision": revision, "request_id": "sale"}
        for expected in ({"expected_value": b"held"}, retried, retried):
            request = api.CompareAndSetRequest(key=b"k", value=b"sold", **expected)
            with pytest.raises(grpc.aio.AioRpcError, match="set keep_ttl") as raised:
                await start_call(setup.channel, request)
            assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        request = api.CompareAndSetRequest(key=b"k", value=b"sold", expected_value=b"free")
        assert (await start_call(setup.channel, request)).current.value == b"held"
        await setup.kv.put("k", "free")
        assert (await start_call(setup.channel, request)).succeeded


async def test_compare_and_set_keeps_or_removes_the_expiry(tmp_path: Path) -> None:
    async with serving(tmp_path) as setup:
        for options, is_kept in (
            ({"keep_ttl": True}, True),
            ({"keep_ttl": False}, False),
        ):
            for field in ("expected_value", "expected_revision"):
                await setup.kv.put("k", "old", ttl=60)
                old = await setup.kv.get("k")
                expected = {field: old.value if field == "expected_value" else old.mod_revision}
                request = api.CompareAndSetRequest(key=b"k", value=b"new", **expected, **options)
                assert (await start_call(setup.channel, request)).succeeded
                new = await setup.kv.get("k")
                assert (new.value, new.lease) == (b"new", old.lease if is_kept else 0)
        create = api.CompareAndSetRequest(key=b"absent", value=b"new")
        assert (await start_call(setup.channel, create)).succeeded


async def test_range_delete_with_an_empty_start_is_rejected(tmp_path: Path) -> None:
    async with serving(tmp_path) as setup:
        await setup.kv.put("k", "")
        request = api.TxnRequest(success=[{"delete_range": {"key": b"", "range_end": b"\0"}}])
        assert await start_call(setup.channel, request).code() == grpc.StatusCode.INVALID_ARGUMENT
        assert await setup.kv.get("k")


async def test_watcher_that_does_not_read_is_detached_and_misses_nothing(tmp_path: Path) -> None:
    async with serving(tmp_path) as setup:
        slow = await start_watch(setup.channel, api.WatchRequest(prefix=b"k", previous=True))
        keys = [b"k%02d" % number for number in range(20)]
        for key in keys:
            await setup.kv.put(key, LARGE_VALUE)
        await setup.kv.delete_range(prefix="k")
        await setup.kv.put("k-last", "")
        await setup.wait_for_attached(0)
        assert setup.node._server.http2.replies.unsent_bytes < 3 * len(LARGE_VALUE)
        changes = await read_changes(slow, 41)
    assert [(change.kind, change.item.key) for change in changes] == [
        *((api.Change.PUT, key) for key in keys),
        *((api.Change.DELETE, key) for key in keys),
        (api.Change.PUT, b"k-last"),
    ]


async def test_watcher_behind_the_history_ends_with_compacted(tmp_path: Path) -> None:
    async with serving(tmp_path) as setup:
        slow = await start_watch(setup.channel, ALL)
        for _ in range(10):
            last = (await setup.kv.put("k", LARGE_VALUE)).revision
        await setup.wait_for_attached(0)
        await setup.kv.compact(last)
        assert await final_status(slow) == ("OUT_OF_RANGE", "COMPACTED")
        assert int((await slow.trailing_metadata())["kvorum-oldest-revision"]) >= last


async def test_quiet_watch_reports_progress_past_other_keys(tmp_path: Path) -> None:
    async with serving(tmp_path, watch_progress_interval_ms=50) as setup:
        watch = await start_watch(setup.channel, ALL)
        revision = (await setup.kv.put("other", "")).revision
        while (message := await watch.read()).resume[1] <= revision:
            assert not message.changes
        assert message == api.Changes(resume={1: revision + 1})


async def test_watches_max_leaves_a_share_for_another_connection(tmp_path: Path) -> None:
    async with serving(tmp_path, watches_max=10) as setup, connect(setup.node) as other:
        watches = [await start_watch(setup.channel, ALL) for _ in range(5)]
        assert await final_status(start_call(setup.channel, ALL)) == ("RESOURCE_EXHAUSTED", "BUSY")
        assert await final_status(start_call(setup.channel, api.ScanRequest())) == ("OK", None)
        admitted = await start_watch(other, ALL)
        await setup.kv.put("k", "")
        assert len(await read_changes(admitted, 1)) == 1
        for watch in watches:
            watch.cancel()
        await setup.wait_for_attached(1)
        await start_watch(setup.channel, ALL)


async def test_watches_cancelled_during_writes_are_released(tmp_path: Path) -> None:
    async with serving(tmp_path) as setup:
        watches = [await start_watch(setup.channel, ALL) for _ in range(50)]
        for watch in watches:
            watch.cancel()
            await start_call(setup.channel, api.PutRequest(key=b"k"))
        await setup.wait_for_attached(0)
        assert not setup.node.backends.streams


async def test_present_items_precede_the_first_resume_position(tmp_path: Path) -> None:
    async with serving(tmp_path) as setup:
        revision = (await setup.kv.put("k1", "old")).revision
        watch = start_call(setup.channel, api.WatchRequest(prefix=b"k", present=True))
        keys = []
        while not (message := await watch.read()).resume:
            keys += [change.item.key for change in message.changes]
        assert (keys, message) == ([b"k1"], api.Changes(resume={1: revision + 1}))


async def test_scan_of_several_partitions_equals_that_of_the_library(tmp_path: Path) -> None:
    async with serving(tmp_path, partitions=3, scan_page_keys_max=7) as setup:
        await setup.kv.put_many({b"k\xff\0%d" % number: b"\0" * number for number in range(60)})
        await setup.kv.put("ké", LARGE_VALUE, ttl=600)
        fields = [field.name for field in wire.Item.DESCRIPTOR.fields]
        for options in ({}, {"reverse": True, "limit": 50}, {"keys_only": True}):
            scan = start_call(setup.channel, api.ScanRequest(prefix=b"k", **options))
            found = [item async for message in scan for item in message.items]
            assert found == [
                wire.Item(**{name: getattr(item, name) for name in fields})
                async for item in setup.kv.scan(prefix="k", **options)
            ]
            assert len(found) == options.get("limit", 61)


async def test_scan_that_is_not_read_holds_at_most_a_page(tmp_path: Path) -> None:
    async with serving(tmp_path) as setup:
        keys = [b"k%02d" % number for number in range(40)]
        await asyncio.gather(*(setup.kv.put(key, LARGE_VALUE) for key in keys))
        scan = start_call(setup.channel, api.ScanRequest())
        messages = [await scan.read()]
        assert await final_status(start_call(setup.channel, api.ScanRequest())) == ("OK", None)
        assert 0 < setup.node._server.http2.replies.unsent_bytes < 2 << 20
        while (message := await scan.read()) is not grpc.aio.EOF:
            messages.append(message)
    assert [item.key for message in messages for item in message.items] == keys
    assert max(one.ByteSize() for one in messages) < MESSAGE_BYTES + len(LARGE_VALUE)


async def test_shutdown_ends_watches_and_finishes_a_running_scan(tmp_path: Path) -> None:
    async with serving(tmp_path, shutdown_grace_ms=60_000) as setup:
        node = setup.node
        await asyncio.gather(*(setup.kv.put(f"s{number}", LARGE_VALUE) for number in range(20)))
        watch = await start_watch(setup.channel, ALL)
        scan = start_call(setup.channel, api.ScanRequest())
        count = len((await scan.read()).items)
        stopping = asyncio.create_task(hand_over(node.core, node._server, node.backends))
        assert await final_status(watch) == ("UNAVAILABLE", "STOPPING")
        assert (await final_status(start_call(setup.channel, api.GetRequest())))[0] == "UNAVAILABLE"
        assert not stopping.done()
        while (message := await scan.read()) is not grpc.aio.EOF:
            count += len(message.items)
        assert count == 20
        await asyncio.wait_for(stopping, 10)


async def test_shutdown_does_not_wait_for_a_caller_that_never_reads(tmp_path: Path) -> None:
    async with serving(tmp_path, shutdown_grace_ms=200) as setup:
        await asyncio.gather(*(setup.kv.put(f"s{number}", LARGE_VALUE) for number in range(20)))
        scan = start_call(setup.channel, api.ScanRequest())
        await scan.read()
        setup.node.begin_stop()
        await asyncio.wait_for(asyncio.shield(setup.node._stopped), 10)
        assert (await final_status(scan))[0] == "UNAVAILABLE"


async def test_readiness_fails_as_soon_as_the_shutdown_begins(tmp_path: Path) -> None:
    async with local_node(tmp_path) as node:
        node.begin_stop()
        failures = {check.name: check.failure for check in node._health.checks()}
        assert failures["running"] == "the node is shutting down"
