"""The methods of ``kvorum.v1.Store``."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message

from kvorum import InvalidRequest, LeaseNotFound, UnknownOutcome
from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_proto.wire.txns import is_read_only
from kvorum_server.api.backend.backend import Backend
from kvorum_server.api.backend.node_client import WIRE_RANGE, NodeClient
from kvorum_server.api.backend.request_rules import DEFAULT_SECONDS, cluster_timeout
from kvorum_server.api.backend.sdk import RangeScan, complete_reads, has_truncated_counts, range_of
from kvorum_server.api.backend.subscription import EventEncoder
from kvorum_server.api.backend.watch_call import GrpcOutput, encode_changes, serve_watch
from kvorum_server.api.store.requests import (
    WriteMethod,
    add_request_id,
    get_query,
    parse,
)
from kvorum_server.transport.http2.task_call import TaskCall
from kvorum_server.varint import varint

MESSAGE_BYTES: Final = 256 << 10
"""A streamed message is sent when it reaches this size.

Even with one more item of the default ``value_bytes_max``, the message stays below the 4 MiB that
most clients accept.
"""
ITEMS_TAG: Final = varint(api.Items.ITEMS_FIELD_NUMBER << 3 | 2)
CHANGES_TAG: Final = varint(api.Changes.CHANGES_FIELD_NUMBER << 3 | 2)
"""The start of an encoded element of these repeated fields. Its length follows."""

type Serve = Callable[[Backend, bytes, TaskCall], Awaitable[None]]
type LeaseMethod = Callable[[NodeClient, Any, float], Awaitable[Message]]


async def serve_get(backend: Backend, message: bytes, context: TaskCall) -> None:
    """Handle ``Get``. If the client reads slowly, discard the result and read again later."""
    timeout = cluster_timeout(context.time_remaining())
    await backend.limits.start_call(backend.connection, len(message), timeout)
    try:
        request = parse(api.GetRequest, message, backend.config)
        query = get_query(request, request.HasField("max_staleness_ms"))
        group = (await backend.table(timeout)).group_of(request.key)
        while True:
            response = (await backend.query(group, query, timeout)).get.SerializeToString()
            size = len(response)
            if context.can_send(size):
                break
            response = b""  # free the memory, because any number of calls may wait
            await context.wait_for_capacity(size)
            backend.check_credentials("Store/Get")
            timeout = cluster_timeout(context.time_remaining())
    finally:
        backend.limits.end_call(backend.connection)
    context.respond(response)


async def serve_write(
    method: WriteMethod, backend: Backend, message: bytes, context: TaskCall
) -> None:
    """Handle ``Put``, ``Delete``, ``Increment``, ``CompareAndSet`` or ``Txn``."""
    timeout = cluster_timeout(context.time_remaining())
    await backend.limits.start_call(backend.connection, len(message), timeout)
    request_id = ""
    try:
        request: Any = parse(method.request, message, backend.config)
        timeout = cluster_timeout(context.time_remaining())  # admission may have taken time
        batch = wire.CommandBatch()
        command = batch.submissions.add()
        key = method.fill(command, request)  # None for a txn
        request_id = request.request_id
        table = await backend.table(timeout)
        group = table.group_of_txn(command.txn) if key is None else table.group_of(key)
        if request_id:
            add_request_id(command, request_id)
        # A txn with a request id must run as a command, because only a command stores its result.
        if key is None and not request_id and is_read_only(command.txn):
            result = await backend.read_txn(group, batch, timeout)
        else:
            result = await backend.command(group, batch, timeout, is_idempotent=bool(request_id))
        # The write is applied. If the reads below fail, do not suggest a retry with the same id.
        request_id = ""
        if key is None and has_truncated_counts(command.txn, result.txn):
            await _complete_txn(backend, group, command.txn, result.txn, context)
    except UnknownOutcome as error:
        if request_id:
            raise UnknownOutcome(f"{error}; retry it with the same request_id") from None
        raise
    finally:
        backend.limits.end_call(backend.connection)
    context.respond(method.response_of(result).SerializeToString())


async def _complete_txn(
    backend: Backend, group: int, txn: wire.Txn, result: wire.TxnResult, context: TaskCall
) -> None:
    deadline = asyncio.get_running_loop().time() + cluster_timeout(context.time_remaining())

    async def complete() -> None:
        with backend.embedded() as client:
            caller = client.caller
            route = caller.dispatcher.route(group)
            await complete_reads(caller, route, txn, result, deadline=deadline, with_scans=False)

    # This call runs in a `Stepper` (see `transport/http2/stepper.py`), which must not set context
    # variables, but `embedded` sets one.
    await asyncio.create_task(complete())


class Streams:
    """Serves the streaming methods of ``kvorum.v1.Store``: ``Scan`` and ``Watch``.

    A call's deadline applies to the whole stream. In addition, the default request timeout applies
    to reading each page of a scan, and to starting a watch.
    """

    def __init__(self) -> None:
        self._encoder = EventEncoder(encode_changes)

    async def scan(self, backend: Backend, message: bytes, context: TaskCall) -> None:
        """Handle ``Scan``. Pages are read only as fast as the client receives them."""
        with backend.count_scan(), backend.embedded() as client:
            request = parse(api.ScanRequest, message, backend.config)
            is_stale = request.HasField("max_staleness_ms")
            scan = RangeScan.of(
                *range_of(request.start or None, request.end or None, request.prefix or None),
                limit=request.limit,
                reverse=request.reverse,
                keys_only=request.keys_only,
                decoder=WIRE_RANGE,
            )
            max_staleness = request.max_staleness_ms / 1000 if is_stale else None
            pages = client._pages(scan, request.revision, max_staleness, _page_timeout(context))
            table = await client.caller.table("scan", _page_timeout(context))
            source = (table.groups_of_range(*scan.range), is_stale)
            post = partial(_post_page, ITEMS_TAG, wire.Item.SerializeToString, context)
            await backend.send_pages(pages, source, context, post)

    async def watch(self, backend: Backend, message: bytes, context: TaskCall) -> None:
        # Count the call while it may wait for the partition table. Later, `serve_watch` counts it.
        with backend.count_watches(), backend.embedded() as client:
            request = parse(api.WatchRequest, message, backend.config)
            if request.from_revision and request.resume:
                raise InvalidRequest("give either from_revision or resume, not both")
            if len(request.resume) > 1:
                table = await client.caller.table("watch", _page_timeout(context))
                if len(request.resume) > len(table.groups):
                    raise InvalidRequest(
                        f"resume has {len(request.resume)} entries, but the cluster has "
                        f"{len(table.groups)} partitions; copy resume from the last response"
                    )

        async def on_start(wanted: WatchCreate, starts: Mapping[int, int]) -> None:
            if request.present:
                # The first message confirms that the watch was accepted. Its ``resume``
                # field is empty, because resuming would skip the existing items.
                await context.write(b"")

        post_puts = partial(_post_page, CHANGES_TAG, _encode_put, context)
        with backend.embedded() as client:
            watch = client.watch(
                request.key or None,
                prefix=request.prefix or None,
                start=request.start or None,
                end=request.end or None,
                from_revision=dict(request.resume) or request.from_revision,
                previous=request.previous,
                timeout=_page_timeout(context),
            )
            await serve_watch(
                backend,
                watch,
                GrpcOutput(context),
                self._encoder,
                on_start=on_start,
                post_existing=post_puts if request.present else None,
                seen={},
            )


def _page_timeout(context: TaskCall) -> float:
    return min(cluster_timeout(context.time_remaining()), DEFAULT_SECONDS)


def _post_page(
    tag: bytes, encode: Callable[[wire.Item], bytes], context: TaskCall, page: list[wire.Item]
) -> None:
    """Send `page` in messages of about MESSAGE_BYTES. `encode` returns an element of the repeated
    field `tag`.
    """
    parts: list[bytes] = []
    size = 0
    for item in page:
        encoded = encode(item)
        parts += (tag, varint(len(encoded)), encoded)
        size += len(encoded)
        if size >= MESSAGE_BYTES:
            context.post(b"".join(parts))
            parts = []
            size = 0
    if parts:
        context.post(b"".join(parts))


def _encode_put(item: wire.Item) -> bytes:
    return api.Change(kind=api.Change.PUT, item=item).SerializeToString()


# --- Leases ---


async def serve_lease_call(name: str, backend: Backend, message: bytes, context: TaskCall) -> None:
    """Handle the method `name` of ``LEASE_METHODS``, by sending its request to every partition."""
    kind, method = LEASE_METHODS[name]
    timeout = cluster_timeout(context.time_remaining())
    is_urgent = name == "LeaseKeepAlive"
    await backend.limits.start_call(backend.connection, len(message), timeout, is_urgent)
    try:
        with backend.embedded() as client:
            response = await method(client, parse(kind, message, backend.config), timeout)
    finally:
        backend.limits.end_call(backend.connection)
    context.respond(response.SerializeToString())


async def _grant(client: NodeClient, request: api.LeaseGrantRequest, timeout: float) -> Message:
    lease = await client.grant_lease(request.ttl_ms / 1000, lease=request.lease, timeout=timeout)
    return wire.LeaseGrantResult(lease=lease, ttl_ms=request.ttl_ms)


async def _keep_alive(
    client: NodeClient, request: api.LeaseKeepAliveRequest, timeout: float
) -> Message:
    seconds = await client.keep_alive(request.lease, timeout=timeout)
    return api.LeaseKeepAliveReply(ttl_ms=round(seconds * 1000))


async def _revoke(client: NodeClient, request: api.LeaseRevokeRequest, timeout: float) -> Message:
    return api.LeaseRevokeReply(deleted=await client.revoke_lease(request.lease, timeout=timeout))


async def _info(client: NodeClient, request: api.LeaseInfoRequest, timeout: float) -> Message:
    info = await client.lease_info(request.lease, timeout=timeout)
    if info is None:
        raise LeaseNotFound(
            f"there is no lease {request.lease}; it was revoked, has expired or was never granted"
        )
    return wire.LeaseInfo(
        lease=info.id,
        ttl_ms=round(info.ttl * 1000),
        remaining_ms=round(info.remaining * 1000),
        keys=info.key_count,
        ending=info.ending,
        private=info.private,
    )


LEASE_METHODS: dict[str, tuple[type[Message], LeaseMethod]] = {
    "LeaseGrant": (api.LeaseGrantRequest, _grant),
    "LeaseKeepAlive": (api.LeaseKeepAliveRequest, _keep_alive),
    "LeaseRevoke": (api.LeaseRevokeRequest, _revoke),
    "LeaseInfo": (api.LeaseInfoRequest, _info),
}
