"""The same ``kvorum.v1.Store`` calls through three gRPC implementations, on every kind of node."""

import asyncio
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from google.protobuf.message import Message

from kvorum import Client
from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from tests.integration.support.grpc_clients import GrpcClient, Outcome, grpc_client
from tests.kit.cluster import Cluster, NodeProcess, eventually

pytestmark = pytest.mark.slow

VALUE_BYTES_MAX = 1536 << 10


@pytest.fixture(scope="module", params=["grpcio", "grpcurl", "grpc-js"])
def client(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[GrpcClient]:
    with grpc_client(request.param, tmp_path_factory.mktemp("client")) as client:
        yield client


@dataclass
class Store:
    """The service of one node, as one client sees it."""

    client: GrpcClient
    cluster: Cluster
    node: NodeProcess

    def call(self, request: Message, **options: Any) -> Outcome:
        return self.client.call(self.node.address, request, **options)

    def result(self, request: Message, **options: Any) -> Any:
        outcome = self.call(request, **options)
        assert outcome.status == "OK", outcome
        (message,) = outcome.messages
        return message

    def error(self, request: Message) -> tuple[str, str]:
        outcome = self.call(request)
        assert outcome.details
        return outcome.status, outcome.trailers["kvorum-error"]


@pytest.fixture(params=["leader", "follower"])
def store(request: pytest.FixtureRequest, client: GrpcClient, cluster: Cluster) -> Store:
    leader = asyncio.run(cluster.leader())
    follower = next(node for node in cluster.nodes if node is not leader)
    return Store(client, cluster, leader if request.param == "leader" else follower)


def test_key_methods_return_their_results(store: Store) -> None:
    key = bytes(range(1, 256))
    revision = store.result(api.PutRequest(key=key, value=b"1")).revision
    item = store.result(api.GetRequest(key=key)).item
    assert (item.key, item.value, item.mod_revision) == (key, b"1", revision)
    increment = api.IncrementRequest(key=key, by=-5, request_id=f"increment {revision}")
    assert [store.result(increment).value for _ in range(2)] == [-4, -4]
    swap = api.CompareAndSetRequest(key=key, value=b"new", expected_value=b"1")
    rejected = store.result(swap)
    assert (rejected.succeeded, rejected.current.value) == (False, b"-4")
    swap.expected_revision = rejected.current.mod_revision
    assert store.result(swap).succeeded
    txn = api.TxnRequest(
        compares=[wire.Compare(key=key, value=b"new")],
        success=[wire.Operation(put=wire.Put(key=b"other", value=b"2"))],
    )
    assert store.result(txn).succeeded
    assert [one.value for one in store.result(api.ScanRequest()).items] == [b"new", b"2"]
    assert store.result(api.GetRequest(key=key, revision=revision)).item.value == b"1"
    assert store.result(api.DeleteRequest(key=key, previous=True)).previous.value == b"new"
    assert not store.result(api.GetRequest(key=key)).HasField("item")
    empty = store.call(api.ScanRequest(prefix=b"none"))
    assert (empty.status, empty.messages) == ("OK", [])


def test_lease_methods_return_their_results(store: Store) -> None:
    lease = store.result(api.LeaseGrantRequest(ttl_ms=60_000)).lease
    store.result(api.PutRequest(key=b"leased", lease=lease))
    assert store.result(api.LeaseKeepAliveRequest(lease=lease)).ttl_ms == 60_000
    assert store.result(api.LeaseInfoRequest(lease=lease)).keys == 1
    exists = api.LeaseGrantRequest(ttl_ms=1000, lease=lease)
    assert store.error(exists) == ("ALREADY_EXISTS", "LEASE_EXISTS")
    assert store.result(api.LeaseRevokeRequest(lease=lease)).deleted == 1
    assert store.error(api.LeaseInfoRequest(lease=lease)) == ("NOT_FOUND", "LEASE_NOT_FOUND")


def test_errors_have_a_status_and_trailers(store: Store) -> None:
    old = store.result(api.PutRequest(key=b"k", value=b"old")).revision
    store.result(api.PutRequest(key=b"k", value=b"text"))
    newest = store.result(api.PutRequest(key=b"n", value=b"1")).revision
    with Client(store.cluster.endpoints) as kv:
        kv.compact(newest)
    # A follower that has not applied the compaction yet can still serve the watch.
    asyncio.run(store.cluster.caught_up())
    for request, error in (
        (api.PutRequest(), ("INVALID_ARGUMENT", "INVALID_REQUEST")),
        (api.PutRequest(key=b"k", lease=5), ("NOT_FOUND", "LEASE_NOT_FOUND")),
        (api.IncrementRequest(key=b"k"), ("FAILED_PRECONDITION", "NOT_AN_INTEGER")),
        (api.IncrementRequest(key=b"n", maximum=1), ("OUT_OF_RANGE", "OUT_OF_BOUNDS")),
        (api.GetRequest(key=b"k", revision=1 << 50), ("OUT_OF_RANGE", "FUTURE_REVISION")),
        (api.ScanRequest(prefix=b"a", start=b"b"), ("INVALID_ARGUMENT", "INVALID_REQUEST")),
    ):
        assert store.error(request) == error
    # The error of the watch follows a response; the others are the only response.
    for outdated in (
        api.GetRequest(key=b"k", revision=old),
        api.ScanRequest(revision=old),
        api.WatchRequest(key=b"k", from_revision=old),
    ):
        outcome = store.call(outdated)
        assert (outcome.status, outcome.trailers["kvorum-error"]) == ("OUT_OF_RANGE", "COMPACTED")
        assert int(outcome.trailers["kvorum-oldest-revision"]) >= newest


def test_error_message_keeps_percent_signs(store: Store) -> None:
    assert "100% of %41" in store.call(api.PutRequest(key=b"\0 100% of %41")).details


@pytest.mark.rotated(after=2)
def test_large_messages_pass_in_both_directions(store: Store) -> None:
    values = [random.Random(seed).randbytes(VALUE_BYTES_MAX) for seed in range(5)]
    for number, value in enumerate(values):
        store.result(api.PutRequest(key=b"%d" % number, value=value))
    assert store.result(api.GetRequest(key=b"0")).item.value == values[0]
    scan = store.call(api.ScanRequest())
    assert scan.status == "OK"
    assert [item.value for message in scan.messages for item in message.items] == values
    for size in (VALUE_BYTES_MAX + 1, 12 << 20):
        too_large = api.PutRequest(key=b"k", value=bytes(size))
        assert store.error(too_large) == ("INVALID_ARGUMENT", "LIMIT_EXCEEDED")


@pytest.mark.parametrize("client", ["grpcio", "grpc-js"], indirect=True)
def test_compressed_requests_are_accepted(store: Store) -> None:
    for value in (b"", b"compressible " * 80_000):
        store.result(api.PutRequest(key=b"k", value=value), gzip=True)
        assert store.result(api.GetRequest(key=b"k"), gzip=True).item.value == value


def test_cancelled_watch_is_released(store: Store) -> None:
    revision = store.result(api.PutRequest(key=b"k", value=b"v")).revision
    watch = store.call(api.WatchRequest(key=b"k", from_revision=revision), cancel_after=2)
    started, changed = watch.messages
    assert (watch.status, started) == ("CANCELLED", api.Changes(resume={1: revision}))
    assert [(one.kind, one.item.value) for one in changed.changes] == [(api.Change.PUT, b"v")]

    async def is_released() -> bool:
        status = await store.cluster.status(store.node)
        return status is not None and not status.watches

    asyncio.run(eventually(is_released, "the node has no watch"))
    assert store.result(api.GetRequest(key=b"k")).item.value == b"v"
