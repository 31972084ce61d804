"""The methods of ``kvorum.v1.Store`` that run in a task: Scan, Watch and the lease calls."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Any, TypeAlias
from weakref import WeakValueDictionary

from google.protobuf.message import Message

from kvorum import InvalidRequest, Item, LeaseNotFound
from kvorum._core.scan import Paged
from kvorum._operations import range_of
from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from kvorum_server.clients.watch_streams import WatchStreams
from kvorum_server.config import Config
from kvorum_server.gateway.direct_calls import Requester
from kvorum_server.gateway.node_client import NodeClient
from kvorum_server.gateway.requests import DEFAULT_SECONDS, cluster_timeout, parse
from kvorum_server.gateway.subscription import EventEncoder, Subscription, has_current_replica
from kvorum_server.gateway.watch_call import GrpcOutput, WatchCall, encode_changes
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.transport.http2.task_call import TaskCall

MESSAGE_BYTES = 256 << 10
"""A streamed message is sent when it reaches this size.

Even with one more item of 1.5 MiB, it stays below the 4 MiB that most clients accept.
"""
PAGE_BYTES = 1 << 20
PAGES_PER_CONNECTION = 8
PAGES_PER_NODE = 16
"""The maximum number of scan result pages that a node reads concurrently. The limit applies
separately to each set of partitions that is being scanned.

This bounds memory use, because the limit on buffered replies does not count a page that is still
being read.
"""

PageSource: TypeAlias = tuple[tuple[int, ...], bool]
"""What a range scan reads from: (partition ids, whether stale reads are allowed).

A node limits concurrent scan reads separately for each ``PageSource``. A partition without a leader
therefore does not delay the scans of other partitions.
"""

Serve: TypeAlias = Callable[[Requester, NodeClient, bytes, TaskCall], Awaitable[None]]
LeaseMethod: TypeAlias = Callable[[NodeClient, Any, float], Awaitable[Message]]


class Streams:
    """Serves the streaming methods of ``kvorum.v1.Store``, such as ``Scan`` and ``Watch``.

    A call's deadline applies to the whole stream. In addition, the default request timeout applies
    to reading each page of a scan, and to starting a watch.
    """

    def __init__(self, watches: WatchStreams, manager: ReplicaManager, config: Config) -> None:
        self._is_current = partial(has_current_replica, manager)
        self._watches = watches
        self._progress_seconds = config.watch_progress_interval_ms / 1000
        self._silence_seconds_max = config.watch_silence_ms_max / 1000
        self._encoder = EventEncoder(encode_changes)
        self._page_slots = WeakValueDictionary[tuple[str, PageSource], asyncio.Semaphore]()
        self._node_slots: dict[PageSource, asyncio.Semaphore] = {}

    async def scan(
        self, requester: Requester, client: NodeClient, message: bytes, context: TaskCall
    ) -> None:
        """Handle ``Scan``: stream the items of a key range, only as fast as the client
        reads them.
        """
        with requester.limits.scans.hold(requester.connection, requester.identity):
            request = parse(api.ScanRequest, message, requester.limits.config)
            is_stale = request.HasField("max_staleness_ms")
            start, end, prefix = request.start or None, request.end or None, request.prefix or None
            items = client.scan(
                start,
                end,
                prefix=prefix,
                limit=request.limit,
                reverse=request.reverse,
                keys_only=request.keys_only,
                revision=request.revision,
                max_staleness=request.max_staleness_ms / 1000 if is_stale else None,
                timeout=_page_timeout(context),
            )
            assert isinstance(items, Paged)
            table = await client.caller.table("scan", _page_timeout(context))
            source = (table.groups_of_range(*range_of(start, end, prefix)), is_stale)
            await self._send_pages(items, source, _items_message, requester, context)

    async def watch(
        self, requester: Requester, client: NodeClient, message: bytes, context: TaskCall
    ) -> None:
        """Handle ``Watch``: stream the changes to a key or range, only as fast as the client reads
        them.
        """
        hold = partial(requester.limits.watches.hold, requester.connection, requester.identity)
        with hold():
            request = parse(api.WatchRequest, message, requester.limits.config)
            if request.from_revision and request.resume:
                raise InvalidRequest("give either from_revision or resume, not both")
            if len(request.resume) > 1:
                table = await client.caller.table("watch", _page_timeout(context))
                if len(request.resume) > len(table.groups):
                    raise InvalidRequest(
                        f"resume has {len(request.resume)} entries, but the cluster has "
                        f"{len(table.groups)} partitions; copy resume from the last response"
                    )
            # The library validates the range and finds the start, but its watch is never started.
            watch = client.watch(
                request.key or None,
                prefix=request.prefix or None,
                start=request.start or None,
                end=request.end or None,
                from_revision=dict(request.resume) or request.from_revision,
                previous=request.previous,
                timeout=_page_timeout(context),
            )
            starts = await watch._find_start_revisions()
        with hold(len(starts)):
            if request.present:
                await context.write(b"")
                present = Paged(watch._items_before(starts))
                source = (tuple(sorted(starts)), False)
                await self._send_pages(present, source, _puts_message, requester, context)
            watch._wanted.origin = requester.origin
            subscribe = partial(
                Subscription,
                wanted=watch._wanted,
                starts=starts,
                encoder=self._encoder,
                watches=self._watches,
                remote=context.caller,
                identity=requester.identity,
                caller=client.caller,
            )
            await WatchCall(GrpcOutput(context), subscribe).run(
                self._progress_seconds, self._silence_seconds_max, self._is_current
            )

    async def _send_pages(
        self,
        items: Paged[Item],
        source: PageSource,
        message_of: Callable[[list[wire.Item]], Message],
        requester: Requester,
        context: TaskCall,
    ) -> None:
        """Stream the pages of `items` to the client. Each page is read only when the connection has
        capacity for it, so that a call does not keep a page in memory while it waits.
        """
        slots = self._page_slots.setdefault(
            (requester.connection, source), asyncio.Semaphore(PAGES_PER_CONNECTION)
        )
        node_slots = self._node_slots.setdefault(source, asyncio.Semaphore(PAGES_PER_NODE))
        while True:
            await context.wait_for_capacity(PAGE_BYTES)
            async with slots, node_slots:
                if not context.call.can_send(PAGE_BYTES):
                    continue
                page = await anext(items.pages, None)
                if page is None:
                    return
                assert isinstance(page, list)
                _post_page(page, message_of, context)


def _post_page(
    page: list[Item], message_of: Callable[[list[wire.Item]], Message], context: TaskCall
) -> None:
    for part in _split(page):
        context.post(message_of(part).SerializeToString())
    page.clear()  # the suspended scan still refers to the list


def _page_timeout(context: TaskCall) -> float:
    return min(cluster_timeout(context.time_remaining()), DEFAULT_SECONDS)


def _split(items: Iterable[Item]) -> Iterator[list[wire.Item]]:
    """Yield the key-value `items` as lists of protobuf messages. Each list holds about
    MESSAGE_BYTES of keys and values.
    """
    part: list[wire.Item] = []
    size = 0
    for item in items:
        part.append(
            wire.Item(
                key=item.key,
                value=item.value,
                create_revision=item.create_revision,
                mod_revision=item.mod_revision,
                version=item.version,
                lease=item.lease,
            )
        )
        size += len(item.key) + len(item.value)
        if size >= MESSAGE_BYTES:
            yield part
            part, size = [], 0
    if part:
        yield part


def _items_message(items: list[wire.Item]) -> Message:
    return api.Items(items=items)


def _puts_message(items: list[wire.Item]) -> Message:
    return api.Changes(changes=[api.Change(kind=api.Change.PUT, item=item) for item in items])


# --- Leases ---


async def serve_lease_call(
    name: str, requester: Requester, client: NodeClient, message: bytes, context: TaskCall
) -> None:
    """Serve a gRPC lease call, such as ``LeaseKeepAlive``, by sending its request to every
    partition. `name` is the method's key in ``LEASE_METHODS``.
    """
    kind, method = LEASE_METHODS[name]
    requester.limits.start_call(requester.connection, len(message), name == "LeaseKeepAlive")
    try:
        timeout = cluster_timeout(context.time_remaining())
        response = await method(client, parse(kind, message, requester.limits.config), timeout)
    finally:
        requester.limits.end_call(requester.connection)
    context.call.respond(response.SerializeToString())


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
