"""Reads a whole range for one response, by joining pages that were read at the same revision."""

import asyncio
from collections.abc import Sequence
from typing import Final

from kvorum import Busy, Compacted
from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.api.backend.statuses import COMPACTED, FUTURE_REVISION
from kvorum_server.api.etcd.context import Context
from kvorum_server.api.etcd.errors import EtcdError, kvorum_failure
from kvorum_server.api.etcd.selection import RangeSelection, has_filters
from kvorum_server.api.etcd.spans import Span
from kvorum_server.api.etcd.writes import MissingRead
from kvorum_server.config.options import Config
from kvorum_server.transport.status import Status

# These two are not Final, so that tests can lower them in the compiled module too.
MEDIUM_READS_MAX = 8
"""The maximum number of multi-page range responses that a node builds concurrently."""

MEDIUM_BYTES = 8 << 20
"""A response above this size is *large*. A node builds only one at a time."""

SMALL_BYTES: Final = 128 << 10
"""A txn whose reads stay within this size and one page each does not wait for a slot."""


class _MustRestart(Exception):
    """The client's send buffer is full, so a large read must free its response and start again
    later.
    """


class MemoryReservation:
    """Bounds the memory of one response while it is built. Call :meth:`grow` as the response grows,
    and :meth:`close` before sending the response.

    A multi-page response needs one of the node's MEDIUM_READS_MAX slots. A large one also needs the
    lock ``RangeReader.large_read`` and space in the client's send buffer. Without that space,
    :meth:`grow` raises ``_MustRestart`` if `can_restart`. Otherwise it waits, and raises Busy on
    timeout.
    """

    def __init__(self, reader: RangeReader, context: Context, *, can_restart: bool) -> None:
        self._reader = reader
        self._context = context
        self._can_restart = can_restart
        self.has_slot = self._has_lock = self._is_large = False
        self.finished_bytes = 0
        """The size of the ranges of this response that are complete. A txn can have several."""
        self.later_ranges = 0
        """The number of ranges that follow the current one."""

    @property
    def must_wait(self) -> bool:
        return not self.has_slot and self._reader.medium_reads.locked()

    async def acquire(self) -> None:
        if not self.has_slot:
            await self._reader.medium_reads.acquire()
            self.has_slot = True

    async def start(self) -> None:
        """Wait until the node and the connection have capacity for a multi-page range response.

        The caller must not hold any response data while it waits, because there is no limit on the
        number of waiting requests.
        """
        while True:
            self.close()
            await self._wait_for_capacity()
            await self.acquire()
            if self._is_large:
                await self._acquire_lock()
            if self._can_send():  # other responses may have been queued in the meantime
                return

    async def grow(self, selection: RangeSelection) -> None:
        """Extend the reservation to cover `selection`, waiting if necessary. Above the maximum
        response size, shorten `selection` or raise EtcdError.
        """
        free_bytes = self._reader.response_bytes_max - self.finished_bytes
        # Each later range needs space for its first key. Reserve at most half of the free space for
        # those keys.
        later_bytes = min(self.later_ranges * self._reader.value_bytes_max, free_bytes // 2)
        selection.shorten(free_bytes - later_bytes)
        size_bytes = self.finished_bytes + selection.size_bytes
        if size_bytes > self._reader.response_bytes_max:
            reason = (
                f"the response would exceed {self._reader.response_bytes_max} bytes, half of "
                "replies_bytes_max; read the range in pages, with a limit and in key order, or "
                "raise that option"
            )
            raise EtcdError(kvorum_failure(Status.RESOURCE_EXHAUSTED, reason))
        while size_bytes > MEDIUM_BYTES and not self._has_lock:
            self._is_large = True
            if self._can_restart and not self._can_send():
                # Waiting here would keep the reserved memory from other calls.
                raise _MustRestart
            await self._wait_for_capacity()
            await self._acquire_lock()
            if not self._can_send():  # the previous holder may have queued its response
                self._release_lock()

    def close(self) -> None:
        self._release_lock()
        if self.has_slot:
            self.has_slot = False
            self._reader.medium_reads.release()

    def _can_send(self) -> bool:
        return self._context.exchange.can_send(MEDIUM_BYTES)

    async def _wait_for_capacity(self) -> None:
        exchange = self._context.exchange
        if self._can_restart:
            await exchange.wait_for_capacity(MEDIUM_BYTES)
        elif not self._can_send():
            # This call may run in a `Stepper` (see `transport/http2/stepper.py`), which does
            # not support `asyncio.timeout`.
            waiting = asyncio.create_task(exchange.wait_for_capacity(MEDIUM_BYTES))
            try:
                await asyncio.wait([waiting], timeout=self._context.timeout())
            finally:
                is_late = waiting.cancel()  # true if the task has not finished
            if is_late:
                raise Busy("the node has too many unsent responses; try again later")
        self._context.backend.check_credentials("etcdserverpb.KV/Range")

    async def _acquire_lock(self) -> None:
        await self._reader.large_read.acquire()
        self._has_lock = True

    def _release_lock(self) -> None:
        if self._has_lock:
            self._has_lock = False
            self._reader.large_read.release()


class RangeReader:
    """Serves the range reads of one node within a memory bound."""

    def __init__(self, config: Config) -> None:
        self.response_bytes_max = config.replies_bytes_max // 2
        self.value_bytes_max = config.value_bytes_max
        self.medium_reads = asyncio.Semaphore(MEDIUM_READS_MAX)
        self.large_read = asyncio.Lock()

    async def range(self, context: Context, request: etcd.RangeRequest) -> bytes:
        """Return the encoded ``RangeResponse`` for `request`."""
        start, end = context.keyspace.stored_range(request.key, request.range_end)
        # A plain read of one key needs no pages and no `MemoryReservation`.
        if not (
            end
            or request.count_only
            or request.sort_order
            or request.sort_target
            or has_filters(request)
        ):
            return await _read_key(context, request, start)
        span = Span(start, end, max(request.revision, 0))
        reservation = MemoryReservation(self, context, can_restart=True)
        try:
            while (response := await self._attempt(context, request, span, reservation)) is None:
                await reservation.start()
        finally:
            reservation.close()
        return response

    async def _attempt(
        self,
        context: Context,
        request: etcd.RangeRequest,
        span: Span,
        reservation: MemoryReservation,
    ) -> bytes | None:
        """Try once to read the key range `span`, and return the response. Return None if the caller
        must retry, because memory is short or the revision was compacted during the read.
        """
        response = etcd.RangeResponse()
        selection = RangeSelection(request, response, context.keyspace)
        query = _range_query(span, selection)
        query.range.with_total = selection.stops_at_limit
        page = (await _read(context, request, query)).range
        context.keyspace.fill_header(response.header, page.revision)
        selection.add(page)
        needs_pages = bool(page.next_key) and not selection.is_full
        lacks_slot = needs_pages and reservation.must_wait
        if not context.exchange.can_send(selection.size_bytes) or lacks_slot:
            return None
        if not page.next_key:
            return selection.encode()
        pinned = Span(span.start, span.end, span.revision or page.revision)
        try:
            await self._read_rest(context, pinned, page, selection, reservation)
        except _MustRestart:
            return None
        except Compacted:
            if span.revision:
                raise
            return None  # the client wants the current revision, so start again at a newer one
        return selection.encode()

    async def fill_from_history(self, context: Context, reads: Sequence[MissingRead]) -> None:
        """Complete the large and past-revision `reads` of a txn that has already run."""
        reservation = MemoryReservation(self, context, can_restart=False)
        try:
            reservation.later_ranges = len(reads)
            # Reads that can be shortened get the space that the others leave.
            for selection, spans in sorted(reads, key=lambda read: read.selection.can_shorten):
                reservation.later_ranges -= 1
                for span in reversed(spans) if selection.is_reverse else spans:
                    if selection.is_full:
                        selection.add_unread(await _count(context, span))
                        continue
                    page = await _read_first_page(context, span, selection, reservation)
                    selection.add(page)
                    await self._read_rest(context, span, page, selection, reservation)
                    await reservation.grow(selection)
                selection.finish()
                reservation.finished_bytes += selection.size_bytes
        finally:
            reservation.close()

    async def _read_rest(
        self,
        context: Context,
        span: Span,
        page: wire.RangeResult,
        selection: RangeSelection,
        reservation: MemoryReservation,
    ) -> None:
        """Add the pages of `span` that follow its first `page` to `selection`. Once `selection` is
        full, only count the remaining keys.
        """
        is_reverse = selection.is_reverse
        read = page.count
        total = page.total if page.HasField("total") else -1  # -1 if the replica has not counted
        while page.next_key and not selection.is_full:
            await reservation.acquire()
            page = await _read_past_page(
                context, span.from_key(page.next_key, is_reverse), selection
            )
            selection.add(page)
            read += page.count
            await reservation.grow(selection)
        if page.next_key and total >= 0:
            selection.add_unread(total - read)
        elif page.next_key:
            selection.add_unread(await _count(context, span.from_key(page.next_key, is_reverse)))


async def _read(context: Context, request: etcd.RangeRequest, query: wire.Query) -> wire.Result:
    """Run the first `query` of `request`. A serializable result is never older than a revision that
    this node has reported, unless the node has restarted since then and has no leader.
    """
    keyspace = context.keyspace
    if request.serializable and not keyspace.may_be_rolled_back:
        reported = keyspace.revision
        if keyspace.local_revision < reported:
            await context.backend.commits.apply(keyspace.group)
        local = keyspace.local_revision
        reported = max(reported, local)
        # A follower applies entries late, so a revision that it lacks may exist at the leader.
        # Report a future revision here only if there is no leader. Otherwise the linearizable read
        # below checks the revision.
        if local == reported < request.revision and not keyspace.has_leader:
            raise EtcdError(FUTURE_REVISION)
        # Read from any replica if the local one is up to date or there is none. Otherwise fall back
        # to a linearizable read, which waits until the replica has caught up.
        if local in (0, reported) and request.revision <= reported:
            query.consistency = wire.Query.STALE
            result = await context.query(query)
            # The replica may not have applied a compaction that this node has acknowledged.
            if 0 < request.revision < keyspace.compacted_revision:
                raise EtcdError(COMPACTED)
            if (result.get.revision or result.range.revision) >= reported:
                return result
        query.consistency = wire.Query.LINEARIZABLE
    return await context.query(query)


async def _read_key(context: Context, request: etcd.RangeRequest, key: bytes) -> bytes:
    keyspace = context.keyspace
    exchange = context.exchange
    query = wire.Query()
    query.get.key = key
    if request.revision > 0:
        query.get.revision = request.revision
        query.get.rejects_hidden = True
    while True:
        found = (await _read(context, request, query)).get
        response = etcd.RangeResponse()
        keyspace.fill_header(response.header, found.revision)
        if found.HasField("item"):
            response.count = 1
            target = response.kvs.add()
            keyspace.fill_key_value(target, found.item)
            if request.keys_only:
                target.value = b""
        encoded: bytes = response.SerializeToString()
        size_bytes = len(encoded)
        if exchange.can_send(size_bytes):
            return encoded
        # Drop every reference to the value, because any number of calls may wait.
        found, response, target = wire.GetResult(), etcd.RangeResponse(), etcd.KeyValue()
        encoded = b""
        await exchange.wait_for_capacity(size_bytes)
        context.backend.check_credentials("etcdserverpb.KV/Range")


def _range_query(span: Span, selection: RangeSelection | None) -> wire.Query:
    """Return the query for the first page of `span`, or for its count if `selection` is None."""
    query = wire.Query()
    wanted = query.range
    wanted.key, wanted.range_end = span.start, span.end
    if span.revision:
        wanted.revision = span.revision
        wanted.rejects_hidden = True
    if selection is None:
        wanted.count_only = True
    else:
        selection.fill_query(wanted)
    return query


async def _read_first_page(
    context: Context, span: Span, selection: RangeSelection, reservation: MemoryReservation
) -> wire.RangeResult:
    """Read the first page of `span` for a txn, and start `reservation` unless the read is small."""
    # The txn of a lock with many waiters must not wait behind the lists of other clients.
    if reservation.must_wait:
        page = await _read_past_page(context, span, selection)
        size_bytes = reservation.finished_bytes + selection.size_bytes + page.ByteSize()
        if not page.next_key and size_bytes <= SMALL_BYTES:
            return page
        page = wire.RangeResult()  # free the items, because any number of calls may wait
    if not reservation.has_slot:
        await reservation.start()
    return await _read_past_page(context, span, selection)


async def _read_past_page(
    context: Context, span: Span, selection: RangeSelection | None
) -> wire.RangeResult:
    """Read the first page of `span` at its revision. Any replica may serve the read, unless the
    local replica has not reached that revision.
    """
    query = _range_query(span, selection)
    query.range.includes_compacted = True  # the revision was readable when the request started
    is_local_replica_behind = 0 < context.keyspace.local_revision < span.revision
    if not is_local_replica_behind:
        query.consistency = wire.Query.STALE
    return (await context.query(query)).range


async def _count(context: Context, span: Span) -> int:
    return (await _read_past_page(context, span, None)).count
