"""Implements etcd's ``Watch`` service. One gRPC stream can carry many watches."""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Final

from kvorum import Busy, Compacted, KvorumError
from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.api.backend.backend import NodeParts
from kvorum_server.api.backend.sdk import RESERVED
from kvorum_server.api.backend.statuses import COMPACTED, PERMISSION_DENIED, STOPPED, Failure
from kvorum_server.api.backend.subscription import EventEncoder, Subscriber, Subscription
from kvorum_server.api.etcd.context import Context, EtcdMethod, parse
from kvorum_server.api.etcd.errors import EtcdError, failure_of, kvorum_failure
from kvorum_server.api.etcd.keyspace import RESERVED_KEY, Keyspace
from kvorum_server.api.etcd.watch_progress import NO_WATCH, ProgressRequests
from kvorum_server.api.etcd.watcher import Buffers, Watcher, encode_events
from kvorum_server.transport.status import Status
from kvorum_server.types import TO_THE_END

EMPTY_RANGE: Final = Failure(Status.INVALID_ARGUMENT, "mvcc: watcher range is empty")
DUPLICATE_ID: Final = Failure(
    Status.INVALID_ARGUMENT, "mvcc: duplicate watch ID provided on the WatchStream"
)

REQUESTS_MAX: Final = 32
"""The number of requests that one stream queues. They are validated concurrently."""
RESUMED_BYTES: Final = 256 << 10
RESUME_SECONDS: Final = 0.002
"""Watches that were paused for a slow client resume in batches with about RESUMED_BYTES of events.
This is the delay between two batches.
"""
BUSY_RETRY_SECONDS: Final = 0.05
COMPACTED_DELAY_SECONDS: Final = 1.0
"""How long a "compacted" error is delayed if an immediate retry would fail in the same way."""

type Request = etcd.WatchRequest | KvorumError
"""A queued request, or the error with which it will be rejected."""


class WatchService:
    def __init__(self, node: NodeParts) -> None:
        self.node = node
        self.buffers = Buffers(node.config)
        self._encoder: EventEncoder | None = None
        self.methods = {"Watch": EtcdMethod(self._watch, is_endless=True)}

    def encoder(self, keyspace: Keyspace) -> EventEncoder:
        """Return the encoder that all watches share."""
        if self._encoder is None:
            self._encoder = EventEncoder(partial(encode_events, keyspace))
        return self._encoder

    async def _watch(self, context: Context) -> None:
        try:
            with context.backend.count_watches():
                await WatchStream(self, context).run()
        except KvorumError as error:
            failure = failure_of(error)
            if failure.status != Status.UNAVAILABLE or failure == STOPPED:
                raise
            # Replace the message, because etcd's Go client closes its watches on the error "no
            # leader" instead of resuming them.
            reason = f"this node cannot serve watches now; resume them on another node ({error})"
            raise EtcdError(kvorum_failure(Status.UNAVAILABLE, reason)) from error


class WatchStream:
    """Serves one ``Watch`` call. Events are sent from callbacks, and work that must wait runs in
    tasks.
    """

    def __init__(self, service: WatchService, context: Context) -> None:
        self._service = service
        self._context = context
        self._config = service.node.config
        self._watchers: dict[int, Watcher] = {}
        self._slots: list[contextlib.ExitStack] = []
        """Each entry counts one watch against the limits. The stream counts as the first watch."""
        self._next_id = 0
        self._requests: asyncio.Queue[Request] = asyncio.Queue(REQUESTS_MAX)
        self._progress = ProgressRequests(self._watchers, self, context.keyspace)
        self._paused: dict[Watcher, int] = {}
        """The buffer space that each paused watch needs to resume, in the order of pausing."""
        self._has_paused = asyncio.Event()
        self._capacity = asyncio.Lock()
        """Held while waiting for space in the send buffer, which supports only one waiter."""
        self._error: asyncio.Future[Exception] = asyncio.get_running_loop().create_future()

    async def run(self) -> None:
        """Serve the call until it is cancelled, or raise the error that ends it."""
        jobs = (self._read_requests, self._handle_requests, self._resume_paused, self._tick)
        tasks = [asyncio.create_task(job()) for job in jobs]
        for task in tasks:
            task.add_done_callback(self._task_ended)
        try:
            raise await self._error
        finally:
            for task in tasks:
                task.cancel()
            self._progress.close()
            for watcher in list(self._watchers.values()):
                self._remove(watcher)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._end(error)

    def _end(self, error: Exception) -> None:
        if not self._error.done():
            self._error.set_result(error)

    async def _wait_for_capacity(self, size: int) -> None:
        if not self.can_send(size):
            async with self._capacity:
                await self._context.exchange.wait_for_capacity(size)

    # --- Requests ---

    async def _read_requests(self) -> None:
        """Read and queue the client's requests until the client stops sending. Existing watches
        keep running after that.
        """
        while (request := await self._read_request()) is not None:
            await self._requests.put(request)

    async def _read_request(self) -> Request | None:
        message = await self._context.exchange.read()
        if message is None:
            return None
        # A request has at most two keys and a few small fields, so only overlong keys make it this
        # large. Queue just the error, to save memory.
        if len(message) > 2 * self._config.key_bytes_max + 1024:
            return self._long_key()
        return parse(etcd.WatchRequest, message)

    def _long_key(self) -> EtcdError:
        limit = self._config.key_bytes_max
        reason = f"the key or range_end is longer than key_bytes_max ({limit} bytes); shorten it"
        return EtcdError(kvorum_failure(Status.INVALID_ARGUMENT, reason))

    async def _handle_requests(self) -> None:
        """Handle the queued watch requests in order of arrival. Clients rely on that order to match
        each "created" response to its request.
        """
        while True:
            requests = [await self._requests.get()]
            requests += [self._requests.get_nowait() for _ in range(self._requests.qsize())]
            await self._wait_for_capacity(0)
            revisions = await asyncio.gather(*map(self._validate, requests))
            for request, revision in zip(requests, revisions, strict=True):
                try:
                    if isinstance(revision, KvorumError):
                        raise revision
                    assert not isinstance(request, KvorumError), "an error is never valid"
                    self._handle(request, revision)
                except KvorumError as error:
                    if _ends_stream(error):
                        raise
                    self._send_canceled(NO_WATCH, created=True, reason=_reason_of(error))

    async def _validate(self, request: Request) -> int | KvorumError:
        """Validate and authorize a request to create a watch, and return the current revision or
        the error. Return 0 for other requests.
        """
        if isinstance(request, KvorumError):
            return request
        if not request.HasField("create_request"):
            return 0
        try:
            return await self._read_revision(*self._range_of(request.create_request))
        except KvorumError as error:
            return error

    async def _read_revision(self, key: bytes, range_end: bytes) -> int:
        """Return a revision that includes every acknowledged write to a key range. Raise
        PermissionDenied if the caller may not read that range.
        """
        while True:
            try:
                await self._context.start_call(len(key) + len(range_end))
                break
            except Busy:
                # Clients do not retry a rejected watch, and may reload all their keys instead.
                await asyncio.sleep(BUSY_RETRY_SECONDS)
        try:
            first = wire.Range(key=key, range_end=range_end, limit=1, keys_only=True)
            return (await self._context.query(wire.Query(range=first))).range.revision
        finally:
            self._context.end_call()

    def _range_of(self, request: etcd.WatchCreateRequest) -> tuple[bytes, bytes]:
        """Return the stored key range of a new watch. Raise EtcdError if `request` is invalid."""
        key = request.key or RESERVED  # the smallest key, a single zero byte
        range_end = request.range_end
        if request.start_revision < 0:
            raise EtcdError(COMPACTED)  # as in etcd
        if range_end not in (b"", TO_THE_END) and range_end <= key:
            raise EtcdError(EMPTY_RANGE)
        start, end = self._context.keyspace.stored_range(key, range_end)
        # The range had only reserved keys, which `stored_range` excludes.
        if end not in (b"", TO_THE_END) and end <= start:
            raise EtcdError(RESERVED_KEY)
        # The exclusive end of a range may be the longest key plus one byte.
        if max(len(start), len(end) - 1) > self._config.key_bytes_max:
            raise self._long_key()
        return start, end

    def _handle(self, request: etcd.WatchRequest, revision: int) -> None:
        if request.HasField("create_request"):
            self._create(request.create_request, revision)
        elif request.HasField("progress_request"):
            self._progress.add()
        elif request.HasField("cancel_request"):
            watcher = self._watchers.get(request.cancel_request.watch_id)
            if watcher is not None:
                self._send_canceled(watcher.id)
                self._remove(watcher)

    # --- Creating and ending watches ---

    def _create(self, request: etcd.WatchCreateRequest, revision: int) -> None:
        """Start a watch. `revision` is the store's current revision."""
        if request.watch_id and request.watch_id in self._watchers:  # 0 lets the server choose
            raise EtcdError(DUPLICATE_ID)
        slot = contextlib.ExitStack()
        if self._watchers:
            slot.enter_context(self._context.backend.count_watches())
        watcher = Watcher(
            request.watch_id or self._unused_id(),
            request,
            self,
            subscribe=partial(self._subscribe, request, request.start_revision or revision + 1),
            keyspace=self._context.keyspace,
            encoder=self._service.encoder(self._context.keyspace),
            buffers=self._service.buffers,
        )
        if self._watchers:
            self._slots.append(slot)
        self._watchers[watcher.id] = watcher
        self.send(watcher.id, revision, etcd.WatchResponse(created=True).SerializeToString())
        watcher.resume()

    def _unused_id(self) -> int:
        while self._next_id in self._watchers:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _subscribe(
        self,
        request: etcd.WatchCreateRequest,
        start_revision: int,
        subscriber: Subscriber,
        on_progress: Callable[[], None],
    ) -> Subscription:
        context = self._context
        key, range_end = self._range_of(request)
        wanted = WatchCreate(
            key=key,
            range_end=range_end,
            previous=request.prev_kv,
            without_puts=etcd.WatchCreateRequest.NOPUT in request.filters,
            without_deletes=etcd.WatchCreateRequest.NODELETE in request.filters,
            includes_compacted=True,
        )
        starts = {context.keyspace.group: start_revision}
        encoder = self._service.encoder(context.keyspace)
        return context.backend.subscribe(wanted, starts, encoder, subscriber, on_progress)

    def _remove(self, watcher: Watcher) -> None:
        watcher.stop()
        del self._watchers[watcher.id]
        if self._slots:
            self._slots.pop().close()
        self._paused.pop(watcher, None)
        self._progress.reported(watcher)

    def _send_canceled(
        self, watch_id: int, *, created: bool = False, reason: str = "", compact_revision: int = 0
    ) -> None:
        response = etcd.WatchResponse(
            created=created, canceled=True, cancel_reason=reason, compact_revision=compact_revision
        )
        self.send(watch_id, 0, response.SerializeToString())

    # --- Responder ---

    def can_send(self, size: int) -> bool:
        return self._context.exchange.can_send(size)

    def send(self, watch_id: int, revision: int, fields: bytes = b"") -> None:
        response = etcd.WatchResponse(watch_id=watch_id)
        self._context.keyspace.fill_header(response.header, revision)
        try:
            self._context.exchange.post(response.SerializeToString() + fields)
        except StreamBroken as error:
            self._end(error)

    def paused(self, watcher: Watcher, size: int) -> None:
        self._paused[watcher] = size
        self._has_paused.set()

    def reported(self, watcher: Watcher) -> None:
        self._progress.reported(watcher)

    def failed(self, watcher: Watcher, error: KvorumError) -> None:
        """Cancel `watcher`. If reconnecting can fix `error`, end the whole stream instead."""
        if _ends_stream(error):
            self._end(error)
        elif (
            isinstance(error, Compacted) and error.oldest_revision > self._context.keyspace.revision
        ):
            # Even the events of the current revision are gone, which happens after a compaction by
            # release 0.2.0. Some clients read again and watch from that same revision. Without the
            # delay, they would do so in a busy loop until the next write.
            loop = asyncio.get_running_loop()
            loop.call_later(COMPACTED_DELAY_SECONDS, self._cancel, watcher, error)
        else:
            self._cancel(watcher, error)

    def _cancel(self, watcher: Watcher, error: KvorumError) -> None:
        if self._watchers.get(watcher.id) is not watcher:
            return
        if isinstance(error, Compacted):
            self._send_canceled(watcher.id, compact_revision=error.oldest_revision)
        else:
            self._send_canceled(watcher.id, reason=_reason_of(error))
        self._remove(watcher)

    # --- Background work ---

    async def _resume_paused(self) -> None:
        while True:
            await self._has_paused.wait()
            await self._wait_for_capacity(next(iter(self._paused.values()), 0))
            size = 0
            while self._paused and size < RESUMED_BYTES:
                watcher = next(iter(self._paused))
                size += self._paused.pop(watcher)
                watcher.resume()
            if not self._paused:
                self._has_paused.clear()
            await asyncio.sleep(RESUME_SECONDS)

    async def _tick(self) -> None:
        """Periodically schedule the requested progress notifications, and move relayed watches to a
        usable local replica. Raise TooStale, which ends the stream, if a relay is silent for too
        long.
        """
        is_current = self._context.backend.has_current_replica
        while True:
            await asyncio.sleep(self._config.watch_progress_interval_ms / 1000 / 2)
            for watcher in self._watchers.values():
                watcher.subscription.refresh_positions()
                watcher.subscription.prefer_local_replicas(is_current)
                watcher.subscription.check_relays(self._config.watch_silence_ms_max / 1000)
                watcher.tick()


def _ends_stream(error: KvorumError) -> bool:
    """Return whether a client can recover from `error` by opening a new stream."""
    return failure_of(error).status in (Status.UNAVAILABLE, Status.UNAUTHENTICATED)


def _reason_of(error: KvorumError) -> str:
    """Return the ``cancel_reason`` of a watch that has failed with `error`."""
    failure = failure_of(error)
    if failure == PERMISSION_DENIED:
        # etcd sends this reason in the format in which Go prints a gRPC error.
        return f"rpc error: code = PermissionDenied desc = {failure.message}"
    if isinstance(error, EtcdError):
        return failure.message
    return kvorum_failure(failure.status, str(error)).message
