"""Request validation and error reporting of ``kvorum.v1.Store``, without a cluster."""

import asyncio
import contextlib
import random
import re
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from google.protobuf.message import Message

from kvorum import AsyncClient, Busy
from kvorum import _errors as errors
from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from kvorum_proto.wire.stream import dial
from kvorum_server.api.backend.limits import Limits
from kvorum_server.api.backend.local_reads import LocalReads
from kvorum_server.api.backend.node_client import NodeClient
from kvorum_server.api.backend.statuses import (
    STATUS_BY_CODE,
    STATUS_BY_ERROR,
    error_status,
    grpc_failure_of,
)
from kvorum_server.api.backend.user_clients import USERS_KEPT, UserClients, key_of
from kvorum_server.auth.tokens import Identity
from kvorum_server.config.options import Config
from kvorum_server.node.node import Node
from kvorum_server.transport.status import Status
from tests.kit.access import ANONYMOUS_CALLER
from tests.kit.cluster import UNREACHABLE, eventually
from tests.kit.local_node import local_node

PAGE = Path(__file__).resolve().parents[5] / "docs/guide/other-languages.md"


class Caller:
    """Calls a node that has no cluster, so every call fails."""

    def __init__(self, node: Node, channel: grpc.aio.Channel) -> None:
        self.node = node
        self._channel = channel

    def start(
        self, request: Message | bytes, method: str = "", timeout: float | None = None
    ) -> Any:
        method = method or type(request).__name__.removesuffix("Request")
        encoded = request if isinstance(request, bytes) else request.SerializeToString()
        return self._channel.unary_stream(f"/kvorum.v1.Store/{method}")(encoded, timeout=timeout)

    async def error(self, request: Message | bytes, method: str = "") -> tuple[str, str]:
        """Return the error code and message with which the call ends."""
        call = self.start(request, method, timeout=1)
        assert await call.code() is not grpc.StatusCode.OK
        return (await call.trailing_metadata())["kvorum-error"], await call.details()

    async def wait_for_pending(self, count: int) -> None:
        """Wait until the backend's client has `count` unanswered requests."""
        pending = self.node.backends._clients.get(None, None).caller.dispatcher.pending

        async def has_count() -> bool:
            return len(pending.calls) == count

        await eventually(has_count, f"{count} requests are pending")


@contextlib.asynccontextmanager
async def open_caller(directory: Path, **options: Any) -> AsyncIterator[Caller]:
    async with (
        local_node(directory, has_cluster=False, shutdown_grace_ms=100, **options) as node,
        grpc.aio.insecure_channel(node.config.listen) as channel,
    ):
        yield Caller(node, channel)


async def test_every_method_has_a_handler(tmp_path: Path) -> None:
    methods = api.DESCRIPTOR.services_by_name["Store"].methods
    async with open_caller(tmp_path) as caller:
        assert set(caller.node.store.grpc_methods) == {
            f"/kvorum.v1.Store/{m.name}" for m in methods
        }
        for method in methods:
            _, message = await caller.error(b"\xff", method.name)
            assert message.startswith(f"the request is not a valid {method.input_type.name}")


def test_the_manual_has_every_status_and_code() -> None:
    rows = re.findall(r"^\| `([A-Z_]+)` \| (.*?) \|", PAGE.read_text(encoding="utf-8"), re.M)
    documented = {
        (status, code) for status, codes in rows for code in re.findall(r"`([A-Z_]+)`", codes)
    }
    assert documented == {
        (one.status.name, one.code) for one in (*STATUS_BY_CODE.values(), *STATUS_BY_ERROR.values())
    }


def test_error_maps_to_closest_code() -> None:
    assert error_status(errors.LockLost("gone")).code == "UNSPECIFIED"
    assert error_status(errors.from_wire(wire.Error(code=wire.WINDOW_EXCEEDED))).code == "BUSY"
    assert error_status(errors.from_wire(wire.Error(code=wire.REQUEST_IDS_FULL))).status is (
        Status.RESOURCE_EXHAUSTED
    )
    compacted = errors.from_wire(wire.Error(code=wire.COMPACTED, oldest_revision=7))
    assert dict(grpc_failure_of(compacted)[2]) == {
        "kvorum-error": "COMPACTED",
        "kvorum-oldest-revision": "7",
    }


def nested(depth: int) -> wire.Operation:
    operation = wire.Operation(put=wire.Put(key=b"k"))
    for _ in range(depth):
        operation = wire.Operation(txn=wire.Txn(success=[operation]))
    return operation


UNKNOWN_FIELD = b"\xf8\x07\x01"
"""Field 127, a varint."""


@pytest.mark.parametrize(
    ("request_", "method", "reason"),
    [
        (b"\xff", "Put", "not a valid PutRequest"),
        (UNKNOWN_FIELD, "Get", "fields that this node does not know"),
        (api.PutRequest(key=b"\0lock"), "", "such keys are reserved"),
        (api.ScanRequest(prefix=b"a", start=b"b"), "", "either prefix or start"),
        (api.WatchRequest(key=b"a", prefix=b"b"), "", "either a key or a range"),
        (api.WatchRequest(from_revision=1, resume={1: 1}), "", "either from_revision or resume"),
        (api.TxnRequest(success=[wire.Operation()]), "", "an operation of the txn is empty"),
        (api.TxnRequest(compares=[wire.Compare(version=0)]), "", "a key of the txn is empty"),
        (api.TxnRequest(compares=[wire.Compare(key=b"\0a")]), "", "such keys are reserved"),
        (
            api.TxnRequest(failure=[wire.Operation(lease_revoke=wire.LeaseRevoke(lease=1))]),
            "",
            "call LeaseGrant, LeaseKeepAlive or LeaseRevoke instead",
        ),
        (api.TxnRequest(success=[nested(33)]), "", "transaction_depth_max (32)"),
        (api.LeaseGrantRequest(ttl_ms=-1), "", "positive number of seconds"),
    ],
)
async def test_invalid_request_is_rejected_without_cluster(
    tmp_path: Path, request_: Message | bytes, method: str, reason: str
) -> None:
    async with open_caller(tmp_path) as caller:
        code, message = await caller.error(request_, method)
    assert code in {"INVALID_REQUEST", "LIMIT_EXCEEDED"}
    assert reason in message


async def test_missing_cluster_and_shutdown_are_reported(tmp_path: Path) -> None:
    async with open_caller(tmp_path) as caller:
        assert (await caller.error(api.GetRequest(key=b"k")))[0] == "UNAVAILABLE"
        assert (await caller.error(api.ScanRequest()))[0] == "UNAVAILABLE"
        await caller.node.backends.close()
        for request in (api.PutRequest(key=b"k"), api.WatchRequest(), api.LeaseInfoRequest()):
            assert await caller.error(request) == (
                "STOPPING",
                "the node is stopping; ask another one",
            )


async def test_client_over_pending_limit_is_rejected_except_for_leases(tmp_path: Path) -> None:
    put, keep = api.PutRequest(key=b"k"), api.LeaseKeepAliveRequest(lease=1)
    async with open_caller(tmp_path, pending_commands_max=2) as caller:
        waiting = caller.start(put, timeout=100)
        await caller.wait_for_pending(1)
        assert (await caller.error(put))[0] == "BUSY"
        assert (await caller.error(keep))[0] == "UNAVAILABLE"
        waiting.cancel()
        await caller.wait_for_pending(0)
        assert (await caller.error(put))[0] == "UNAVAILABLE"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "limited", "other"),
    [
        ("client_connections_max", api.ScanRequest(), api.WatchRequest()),
        ("watches_max", api.WatchRequest(), api.ScanRequest()),
        ("client_watches_max", api.WatchRequest(), api.ScanRequest()),
    ],
)
async def test_scans_and_watches_have_separate_limits(
    tmp_path: Path, option: str, limited: Message, other: Message
) -> None:
    async with open_caller(tmp_path, **{option: 1}) as caller:
        waiting = caller.start(limited)
        await caller.wait_for_pending(1)
        code, message = await caller.error(limited)
        assert (code, option in message) == ("BUSY", True)
        assert (await caller.error(other))[0] == "UNAVAILABLE"
        waiting.cancel()
        await caller.wait_for_pending(0)
        assert (await caller.error(limited))[0] == "UNAVAILABLE"


def test_one_connection_cannot_take_all_watches() -> None:
    watches = Limits(Config(watches_max=10)).watches
    with contextlib.ExitStack() as held:
        for _ in range(5):
            held.enter_context(watches.hold("greedy", None))
        with pytest.raises(Busy, match=r"fair share of the node's limit .*watches_max"):
            held.enter_context(watches.hold("greedy", None))
        held.enter_context(watches.hold("other", None))


def test_user_limit_applies_across_credentials_and_connections() -> None:
    scans = Limits(Config(user_connections_max=1)).scans
    with scans.hold("one", Identity(1, "dan", password_version=5)):
        with (
            pytest.raises(Busy, match="user_connections_max"),
            scans.hold("two", Identity(1, "dan")),
        ):
            pass
        with scans.hold("two", Identity(2, "eve")):
            pass


@pytest.fixture
async def new_client(tmp_path):
    async with local_node(tmp_path, has_cluster=False) as node:
        open_reads = partial(LocalReads, node.core.manager, node.core.sessions, ANONYMOUS_CALLER)
        yield lambda user: NodeClient(UNREACHABLE, dial, user, random.Random(1), open_reads)


async def test_embedded_client_ignores_environment_variables(
    new_client,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("KVORUM_TLS_CA", "/of/the/node")
    with pytest.raises(errors.InvalidRequest, match="/of/the/node"):
        AsyncClient(UNREACHABLE)
    async with new_client(None) as kv:
        with pytest.raises(errors.Unavailable, match=UNREACHABLE):
            await kv.get("a", timeout=0.1)


async def test_user_keeps_its_client_after_a_password_change(new_client) -> None:
    clients, changed = UserClients(new_client, 1), Identity(1, "dan", password_version=6)
    with clients.using(Identity(1, "dan", password_version=5)) as first:
        assert clients.get(key_of(changed), changed) is first
    assert first.user == changed
    await clients.close()


async def test_only_idle_clients_are_closed_for_new_users(new_client) -> None:
    clients = UserClients(new_client, 1)
    users = [Identity(number, f"user {number}") for number in range(1, USERS_KEPT + 2)]
    with clients.using(users[0]) as busy:
        idle, *others = [clients.get(key_of(user), user) for user in users[1:]]
        await asyncio.sleep(0)
        assert idle.caller.connections.unusable is not None
        assert not any(client.caller.connections.unusable for client in (busy, *others))
    await clients.close()


async def test_clients_of_many_users_are_closed_only_when_unused(new_client) -> None:
    clients = UserClients(new_client, 1024)
    users = [Identity(number, f"user {number}") for number in range(1, 201)]
    created = [clients.get(key_of(user), user) for user in users]
    clients.close_unused()
    assert [clients.get(key_of(user), user) for user in users[:100]] == created[:100]
    clients.close_unused()
    assert list(clients.values()) == created[:100]
    clients.close_unused()
    assert len(list(clients.values())) == USERS_KEPT
    await clients.close()
