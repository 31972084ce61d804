"""One interface to the three APIs under load: the SDK, ``kvorum.v1.Store`` and etcd's API.

All three operate on the same keys. etcd's API adds the hash tag ``TAG`` to its keys on the server,
so the other two add it here. Callers always use keys without the tag.
"""

import asyncio
import contextlib
import time
import uuid
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc

import kvorum
from kvorum_proto import auth_pb2, command_pb2
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto import store_pb2 as store
from tests.chaos.clients import perform
from tests.chaos.workload import GENERATIONS
from tests.kit.etcd_stub import EtcdStub
from tests.kit.guarded import PASSWORD
from tests.kit.store_stub import start_call
from tests.simulator.checks import operations as model
from tests.simulator.checks.translation import item_of, outcome_of, submission_of
from tests.soak.evidence import Event

USER = "application"
ETCD_TAG = "soak"
TAG = b"{%s}" % ETCD_TAG.encode()
TIMEOUT_SECONDS = 5.0
CONNECTION_SECONDS = 15.0
GENERATIONS_END = GENERATIONS[:-1] + b"0"

TRANSIENT_STATUSES = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.ABORTED,
)
INVALID_ETCD_TOKEN = "etcdserver: invalid auth token"
REPLACED_KEY_REASONS = ("its signing key was replaced", INVALID_ETCD_TOKEN)
TRANSIENT_ERRORS = (
    kvorum.Unavailable,
    kvorum.DeadlineExceeded,
    kvorum.UnknownOutcome,
    kvorum.TransactionAborted,
    kvorum.Locked,
    kvorum.Conflict,
    kvorum.LeaseLost,
    kvorum.LockLost,
)
REQUEST_ERRORS = (kvorum.KvorumError, grpc.aio.AioRpcError)


def is_transient(error: Exception) -> bool:
    """Return whether a planned disruption or a stalled machine can explain `error`."""
    if isinstance(error, grpc.aio.AioRpcError):
        return error.code() in TRANSIENT_STATUSES or _needs_login(error)
    return isinstance(error, TRANSIENT_ERRORS)


def _needs_login(error: Exception) -> bool:
    """Return whether `error` rejects a token, as all nodes do after the replacement of a member."""
    return (
        isinstance(error, grpc.aio.AioRpcError)
        and error.code() == grpc.StatusCode.UNAUTHENTICATED
        and any(reason in error.details() for reason in REPLACED_KEY_REASONS)
    )


def describe(error: Exception) -> str:
    """Return `error` as one line."""
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name}: {error.details()}"
    return f"{type(error).__name__}: {error}"


def tagged(operation: Any) -> Any:
    """Return the model operation `operation` with ``TAG`` before each key."""
    match operation:
        case model.Scan(start, end):
            return model.Scan(TAG + start, TAG + end)
        case model.Transaction(expected, success, failure):
            conditions = tuple((TAG + key, value) for key, value in expected)
            return model.Transaction(
                conditions, tuple(map(tagged, success)), tuple(map(tagged, failure))
            )
    return replace(operation, key=TAG + operation.key)


def untagged(outcome: model.Outcome) -> model.Outcome:
    """Return `outcome` with the key prefix ``TAG`` removed from the keys of its items."""
    match outcome:
        case model.Found(_, items):
            plain = (replace(item, key=item.key.removeprefix(TAG)) for item in items)
            return replace(outcome, items=tuple(plain))
        case model.Decided(_, _, outcomes):
            return replace(outcome, outcomes=tuple(map(untagged, outcomes)))
    return outcome


def _event(api: str, revision: int, key: bytes, value: bytes | None, version: int) -> Event:
    return Event(api, revision, key.removeprefix(TAG).decode(), (value or b"").decode(), version)


class SdkApi:
    """Uses a long-lived SDK client, which reconnects and resumes watches automatically."""

    name = "sdk"

    def __init__(self, kv: kvorum.AsyncClient) -> None:
        self._kv = kv

    async def connect(self) -> None:
        """Do nothing, because the client connects on demand."""

    async def disconnect(self, error: Exception | None = None) -> None:
        """Do nothing, because the client replaces broken connections."""

    async def perform(self, operation: model.Operation) -> model.Outcome:
        return untagged(await perform(self._kv, tagged(operation)))

    def may_have_applied(self, error: Exception) -> bool:
        return isinstance(error, kvorum.UnknownOutcome)

    async def put_with_lease(self, key: bytes, ttl_seconds: int) -> int:
        lease = int(await self._kv.grant_lease(ttl=ttl_seconds))
        await self._kv.put(TAG + key, b"leased", lease=lease)
        await self._kv.keep_alive(lease)
        return lease

    async def revoke(self, lease: int) -> None:
        await self._kv.revoke_lease(lease)

    async def watch(self, revision: int) -> AsyncIterator[Event]:
        async with self._kv.watch(prefix=TAG + GENERATIONS, from_revision=revision) as watch:
            async for event in watch:
                yield _event(self.name, event.revision, event.key, event.value, event.version)


class GrpcConnection:
    """A TLS channel and a token. The channel moves to the next node at regular intervals."""

    def __init__(self, endpoints: Sequence[str], ca: str, first: int, token_seconds: int) -> None:
        self._endpoints = endpoints
        self._credentials = grpc.ssl_channel_credentials(Path(ca).read_bytes())
        self._next = first
        self._expires_at = 0.0
        self._login_at = 0.0
        self._login_seconds = token_seconds / 4
        self._seconds = min(CONNECTION_SECONDS, self._login_seconds)
        self._channel: Any = None
        self._options: dict[str, Any] = {}

    async def connect(self) -> None:
        """Replace the channel if it is closed or old. Try the nodes until one accepts it."""
        while self._channel is None or time.monotonic() >= self._expires_at:
            await self.disconnect()
            self._next += 1
            self._channel = grpc.aio.secure_channel(
                self._endpoints[self._next % len(self._endpoints)],
                self._credentials,
                (("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)),
            )
            try:
                await asyncio.wait_for(self._channel.channel_ready(), 1.0)
                if time.monotonic() >= self._login_at:
                    self._options = {"timeout": TIMEOUT_SECONDS, "metadata": [await self._login()]}
                    self._login_at = time.monotonic() + self._login_seconds
            except (TimeoutError, grpc.aio.AioRpcError) as error:
                if not isinstance(error, TimeoutError) and not is_transient(error):
                    raise
                await self.disconnect()
                continue
            self._expires_at = time.monotonic() + self._seconds

    async def disconnect(self, error: Exception | None = None) -> None:
        """Close the channel, if it is open. Discard the token if `error` has rejected it."""
        if error is not None and _needs_login(error):
            self._login_at = 0.0
        channel, self._channel = self._channel, None
        if channel is not None:
            await channel.close()

    async def _login(self) -> tuple[str, str]:
        """Log in with the password, and return the metadata entry that carries the token."""
        login = self._channel.unary_unary(
            "/kvorum.v1.Auth/Login", None, auth_pb2.LoginResponse.FromString
        )
        request = auth_pb2.LoginRequest(user=USER, password=PASSWORD)
        response = await login(request.SerializeToString(), timeout=TIMEOUT_SECONDS)
        return "authorization", f"Bearer {response.token}"


class StoreApi(GrpcConnection):
    """Uses ``kvorum.v1.Store``. A failed write is retried on another node with its request id."""

    name = "grpc"

    def _call(self, request: Any) -> Any:
        return start_call(self._channel, request, **self._options)

    async def _write(self, request: Any) -> Any:
        request.request_id = uuid.uuid4().hex
        try:
            return await self._call(request)
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.UNAVAILABLE:
                raise
        await self.disconnect()
        await self.connect()
        return await self._call(request)

    async def perform(self, operation: model.Operation) -> model.Outcome:
        match operation := tagged(operation):
            case model.Scan(start, end):
                pages = self._call(store.ScanRequest(start=start, end=end))
                items = [item_of(item) async for page in pages for item in page.items]
                return untagged(model.Found(0, tuple(items)))
            case model.Get(key):
                result = {"get": await self._call(store.GetRequest(key=key))}
            case model.Put(key, value):
                result = {"put": await self._write(store.PutRequest(key=key, value=value))}
            case model.Delete(key):
                result = {"delete": await self._write(store.DeleteRequest(key=key))}
            case model.Increment(key, by):
                result = {"increment": await self._write(store.IncrementRequest(key=key, by=by))}
            case _:
                txn = submission_of(operation).txn
                request = store.TxnRequest(
                    compares=txn.compares, success=txn.success, failure=txn.failure
                )
                result = {"txn": await self._write(request)}
        return untagged(outcome_of(operation, command_pb2.Result(**result))[1])

    def may_have_applied(self, error: Exception) -> bool:
        """Return True, because an earlier attempt may have been applied."""
        return True

    async def put_with_lease(self, key: bytes, ttl_seconds: int) -> int:
        lease = (await self._call(store.LeaseGrantRequest(ttl_ms=1000 * ttl_seconds))).lease
        await self._write(store.PutRequest(key=TAG + key, value=b"leased", lease=lease))
        await self._call(store.LeaseKeepAliveRequest(lease=lease))
        return lease

    async def revoke(self, lease: int) -> None:
        await self._call(store.LeaseRevokeRequest(lease=lease))

    async def watch(self, revision: int) -> AsyncIterator[Event]:
        request = store.WatchRequest(prefix=TAG + GENERATIONS, from_revision=revision)
        latest: list[Event] = []
        while True:
            # A resumed watch may repeat the changes of one revision.
            repeatable = set(latest)
            async with _watching(self):
                options = self._options | {"timeout": self._seconds}
                async for message in start_call(self._channel, request, **options):
                    for item in (change.item for change in message.changes):
                        event = _event(
                            self.name, item.mod_revision, item.key, item.value, item.version
                        )
                        if event in repeatable:
                            repeatable.remove(event)
                            continue
                        latest = [*(one for one in latest if one.revision == event.revision), event]
                        yield event
                    if message.resume:
                        request = store.WatchRequest(prefix=request.prefix, resume=message.resume)


class EtcdApi(GrpcConnection):
    """Uses etcd's v3 API, which has no increment."""

    name = "etcd"

    async def _login(self) -> tuple[str, str]:
        request = etcd.AuthenticateRequest(name=USER, password=PASSWORD)
        response = await EtcdStub(self._channel).Authenticate(request, timeout=TIMEOUT_SECONDS)
        return "token", response.token

    def _call(self, method: str, request: Any) -> Any:
        return getattr(EtcdStub(self._channel), method)(request, **self._options)

    async def perform(self, operation: model.Operation) -> model.Outcome:
        if not isinstance(operation, model.Transaction):
            method, _, request = _etcd_request(operation)
            response = await self._call(method, request)
            return _etcd_outcome(response, response.header.revision)
        request = etcd.TxnRequest(
            compare=[
                etcd.Compare(key=key, target="VERSION", version=0)
                if value is None
                else etcd.Compare(key=key, target="VALUE", value=value)
                for key, value in operation.expected
            ],
            success=map(_etcd_part, operation.success),
            failure=map(_etcd_part, operation.failure),
        )
        response = await self._call("Txn", request)
        parts = (getattr(part, part.WhichOneof("response")) for part in response.responses)
        outcomes = tuple(_etcd_outcome(part, 0) for part in parts)
        return model.Decided(response.header.revision, response.succeeded, outcomes)

    def may_have_applied(self, error: Exception) -> bool:
        """Return True, because etcd's errors do not report whether a write was applied."""
        return True

    async def put_with_lease(self, key: bytes, ttl_seconds: int) -> int:
        lease = (await self._call("LeaseGrant", etcd.LeaseGrantRequest(TTL=ttl_seconds))).ID
        await self._call("Put", etcd.PutRequest(key=key, value=b"leased", lease=lease))
        renewals = self._call("LeaseKeepAlive", iter([etcd.LeaseKeepAliveRequest(ID=lease)]))
        async for _ in renewals:
            continue
        return lease

    async def revoke(self, lease: int) -> None:
        await self._call("LeaseRevoke", etcd.LeaseRevokeRequest(ID=lease))

    async def watch(self, revision: int) -> AsyncIterator[Event]:
        while True:
            async with _watching(self):
                create = {"key": GENERATIONS, "range_end": GENERATIONS_END}
                request = etcd.WatchRequest(create_request=create | {"start_revision": revision})
                options = self._options | {"timeout": self._seconds}
                stream = EtcdStub(self._channel).Watch(iter([request]), **options)
                async for response in stream:
                    if INVALID_ETCD_TOKEN in response.cancel_reason:
                        self._login_at = 0.0
                        break
                    assert not response.canceled, f"the etcd watch was canceled: {response}"
                    for item in (event.kv for event in response.events):
                        revision = item.mod_revision + 1
                        yield _event(
                            self.name, item.mod_revision, item.key, item.value, item.version
                        )


Api = SdkApi | StoreApi | EtcdApi


@contextlib.asynccontextmanager
async def _watching(connection: GrpcConnection) -> AsyncIterator[None]:
    """Connect for one watch call, and suppress the errors after which a watch can resume."""
    await connection.connect()
    try:
        yield
    except grpc.aio.AioRpcError as error:
        if not is_transient(error):
            raise
        await connection.disconnect(error)
    finally:
        await connection.disconnect()


def _etcd_request(operation: model.Operation) -> tuple[str, str, Any]:
    """Return the method, the field name in a txn and the request for `operation`."""
    match operation:
        case model.Put(key, value):
            return "Put", "request_put", etcd.PutRequest(key=key, value=value)
        case model.Delete(key):
            return "DeleteRange", "request_delete_range", etcd.DeleteRangeRequest(key=key)
        case model.Get(key):
            return "Range", "request_range", etcd.RangeRequest(key=key)
        case model.Scan(start, end):
            return "Range", "request_range", etcd.RangeRequest(key=start, range_end=end)
    raise ValueError(f"etcd's API has no request for {operation}")


def _etcd_part(part: model.Part) -> etcd.RequestOp:
    _, field, request = _etcd_request(part)
    return etcd.RequestOp(**{field: request})


def _etcd_outcome(response: Any, revision: int) -> model.Outcome:
    match response:
        case etcd.PutResponse():
            return model.Written(revision)
        case etcd.DeleteRangeResponse():
            return model.Deleted(revision, response.deleted)
    return model.Found(revision, tuple(map(item_of, response.kvs)))
