"""Access control on every entry point: each row of the table in ``transport/call_guard.py``."""

import asyncio
import base64
import http.client
import json
import re
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import grpc
import pytest

from kvorum_proto import store_pb2 as api
from kvorum_proto.auth_pb2 import LoginRequest, LoginResponse, WhoAmIRequest
from kvorum_proto.cluster_pb2 import (
    BackupRequest,
    CompareRequest,
    ReclaimRequest,
    StatusRequest,
    TransferRequest,
)
from kvorum_proto.kv_pb2 import ClientFrame, ClientHello, WatchFrame
from kvorum_proto.peer_pb2 import PeerFrame, PeerHello, RelayedCall
from kvorum_proto.wire import grpc_stream, stream
from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.api.native import health_service, reflection_service
from kvorum_server.transport.call_guard import REQUIREMENTS, NoLogin
from tests.kit.grpcurl import call_by_reflection
from tests.kit.guarded import PASSWORD, GuardedCluster

ROOT = Path(__file__).resolve().parents[3]

HELLO = ClientHello(wire_version=1)
REQUESTS = {
    "KV/Session": ClientFrame(hello=HELLO),
    "KV/Execute": ClientFrame(hello=HELLO),
    "KV/Watch": WatchFrame(hello=HELLO),
    "Cluster/Status": StatusRequest(),
    "Cluster/TransferLeadership": TransferRequest(group=1),
    "Cluster/CompareStates": CompareRequest(),
    "Cluster/Reclaim": ReclaimRequest(),
    "Cluster/Backup": BackupRequest(group=1, can_confirm=True),
    "Auth/Login": LoginRequest(user="nothing", password=PASSWORD),
    "Auth/WhoAmI": WhoAmIRequest(),
    "Peer/Relay": RelayedCall(method="KV/Session", user="root"),
    "Peer/Exchange": PeerFrame(hello=PeerHello(name="n2")),
}
"""A sample request for each method. Wildcard rows for whole services are tested separately."""


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GuardedCluster]:
    cluster = GuardedCluster(tmp_path_factory.mktemp("guarded"), 1)
    cluster.start()
    try:
        asyncio.run(cluster.ready())
        yield cluster
    finally:
        cluster.end()


@pytest.fixture(scope="module")
def tokens(guarded: GuardedCluster) -> dict[str, str]:
    """Return a token for each user name. The anonymous user has an empty name and token."""

    async def log_in(user: str) -> str:
        address = guarded.nodes[0].address
        opened = await stream.dial(address, "Auth/Login", tls=guarded.tls)
        try:
            await opened.write(LoginRequest(user=user, password=PASSWORD).SerializeToString())
            return LoginResponse.FromString(await opened.read() or b"").token
        finally:
            await opened.close()

    async def scenario() -> dict[str, str]:
        users = ("nothing", "members", "backup", "users", "status", "root")
        return {"": "", **{user: await log_in(user) for user in users}}

    return asyncio.run(scenario())


def expected(taken: object, user: str) -> str:
    """Return the error status that `user` should get from a method, or "" if the call is allowed.

    `taken` is the method's access requirement, such as the permission "backup".
    """
    if taken is NoLogin.NODE_CERTIFICATE:
        return "UNAUTHENTICATED"
    if taken is NoLogin.PUBLIC:
        return ""
    if not user:
        return "UNAUTHENTICATED"
    is_allowed = taken is None or user in (taken, "root") or (taken, user) in IMPLIED
    return "" if is_allowed else "PERMISSION_DENIED"


IMPLIED = {("status", "members"), ("status", "backup")}
USERS = ("", "nothing", "members", "backup", "status", "root")


@pytest.mark.parametrize("user", USERS)
@pytest.mark.parametrize("method", REQUESTS)
@pytest.mark.parametrize("dial", [stream.dial, grpc_stream.dial], ids=["frames", "grpc"])
async def test_each_method_enforces_its_permission(
    dial: object, method: str, user: str, guarded: GuardedCluster, tokens: dict[str, str]
) -> None:
    address = guarded.nodes[0].address
    opened = await dial(address, method, tls=guarded.tls, token=tokens[user])  # type: ignore[operator]
    try:
        await opened.write(REQUESTS[method].SerializeToString())
        response = await opened.read()
        status = "" if response is not None else "nothing was answered"
    except StreamBroken as broken:
        status = broken.status
    finally:
        await opened.close()
    assert status == expected(REQUIREMENTS[method], user)


async def test_grpc_rejection_has_its_reason_regardless_of_timing(
    guarded: GuardedCluster,
) -> None:
    async def send(after: float) -> None:
        opened = await grpc_stream.dial(guarded.nodes[0].address, "KV/Session", tls=guarded.tls)
        try:
            await asyncio.sleep(after)
            await opened.write(REQUESTS["KV/Session"].SerializeToString())
            await opened.read()
        finally:
            await opened.close()

    for attempt in range(100):
        with pytest.raises(StreamBroken, match="authentication is required"):
            await send(attempt / 20_000)


def test_every_row_of_the_access_table_is_covered() -> None:
    services = {
        f"{name}/*" for name in ("Store", health_service.SERVICE, *reflection_service.SERVICES)
    }
    etcd_rows = {row for row in REQUIREMENTS if row.partition("/")[0].count("pb.")}
    assert set(REQUIREMENTS) == {
        *REQUESTS,
        *services,
        *PATHS,
        *REST_PATHS,
        *etcd_rows,
        "Cluster/Relay",  # in test_relay.py
        "/login",
        "/logout",
    }


# --- HTTP ---

READING_PATHS = ("/api/keys", "/api/key", "/api/history", "/api/change", "/api/recipes")
PATHS = (
    *READING_PATHS,
    "/api/lease",
    "/api/viewer",
    "/livez",
    "/readyz",
    "/version",
    "/health",
    "/metrics",
    "/api/cluster",
    "/api/leases",
    "/v1/openapi.json",
    "/",
)


def fetch(
    guarded: GuardedCluster, path: str, *, data: bytes | None = None, **headers: str
) -> tuple[int, str, str]:
    """Request `path` and return the status, body and cookie of the response."""
    url = f"https://{guarded.nodes[0].address}{path}"
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    request = urllib.request.Request(url, data=data, headers=named)
    context = guarded.tls.client()
    try:
        with urllib.request.urlopen(request, context=context) as response:
            return (
                response.status,
                response.read().decode(),
                "\n".join(response.headers.get_all("Set-Cookie", ())),
            )
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode(), ""


@pytest.mark.parametrize("user", USERS)
@pytest.mark.parametrize("path", PATHS)
def test_each_http_path_enforces_its_permission(
    path: str, user: str, guarded: GuardedCluster, tokens: dict[str, str]
) -> None:
    codes = {"": 200, "UNAUTHENTICATED": 401, "PERMISSION_DENIED": 403}
    wanted = codes[expected(REQUIREMENTS[path], user)]
    if path in READING_PATHS and user not in ("", "backup", "root"):
        wanted = 403  # open to any user, but these have no read permission
    elif path == "/api/change" and user:
        wanted = 400  # the history was read, but no change matches
    target = f"{path}?key_base64=a2V5&lease=1&spans=1.2.2"
    status, text, _ = fetch(guarded, target, Authorization=f"Bearer {tokens[user]}")
    assert (status, path) == (wanted, path), text


def test_dashboard_login_sets_a_secure_same_origin_cookie(guarded: GuardedCluster) -> None:
    def log_in(password: str, **headers: str) -> tuple[int, str, str]:
        given = json.dumps({"user": "root", "password": password}).encode()
        return fetch(guarded, "/login", data=given, Content_Type="application/json", **headers)

    assert log_in("wrong")[0] == 401
    address = guarded.nodes[0].address
    assert log_in(PASSWORD, Origin="https://evil.example")[0] == 403
    status, _, cookie = log_in(PASSWORD, Origin=f"https://{address}")
    assert status == 200
    assert all(word in cookie for word in ("HttpOnly", "Secure", "SameSite=Strict"))
    first, second = cookie.splitlines()
    assert "HttpOnly" in first
    assert fetch(guarded, "/api/cluster", Cookie=first.partition(";")[0])[0] == 401
    shown = "; ".join(line.partition(";")[0] for line in (first, second))
    assert fetch(guarded, "/api/cluster", Cookie=shown)[0] == 200
    refused = fetch(guarded, "/api/cluster", Cookie=shown, Origin="https://evil.example")
    assert refused[0] == 403
    assert fetch(guarded, "/api/cluster", Cookie=shown, Host="evil.example")[0] == 403


REST_PATHS = {
    "/v1/kv": "/v1/kv?prefix=",
    "/v1/kv/*": "/v1/kv/ready",
    "/v1/watch": "/v1/watch?key=ready&last_event_id=1:1:0",
}
"""A sample URL for each row of the REST API."""


def rest_request(
    guarded: GuardedCluster, method: str, target: str, headers: dict[str, str]
) -> http.client.HTTPResponse:
    """Send a request to the REST API, and return the response without reading its body."""
    connection = http.client.HTTPSConnection(guarded.nodes[0].address, context=guarded.tls.client())
    connection.request(method, target, headers={**headers, "Connection": "close"})
    return connection.getresponse()


def rest_status(guarded: GuardedCluster, method: str, target: str, **headers: str) -> int:
    with rest_request(guarded, method, target, headers) as response:
        return response.status


def basic(user: str, password: str = PASSWORD) -> str:
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


@pytest.mark.parametrize("path", REST_PATHS)
def test_each_rest_path_requires_a_user_who_may_read(
    path: str, guarded: GuardedCluster, tokens: dict[str, str]
) -> None:
    statuses = [
        rest_status(guarded, "GET", REST_PATHS[path], Authorization=f"Bearer {tokens[user]}")
        for user in ("", "nothing", "root")
    ]
    assert (REQUIREMENTS[path], statuses) == (None, [401, 403, 200])


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_rest_write_requires_permission_and_ignores_the_cookie(
    method: str, guarded: GuardedCluster, tokens: dict[str, str]
) -> None:
    target, cookie = (
        "/v1/kv/team/rest",
        f"kvorum-token={tokens['root'][:-22]}; kvorum-session={tokens['root'][-22:]}",
    )
    assert rest_status(guarded, "PUT", target, Authorization=basic("team")) == 204
    assert rest_status(guarded, method, target, Cookie=cookie) == 401
    assert rest_status(guarded, method, target, Authorization=basic("team", "wrong")) == 401
    assert rest_status(guarded, method, "/v1/kv/ready", Authorization=basic("team")) == 403
    assert rest_status(guarded, "GET", target, Cookie=cookie) == 200
    assert rest_status(guarded, method, target, Authorization=basic("team")) == 204


@pytest.mark.parametrize("target", ["/v1/kv/ready", "/api/keys"])
def test_authorization_scheme_is_case_insensitive(
    target: str, guarded: GuardedCluster, tokens: dict[str, str]
) -> None:
    for credentials in (f"bearer {tokens['root']}", basic("root").replace("Basic", "BASIC")):
        assert rest_status(guarded, "GET", target, Authorization=credentials) == 200


async def test_rest_watch_ends_when_its_user_is_removed(guarded: GuardedCluster) -> None:
    async with guarded.client() as kv:
        await kv.add_user("watcher", password=PASSWORD, roles=["team"])
        headers = {"Authorization": basic("watcher")}
        with rest_request(guarded, "GET", "/v1/watch?prefix=team/", headers) as response:
            assert response.readline() == b"event: progress\n"
            await kv.remove_user("watcher")
            last_event = response.read().split(b"\n\n")[-2]
    assert re.match(rb"event: error\n.*(UNAUTHENTICATED|PERMISSION_DENIED)", last_event)


def test_metrics_accept_basic_auth(guarded: GuardedCluster) -> None:
    given = base64.b64encode(f"status:{PASSWORD}".encode()).decode()
    status, text, _ = fetch(guarded, "/metrics", Authorization=f"Basic {given}")
    assert status == 200
    assert "kvorum_" in text
    wrong = base64.b64encode(b"status:wrong").decode()
    assert fetch(guarded, "/metrics", Authorization=f"Basic {wrong}")[0] == 401


# --- gRPC from other languages ---


@pytest.fixture
async def channel(guarded: GuardedCluster) -> AsyncIterator[grpc.aio.Channel]:
    with open(guarded.ca, "rb") as ca:
        credentials = grpc.ssl_channel_credentials(ca.read())
    async with grpc.aio.secure_channel(guarded.nodes[0].address, credentials) as channel:
        yield channel


@pytest.mark.parametrize(
    ("user", "key", "status"),
    [
        ("", b"team/a", grpc.StatusCode.UNAUTHENTICATED),
        ("nothing", b"team/a", grpc.StatusCode.PERMISSION_DENIED),
        ("root", b"team/a", None),
    ],
)
async def test_store_service_uses_the_permissions_of_the_caller(
    user: str,
    key: bytes,
    status: grpc.StatusCode | None,
    channel: grpc.aio.Channel,
    tokens: dict[str, str],
) -> None:
    put = channel.unary_unary("/kvorum.v1.Store/Put", None, None)
    metadata = (("authorization", f"Bearer {tokens[user]}"),) if user else ()
    request = api.PutRequest(key=key, value=b"1").SerializeToString()
    try:
        await put(request, metadata=metadata, timeout=10)
        found = None
    except grpc.aio.AioRpcError as error:
        found = error.code()
    assert found is status


def test_documented_grpcurl_login_works_through_reflection(guarded: GuardedCluster) -> None:
    page = (ROOT / "docs/guide/other-languages.md").read_text(encoding="utf-8")
    commands = re.findall(r"\$ grpcurl -cacert.*? -d '(.*?)' \S+ (\S+)/(\w+)$", page, re.MULTILINE)
    assert [method for *_, method in commands] == ["Login", "Get"]
    credentials = grpc.ssl_channel_credentials(Path(guarded.ca).read_bytes())
    metadata: tuple[tuple[str, str], ...] = ()
    with grpc.secure_channel(guarded.nodes[0].address, credentials) as channel:
        health = channel.unary_unary("/grpc.health.v1.Health/Check", None, None)
        assert health(b"", timeout=10), "the health check needs no credentials"
        for request, service, method in commands:
            payload = request.replace("dan", "root").replace("...", PASSWORD)
            (response,) = call_by_reflection(channel, service, method, payload, metadata)
            metadata = (("authorization", f"Bearer {response.get('token')}"),)
    assert "revision" in response
