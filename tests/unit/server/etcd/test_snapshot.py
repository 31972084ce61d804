"""Flow control of etcd's ``Snapshot`` call. tests/etcd saves and restores snapshots."""

from kvorum_server.etcd.snapshot import BLOB_BYTES
from kvorum_server.transport.status import Status
from tests.kit.cluster import eventually
from tests.kit.http2 import WINDOW_MAX, connected
from tests.kit.local_etcd_api import serving


async def test_client_that_stops_reading_gets_a_bounded_part_and_an_error(tmp_path):
    async with (
        serving(tmp_path, snapshot_timeout_ticks=40) as served,
        connected(served.node.config.listen, window=0) as client,
    ):
        for number in range(24):
            await served.kv.put(str(number), bytes(1 << 20))
        snapshot = client.call("/etcdserverpb.Maintenance/Snapshot", b"")
        await client.wait_until(lambda: snapshot.header_blocks)

        async def has_ended():
            return not served.node.gateway.streams

        await eventually(has_ended, "the node has ended the call")
        client.set_window(WINDOW_MAX)
        await client.wait_for_all()
        assert snapshot.status == Status.RESOURCE_EXHAUSTED.value
        assert BLOB_BYTES < len(snapshot.body) < 12 << 20
