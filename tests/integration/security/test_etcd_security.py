"""Permissions, limits, audit records and metrics of etcd's API, over gRPC and as JSON."""

import asyncio
import json
import re
import signal
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from google.protobuf import json_format

from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.etcd.api import DEFAULT_PACKAGE, PACKAGES, descriptor_of, streaming_of
from kvorum_server.api.etcd.json_gateway import PATHS
from kvorum_server.api.etcd.rejected_watch import REASON
from kvorum_server.auth.attempts import FAILURES_MAX
from kvorum_server.auth.tokens import Identity
from kvorum_server.transport.call_guard import REQUIREMENTS, NoLogin, requirement_of
from kvorum_server.transport.status import Status
from tests.integration.support.audit_log import Audit
from tests.integration.support.secure_node import OWN_CONNECTION, secure_channel, tls_node
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, NodeProcess, eventually, running_cluster
from tests.kit.etcd_stub import EtcdStub
from tests.kit.etcd_watch import WatchClient
from tests.kit.guarded import PASSWORD, GuardedCluster, guarded_cluster
from tests.kit.local_etcd_api import failure

METHODS = {
    method.name: f"{PACKAGES.get(service.name, DEFAULT_PACKAGE)}.{service.name}/{method.name}"
    for service in pb.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
"""The full gRPC name of each method."""

JSON_PATHS = {name: f"/v3/{path}" for path, name in PATHS.items()}

DENIED = ("PERMISSION_DENIED", "etcdserver: permission denied")
ANONYMOUS = ("INVALID_ARGUMENT", "etcdserver: user name is empty")
INVALID_TOKEN = ("UNAUTHENTICATED", "etcdserver: invalid auth token")
WRONG_PASSWORD = (
    "INVALID_ARGUMENT",
    "etcdserver: authentication failed, invalid user ID or password",
)
TOO_MANY = ("RESOURCE_EXHAUSTED", "etcdserver: too many requests")
WATCH_DENIED = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
WATCH_INVALID_TOKEN = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"


class Rejected(Exception):
    """A call has failed. The arguments are the name of the status and the message."""


class Caller:
    """Makes calls to one node, over gRPC or as JSON. A stream yields only its first response."""

    def __init__(self, guarded: GuardedCluster, node: NodeProcess, *, is_json: bool) -> None:
        self._guarded = guarded
        self._address = node.address
        self._is_json = is_json
        self.channel = secure_channel(node.address, guarded.ca)
        self.stub = EtcdStub(self.channel)
        self._tokens = {"": "", "forged": "forged"}

    async def token(self, user: str) -> str:
        if user not in self._tokens:
            self._tokens[user] = (
                await self.call("", "Authenticate", name=user, password=PASSWORD)
            ).token
        return self._tokens[user]

    async def call(self, user: str, method: str, /, **fields: Any) -> Any:
        """Call `method` as `user`, and return the response or raise Rejected."""
        descriptor = descriptor_of(METHODS[method])
        request, token = getattr(pb, descriptor.input_type.name)(**fields), await self.token(user)
        if self._is_json:
            document = await asyncio.to_thread(self._post, method, request, token)
            return json_format.ParseDict(document, getattr(pb, descriptor.output_type.name)())
        sends_stream, receives_stream = streaming_of(METHODS[method])
        call = getattr(self.stub, method)(
            iter([request]) if sends_stream else request,
            metadata=[("token", token)] if token else [],
            timeout=WAIT_TIMEOUT_SECONDS,
        )
        try:
            return await (call.read() if receives_stream else call)
        except grpc.aio.AioRpcError as error:
            raise Rejected(error.code().name, error.details()) from None
        finally:
            call.cancel()

    def _post(self, method: str, request: Any, token: str) -> dict[str, Any]:
        http_request = urllib.request.Request(
            f"https://{self._address}{JSON_PATHS[METHODS[method]]}",
            json_format.MessageToJson(request, preserving_proto_field_name=True).encode(),
            {"Authorization": token} if token else {},
        )
        context = self._guarded.tls.client()
        try:
            response = urllib.request.urlopen(
                http_request, None, WAIT_TIMEOUT_SECONDS, context=context
            )
        except urllib.error.HTTPError as error:
            response = error
        with response:
            document = json.loads(response.readline())
        if "error" in document:
            error = document["error"] if isinstance(document["error"], dict) else document
            raise Rejected(Status(error.get("code") or error["grpc_code"]).name, error["message"])
        return document.get("result", document)

    async def outcome(self, user: str, method: str, /, **fields: Any) -> tuple[str, ...]:
        """Return the status and the message with which a call fails, or () if it succeeds."""
        try:
            await self.call(user, method, **fields)
        except Rejected as rejection:
            return rejection.args
        return ()


@pytest.fixture(scope="module")
def audit(tmp_path_factory: pytest.TempPathFactory) -> Audit:
    return Audit(tmp_path_factory.mktemp("audit"))


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory, audit: Audit) -> Iterator[GuardedCluster]:
    """Yield a cluster that also has the users ``writer`` and ``reader`` of ``team/``."""

    async def prepare() -> None:
        await cluster.ready()
        async with cluster.client() as kv:
            for name in ("writer", "reader"):
                await kv.add_role(name)
                await kv.grant(name, prefix="team/", read=name == "reader", write=name == "writer")
                await kv.add_user(name, password=PASSWORD, roles=[name])
            for key in ("secret", "team/a", "team/z"):
                await kv.put(key, "original")

    cluster = GuardedCluster(tmp_path_factory.mktemp("guarded"), options=audit.options)
    cluster.start()
    try:
        asyncio.run(prepare())
        yield cluster
    finally:
        cluster.end()


@pytest.fixture(params=["grpc-leader", "grpc-follower", "json-follower"])
async def caller(request: pytest.FixtureRequest, guarded: GuardedCluster) -> AsyncIterator[Caller]:
    node = leader = await guarded.leader()
    if request.param.endswith("follower"):
        node = next(node for node in guarded.nodes if node is not leader)
    caller = Caller(guarded, node, is_json=request.param.startswith("json"))

    async def knows_all_users() -> bool:
        return not await caller.outcome("", "Authenticate", name="reader", password=PASSWORD)

    async with caller.channel:
        await eventually(knows_all_users, "the node has applied the accounts")
        yield caller


async def revision(caller: Caller) -> int:
    return (await caller.call("root", "Range", key=b"secret")).header.revision


# --- The access table ---


def test_access_table_has_a_row_for_each_service() -> None:
    services = {name.partition("/")[0] for name in METHODS.values()}
    rows = {row for row in REQUIREMENTS if row.partition("/")[0] in services}
    assert {f"{service}/*" for service in services} == rows - set(METHODS.values())


async def test_each_method_requires_a_login_and_its_capability(caller: Caller) -> None:
    for method, name in METHODS.items():
        required = requirement_of(name)
        if method == "RangeStream" or required is NoLogin.PUBLIC:
            continue
        assert await caller.outcome("", method) == ANONYMOUS, method
        assert await caller.outcome("forged", method) == INVALID_TOKEN, method
        if isinstance(required, str):
            unauthorized_user = "status" if required == "members" else "team"
            assert await caller.outcome(unauthorized_user, method) == DENIED, method
            assert await caller.outcome(required, method) != DENIED, method
    assert (await caller.call("forged", "AuthStatus")).enabled


async def test_members_are_listed_for_all_users_but_changed_only_with_the_capability(
    caller: Caller, guarded: GuardedCluster
) -> None:
    members = (await caller.call("nothing", "MemberList", linearizable=True)).members
    urls = sorted(url for member in members for url in member.clientURLs)
    assert urls == sorted(f"https://{node.address}" for node in guarded.nodes)
    member = members[0]
    for user in ("team", "status"):
        assert await caller.outcome(user, "MemberRemove", ID=member.ID) == DENIED
        update = {"ID": member.ID, "peerURLs": member.peerURLs}
        assert await caller.outcome(user, "MemberUpdate", **update) == DENIED


async def test_accounts_are_managed_only_with_the_capability(caller: Caller) -> None:
    everything = {"permType": "READWRITE", "key": b"\0", "range_end": b"\0"}
    calls = {
        "AuthEnable": {},
        "AuthDisable": {},
        "UserAdd": {"name": "new", "password": "secret"},
        "UserGet": {"name": "root"},
        "UserList": {},
        "UserDelete": {"name": "nothing"},
        "UserChangePassword": {"name": "root", "password": "secret"},
        "UserGrantRole": {"user": "team", "role": "root"},
        "UserRevokeRole": {"name": "team", "role": "team"},
        "RoleAdd": {"name": "root"},
        "RoleGet": {"role": "missing"},
        "RoleList": {},
        "RoleDelete": {"role": "team"},
        "RoleGrantPermission": {"name": "team", "perm": everything},
        "RoleRevokePermission": {"role": "team", "key": b"team/", "range_end": b"team0"},
    }
    for method, fields in calls.items():
        assert await caller.outcome("team", method, **fields) == DENIED, method
    assert "root" in (await caller.call("users", "UserList")).users
    assert (await caller.call("team", "UserGet", name="team")).roles == ["team"]


# --- Keys ---

SECRET = {"key": b"secret"}
TEAM = {"key": b"team/", "range_end": b"team0"}
WIDER_RANGES = (
    {"key": b"team/", "range_end": b"\0"},
    {"key": b"team/", "range_end": b"team1"},
    {"key": b"team", "range_end": b"team0"},
    {"key": b"\0", "range_end": b"\0"},
)
OWN_PUT = {"request_put": {"key": b"team/a", "value": b"changed"}}


def nested(**txn: Any) -> dict[str, Any]:
    return {"request_txn": {"success": [{"request_txn": txn}]}}


async def test_ranges_beyond_the_grant_are_denied(caller: Caller) -> None:
    before = await revision(caller)
    variants = ({}, {"serializable": True}, {"count_only": True}, {"limit": 1}, {"revision": 2})
    for keys in (SECRET, *WIDER_RANGES):
        for options in variants:
            assert await caller.outcome("team", "Range", **keys, **options) == DENIED, keys
        assert await caller.outcome("team", "DeleteRange", **keys) == DENIED, keys
    assert await caller.outcome("team", "Put", **SECRET) == DENIED
    assert await caller.outcome("reader", "Put", key=b"team/a") == DENIED
    assert await caller.outcome("team", "Compact", revision=2) == DENIED
    assert await revision(caller) == before
    assert (await caller.call("reader", "Range", **TEAM, limit=1)).count >= 2


async def test_txn_with_any_forbidden_part_is_denied_and_has_no_effect(caller: Caller) -> None:
    before = await revision(caller)
    for keys in (SECRET, *WIDER_RANGES):
        operations = [
            {"request_range": keys},
            {"request_range": {**keys, "revision": before}},
            {"request_range": {**keys, "revision": before, "count_only": True}},
            {"request_delete_range": keys},
            {"request_put": SECRET},
            nested(compare=[keys]),
        ]
        for operation in operations:
            for txn in (
                {"success": [OWN_PUT, operation]},
                {"success": [OWN_PUT], "failure": [operation]},
                {"success": [OWN_PUT, nested(failure=[operation])]},
            ):
                outcome = await caller.outcome("team", "Txn", **txn)
                # A put and a delete of the same key are invalid for every user.
                assert outcome == DENIED or "duplicate key" in outcome[1], txn
        assert await caller.outcome("team", "Txn", compare=[keys], success=[OWN_PUT]) == DENIED
    assert await revision(caller) == before
    past = nested(success=[{"request_range": {**TEAM, "revision": before}}])
    assert (await caller.call("reader", "Txn", success=[past])).succeeded


async def test_previous_values_require_read_permission(caller: Caller) -> None:
    put, delete = {"key": b"team/a", "prev_kv": True}, {**TEAM, "prev_kv": True}
    before = await revision(caller)
    assert await caller.outcome("writer", "Put", **put) == DENIED
    assert await caller.outcome("writer", "DeleteRange", **delete) == DENIED
    for operation in ({"request_put": put}, {"request_delete_range": delete}):
        for branch in ([operation], [nested(success=[operation])]):
            assert await caller.outcome("writer", "Txn", success=branch) == DENIED
    assert await revision(caller) == before
    await caller.call("writer", "Put", key=b"team/w")
    deletion = {"request_delete_range": {"key": b"team/w", "range_end": b"team/x"}}
    response = await caller.call("writer", "Txn", success=[deletion])
    assert response.responses[0].response_delete_range.deleted == 1


async def test_watches_beyond_the_grant_are_canceled(caller: Caller) -> None:
    forbidden = [("team", keys) for keys in (SECRET, {"range_end": b"\0"}, *WIDER_RANGES)]
    for user, keys in [*forbidden, ("writer", TEAM)]:
        create = {**keys, "start_revision": 1, "prev_kv": True}
        response = await caller.call(user, "Watch", create_request=create)
        assert (response.canceled, response.cancel_reason) == (True, WATCH_DENIED), keys
        assert not response.events
    assert not (await caller.call("reader", "Watch", create_request=TEAM)).canceled


# --- Leases, locks and elections ---


async def test_lease_of_another_user_is_protected(caller: Caller) -> None:
    lease = (await caller.call("root", "LeaseGrant", TTL=600)).ID
    await caller.call("root", "Put", key=b"leased", lease=lease)
    assert await caller.outcome("reader", "LeaseGrant", TTL=600) == DENIED
    assert await caller.outcome("team", "LeaseRevoke", ID=lease) == DENIED
    assert await caller.outcome("team", "LeaseTimeToLive", ID=lease, keys=True) == DENIED
    assert await caller.outcome("team", "LeaseLeases") == DENIED
    assert (await caller.call("team", "LeaseKeepAlive", ID=lease)).TTL == 0
    attached = await caller.outcome("team", "Put", key=b"team/leased", lease=lease)
    assert attached == ("NOT_FOUND", "etcdserver: requested lease not found")
    assert (await caller.call("root", "LeaseTimeToLive", ID=lease, keys=True)).keys == [b"leased"]

    own = (await caller.call("team", "LeaseGrant", TTL=600)).ID
    await caller.call("team", "Put", key=b"team/leased", lease=own)
    assert (await caller.call("team", "LeaseKeepAlive", ID=own)).TTL == 600
    assert await caller.outcome("reader", "LeaseRevoke", ID=own) == DENIED
    await caller.call("team", "LeaseRevoke", ID=own)
    await caller.call("root", "LeaseRevoke", ID=lease)


async def test_locks_and_elections_beyond_the_grant_are_denied(caller: Caller) -> None:
    held = (await caller.call("root", "LeaseGrant", TTL=600)).ID
    own = (await caller.call("team", "LeaseGrant", TTL=600)).ID
    lock = (await caller.call("root", "Lock", name=b"job", lease=held)).key
    leader = (await caller.call("root", "Campaign", name=b"boss", lease=held, value=b"root")).leader
    before = await revision(caller)
    calls = {
        "Lock": {"name": b"job", "lease": own},
        "Unlock": {"key": lock},
        "Campaign": {"name": b"boss", "lease": own},
        "Proclaim": {"leader": leader, "value": b"team"},
        "Leader": {"name": b"boss"},
        "Observe": {"name": b"boss"},
        "Resign": {"leader": leader},
    }
    for method, fields in calls.items():
        assert await caller.outcome("team", method, **fields) == DENIED, method
    for user in ("reader", "writer"):
        assert await caller.outcome(user, "Lock", name=b"team/job") == DENIED
    assert await revision(caller) == before
    assert (await caller.call("team", "Lock", name=b"team/job", lease=own)).key
    for lease in (held, own):
        await caller.call("root", "LeaseRevoke", ID=lease)


# --- Audit records and metrics ---


async def test_audit_records_name_the_user_and_the_client_address(
    caller: Caller, guarded: GuardedCluster, audit: Audit, request: pytest.FixtureRequest
) -> None:
    name = request.node.callspec.id
    key, other = f"team/{name}".encode(), f"other/{name}".encode()
    await caller.call("root", "Put", key=other)
    await caller.call("team", "Put", key=key, value=b"confidential")
    await caller.call("team", "Txn", success=[nested(success=[{"request_put": {"key": key}}])])
    await caller.outcome("team", "Range", key=other)
    await caller.call("users", "UserAdd", name=name, password="confidential")
    await caller.call("members", "Defragment")
    lines = [
        await audit.line(user="team", act="put", about=str({"key": key.decode()})),
        await audit.line(user="team", act="txn", about=str({"keys": [key.decode()]})),
        await audit.line(outcome="refused", user="team", about=str({"key": other.decode()})),
        await audit.line(user="users", act="add_user", about=str({"name": name})),
    ]
    nodes = [node.address for node in guarded.nodes]
    for line in lines:
        assert line["address"] not in (*nodes, line["via"], ""), line
    if name.startswith("grpc"):  # all calls share one connection
        (address,) = {line["address"] for line in lines}
        await audit.line(user="team", act="login", address=address)
        await audit.line(user="members", act=METHODS["Defragment"], address=address)
    assert not audit.lines(user="root", about=str({"key": other.decode()}))
    assert "confidential" not in str(audit.lines())


async def test_audit_record_of_denied_user_change_names_its_target(
    caller: Caller, audit: Audit, request: pytest.FixtureRequest
) -> None:
    name = f"target-{request.node.callspec.id}"
    for method, fields, act, more in [
        ("UserAdd", {"name": name, "password": "confidential"}, "add_user", {}),
        ("UserChangePassword", {"name": name, "password": "confidential"}, "set_password", {}),
        ("UserDelete", {"name": name}, "remove_user", {"keep_leases": True}),
        ("UserGrantRole", {"user": "u", "role": name}, "change_role", {"users_added": ["u"]}),
        ("UserRevokeRole", {"name": "u", "role": name}, "change_role", {"users_removed": ["u"]}),
        ("RoleAdd", {"name": name}, "add_role", {}),
        ("RoleDelete", {"role": name}, "remove_role", {}),
        ("RoleGrantPermission", {"name": name}, "change_role", {}),
    ]:
        assert await caller.outcome("team", method, **fields) == DENIED
        await audit.line(user="team", act=act, outcome="refused", about=str({"name": name} | more))


async def test_requests_and_denials_are_counted(caller: Caller, guarded: GuardedCluster) -> None:
    headers = {"Authorization": f"Bearer {await caller.token('status')}"}

    def counts() -> list[float]:
        page = ""
        for node in guarded.nodes:
            request = urllib.request.Request(f"https://{node.address}/metrics", headers=headers)
            with urllib.request.urlopen(request, context=guarded.tls.client()) as response:
                page += response.read().decode()
        series = [
            *(f'requests_total{{operation="{one}",outcome="ok"}}' for one in ("put", "txn", "get")),
            'requests_total{operation="range",outcome="ok"}',
            'refusals_total{code="permission_denied"}',
        ]
        return [
            sum(map(float, re.findall(rf"(?m)^kvorum_{re.escape(one)} (\S+)", page)))
            for one in series
        ]

    before = counts()
    await caller.call("team", "Put", key=b"team/counted")
    await caller.call("team", "Txn", success=[{"request_put": {"key": b"team/counted"}}])
    await caller.call("team", "Range", key=b"team/counted")
    await caller.call("team", "Range", **TEAM)
    await caller.outcome("team", "Put", **SECRET)
    put, txn, get, scan, denied = (new - old for new, old in zip(counts(), before, strict=True))
    assert (put, txn, get + scan, denied) == (1, 1, 2, 1)


# --- Limits ---


async def test_wrong_passwords_are_limited_and_audited(tmp_path: Path) -> None:
    audit = Audit(tmp_path)
    async with guarded_cluster(tmp_path, 1, options=audit.options) as cluster:
        callers = [Caller(cluster, cluster.nodes[0], is_json=one) for one in (False, True)]
        async with callers[0].channel, callers[1].channel:
            outcomes: list[tuple[str, ...]] = []
            while not outcomes or outcomes[-1] == WRONG_PASSWORD:
                assert len(outcomes) < 3 * FAILURES_MAX, "the attempts are not limited"
                guess = {"name": "root", "password": f"guess {len(outcomes)}"}
                outcomes.append(
                    await callers[len(outcomes) % 2].outcome("", "Authenticate", **guess)
                )
        assert len(outcomes) > FAILURES_MAX
        assert outcomes[-1][0] == "RESOURCE_EXHAUSTED"
        line = await audit.line(act="login", reason=outcomes[-1][1].removeprefix("kvorum: "))
        assert "too many wrong passwords" in line["reason"]
        assert len(audit.lines(user="root", act="login", outcome="refused")) == len(outcomes)


async def test_limits_of_one_user_do_not_affect_another(tmp_path: Path) -> None:
    options = ("--user-leases-max", "2", "--user-watches-max", "2")
    async with guarded_cluster(tmp_path, 1, options=options) as cluster:
        caller = Caller(cluster, cluster.nodes[0], is_json=False)
        async with caller.channel:
            outcomes = [await caller.outcome("team", "LeaseGrant", TTL=600) for _ in range(3)]
            assert outcomes[:2] == [(), ()]
            assert "user_leases_max" in outcomes[2][1]
            await caller.call("root", "LeaseGrant", TTL=600)

            watch = WatchClient(caller.stub, metadata=[("token", await caller.token("team"))])
            responses = [await watch.create(**TEAM) for _ in range(3)]
            assert [one.canceled for one in responses] == [False, False, True]
            assert "user_watches_max" in responses[2].cancel_reason
            assert await caller.outcome("team", "LeaseKeepAlive", ID=1) == TOO_MANY
            assert not (await caller.call("root", "Watch", create_request=TEAM)).canceled


@pytest.mark.parametrize("method", ["Put", "DeleteRange"], ids=["direct", "task"])
async def test_flooding_connection_leaves_a_share_for_others(tmp_path: Path, method: str) -> None:
    request = getattr(pb, f"{method}Request")(key=b"k")
    async with running_cluster(tmp_path, options=("--pending-commands-max", "64")) as cluster:
        leader = await cluster.leader()
        followers = [node for node in cluster.nodes if node is not leader]
        async with (
            grpc.aio.insecure_channel(leader.address, OWN_CONNECTION) as flooding,
            grpc.aio.insecure_channel(leader.address, OWN_CONNECTION) as other_channel,
        ):
            flood, other = (getattr(EtcdStub(one), method) for one in (flooding, other_channel))
            await asyncio.gather(flood(request), other(request))
            for node in followers:
                node.signal(signal.SIGSTOP)  # admitted writes now stay in flight
            calls = [flood(request) for _ in range(200)]
            assert await failure(calls[-1]) == TOO_MANY
            admitted = other(request)
            read = pb.RangeRequest(key=b"k", serializable=True)
            await EtcdStub(other_channel).Range(read)
            for node in followers:
                node.signal(signal.SIGCONT)
            await admitted
            codes = [(await call.code()).name for call in calls]
            assert codes.count("RESOURCE_EXHAUSTED") >= 200 - 64


# --- Open streams ---


async def test_revoked_permission_cancels_only_its_watch(guarded: GuardedCluster) -> None:
    caller = Caller(guarded, await guarded.leader(), is_json=False)
    async with caller.channel, guarded.client() as kv:
        await kv.grant("team", "lent", read=True)

        # The partition's leader may be a follower of the catalog, which stores the grant.
        async def is_granted() -> bool:
            return not await caller.outcome("team", "Range", key=b"lent")

        await eventually(is_granted, "the node has applied the grant")
        watch = WatchClient(caller.stub, metadata=[("token", await caller.token("team"))])
        lent, kept = await watch.create(key=b"lent"), await watch.create(key=b"team/kept")
        await kv.revoke("team", "lent", read=True)
        ended = await watch.read()
        assert (ended.watch_id, ended.cancel_reason) == (lent.watch_id, WATCH_DENIED)
        await kv.put("lent", "hidden")
        await kv.put("team/kept", "visible")
        response = await watch.read()
        assert (response.watch_id, response.events[0].kv.value) == (kept.watch_id, b"visible")


async def open_streams(stub: EtcdStub, **options: Any) -> list[Any]:
    """Return a watch and a keep-alive stream that have each received a response."""
    watch, renewals = WatchClient(stub, **options), stub.LeaseKeepAlive(**options)
    await watch.create(key=b"k")
    await renewals.write(pb.LeaseKeepAliveRequest(ID=1))
    await renewals.read()
    return [watch.call, renewals]


async def test_enabling_auth_ends_anonymous_streams(tmp_path: Path) -> None:
    async with tls_node(tmp_path) as (_, _, stub):
        streams = await open_streams(stub)
        await stub.AuthEnable(pb.AuthEnableRequest())
        for stream in streams:
            assert (await failure(stream.read()))[0] == "UNAVAILABLE"
        assert await failure(stub.Range(pb.RangeRequest(key=b"k"))) == ANONYMOUS


async def test_expired_token_ends_streams_so_that_clients_resume_them(tmp_path: Path) -> None:
    async with tls_node(tmp_path) as (node, _, stub):
        await stub.AuthEnable(pb.AuthEnableRequest())
        access = node.core.manager.access
        root = access.user("root")
        token = access.issue(Identity(root.number, root.name, root.password_version), 4)
        metadata = [("token", token)]
        for stream in await open_streams(stub, metadata=metadata):
            status, message = await failure(stream.read())
            assert (status, "expired" in message) == ("UNAVAILABLE", True)
        read = pb.RangeRequest(key=b"k")
        assert await failure(stub.Range(read, metadata=metadata)) == INVALID_TOKEN


async def test_token_of_authenticate_expires_only_if_unused(tmp_path):
    async with tls_node(tmp_path, token_lifetime_ms=5000) as (node, kv, stub):
        await stub.AuthEnable(pb.AuthEnableRequest())
        access, login = (
            node.core.manager.access,
            pb.AuthenticateRequest(name="root", password=PASSWORD),
        )
        used = [("token", (await stub.Authenticate(login)).token)]
        streams = await open_streams(stub, metadata=used)
        await kv.add_user("idle", password=PASSWORD)
        login.name = "idle"
        idle = (await stub.Authenticate(login)).token

        async def has_expired() -> bool:
            return not isinstance(access.identify("", idle), Identity)

        await eventually(has_expired, "the unused token has expired")
        node.backends.streams.check_credentials()
        await kv.put("k", "v")
        assert (await streams[0].read()).events
        read = stub.Range(pb.RangeRequest(key=b"k"), metadata=used)
        assert (await read.code()).name == "OK"
        await kv.set_password("root", "new")
        for stream in streams:
            assert (await failure(stream.read()))[0] == "UNAVAILABLE"


async def test_watch_with_an_invalid_token_is_created_as_canceled(tmp_path):
    async with tls_node(tmp_path) as (_, _, stub):
        await stub.AuthEnable(pb.AuthEnableRequest())
        watch = stub.Watch(metadata=[("token", "forged")])
        for key in (b"a", b"b"):
            await watch.write(pb.WatchRequest(create_request={"key": key}))
        for _ in range(2):
            response = await watch.read()
            assert (response.created, response.canceled, response.watch_id) == (True, True, -1)
            assert response.cancel_reason == REASON == WATCH_INVALID_TOKEN
        assert (await failure(watch.read()))[0] == "UNAVAILABLE"


async def test_watch_of_a_go_client_with_an_invalid_token_is_only_unavailable(tmp_path: Path):
    async with tls_node(tmp_path) as (node, _, stub):
        await stub.AuthEnable(pb.AuthEnableRequest())
        ca = (tmp_path / "certificates" / "ca.pem").read_bytes()
        options = [("grpc.primary_user_agent", "grpc-go/1.59.0")]
        credentials = grpc.ssl_channel_credentials(ca)
        async with grpc.aio.secure_channel(node.config.listen, credentials, options) as channel:
            request = pb.WatchRequest(create_request={"key": b"a"})
            watch = EtcdStub(channel).Watch([request], metadata=[("token", "forged")])
            assert (await failure(watch.read()))[0] == "UNAVAILABLE"


async def test_changing_the_own_password_invalidates_the_token(tmp_path: Path) -> None:
    async with tls_node(tmp_path) as (_, kv, stub):
        await kv.add_user("ann", password="old")
        await stub.AuthEnable(pb.AuthEnableRequest())
        login = await stub.Authenticate(pb.AuthenticateRequest(name="ann", password="old"))
        metadata = [("token", login.token)]
        change = pb.AuthUserChangePasswordRequest(name="ann", password="new")
        await stub.UserChangePassword(change, metadata=metadata)
        call = stub.MemberList(pb.MemberListRequest(), metadata=metadata)
        assert await failure(call) == INVALID_TOKEN
        await stub.Authenticate(pb.AuthenticateRequest(name="ann", password="new"))
