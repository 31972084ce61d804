"""Flow control of etcd's ``Snapshot`` call. tests/etcd saves and restores snapshots."""

import asyncio
import io

import pytest

from kvorum._cluster.backup import stream_backup
from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.etcd.snapshot import BLOB_BYTES
from kvorum_server.transport.status import Status
from tests.kit.cluster import eventually
from tests.kit.http2 import WINDOW_MAX, connected
from tests.kit.local_etcd_api import serving


async def test_client_that_stops_reading_gets_a_bounded_part_and_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr("kvorum_server.api.etcd.snapshot.UNREAD_SECONDS_MAX", 1)
    async with (
        serving(tmp_path) as served,
        connected(served.node.config.listen, window=0) as client,
    ):
        for number in range(24):
            await served.kv.put(str(number), bytes(1 << 20))
        snapshot = client.call("/etcdserverpb.Maintenance/Snapshot", b"")
        await client.wait_until(lambda: snapshot.header_blocks)

        async def has_ended():
            return not served.node.backends.streams

        await eventually(has_ended, "the node has ended the call")
        client.set_window(WINDOW_MAX)
        await client.wait_for_all()
        assert snapshot.status == Status.RESOURCE_EXHAUSTED.value
        assert BLOB_BYTES < len(snapshot.body) < 12 << 20


@pytest.fixture
def short_timeouts(monkeypatch):
    """Shorten the timeouts that must not apply to a backup, and return the node's options."""
    monkeypatch.setattr("kvorum_server.transport.framed_calls.SLOW_READER_MS_MAX", 500)
    monkeypatch.setattr("kvorum_proto.wire.stream.LEAVE_SECONDS_MAX", 0)
    return {"snapshot_timeout_ticks": 10}


async def test_client_that_pauses_gets_the_whole_snapshot(tmp_path, short_timeouts):
    async with (
        serving(tmp_path, **short_timeouts) as served,
        connected(served.node.config.listen, window=0) as client,
    ):
        for number in range(32):
            await served.kv.put(str(number), bytes(1 << 20))
        snapshot = client.call("/etcdserverpb.Maintenance/Snapshot", b"")
        await client.wait_until(lambda: snapshot.header_blocks)
        await asyncio.sleep(2)
        client.set_window(WINDOW_MAX)
        await client.wait_for_all()
        assert snapshot.status == Status.OK.value
        assert len(snapshot.body) > 32 << 20


async def test_slow_backup_includes_the_partitions_that_it_reads_last(tmp_path, short_timeouts):
    async with serving(tmp_path, partitions=2, **short_timeouts) as served:
        for number in range(48):
            await served.kv.put(str(number), bytes(1 << 20))
        file = io.BytesIO()
        await stream_backup(served.kv._caller, file, lambda: asyncio.sleep(0.04))
        assert file.tell() > 48 << 20


async def test_status_and_snapshot_report_the_storage_version(tmp_path):
    async with serving(tmp_path) as served:
        assert (await served.etcd.Status(pb.StatusRequest())).storageVersion == "3.6.0"
        responses = served.etcd.Snapshot(pb.SnapshotRequest())
        assert {response.version async for response in responses} == {"3.6.0"}
