"""Implements ``kvorum.v1.Store`` by translating typed requests into commands and queries.

The client library sends the commands: it finds the group and its leader, and retries when that is
safe. A command with a request id is always safe to retry.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from hashlib import blake2b
from typing import Any, NoReturn, TypeAlias, TypeVar

from google.protobuf.message import DecodeError, Message

from kvorum import (
    AsyncClient,
    Busy,
    Event,
    InvalidRequest,
    Item,
    KvorumError,
    LeaseNotFound,
    LimitExceeded,
    UnknownOutcome,
)
from kvorum._core.results import Decoder
from kvorum._kv.txn_reads import complete_reads
from kvorum._kv.watch import Watch
from kvorum._operations import TXN_DEPTH_MAX, as_key
from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from kvorum_server.gateway.gateway import Shares
from kvorum_server.gateway.refusals import LevelTooLow, line_of, metadata_of, refused
from kvorum_server.kv.request_ids import DIGEST_BYTES, FIRST_LEVEL
from kvorum_server.transport.context import GrpcContext

T = TypeVar("T")
M = TypeVar("M", bound=Message)

MESSAGE_BYTES = 256 * 1024
"""A streamed message is sent when it reaches this size.

Even with one more item of 1 MiB and its previous value, it stays below the 4 MiB that most clients
accept.
"""

TXN_RESULT_BYTES_MAX = 4 << 20
"""The default limit of gRPC clients for a received message."""

CHANGES_MAX = 1000
PROGRESS_SECONDS = 10.0
"""The interval between progress notifications on an idle watch."""

ANSWER_SECONDS_MIN, ANSWER_SECONDS_MAX = 0.1, 1.0
"""A fifth of the caller's deadline, within these bounds, is reserved for the response."""


class Store:
    """Has one method for each method of the service."""

    def __init__(
        self, client: AsyncClient, shares: Shares, level: Callable[[], int], user: int | None
    ) -> None:
        """`user` is the number of this client's user, or None while auth is disabled."""
        self._user = user
        self.client = client
        self._caller = client._caller
        self._level = level
        self._shares = shares

    async def answer(self, method: str, request: bytes, context: GrpcContext) -> bytes:
        """Serve a unary call."""
        kind, handler = ANSWERS[method]
        try:
            with self._share(context, len(request), urgent=method == "LeaseKeepAlive"):
                seconds = self._admit(context)
                return (await handler(self, parsed(kind, request), seconds)).SerializeToString()
        except KvorumError as error:
            return await refuse(error, context)

    async def stream(self, method: str, request: bytes, context: GrpcContext) -> None:
        """Serve a streaming call, producing each message when the caller can accept it.

        The deadline covers the whole call. Each page, and the start of a watch, is still limited to
        the default timeout.
        """
        kind, handler = STREAMS[method]
        shares, user = self._shares, self._user
        shares.streams += 1
        if user is not None:
            shares.user_streams[user] += 1
        try:
            limit = shares.user_streams_max
            if user is not None and 0 < limit < shares.user_streams[user]:
                raise Busy(f"this user has user_connections_max ({limit}) streams on this node")
            if shares.streams > shares.streams_max:
                raise Busy(f"the node serves {shares.streams_max} streams already; ask another one")
            seconds = min(self._admit(context), self._caller.timeout)
            async with contextlib.aclosing(handler(self, parsed(kind, request), seconds)) as found:
                async for answer in found:
                    await context.write(answer.SerializeToString())
        except KvorumError as error:
            await refuse(error, context)
        finally:
            shares.streams -= 1
            if user is not None:
                shares.user_streams[user] -= 1
                if not shares.user_streams[user]:
                    del shares.user_streams[user]

    def _admit(self, context: GrpcContext) -> float:
        """Return the seconds that the cluster may spend on a call."""
        remaining = context.time_remaining()
        return self._caller.timeout if remaining is None else seconds_of(remaining)

    @contextlib.contextmanager
    def _share(self, context: GrpcContext, size_bytes: int, *, urgent: bool) -> Iterator[None]:
        """Count a call as in flight. Raise Busy if its connection has used up its share."""
        connection, calls = context.peer(), self._shares.calls
        if not calls.take(connection, 1, size_bytes, urgent=urgent):
            pause_ms = calls.send_away(1, size_bytes)
            raise Busy(f"the node is overloaded; try again in {pause_ms} ms")
        try:
            yield
        finally:
            calls.give_back(connection, 1)

    # --- Reading ---

    async def get(self, asked: api.GetRequest, timeout: float) -> wire.GetResult:
        """Return one item."""
        query = wire.Query()
        query.get.key, query.get.revision = as_key(asked.key), asked.revision
        stale = asked.HasField("max_staleness_ms")
        if stale:
            query.consistency = wire.Query.STALE
            query.staleness_ms_max = asked.max_staleness_ms
        table = await self._caller.table("get", timeout)
        route = self._caller.route(table, asked.key, stale=stale)
        return await self._caller.query(route, query, GET, timeout)

    async def scan(self, asked: api.ScanRequest, timeout: float) -> AsyncGenerator[api.Items, None]:
        """Yield the items of a range in batches, at the pace of the caller."""
        staleness = asked.max_staleness_ms / 1000 if asked.HasField("max_staleness_ms") else None
        found = self.client.scan(
            asked.start or None,
            asked.end or None,
            prefix=asked.prefix or None,
            limit=asked.limit,
            reverse=asked.reverse,
            keys_only=asked.keys_only,
            revision=asked.revision,
            max_staleness=staleness,
            timeout=timeout,
        )
        message, size = api.Items(), 0
        async for item in found:
            message.items.append(message_of(item))
            size += len(item.key) + len(item.value)
            if size >= MESSAGE_BYTES:
                yield message
                message, size = api.Items(), 0
        if message.items:
            yield message

    async def watch(
        self, asked: api.WatchRequest, timeout: float
    ) -> AsyncGenerator[api.Changes, None]:
        """Yield the changes to a key or range, at the pace of the caller."""
        if asked.from_revision and asked.resume:
            raise InvalidRequest("give either from_revision or resume, not both")
        watching = self.client.watch(
            asked.key or None,
            prefix=asked.prefix or None,
            start=asked.start or None,
            end=asked.end or None,
            from_revision=dict(asked.resume) or asked.from_revision,
            previous=asked.previous,
            timeout=timeout,
        )
        async with watching as watch:
            if asked.present:
                yield api.Changes()
                async for message in changes_of(watch.present()):
                    yield message
            reported = watch.places
            yield api.Changes(resume=reported)
            while True:
                if await watch._take_within(PROGRESS_SECONDS, CHANGES_MAX):
                    async for message in changes_of(taken(watch)):
                        message.resume.update(watch.places)
                        yield message
                elif watch.places != reported:
                    yield api.Changes(resume=watch.places)
                reported = watch.places

    # --- Writing ---

    async def put(self, asked: api.PutRequest, timeout: float) -> wire.PutResult:
        """Store a value."""
        command = wire.Submission()
        put = command.put
        put.key, put.value, put.previous = as_key(asked.key), asked.value, asked.previous
        put.lease, put.ttl_ms = asked.lease, asked.ttl_ms
        return await self._write(command, PUT, asked.request_id, timeout)

    async def delete(self, asked: api.DeleteRequest, timeout: float) -> wire.DeleteResult:
        """Delete a key. A missing key is not an error."""
        command = wire.Submission()
        command.delete.key, command.delete.previous = as_key(asked.key), asked.previous
        return await self._write(command, DELETE, asked.request_id, timeout)

    async def increment(self, asked: api.IncrementRequest, timeout: float) -> wire.IncrementResult:
        """Add to an integer value."""
        command = wire.Submission()
        increment = command.increment
        increment.key = as_key(asked.key)
        increment.by = asked.by if asked.HasField("by") else 1
        if asked.HasField("minimum"):
            increment.minimum = asked.minimum
        if asked.HasField("maximum"):
            increment.maximum = asked.maximum
        return await self._write(command, INCREMENT, asked.request_id, timeout)

    async def compare_and_set(
        self, asked: api.CompareAndSetRequest, timeout: float
    ) -> api.CompareAndSetResult:
        """Store a value if the key matches the expectation; otherwise return the current item."""
        command = wire.Submission()
        expected = command.txn.compares.add(key=as_key(asked.key))
        if asked.HasField("expected_value"):
            expected.value = asked.expected_value
        elif asked.expected_revision:
            expected.mod_revision = asked.expected_revision
        else:
            expected.version = 0
        command.txn.success.add().put.CopyFrom(wire.Put(key=asked.key, value=asked.value))
        command.txn.failure.add().range.key = asked.key
        done = await self._write(command, TXN, asked.request_id, timeout)
        result = api.CompareAndSetResult(succeeded=done.succeeded, revision=done.revision)
        if not done.succeeded and done.results[0].range.items:
            result.current.CopyFrom(done.results[0].range.items[0])
        return result

    async def txn(self, asked: api.TxnRequest, timeout: float) -> wire.TxnResult:
        """Run several operations atomically in one partition."""
        command = wire.Submission()
        command.txn.compares.extend(asked.compares)
        command.txn.success.extend(asked.success)
        command.txn.failure.extend(asked.failure)
        check_txn(command.txn)
        caller, deadline = self._caller, asyncio.get_running_loop().time() + timeout
        result = await self._write(command, TXN, asked.request_id, timeout)
        table = await caller.table("txn", timeout)
        route = caller.dispatcher.route(table.group_of_txn(command.txn))
        await complete_reads(
            caller, route, command.txn, result, deadline=deadline, bytes_max=TXN_RESULT_BYTES_MAX
        )
        return result

    async def _write(
        self, command: wire.Submission, decoder: Decoder[T], request_id: str, timeout: float
    ) -> T:
        """Send a command to the group that owns its keys."""
        caller = self._caller
        table = await caller.table(decoder.arm, timeout)
        if decoder is TXN:
            group = table.group_of_txn(command.txn)
        else:
            group = table.group_of(getattr(command, decoder.arm).key)
        batch, start = wire.CommandBatch(submissions=[command]), caller.start_command
        if request_id:
            await self._check_level(timeout)
            digest = blake2b(command.SerializeToString(), digest_size=DIGEST_BYTES).digest()
            batch.submissions[0].request.id = request_id.encode()
            batch.submissions[0].request.digest = digest
            start = caller.start_idempotent
        try:
            route = caller.dispatcher.route(group)
            return await caller.finish(start(route, batch, decoder, timeout))
        except UnknownOutcome as error:
            if not request_id:
                raise
            raise UnknownOutcome(f"{error}; retry it with the same request_id") from None

    async def _check_level(self, timeout: float) -> None:
        """Raise LevelTooLow if the cluster does not support request ids."""
        if self._level() < FIRST_LEVEL:
            # This node's view may be stale, so query the catalog.
            level = (await self.client.membership(timeout=timeout)).level
            if level < FIRST_LEVEL:
                raise LevelTooLow(
                    f"request ids need feature level {FIRST_LEVEL}, this cluster has {level}; when "
                    f"all nodes are upgraded: kvorum cluster level {FIRST_LEVEL}"
                )

    # --- Leases ---

    async def lease_grant(
        self, asked: api.LeaseGrantRequest, timeout: float
    ) -> wire.LeaseGrantResult:
        """Grant a lease."""
        lease = await self.client.grant_lease(
            asked.ttl_ms / 1000, lease=asked.lease, timeout=timeout
        )
        return wire.LeaseGrantResult(lease=lease, ttl_ms=asked.ttl_ms)

    async def lease_keep_alive(
        self, asked: api.LeaseKeepAliveRequest, timeout: float
    ) -> api.LeaseKeepAliveReply:
        """Renew a lease once."""
        seconds = await self.client.keep_alive(asked.lease, timeout=timeout)
        return api.LeaseKeepAliveReply(ttl_ms=round(seconds * 1000))

    async def lease_revoke(
        self, asked: api.LeaseRevokeRequest, timeout: float
    ) -> api.LeaseRevokeReply:
        """Revoke a lease and delete its keys."""
        deleted = await self.client.revoke_lease(asked.lease, timeout=timeout)
        return api.LeaseRevokeReply(deleted=deleted)

    async def lease_info(self, asked: api.LeaseInfoRequest, timeout: float) -> wire.LeaseInfo:
        """Return information about a lease."""
        info = await self.client.lease_info(asked.lease, timeout=timeout)
        if info is None:
            raise LeaseNotFound(f"there is no lease {asked.lease}; it was revoked or has expired")
        return wire.LeaseInfo(
            lease=info.id,
            ttl_ms=round(info.ttl * 1000),
            remaining_ms=round(info.remaining * 1000),
            keys=info.key_count,
            ending=info.ending,
            private=info.private,
        )


Answer: TypeAlias = Callable[[Store, Any, float], Awaitable[Message]]
Stream: TypeAlias = Callable[[Store, Any, float], AsyncGenerator[Message, None]]

ANSWERS: dict[str, tuple[type[Message], Answer]] = {
    "Get": (api.GetRequest, Store.get),
    "Put": (api.PutRequest, Store.put),
    "Delete": (api.DeleteRequest, Store.delete),
    "Increment": (api.IncrementRequest, Store.increment),
    "CompareAndSet": (api.CompareAndSetRequest, Store.compare_and_set),
    "Txn": (api.TxnRequest, Store.txn),
    "LeaseGrant": (api.LeaseGrantRequest, Store.lease_grant),
    "LeaseKeepAlive": (api.LeaseKeepAliveRequest, Store.lease_keep_alive),
    "LeaseRevoke": (api.LeaseRevokeRequest, Store.lease_revoke),
    "LeaseInfo": (api.LeaseInfoRequest, Store.lease_info),
}
STREAMS: dict[str, tuple[type[Message], Stream]] = {
    "Scan": (api.ScanRequest, Store.scan),
    "Watch": (api.WatchRequest, Store.watch),
}

GET: Decoder[wire.GetResult] = Decoder("get", lambda result: result.get)
PUT: Decoder[wire.PutResult] = Decoder("put", lambda result: result.put)
DELETE: Decoder[wire.DeleteResult] = Decoder("delete", lambda result: result.delete)
INCREMENT: Decoder[wire.IncrementResult] = Decoder("increment", lambda result: result.increment)
TXN: Decoder[wire.TxnResult] = Decoder("txn", lambda result: result.txn)


def seconds_of(remaining: float) -> float:
    """Return the cluster's timeout for a call with `remaining` seconds until its deadline.

    The difference lets the caller receive the error in time, even from a busy node.

    >>> seconds_of(30.0), seconds_of(2.0), seconds_of(0.1)
    (29.0, 1.6, 0.05)
    """
    reserve = min(max(remaining / 5, ANSWER_SECONDS_MIN), ANSWER_SECONDS_MAX)
    return round(max(remaining - reserve, remaining / 2, 0.01), 2)


async def refuse(error: KvorumError, context: GrpcContext) -> NoReturn:
    """Abort a call with the status, message and metadata for `error`."""
    await context.abort(refused(error).status, line_of(error), metadata_of(error))


def parsed(kind: type[M], request: bytes) -> M:
    """Parse a request. Raise InvalidRequest if it is malformed or has unknown fields."""
    try:
        message = kind.FromString(request)
    except DecodeError:
        raise InvalidRequest(f"not a {kind.__name__}, or nested too deeply") from None
    size = message.ByteSize()
    message.DiscardUnknownFields()
    if message.ByteSize() != size:
        raise InvalidRequest(
            f"the {kind.__name__} has fields that this node does not know: upgrade kvorum-server"
        )
    return message


def check_txn(txn: wire.Txn, depth: int = 1) -> None:
    """Raise an error for a txn that the client library would not allow."""
    if depth > TXN_DEPTH_MAX:
        raise LimitExceeded(f"txns are nested more than {TXN_DEPTH_MAX} deep")
    keys = [compare.key for compare in txn.compares]
    for operation in (*txn.success, *txn.failure):
        match operation.WhichOneof("operation"):
            case "txn":
                check_txn(operation.txn, depth + 1)
            case "lease_grant" | "lease_revoke" | "lease_keep_alive":
                raise InvalidRequest(
                    "a lease spans all partitions and cannot be changed in a txn: use the "
                    "lease calls"
                )
            case str(kind):
                keys.append(getattr(operation, kind).key)
            case None:
                raise InvalidRequest("an operation of the txn is empty")
    if not all(map(as_key, keys)):
        raise InvalidRequest(
            "a key of the txn is empty; the smallest valid key is the single byte 0x01"
        )


async def taken(watch: Watch) -> AsyncIterator[Event]:
    """Yield the events that `watch` has buffered."""
    while (event := watch._read()) is not None:
        yield event


async def changes_of(events: AsyncIterator[Event]) -> AsyncIterator[api.Changes]:
    """Group `events` into messages of about MESSAGE_BYTES."""
    message, size = api.Changes(), 0
    async for event in events:
        change = message.changes.add()
        if event.item is None:
            change.kind = api.Change.DELETE
            change.item.key, change.item.mod_revision = event.key, event.revision
        else:
            change.kind = api.Change.PUT
            change.item.CopyFrom(message_of(event.item))
        if event.previous is not None:
            change.previous.CopyFrom(message_of(event.previous))
        size += change.ByteSize()
        if size >= MESSAGE_BYTES:
            yield message
            message, size = api.Changes(), 0
    if message.changes:
        yield message


def message_of(item: Item) -> wire.Item:
    """Convert an item to its protobuf message."""
    return wire.Item(
        key=item.key,
        value=item.value,
        create_revision=item.create_revision,
        mod_revision=item.mod_revision,
        version=item.version,
        lease=item.lease,
    )
