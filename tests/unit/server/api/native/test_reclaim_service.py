"""Reclaiming disk space on one node, through the client library and etcd's API."""

import asyncio
import random
from pathlib import Path

import pytest

from kvorum import AsyncClient, Unavailable
from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.native.reclaim_service import ReclaimService
from kvorum_server.config.options import KIB, MIB
from kvorum_server.multigroup.reclaim import NO_SPACE
from kvorum_server.storage.rows import Table, table_end, table_prefix
from tests.kit.local_etcd_api import LocalEtcdApi, failure, serving

pytestmark = pytest.mark.slow


async def write_and_delete(kv: AsyncClient) -> int:
    """Write 2 MiB to disk, delete all of it except the key "kept", and return the revision."""
    randomness = random.Random(1)
    for number in range(32):
        await kv.put(f"old/{number}", randomness.randbytes(64 * KIB))
    await kv.reclaim_space()
    await kv.delete_range(prefix="old/")
    return (await kv.put("kept", "value")).revision


def file_bytes(served: LocalEtcdApi) -> int:
    return served.node.core.engine.data_size().file_bytes


async def test_compact_with_reclaim_returns_the_space_before_it_returns(tmp_path: Path) -> None:
    async with serving(tmp_path, compaction_slice_rows=1) as served:
        revision = await write_and_delete(served.kv)
        await served.kv.reclaim_space()
        assert file_bytes(served) > 2 * MIB, "history that is not compacted is kept"
        assert await served.kv.compact(revision, reclaim=True) == revision
        assert file_bytes(served) < 64 * KIB
        assert (await served.kv.get("kept")).value == b"value"


async def test_concurrent_requests_all_report_the_returned_space(tmp_path: Path) -> None:
    async with serving(tmp_path) as served:
        await served.kv.compact(await write_and_delete(served.kv))
        answers = await asyncio.gather(*(served.kv.reclaim_space() for _ in range(5)))
        assert [(node.name, node.error) for (node,) in answers] == [("n1", "")] * 5
        assert file_bytes(served) < 64 * KIB


async def test_physical_compaction_deletes_rows_and_defragment_shrinks_files(
    tmp_path: Path,
) -> None:
    async with serving(tmp_path, compaction_slice_rows=1) as served:
        revision, core = await write_and_delete(served.kv), served.node.core
        await served.etcd.Compact(pb.CompactionRequest(revision=revision, physical=True))
        space = core.manager.replicas[1].space
        rows = core.engine.scan(table_prefix(space, Table.EVENT), table_end(space, Table.EVENT))
        assert len(list(rows)) == 1
        await served.etcd.Defragment(pb.DefragmentRequest())
        assert (await served.etcd.Status(pb.StatusRequest())).dbSize < MIB


async def test_full_disk_is_reported_and_the_compaction_stands(tmp_path: Path) -> None:
    async with serving(tmp_path) as served:
        revision = await write_and_delete(served.kv)
        served.node._rewrite_files = lambda: served.node.core.engine.compact(lambda: 0)
        with pytest.raises(Unavailable, match=r"was compacted.*n1: the disk has too little free"):
            await served.kv.compact(revision, reclaim=True)
        status, message = await failure(served.etcd.Defragment(pb.DefragmentRequest()))
        assert (status, message) == ("RESOURCE_EXHAUSTED", f"kvorum: {NO_SPACE}")
        assert served.node.core.manager.replicas[1].machine.status().compacted_revision == revision


async def test_cancelled_request_does_not_disturb_the_next_one(tmp_path: Path) -> None:
    async with serving(tmp_path) as served:
        service = ReclaimService(served.node.core)
        cancelled = asyncio.ensure_future(service.reclaim({}))
        await asyncio.sleep(0)
        cancelled.cancel()
        assert await service.reclaim({}) == ""
        await served.kv.put("k", "v")
