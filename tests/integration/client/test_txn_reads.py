"""Reads in a txn whose results exceed one page, through the library, the CLI and gRPC."""

import json
from collections.abc import Iterator
from pathlib import Path

import grpc.aio
import pytest

from kvorum import (
    AsyncClient,
    Delete,
    Get,
    LimitExceeded,
    Operation,
    Put,
    Scan,
    ScanResult,
    UnknownOutcome,
)
from kvorum._core.results import TXN
from kvorum._kv.txn_reads import complete_reads
from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from tests.integration.support.store_calls import Caller, code_of
from tests.kit.cluster import Cluster, reusable_cluster
from tests.kit.shell import Shell

A, B = b"a" * 600_000, b"b" * 600_000
GETS = [wire.Operation(range=wire.Range(key=key)) for key in (b"a", b"b")]
DELETE_B = wire.Operation(delete=wire.Delete(key=b"b"))


@pytest.fixture(scope="module")
def single_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with reusable_cluster(tmp_path_factory.mktemp("reads"), 1) as cluster:
        yield cluster


async def test_follower_reads_see_each_write_without_log_entries(cluster):
    leader = await cluster.leader()
    options = {"follower_reads": True, "balancing": "round_robin", "namespace": "n"}
    async with AsyncClient(cluster.endpoints, **options) as kv:
        for number in range(12):
            value = b"%d" % number
            await kv.put("k", value)
            assert (await kv.get("k")).value == value
            assert [item.value async for item in kv.scan()] == [value]
        applied = await cluster.applied(leader)
        for _ in range(30):
            result = await kv.txn(when=[kv.version("k") == 12], then=[Get("k")])
            assert [(item.key, item.value) for item in result.results] == [(b"k", value)]
        assert await cluster.applied(leader) < applied + 30


async def test_oversized_get_is_rejected_without_writing(single_node: Cluster) -> None:
    async with single_node.client() as kv, Caller(single_node.nodes[0]) as store:
        await kv.put_many({"a": A, "b": B})
        with pytest.raises(LimitExceeded, match=r"kv\.transaction\(\)"):
            await kv.txn(then=[Get("a"), Get("b"), Delete("b")])
        with pytest.raises(grpc.aio.AioRpcError) as rejected:
            await store.unary(api.TxnRequest(success=[*GETS, DELETE_B]), wire.TxnResult)
        assert code_of(rejected.value) == "LIMIT_EXCEEDED"
        assert await kv.get("b") is not None


async def test_truncated_scan_with_compacted_history_reports_the_write(
    single_node: Cluster,
) -> None:
    async with single_node.client() as kv:
        await kv.put_many({"a": A, "b": B})
        scan = wire.Operation(range=wire.Range(key=b"a", range_end=b"c"))
        caller, txn = kv._caller, wire.Txn(success=[scan, DELETE_B])
        route = caller.dispatcher.route(1)
        batch = wire.CommandBatch(submissions=[wire.Submission(txn=txn)])
        response = await caller.command(route, batch, TXN, None)
        await kv.compact(response.revision)
        deadline = caller.connections.pump().loop.time() + 30
        with pytest.raises(UnknownOutcome, match=f"applied at revision {response.revision}"):
            await complete_reads(caller, route, txn, response, deadline=deadline)


async def test_count_above_page_limit_is_complete_or_marked(single_node: Cluster) -> None:
    async with single_node.client() as kv:
        await kv.put_many({f"n/{number}": "" for number in range(1200)})
        count = Scan(prefix="n/", count_only=True)

        async def counts(*operations: Operation) -> list[tuple[int, bool]]:
            results = (await kv.txn(then=operations)).results
            return [(one.count, one.more) for one in results if isinstance(one, ScanResult)]

        assert await counts(count, Put("n/x", ""), count) == [(1200, False), (1201, False)]
        assert await counts(Put("n/y", ""), count, Put("n/z", "")) == [(1000, True)]


def test_cli_txn_with_oversized_gets_prints_all_values(
    single_node: Cluster, tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    kvorum, file = Shell(single_node.endpoints, capsysbinary), tmp_path / "txn"
    for key, value in (("job/a", A), ("job/b", B), ("job/c", b"")):
        kvorum("put", key, value.decode())
    scans = "scan prefix job/ limit 2 keys-only\nscan prefix job/ limit 1 count"
    file.write_text(f"then\nget job/a\nget job/b\n{scans}\ndelete job/b\n")
    printed = json.loads(kvorum("txn", "--file", str(file), "--output", "json"))
    _, second, page, count, deleted = printed["results"]
    assert second["item"]["value"] == B.decode()
    assert (page["count"], page["next_key"]) == (2, "job/c")
    assert (count["count"], deleted["deleted"]) == (3, 1)
