"""etcd's ``Compact`` hides revisions from etcd's API, and keeps them for undo."""

import grpc
import pytest

from kvorum import Compacted
from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.dashboard.overview import cluster_overview
from tests.kit.etcd_watch import WatchClient
from tests.kit.local_etcd_api import serving


async def hide_secret(served):
    """Overwrite a secret and compact. Return the revision of the secret."""
    old = (await served.kv.put("a", "secret")).revision
    await served.kv.put("a", "new")
    await served.etcd.Compact(pb.CompactionRequest(revision=old + 1))
    assert (await served.kv.get("a", revision=old)).value == b"secret"
    return old


async def test_hidden_revision_is_compacted_only_for_etcd_clients(tmp_path):
    async with serving(tmp_path) as served:
        old, etcd = await hide_secret(served), served.etcd
        read = {"request_range": {"key": b"a", "revision": old}}
        for method, request in (
            (etcd.Range, pb.RangeRequest(key=b"a", revision=old)),
            (etcd.Range, pb.RangeRequest(key=b"a", range_end=b"b", revision=old)),
            (etcd.Txn, pb.TxnRequest(success=[read])),
            (etcd.Txn, pb.TxnRequest(success=[read, {"request_put": {"key": b"b"}}])),
            (etcd.Compact, pb.CompactionRequest(revision=old + 1)),
            (etcd.Compact, pb.CompactionRequest(revision=old, physical=True)),
        ):
            with pytest.raises(grpc.RpcError, match="required revision has been compacted"):
                await method(request)
        client = WatchClient(etcd)
        await client.create(key=b"a", start_revision=old)
        assert (await client.read()).compact_revision == old + 1
        await client.create(key=b"a", start_revision=old + 1, prev_kv=True)
        (event,) = (await client.read()).events
        assert (event.kv.value, event.HasField("prev_kv")) == (b"new", False)
        assert (await cluster_overview(served.kv))["undo_since"]


@pytest.mark.parametrize("method", ["physical", "defragment", "native"])
async def test_purge_deletes_hidden_revisions(tmp_path, method):
    async with serving(tmp_path) as served:
        old = await hide_secret(served)
        latest = (await served.kv.put("b", "")).revision
        if method == "physical":
            await served.etcd.Compact(pb.CompactionRequest(revision=latest, physical=True))
        elif method == "defragment":
            await served.etcd.Defragment(pb.DefragmentRequest())
            assert await served.kv.get("a", revision=old + 1)
        else:
            await served.kv.compact(old + 1)
            await served.kv.reclaim_space()
        with pytest.raises(Compacted):
            await served.kv.get("a", revision=old)
        rows = served.node.core.engine.scan(b"", b"\xff")
        assert not any(b"secret" in row for _, row in rows)
