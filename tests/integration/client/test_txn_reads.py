"""Reads in a txn whose results exceed one page, through the library, the CLI and gRPC."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import grpc.aio
import pytest

from kvorum import (
    AsyncClient,
    Delete,
    DeleteRange,
    Get,
    Item,
    LimitExceeded,
    Operation,
    Put,
    Scan,
    ScanResult,
    Txn,
    TxnResult,
    UnknownOutcome,
)
from kvorum._core.results import TXN
from kvorum._kv.txn_reads import complete_reads
from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from tests.integration.support.released import wait_for_level
from tests.integration.support.store_calls import Caller, code_of
from tests.kit.cluster import Cluster, reusable_cluster
from tests.kit.shell import Shell

A, B = b"a" * 600_000, b"b" * 600_000
GETS = [wire.Operation(range=wire.Range(key=key)) for key in (b"a", b"b")]
DELETE_B = wire.Operation(delete=wire.Delete(key=b"b"))


def single_node(factory: pytest.TempPathFactory, level: int) -> Iterator[Cluster]:
    options = ("--initial-level", str(level))
    with reusable_cluster(factory.mktemp("reads"), 1, options=options) as cluster:
        # Below level 5, a new cluster serves requests before it has reached its level.
        asyncio.run(wait_for_level(cluster, level))
        yield cluster


@pytest.fixture(scope="module")
def level_4(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    yield from single_node(tmp_path_factory, 4)


@pytest.fixture(scope="module")
def level_5(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    yield from single_node(tmp_path_factory, 5)


def values(result: TxnResult) -> list[bytes]:
    return [one.value for one in result.results if isinstance(one, Item)]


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


async def test_oversized_get_at_level_5_is_rejected_without_writing(level_5: Cluster) -> None:
    async with level_5.client() as kv, Caller(level_5.nodes[0]) as store:
        await kv.put_many({"a": A, "b": B})
        with pytest.raises(LimitExceeded, match=r"kv\.transaction\(\)"):
            await kv.txn(then=[Get("a"), Get("b"), Delete("b")])
        with pytest.raises(grpc.aio.AioRpcError) as rejected:
            await store.unary(api.TxnRequest(success=[*GETS, DELETE_B]), wire.TxnResult)
        assert code_of(rejected.value) == "LIMIT_EXCEEDED"
        assert await kv.get("b") is not None


@pytest.mark.parametrize("namespace", [None, "team"])
@pytest.mark.parametrize(
    ("operations", "expected"),
    [
        ([Get("a"), Get("b"), Get("absent")], [A, B]),
        ([Get("a"), Get("b"), Delete("a"), Delete("b")], [A, B]),
        ([Put("c", "1"), Get("a"), Get("b"), DeleteRange(prefix="b")], [A, B]),
        ([Get("a"), Get("b"), Put("b", A), Get("b")], [A, B, A]),
        ([Get("a"), Txn(then=[Put("b", A)]), Get("b")], [A, A]),
    ],
    ids=["read-only", "delete", "write-before", "overwrite", "nested"],
)
async def test_oversized_get_at_level_4_returns_the_value_the_txn_saw(
    level_4: Cluster, namespace: str | None, operations: list[Operation], expected: list[bytes]
) -> None:
    async with AsyncClient(level_4.endpoints, namespace=namespace, timeout=30) as kv:
        await kv.put_many({"a": A, "b": B})
        assert values(await kv.txn(then=operations)) == expected


async def test_store_txn_at_level_4_returns_the_value_also_on_retry(level_4: Cluster) -> None:
    async with level_4.client() as kv, Caller(level_4.nodes[0]) as store:
        await kv.put_many({"a": A, "b": B})
        request = api.TxnRequest(success=[*GETS, DELETE_B], request_id="get and delete")
        for _ in range(2):
            page = (await store.unary(request, wire.TxnResult)).results[1].range
            assert ([item.value for item in page.items], page.next_key) == ([B], b"")
        with pytest.raises(grpc.aio.AioRpcError) as rejected:
            await store.unary(api.TxnRequest(success=[GETS[0]] * 8), wire.TxnResult)
        assert code_of(rejected.value) == "LIMIT_EXCEEDED"


async def test_truncated_get_with_compacted_history_reports_the_write(level_4: Cluster) -> None:
    async with level_4.client() as kv:
        await kv.put_many({"a": A, "b": B})
        caller, txn = kv._caller, wire.Txn(success=[*GETS, DELETE_B])
        route = caller.dispatcher.route(1)
        batch = wire.CommandBatch(submissions=[wire.Submission(txn=txn)])
        response = await caller.command(route, batch, TXN, None)
        await kv.compact(response.revision)
        deadline = caller.connections.pump().loop.time() + 30
        with pytest.raises(UnknownOutcome, match=f"applied at revision {response.revision}"):
            await complete_reads(caller, route, txn, response, deadline=deadline)


async def test_truncated_get_between_two_writes_of_its_key_raises(level_4: Cluster) -> None:
    # Only a leader of release 0.2.0 admits this txn, so its response is written out here.
    put = wire.Operation(txn=wire.Txn(success=[wire.Operation(put=wire.Put(key=b"b"))]))
    txn = wire.Txn(success=[put, GETS[1], wire.Operation(txn=wire.Txn(success=[DELETE_B]))])
    response = wire.TxnResult(revision=3, succeeded=True)
    response.results.add().txn.succeeded = True
    response.results[0].txn.results.add().put.revision = 3
    response.results.add().range.next_key = b"b"
    response.results.add().txn.succeeded = True
    response.results[2].txn.results.add().delete.deleted = True
    async with level_4.client() as kv:
        route = kv._caller.dispatcher.route(1)
        with pytest.raises(UnknownOutcome, match="cannot be fetched afterwards"):
            await complete_reads(kv._caller, route, txn, response, deadline=0)


async def test_count_above_page_limit_is_complete_or_marked(level_5: Cluster) -> None:
    async with level_5.client() as kv:
        await kv.put_many({f"n/{number}": "" for number in range(1200)})
        count = Scan(prefix="n/", count_only=True)

        async def counts(*operations: Operation) -> list[tuple[int, bool]]:
            results = (await kv.txn(then=operations)).results
            return [(one.count, one.more) for one in results if isinstance(one, ScanResult)]

        assert await counts(count, Put("n/x", ""), count) == [(1200, False), (1201, False)]
        assert await counts(Put("n/y", ""), count, Put("n/z", "")) == [(1000, True)]


def test_cli_txn_with_oversized_gets_prints_all_values(
    level_5: Cluster, tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    kvorum, file = Shell(level_5.endpoints, capsysbinary), tmp_path / "txn"
    for key, value in (("job/a", A), ("job/b", B), ("job/c", b"")):
        kvorum("put", key, value.decode())
    scans = "scan prefix job/ limit 2 keys-only\nscan prefix job/ limit 1 count"
    file.write_text(f"then\nget job/a\nget job/b\n{scans}\ndelete job/b\n")
    printed = json.loads(kvorum("txn", "--file", str(file), "--output", "json"))
    _, second, page, count, deleted = printed["results"]
    assert second["item"]["value"] == B.decode()
    assert (page["count"], page["next_key"]) == (2, "job/c")
    assert (count["count"], deleted["deleted"]) == (3, 1)
