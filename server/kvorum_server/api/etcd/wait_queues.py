"""The queues behind etcd's locks and elections, in the key layout of its Go client.

A candidate stores the key ``NAME/LEASE``, with the lease id in hexadecimal. The key with the lowest
create revision under ``NAME/`` is the owner. Every other candidate waits for its predecessor.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message

from kvorum import Compacted, KvorumError, PermissionDenied, Unauthenticated
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto.command_pb2 import UNAUTHENTICATED, Error
from kvorum_proto.kv_pb2 import WatchCreate, WatchEvent
from kvorum_server.api.backend.backend import NodeParts
from kvorum_server.api.backend.open_streams import CREDENTIALS_CHECK_SECONDS
from kvorum_server.api.backend.sdk import prefix_end, shielded
from kvorum_server.api.backend.statuses import PERMISSION_DENIED, Failure
from kvorum_server.api.backend.subscription import EventBatch, EventEncoder
from kvorum_server.api.etcd.context import (
    Context,
    EtcdMethod,
    check_size,
    parse,
)
from kvorum_server.api.etcd.errors import EtcdError
from kvorum_server.api.etcd.kv import KvService
from kvorum_server.api.etcd.lease import LeaseService
from kvorum_server.auth.tokens import RESCUE

DEFAULT_TTL_SECONDS: Final = 60
"""The TTL of the lease that is created for a request without one, and never renewed."""


def waiting[M: Message](
    kind: type[M], handler: Callable[[Context, M], Awaitable[Any]]
) -> EtcdMethod:
    """Wrap `handler` as a method that may block indefinitely, such as ``Lock``. `kind` is the type
    of its request.
    """

    async def serve(context: Context) -> None:
        exchange = context.exchange
        backend = context.backend
        message = await exchange.read() or b""
        check_size(message, backend)
        # The call must be able to leave the queue after the client's deadline.
        context = Context(exchange, backend, context.keyspace, has_deadline=False)
        # The call waits by watching keys, so it counts against the limit on watches.
        with backend.count_watches():
            response = await handler(context, parse(kind, message))
        exchange.post(response.SerializeToString())

    return EtcdMethod(serve, is_endless=True)


def candidates_of(name: bytes, *, limit: int = 0) -> etcd.RangeRequest:
    """Return a request for the candidates of `name`, oldest first: all keys without values, or
    `limit` keys with values.
    """
    return etcd.RangeRequest(
        key=name + b"/",
        range_end=prefix_end(name + b"/"),
        sort_target=etcd.RangeRequest.CREATE,
        sort_order=etcd.RangeRequest.ASCEND,
        limit=limit,
        keys_only=not limit,
    )


@dataclass(frozen=True, slots=True)
class Candidate:
    """A key in a queue, as read at ``revision``."""

    key: bytes
    lease: int
    create_revision: int
    mod_revision: int
    revision: int
    predecessor: bytes
    """The key just ahead in the queue. Empty for the owner."""


class _NextEvents:
    """A subscriber that stores only the first batch of events, or the error."""

    def __init__(self) -> None:
        self.result: asyncio.Future[list[WatchEvent] | KvorumError] = asyncio.Future()

    def can_accept(self, size: int) -> bool:
        return not self.result.done()

    def deliver(self, batch: EventBatch) -> None:
        self.result.set_result(batch.events)

    def failed(self, error: KvorumError) -> None:
        if not self.result.done():
            self.result.set_result(error)


class WaitQueues:
    def __init__(self, node: NodeParts, kv: KvService, lease: LeaseService) -> None:
        self._node = node
        self._kv = kv
        self._lease = lease
        self._encoder = EventEncoder(lambda events: b"")  # the events are not sent to a client
        self._leaving: set[asyncio.Task[None]] = set()

    async def acquire(
        self, context: Context, name: bytes, lease: int, value: bytes, *, if_deleted: Failure
    ) -> Candidate:
        """Join the queue `name`, and wait until the key is first.

        Raise ``EtcdError(if_deleted)`` if the key is deleted during the wait. Leave the queue if
        the wait fails or is cancelled.
        """
        # A cancelled write may still be applied, so its result is needed to undo it.
        joining = asyncio.create_task(self._join(context, name, lease, value))
        try:
            candidate = await shielded(joining)
            check = partial(self._check_access, context, candidate.key)
            while candidate.predecessor:
                await self.next_events(
                    context,
                    candidate.predecessor,
                    b"",
                    candidate.revision,
                    without_puts=True,
                    check=check,
                )
                queue = await self._kv.range(context, candidates_of(name))
                found = _find(queue.kvs, candidate.key, candidate.lease, queue.header.revision)
                if found is None:
                    raise EtcdError(if_deleted)
                candidate = found
                if not found.predecessor and found.mod_revision != joining.result().revision:
                    # Another call with the same lease has written the key last, and would delete it
                    # when cancelled. Writing the key again prevents that (see `_leave`).
                    joining = asyncio.create_task(self._join(context, name, found.lease, value))
                    candidate = await shielded(joining)
        except KvorumError, asyncio.CancelledError:
            # Leaving is shielded, because revoking a permission can first fail the wait and then
            # cancel the call.
            leaving = asyncio.create_task(self._undo_join(context, joining))
            self._leaving.add(leaving)
            leaving.add_done_callback(self._leaving.discard)
            await shielded(leaving)
            raise
        return candidate

    def _has_access(self, context: Context, key: bytes) -> bool:
        """Return whether the call's user may still write `key`, according to this node."""
        access = self._node.manager.access
        permissions = access.permissions(context.backend.identity, allow_stale=True)
        if isinstance(permissions, Error):
            # Any other error means that this node cannot decide now, so the wait continues.
            return permissions.code != UNAUTHENTICATED
        return not access.is_enforced or permissions.may_write(context.keyspace.stored_key(key))

    def _check_access(self, context: Context, key: bytes) -> None:
        if not self._has_access(context, key):
            # Invalid credentials get their own error, which `check_credentials` raises.
            context.backend.check_credentials("v3lockpb.Lock/Lock")
            raise EtcdError(PERMISSION_DENIED)

    async def _undo_join(self, context: Context, joining: asyncio.Task[Candidate]) -> None:
        with contextlib.suppress(KvorumError):  # the key is still deleted with its lease
            joined = await joining
            if self._has_access(context, joined.key):
                with contextlib.suppress(PermissionDenied, Unauthenticated):
                    await self._leave(context, joined)
                    return
            # The user can no longer delete the key, which would block the queue until its lease
            # ends. Delete the key as the rescue user, which has all permissions.
            backend = context.backend.as_user(RESCUE)
            rescue = Context(context.exchange, backend, context.keyspace, has_deadline=False)
            await self._leave(rescue, joined)

    async def _join(self, context: Context, name: bytes, lease: int, value: bytes) -> Candidate:
        await context.start_call(len(name) + len(value))
        try:
            if not lease:
                grant = etcd.LeaseGrantRequest(TTL=DEFAULT_TTL_SECONDS)
                lease = (await self._lease.grant(context, grant)).ID
            key = b"%s/%x" % (name, lease)
            request = etcd.TxnRequest()
            request.success.add(request_put=etcd.PutRequest(key=key, value=value, lease=lease))
            request.success.add(request_range=candidates_of(name))
            response = await self._kv.txn(context, request)
        finally:
            context.end_call()
        queue = response.responses[1].response_range.kvs
        candidate = _find(queue, key, lease, response.header.revision)
        assert candidate is not None, "the txn has written the key"
        return candidate

    async def _leave(self, context: Context, joined: Candidate) -> None:
        """Delete the key of a failed or cancelled call, unless another call relies on it."""
        if not joined.predecessor and joined.create_revision < joined.revision:
            return  # an earlier call has made this lease the owner
        request = etcd.TxnRequest()
        # If a retry has written the key again, that call may have acquired the lock already.
        request.compare.add(key=joined.key, target=etcd.Compare.MOD, mod_revision=joined.revision)
        request.success.add(request_delete_range=etcd.DeleteRangeRequest(key=joined.key))
        await self._kv.txn(context, request)

    async def next_events(
        self,
        context: Context,
        key: bytes,
        end: bytes,
        after: int,
        *,
        without_puts: bool = False,
        check: Callable[[], None] = lambda: None,
    ) -> list[WatchEvent]:
        """Wait for the first events in the range after the revision `after`; return [] if they are
        compacted. `check` runs periodically and when the events arrive, and may raise to end the
        wait.
        """
        keyspace = context.keyspace
        backend = context.backend
        subscriber = _NextEvents()
        key, end = keyspace.stored_range(key, end)
        wanted = WatchCreate(key=key, range_end=end, without_puts=without_puts)
        starts = {keyspace.group: after + 1}
        subscription = backend.subscribe(wanted, starts, self._encoder, subscriber)
        check_seconds = self._node.config.watch_progress_interval_ms / 1000 / 2
        if backend.identity is not None:
            check_seconds = min(check_seconds, CREDENTIALS_CHECK_SECONDS)
        subscription.attach()
        try:
            while not subscriber.result.done():
                subscription.refresh_positions()
                subscription.prefer_local_replicas(backend.has_current_replica)
                await asyncio.wait([subscriber.result], timeout=check_seconds)
                check()
        finally:
            subscription.detach()
        result = subscriber.result.result()
        if isinstance(result, Compacted):
            return []
        if isinstance(result, KvorumError):
            raise result
        return result


def _find(
    queue: Sequence[etcd.KeyValue], key: bytes, lease: int, revision: int
) -> Candidate | None:
    predecessor = b""
    for entry in queue:
        if entry.key == key:
            return Candidate(
                key, lease, entry.create_revision, entry.mod_revision, revision, predecessor
            )
        predecessor = entry.key
    return None
