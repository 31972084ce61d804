"""The metrics under etcd's names."""

from pathlib import Path

import aiohttp
import pytest
from google.protobuf import json_format
from prometheus_client.parser import text_string_to_metric_families

from kvorum_proto import etcd_pb2 as pb
from tests.kit.cluster import eventually
from tests.kit.etcd_watch import WatchClient
from tests.kit.local_etcd_api import failure, serving

MANUAL = Path(__file__).resolve().parents[4] / "docs/reference/etcd.md"


async def scrape(node):
    """Return the samples under etcd's names, keyed by name, method and code."""
    async with aiohttp.request("GET", f"http://{node.config.listen}/metrics") as response:
        families = text_string_to_metric_families(await response.text())
    return {
        " ".join(
            [one.name, *filter(None, map(one.labels.get, ("grpc_method", "grpc_code")))]
        ): one.value
        for family in families
        for one in family.samples
        if one.name.startswith(("etcd_", "grpc_"))
    }


async def until_watch_is_canceled(node):
    async def has_ended():
        return (await scrape(node)).get("grpc_server_handled_total Watch Canceled") == 1

    await eventually(has_ended, "the stream counts as canceled")


async def test_metrics_follow_the_calls_and_are_documented(tmp_path):
    async with serving(tmp_path, storage_quota_bytes=1 << 30) as served:
        put, empty = pb.PutRequest(key=b"k", value=bytes(1000)), pb.PutRequest()
        response = await served.etcd.Put(put)
        await failure(served.etcd.Put(empty))
        await served.kv.put("other", "api")
        found = await scrape(served.node)
        expected = {
            "etcd_server_has_leader": 1,
            "etcd_server_is_leader": 1,
            "etcd_server_leader_changes_seen_total": 1,
            "etcd_server_quota_backend_bytes": 1 << 30,
            "etcd_network_client_grpc_received_bytes_total": put.ByteSize(),
            "etcd_network_client_grpc_sent_bytes_total": response.ByteSize(),
            "grpc_server_started_total Put": 2,
            "grpc_server_handled_total Put OK": 1,
            "grpc_server_handled_total Put InvalidArgument": 1,
        }
        assert {name: found[name] for name in expected} == expected

        async def sizes_match():  # an entry of the node itself can change the size in between
            size = (await scrape(served.node))["etcd_mvcc_db_total_size_in_bytes"]
            return size == (await served.etcd.Status(pb.StatusRequest())).dbSizeInUse

        await eventually(sizes_match, "the metric equals the size in the status")
        assert found["etcd_disk_wal_fsync_duration_seconds_count"] > 0
        names = {name.split()[0] for name in found if not name.endswith(("_sum", "_count"))}
        manual = MANUAL.read_text()
        assert [name for name in names if f"`{name.removesuffix('_bucket')}`" not in manual] == []

        watch = WatchClient(served.etcd)
        await watch.create(key=b"k")
        watch.call.cancel()
        await until_watch_is_canceled(served.node)


async def test_json_calls_count_like_grpc_calls(tmp_path):
    async with (
        serving(tmp_path) as served,
        aiohttp.ClientSession(f"http://{served.node.config.listen}") as http,
    ):
        response = await (await http.post("/v3/kv/put", json={"key": "aw=="})).text()
        await http.post("/v3/kv/put", json={})
        await http.post("/v3/kv/put", json={}, headers={"Origin": "http://other.test"})
        sent = json_format.Parse(response, pb.PutResponse())
        expected = {
            "etcd_network_client_grpc_received_bytes_total": pb.PutRequest(key=b"k").ByteSize(),
            "etcd_network_client_grpc_sent_bytes_total": sent.ByteSize(),
            "grpc_server_started_total Put": 3,
            "grpc_server_handled_total Put OK": 1,
            "grpc_server_handled_total Put InvalidArgument": 1,
            "grpc_server_handled_total Put PermissionDenied": 1,
        }
        found = await scrape(served.node)
        assert {name: found.get(name) for name in expected} == expected
        (await http.post("/v3/watch", json={"create_request": {"key": "aw=="}})).close()
        await until_watch_is_canceled(served.node)


@pytest.mark.parametrize("partitions", [1, 2])
async def test_metrics_without_a_meaning_are_absent(tmp_path, partitions):
    async with serving(tmp_path, partitions=partitions) as served:
        found = await scrape(served.node)
        assert "etcd_server_quota_backend_bytes" not in found
        assert bool(found) == (partitions == 1), "several partitions require --etcd-tag"
