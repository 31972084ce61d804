"""Request validation and error reporting of ``kvorum.v1.Store``, without a cluster."""

import asyncio
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

import grpc
import pytest
from google.protobuf.message import Message

from kvorum import AsyncClient
from kvorum import _errors as errors
from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from kvorum_server.auth.tokens import Identity
from kvorum_server.config import Config
from kvorum_server.gateway.gateway import Gateway
from kvorum_server.gateway.node_client import NodeClient
from kvorum_server.gateway.refusals import OF_CODES, OF_ERRORS, metadata_of, refused
from kvorum_server.gateway.store import ANSWERS, STREAMS
from kvorum_server.transport.node_tls import NodeDialler
from kvorum_server.transport.remote_caller import RemoteCaller
from tests.kit.access import ANONYMOUS_CALLER
from tests.kit.cluster import UNREACHABLE

PAGE = Path(__file__).resolve().parents[4] / "docs/guide/other-languages.md"


class Ended(Exception):
    """A substitute for the exception that gRPC raises when a handler aborts its call."""


class Call:
    """A fake gRPC servicer context."""

    caller = RemoteCaller("10.0.0.7:52114")

    def __init__(self, seconds: float | None = 0.1, connection: str = "one") -> None:
        self.seconds = seconds
        self.connection = connection
        self.written: list[bytes] = []
        self.ended: tuple[grpc.StatusCode, str, dict[str, str]] | None = None

    def peer(self) -> str:
        return self.connection

    def time_remaining(self) -> float | None:
        return self.seconds

    async def read(self) -> object:
        return b""

    async def write(self, frame: bytes) -> None:
        self.written.append(frame)

    async def abort(
        self, code: grpc.StatusCode, details: str, metadata: Sequence[tuple[str, str]] = ()
    ) -> NoReturn:
        self.ended = code, details, dict(metadata)
        raise Ended(details)


async def refusal(gateway: Gateway, request: Message | bytes, method: str = "") -> tuple[str, str]:
    """Return the error code and message with which the call is aborted."""
    method = method or type(request).__name__.removesuffix("Request")
    encoded = request if isinstance(request, bytes) else request.SerializeToString()
    call = Call()
    handlers = gateway.answers | gateway.downloads
    with pytest.raises(Ended):
        await handlers[f"Store/{method}"](encoded, call)
    assert call.ended is not None
    status, line, metadata = call.ended
    assert status is not grpc.StatusCode.OK
    return metadata["kvorum-error"], line


def test_every_method_has_a_handler_for_its_request() -> None:
    methods = api.DESCRIPTOR.services_by_name["Store"].methods
    handlers = ANSWERS | STREAMS
    assert {method.name for method in methods} == set(handlers)
    for method in methods:
        assert handlers[method.name][0].DESCRIPTOR is method.input_type


def test_the_manual_has_every_status_and_code() -> None:
    rows = re.findall(r"^\| `([A-Z_]+)` \| (.*?) \|", PAGE.read_text(encoding="utf-8"), re.M)
    told = {(status, code) for status, codes in rows for code in re.findall(r"`([A-Z_]+)`", codes)}
    assert told == {
        (one.status.name, one.code) for one in (*OF_CODES.values(), *OF_ERRORS.values())
    }


def test_error_maps_to_closest_code() -> None:
    assert refused(errors.LockLost("gone")).code == "UNSPECIFIED"
    assert refused(errors.from_wire(wire.Error(code=wire.WINDOW_EXCEEDED))).code == "BUSY"
    assert refused(errors.from_wire(wire.Error(code=wire.REQUEST_IDS_FULL))).status is (
        grpc.StatusCode.RESOURCE_EXHAUSTED
    )
    compacted = errors.from_wire(wire.Error(code=wire.COMPACTED, oldest_revision=7))
    assert dict(metadata_of(compacted)) == {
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
        (b"\xff", "Put", "not a PutRequest"),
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
            "use the lease calls",
        ),
        (api.TxnRequest(success=[nested(33)]), "", "more than 32 deep"),
        (api.LeaseGrantRequest(ttl_ms=-1), "", "positive number of seconds"),
    ],
)
async def test_invalid_request_is_rejected_without_cluster(
    request_: Message | bytes, method: str, reason: str
) -> None:
    gateway = Gateway(Config(listen=UNREACHABLE), lambda: 1)
    code, line = await refusal(gateway, request_, method)
    assert code in {"INVALID_REQUEST", "LIMIT_EXCEEDED"}
    assert reason in line
    await gateway.close()


async def test_unreachable_cluster_and_shutdown_are_reported() -> None:
    gateway = Gateway(Config(listen=UNREACHABLE), lambda: 1)
    assert (await refusal(gateway, api.GetRequest(key=b"k")))[0] == "UNAVAILABLE"
    assert (await refusal(gateway, api.ScanRequest()))[0] == "UNAVAILABLE"
    await gateway.close()
    code, line = await refusal(gateway, api.PutRequest(key=b"k"))
    assert (code, line) == ("STOPPING", "the node is stopping; ask another one")
    late = Gateway(Config(listen=UNREACHABLE), lambda: 1)
    await late.close()
    assert (await refusal(late, api.PutRequest(key=b"k")))[0] == "STOPPING"


async def test_client_over_pending_limit_is_rejected_except_for_leases() -> None:
    gateway = Gateway(Config(listen=UNREACHABLE, pending_commands_max=2), lambda: 1)
    async with gateway.client(ANONYMOUS_CALLER) as client:
        pass  # the client stays cached
    put, keep = api.PutRequest(key=b"k"), api.LeaseKeepAliveRequest(lease=1)
    waiting = asyncio.ensure_future(
        gateway.answers["Store/Put"](put.SerializeToString(), Call(seconds=None))
    )
    while not client._caller.dispatcher.pending.calls:
        await asyncio.sleep(0)
    assert (await refusal(gateway, put))[0] == "BUSY"
    assert (await refusal(gateway, keep))[0] == "UNAVAILABLE"
    waiting.cancel()
    await asyncio.wait((waiting,))
    assert not client._caller.dispatcher.pending.calls, "a cancelled call must not stay pending"
    assert (await refusal(gateway, put))[0] == "UNAVAILABLE"
    await gateway.close()


async def test_streams_have_a_limit() -> None:
    gateway = Gateway(Config(listen=UNREACHABLE, client_connections_max=1), lambda: 1)
    async with gateway.client(ANONYMOUS_CALLER):
        pass  # create the client in advance, because that is slow
    watch = api.WatchRequest().SerializeToString()
    waiting = asyncio.ensure_future(gateway.downloads["Store/Watch"](watch, Call(seconds=None)))
    await asyncio.sleep(0)
    assert (await refusal(gateway, api.ScanRequest()))[0] == "BUSY"
    waiting.cancel()
    await asyncio.wait((waiting,))
    assert (await refusal(gateway, api.ScanRequest()))[0] == "UNAVAILABLE"
    await gateway.close()


async def test_gateway_client_ignores_environment_variables(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("KVORUM_TLS_CA", "/of/the/node")
    with pytest.raises(errors.InvalidRequest, match="/of/the/node"):
        AsyncClient(UNREACHABLE)
    async with NodeClient(UNREACHABLE, NodeDialler(), lambda: "token") as kv:
        with pytest.raises(errors.Unavailable, match=UNREACHABLE):
            await kv.get("a", timeout=0.1)


async def test_user_with_other_credentials_keeps_its_client_and_stream_count() -> None:
    identities = [Identity(1, "dan", password_version=5)]
    config = Config(listen=UNREACHABLE, user_connections_max=1)
    gateway = Gateway(config, lambda: 1, identity=lambda _: identities[-1])
    async with gateway.client(ANONYMOUS_CALLER) as first:
        pass
    watch = api.WatchRequest().SerializeToString()
    waiting = asyncio.ensure_future(gateway.downloads["Store/Watch"](watch, Call(seconds=None)))
    await asyncio.sleep(0)
    identities.append(Identity(1, "dan", password_version=6))
    async with gateway.client(ANONYMOUS_CALLER) as second:
        assert second is first
    identities.append(Identity(1, "dan"))
    assert (await refusal(gateway, api.ScanRequest()))[0] == "BUSY"
    waiting.cancel()
    await asyncio.wait((waiting,))
    assert (await refusal(gateway, api.ScanRequest()))[0] == "UNAVAILABLE"
    await gateway.close()
