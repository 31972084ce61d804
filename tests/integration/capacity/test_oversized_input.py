"""Every gRPC method and HTTP route rejects oversized input with little CPU time and memory."""

import asyncio
import contextlib
import gzip
import http.client
import json
import os
import zlib
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from kvorum_proto import cluster_pb2
from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto import kv_pb2 as kv
from kvorum_proto import store_pb2 as store
from kvorum_server.api.http.bodies import UNSUPPORTED_ENCODINGS
from tests.integration.support.node_resources import memory_mib
from tests.integration.support.secure_node import logged_in
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS
from tests.kit.guarded import PASSWORD, GuardedCluster
from tests.kit.http2 import connected
from tests.kit.local_etcd_api import failure
from tests.kit.local_node import local_node

MIB = 1 << 20
CPU_SECONDS_MAX = 0.5
GROWTH_MIB_MAX = 150
GZIP = {"Content-Encoding": "gzip", "Content-Type": "application/json"}
HELLO = kv.ClientHello(wire_version=1)
PUT = wire.Operation(put=wire.Put(key=b"k"))


class Target:
    """A node with auth enabled, and an administrator's requests to it."""

    def __init__(self, cluster: GuardedCluster, channel: grpc.Channel) -> None:
        self.cluster, self.node, self.channel, self.token = cluster, cluster.nodes[0], channel, ""
        login = json.dumps({"name": "root", "password": PASSWORD}).encode()
        self.token = json.loads(self.http("POST", "/v3/auth/authenticate", login)[1])["token"]

    def http(self, method, path, body=None, headers=()) -> tuple[int, bytes]:
        connection = http.client.HTTPSConnection(
            self.node.address, timeout=WAIT_TIMEOUT_SECONDS, context=self.cluster.tls.client()
        )
        with contextlib.closing(connection):
            headers = {"Authorization": f"Bearer {self.token}", **dict(headers)}
            connection.request(method, path, body, headers)
            with connection.getresponse() as response:
                return response.status, response.read()

    def grpc(self, path: str, request: bytes) -> str:
        """Return the error or the first response of a call."""
        call = self.channel.unary_stream(path)(
            request, metadata=[("token", self.token)], timeout=WAIT_TIMEOUT_SECONDS
        )
        try:
            return repr(next(call)[:500])
        except grpc.RpcError:
            return f"{call.code().name}: {call.details()}"
        finally:
            call.cancel()

    def _cpu_seconds(self) -> float:
        stat = Path(f"/proc/{self.node.pid}/task/{self.node.pid}/stat").read_text()
        return sum(map(int, stat.rpartition(")")[2].split()[11:13])) / os.sysconf("SC_CLK_TCK")

    @contextlib.contextmanager
    def bounded(self, case: object) -> Iterator[None]:
        """Check the CPU time and the peak memory that the node uses for the block."""
        seconds, mib = self._cpu_seconds(), memory_mib(self.node, "VmHWM")
        yield
        assert self.http("GET", "/livez")[0] == 200
        assert self._cpu_seconds() - seconds < CPU_SECONDS_MAX, case
        assert memory_mib(self.node, "VmHWM") - mib < GROWTH_MIB_MAX, case


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    options = ["--dashboard-editing", "on"]
    cluster = GuardedCluster(tmp_path_factory.mktemp("target"), 1, options=options)
    cluster.start()
    try:
        asyncio.run(cluster.ready())
        credentials = grpc.ssl_channel_credentials(Path(cluster.ca).read_bytes())
        with grpc.secure_channel(cluster.endpoints, credentials) as channel:
            yield Target(cluster, channel)
    finally:
        cluster.end()


async def test_every_grpc_method_rejects_a_large_message(target: Target, tmp_path: Path) -> None:
    async with local_node(tmp_path) as node:
        paths = [path.decode() for path in node._server.http2.methods]
    assert "/kvorum.v1.Store/Txn" in paths
    # Empty fields 2 and 3 are the operations of a txn, and the batches or watches of a frame.
    fields = b"\x12\x00\x1a\x00" * (MIB // 4)
    reasons = ("too large", "the limit is", "_bytes_max", "at most", "UNIMPLEMENTED")
    for path in paths:
        with target.bounded(path):
            outcome = target.grpc(path, fields * (9 if path.startswith("/kvorum.v1.KV") else 3))
        expected = ("UNAUTHENTICATED",) if "Peer" in path else reasons
        assert any(reason in outcome for reason in expected), (path, outcome)


async def test_every_http_route_bounds_a_compressed_body(target: Target, tmp_path: Path) -> None:
    async with local_node(tmp_path) as node:
        routes = node._server._http._runners[0].app.router.routes()
        calls = [(one.method.replace("*", "PUT"), one.resource.canonical) for one in routes]
    assert ("POST", "/login") in calls
    compressor = zlib.compressobj(wbits=31)
    first, block = (
        compressor.compress(b" " * MIB) + compressor.flush(zlib.Z_FULL_FLUSH) for _ in range(2)
    )
    for method, path in [*calls, ("GET", "/missing")]:
        if method == "HEAD" or path.startswith("/v3beta/"):  # aliases of other routes
            continue
        query = "?key_base64=aw==&revision=0" if path == "/api/key" else ""
        with target.bounded((method, path)):
            status, body = target.http(method, path + query, first + block * 200, GZIP)
        if path.startswith("/v3/"):
            assert (status, b"request is too large" in body) == (400, True), path
        elif method in ("PUT", "POST") and path != "/logout":
            assert status in (400, 405), path


def repeated(message, count: int):
    """Return `message` with `count` times the entries in its lists."""
    return type(message).FromString(message.SerializeToString() * count)


def nested_etcd_txn() -> etcd.TxnRequest:
    operation = etcd.RequestOp(request_range=etcd.RangeRequest(key=b"k"))
    for _ in range(4):
        operation = etcd.RequestOp(request_txn=etcd.TxnRequest(success=[operation] * 21))
    return operation.request_txn


def command(group: int = 1, **fields) -> kv.ClientFrame:
    batch = wire.CommandBatch(submissions=[wire.Submission(**fields)]).SerializeToString()
    proposal = kv.Proposal(group=group, ids=[1], commands=batch)
    return kv.ClientFrame(hello=HELLO, proposals=[proposal])


def queries(count: int = 1, batches: int = 1, **fields) -> kv.ClientFrame:
    inquiry = repeated(kv.Inquiry(group=1, ids=[1], queries=[wire.Query(**fields)]), count)
    return repeated(kv.ClientFrame(hello=HELLO, inquiries=[inquiry]), batches)


def long_txn() -> wire.Txn:
    return repeated(wire.Txn(success=[PUT]), 280_000)


def long_part() -> wire.TransactionPart:
    return repeated(wire.TransactionPart(reads=[wire.KeyRead(key=b"k")]), 400_000)


EXECUTE, WATCH = "/kvorum.v1.KV/Execute", "/kvorum.v1.KV/Watch"
LONG_LISTS = {
    "store txn": ("/kvorum.v1.Store/Txn", long_txn, "transaction_operations_max"),
    "nested store txn": (
        "/kvorum.v1.Store/Txn",
        lambda: store.TxnRequest(failure=[{"txn": long_txn()}]),
        "transaction_operations_max",
    ),
    "resume": (
        "/kvorum.v1.Store/Watch",
        lambda: store.WatchRequest(key=b"k", resume=dict.fromkeys(range(200_000), 1)),
        "resume has 200000 entries",
    ),
    "etcd txn": (
        "/etcdserverpb.KV/Txn",
        lambda: repeated(etcd.TxnRequest(success=[{"request_put": {}}]), 380_000),
        "too many operations",
    ),
    "nested etcd txn": ("/etcdserverpb.KV/Txn", nested_etcd_txn, "too many operations"),
    "reclaim": (
        "/kvorum.v1.Cluster/Reclaim",
        lambda: cluster_pb2.ReclaimRequest(compacted_revisions=dict.fromkeys(range(99_000), 1)),
        "the limit is",
    ),
    "txn": (EXECUTE, lambda: command(txn=long_txn()), "transaction_operations_max"),
    "prepare": (EXECUTE, lambda: command(prepare={"part": long_part()}), "transaction_keys_max"),
    "decide": (EXECUTE, lambda: command(decide={"part": long_part()}), "transaction_keys_max"),
    "txn in a part": (
        EXECUTE,
        lambda: command(prepare={"part": {"writes": [{"txn": long_txn()}]}}),
        "can write only",
    ),
    "leases": (
        EXECUTE,
        lambda: command(lease_keep_alive=repeated(wire.LeaseKeepAlive(leases=[1]), MIB)),
        "lease_keep_alives_max",
    ),
    "grants": (
        EXECUTE,
        lambda: command(0, change_role=repeated(wire.ChangeRole(granted=[{}]), 400_000)),
        "entries in granted",
    ),
    "roles": (EXECUTE, lambda: command(0, add_user={"roles": ["r"] * 400_000}), "entries in roles"),
    "validate": (EXECUTE, lambda: queries(validate={"part": long_part()}), "transaction_keys_max"),
    "reserve": (EXECUTE, lambda: queries(reserve={"part": long_part()}), "transaction_keys_max"),
    "queries": (EXECUTE, lambda: queries(100_000), "requests in one batch"),
    "batches": (EXECUTE, lambda: queries(1, 100_000), "100000 batches"),
    "requests": (EXECUTE, lambda: queries(1000, 200), "200000 requests"),
    "watches": (WATCH, lambda: repeated(kv.WatchFrame(created=[{}]), 400_000), "new watches"),
    "cancellations": (WATCH, lambda: kv.WatchFrame(hello=HELLO, cancelled=[1] * MIB), "cancelled"),
    "progress": (WATCH, lambda: kv.WatchFrame(hello=HELLO, progress=[1] * MIB), "progress"),
}


@pytest.mark.parametrize("case", LONG_LISTS)
def test_long_list_within_the_size_limit_is_rejected(target: Target, case: str) -> None:
    path, build, reason = LONG_LISTS[case]
    request = build().SerializeToString()
    with target.bounded(case):
        assert reason in target.grpc(path, request)


def test_read_only_transaction_with_many_reads_is_validated(target: Target) -> None:
    reads = [wire.KeyRead(key=b"absent/%d" % number) for number in range(20_000)]
    reads[-1].mod_revision = 1
    request = queries(validate={"part": {"reads": reads}}).SerializeToString()
    call = target.channel.unary_unary(EXECUTE, response_deserializer=kv.ServerFrame.FromString)
    response = call(request, metadata=[("token", target.token)], timeout=WAIT_TIMEOUT_SECONDS)
    assert response.replies[0].results[0].error.code == wire.CONFLICT


def test_oversized_command_does_not_fail_the_rest_of_its_batch(target: Target) -> None:
    frame = command(txn=long_txn())
    frame.proposals[0].ids.append(2)
    frame.proposals[0].commands += command(put={"key": b"n", "value": b"v"}).proposals[0].commands
    assert "transaction_operations_max" in target.grpc(EXECUTE, frame.SerializeToString())
    assert target.http("GET", "/v1/kv/n") == (200, b"v")


def gzip_members(data: bytes) -> bytes:
    return b"".join(map(gzip.compress, (data[:-5], b"", data[-5:])))


@pytest.mark.parametrize(
    ("name", "encode"),
    [("gzip", gzip.compress), ("gzip", gzip_members), ("deflate", zlib.compress)],
)
def test_compressed_body_is_accepted_only_if_it_is_whole(target: Target, name, encode) -> None:
    value, headers = os.urandom(100_000) + bytes(MIB), {"Content-Encoding": name}
    path, body = "/api/key?key_base64=eg==&revision=0", encode(value)
    for invalid in (body[:-1], body[:5000], body + b"x", value[:100], b""):
        assert target.http("PUT", path, invalid, headers)[0] == 400
    for other in UNSUPPORTED_ENCODINGS:
        assert target.http("PUT", path, body, {"Content-Encoding": other})[0] == 400
    assert target.http("PUT", path, body, headers)[0] == 200
    assert target.http("GET", "/v1/kv/z") == (200, value)
    _, deleted = target.http("POST", "/v3/kv/deleterange", encode(b'{"key":"eg=="}'), headers)
    assert json.loads(deleted)["deleted"] == "1"


def test_compressed_call_without_a_token_is_unauthenticated(target: Target) -> None:
    with pytest.raises(grpc.RpcError, match="UNAUTHENTICATED"):
        target.channel.unary_unary("/kvorum.v1.Store/Put")(
            bytes(MIB), compression=grpc.Compression.Gzip
        )


async def test_large_headers_fail_only_their_own_http2_request(target: Target) -> None:
    key, large = "%FF" * 8192, [(name, "x" * 40_000) for name in ("a", "b")]
    get = [(":method", "GET"), (":authority", "localhost"), ("content-type", "")]
    get.append(("authorization", f"Bearer {target.token}"))
    assert target.http("PUT", f"/v1/kv/{key}", b"v")[0] == 204
    async with connected(target.node.address, ca=target.cluster.ca) as client:
        call = client.call("/kvorum.v1.Store/Get", b"", large)
        page = client.start("/livez", get + large, end=True)
        read = client.start(f"/v1/kv/{key}", get, end=True)
        listing = client.start(f"/v1/kv?prefix={key}&after={key}", get, end=True)
        await client.wait_for_all()
    assert (call.error, read.body) == ((8, "LIMIT_EXCEEDED"), b"v")
    assert [one.headers[":status"] for one in (page, listing)] == ["431", "200"]


async def test_failed_login_does_not_keep_a_long_user_name(tmp_path: Path) -> None:
    async with logged_in(tmp_path) as (node, _, stub, _):
        login = etcd.AuthenticateRequest(name="n" * MIB, password=PASSWORD)
        assert "authentication failed" in (await failure(stub.Authenticate(login)))[1]
        assert max(len(name) for name, *_ in node._server._http._logins._known) < 100
