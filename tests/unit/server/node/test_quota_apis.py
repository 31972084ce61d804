"""An exceeded storage quota on a real node, as each API reports it."""

import asyncio
import io
import random
from collections.abc import Awaitable, Callable
from pathlib import Path

import aiohttp
import grpc.aio
import pytest

from kvorum import KvorumError
from kvorum_proto import etcd_pb2 as pb
from kvorum_proto import store_pb2
from kvorum_proto.command_pb2 import DISK_FULL
from kvorum_server.api.backend.statuses import NO_SPACE
from kvorum_server.config.options import KIB, MIB
from tests.kit.cluster import eventually
from tests.kit.local_etcd_api import LocalEtcdApi, failure, serving

pytestmark = pytest.mark.slow

QUOTA_BYTES = 512 * KIB
LARGE = random.Random(1).randbytes(MIB)


async def wait_for_quota(served: LocalEtcdApi, *, exceeded: bool) -> None:
    async def has_changed() -> bool:
        status = await served.kv.status(served.node.config.listen)
        return status.storage_quota_exceeded == exceeded

    await eventually(has_changed, f"storage_quota_exceeded is {exceeded}")


async def rejected_with(put: Callable[[], Awaitable[str]], *parts: str) -> None:
    """Call `put` repeatedly until it returns an error text that contains all `parts`."""

    # One attempt is not enough: the client retries a rejected put until its deadline, and may then
    # report a timeout instead of the rejection.
    async def is_rejected() -> bool:
        error = await put()
        return all(part in error for part in parts)

    await eventually(is_rejected, f"a put fails with {parts}")


async def test_every_api_reports_the_quota_and_the_node_stays_ready(tmp_path: Path) -> None:
    async with (
        serving(tmp_path, storage_quota_bytes=QUOTA_BYTES) as served,
        grpc.aio.insecure_channel(served.node.config.listen) as channel,
        aiohttp.ClientSession(f"http://{served.node.config.listen}") as http,
    ):
        kv, etcd = served.kv, served.etcd
        await kv.put("large", LARGE)
        await wait_for_quota(served, exceeded=True)

        async def with_library() -> str:
            with pytest.raises(KvorumError) as raised:
                await kv.put("k", "v", timeout=1)
            return repr(raised.value)

        async def with_etcd() -> str:
            return str(await failure(etcd.Put(pb.PutRequest(key=b"k"), timeout=2)))

        async def with_grpc() -> str:
            put = channel.unary_unary("/kvorum.v1.Store/Put")
            request = store_pb2.PutRequest(key=b"k").SerializeToString()
            return str(await failure(put(request, timeout=2)))

        async def with_http() -> str:
            response = await http.put("/v1/kv/k", data=b"v")
            return f"status {response.status}: {await response.text()}"

        async def is_ready() -> bool:
            return (await http.get("/readyz")).status == 200

        await asyncio.gather(
            rejected_with(with_library, "DiskFull", "storage quota exceeded", "kvorum compact"),
            rejected_with(with_etcd, NO_SPACE.status.name, NO_SPACE.message),
            rejected_with(with_grpc, "RESOURCE_EXHAUSTED", "storage quota exceeded"),
            rejected_with(with_http, "status 507", "storage quota exceeded"),
            eventually(is_ready, "the node is ready"),
        )
        assert ((await kv.get("large")).value, await kv.get("k")) == (LARGE, None)
        assert [one.alarm for one in (await etcd.Alarm(pb.AlarmRequest())).alarms] == [pb.NOSPACE]
        status = await etcd.Status(pb.StatusRequest())
        assert status.dbSizeInUse > status.dbSizeQuota == QUOTA_BYTES
        assert status.errors[0].startswith("storage quota exceeded")
        metrics = await (await http.get("/metrics")).text()
        assert "kvorum_storage_quota_exceeded 1.0" in metrics
        assert f"kvorum_storage_quota_bytes {QUOTA_BYTES}.0" in metrics


async def test_node_does_not_retry_a_put_over_the_quota(tmp_path: Path) -> None:
    async with (
        serving(tmp_path, storage_quota_bytes=QUOTA_BYTES) as served,
        aiohttp.ClientSession(f"http://{served.node.config.listen}") as http,
    ):
        await served.kv.put("large", LARGE)
        await wait_for_quota(served, exceeded=True)
        assert (await failure(served.etcd.Put(pb.PutRequest(key=b"k"))))[1] == NO_SPACE.message
        assert (await http.put("/v1/kv/k", data=b"v")).status == 507
        # Each put is tried at the local replica, and then forwarded to the leader once.
        assert 2 <= served.node._instruments.refusals[DISK_FULL] <= 4


async def test_writes_resume_after_a_compaction_without_reclaim(tmp_path: Path) -> None:
    async with serving(tmp_path, storage_quota_bytes=QUOTA_BYTES) as served:
        kv = served.kv
        await kv.put("large", LARGE)
        await wait_for_quota(served, exceeded=True)
        await kv.delete("large")
        await kv.compact(await kv.current_revision())
        await wait_for_quota(served, exceeded=False)
        await kv.put("k", "v")
        assert not (await served.etcd.Alarm(pb.AlarmRequest())).alarms


async def test_backups_and_deleting_transactions_work_across_partitions(tmp_path: Path) -> None:
    async with serving(tmp_path, storage_quota_bytes=QUOTA_BYTES, partitions=2) as served:
        kv = served.kv
        keys = {(await kv.partition_of(key)).group: key for key in "abcdefghijklmnop"}.values()
        assert len(keys) == 2
        for key in keys:
            await kv.put(key, "v")
        await kv.put("large", LARGE)
        await wait_for_quota(served, exceeded=True)
        await kv.backup(io.BytesIO())
        async with kv.transaction() as txn:
            for key in keys:
                txn.delete(key)
        assert [await kv.get(key) for key in keys] == [None, None]
