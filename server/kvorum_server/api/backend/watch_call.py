"""Streams the events of a watch to its client, for ``kvorum.v1.Store/Watch`` and the REST API."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import lru_cache
from typing import Protocol

from kvorum import KvorumError, Watch
from kvorum_proto import store_pb2 as api
from kvorum_proto.command_pb2 import Item
from kvorum_proto.kv_pb2 import WatchCreate, WatchEvent
from kvorum_proto.wire.watch_position import WatchPosition
from kvorum_server.api.backend.backend import Backend
from kvorum_server.api.backend.node_client import WIRE_RANGE
from kvorum_server.api.backend.subscription import (
    EventBatch,
    EventEncoder,
    Subscriber,
    Subscription,
)
from kvorum_server.transport.http2.task_call import TaskCall
from kvorum_server.transport.waiting import wait_for_any


def encode_changes(events: list[WatchEvent]) -> bytes:
    """Encode `events` as a ``Changes`` message without its ``resume`` field."""
    message = api.Changes()
    for event in events:
        # A deleted key has version 0.
        kind = api.Change.PUT if event.item.version else api.Change.DELETE
        change = message.changes.add(kind=kind, item=event.item)
        if event.HasField("previous"):
            change.previous.CopyFrom(event.previous)
    return message.SerializeToString()


@lru_cache(maxsize=1024)
def _encode_resume(group: int, revision: int) -> bytes:
    return api.Changes(resume={group: revision}).SerializeToString()


class WatchOutput(Protocol):
    """The response stream to which a watch sends its events."""

    def can_send(self, size: int) -> bool:
        """Return whether `size` bytes may be sent now."""
        ...

    async def wait_for_capacity(self, size: int) -> None:
        """Wait until `size` bytes of events may be sent."""
        ...

    def send(self, batch: EventBatch | None, positions: Sequence[WatchPosition]) -> None:
        """Send `batch`, or a progress notification if it is None. The client could then resume from
        `positions`.
        """
        ...


class GrpcOutput:
    def __init__(self, context: TaskCall) -> None:
        self._context = context
        self._call = context.call

    def can_send(self, size: int) -> bool:
        return self._call.can_send(size)

    async def wait_for_capacity(self, size: int) -> None:
        await self._context.wait_for_capacity(size)

    def send(self, batch: EventBatch | None, positions: Sequence[WatchPosition]) -> None:
        # Protobuf merges concatenated messages, so the client receives one `Changes` message with
        # the events and the resume revision of every partition.
        resume = b"".join(
            [_encode_resume(position.group, position.revision) for position in positions]
        )
        if batch is None:
            self._call.send(resume)
        else:
            self._call.send(batch.encoded, resume)


async def serve_watch(
    backend: Backend,
    watch: Watch,
    output: WatchOutput,
    encoder: EventEncoder,
    *,
    on_start: Callable[[WatchCreate, Mapping[int, int]], Awaitable[None]],
    post_existing: Callable[[list[Item]], None] | None,
    seen: Mapping[int, int],
) -> None:
    """Stream events to `output` until the call is cancelled, or raise a KvorumError. Call this
    inside ``Backend.embedded``, which keeps the user's client open.

    Args:
        watch: The library's watch. It validates the range, finds the start revisions and reads the
            existing items, but is never started.
        on_start: Called with the range and each partition's start revision, once the watch is
            admitted and before anything is sent.
        post_existing: If given, sends a page of the items that existed before the start.
        seen: How many events of each partition's start revision the client has already received.
    """
    with backend.count_watches():
        starts = await watch._find_start_revisions()

    def subscribe(subscriber: Subscriber) -> Subscription:
        subscription = backend.subscribe(watch._wanted, starts, encoder, subscriber)
        for position in subscription.positions:
            position.seen = seen.get(position.group, 0)
        return subscription

    # Now that its partitions are known, the watch counts once for each of them.
    with backend.count_watches(len(starts)):
        await on_start(watch._wanted, starts)
        if post_existing is not None:
            source = (tuple(sorted(starts)), False)  # the scan must not be stale
            pages = watch._items_before(starts, WIRE_RANGE)
            await backend.send_pages(pages, source, output, post_existing)
        await WatchCall(output, subscribe).run(
            backend.config.watch_progress_interval_ms / 1000,
            backend.config.watch_silence_ms_max / 1000,
            backend.has_current_replica,
        )


class WatchCall:
    """Sends the events of a subscription to the client of a watch call. Events are normally sent
    from callbacks; the call's task takes over only when sending must wait.
    """

    def __init__(
        self, output: WatchOutput, subscribe: Callable[[Subscriber], Subscription]
    ) -> None:
        self._output = output
        self._subscription = subscribe(self)
        self._detached: asyncio.Future[int | KvorumError]
        """Completes with the size of a batch that did not fit in the send buffer, or with the error
        that ended the watch.
        """
        self._is_quiet = False
        """Whether nothing was delivered since the last check, half a progress interval ago."""

    async def run(
        self, progress_seconds: float, silence_seconds_max: float, is_current: Callable[[int], bool]
    ) -> None:
        """Send events until the call is cancelled, or raise a KvorumError if the watch fails.

        While there are no events, send a progress notification twice per `progress_seconds`.
        Raise TooStale if a relay is silent for `silence_seconds_max` plus a grace period.
        `is_current` returns whether this node has a current replica of a partition.
        """
        self._output.send(None, self._subscription.positions)
        while True:
            self._detached = asyncio.get_running_loop().create_future()
            self._subscription.attach()
            try:
                while not self._detached.done():
                    self._subscription.refresh_positions()
                    self._subscription.prefer_local_replicas(is_current)
                    self._subscription.check_relays(silence_seconds_max)
                    self._send_progress_if_quiet()
                    await wait_for_any(self._detached, timeout=progress_seconds / 2)
            finally:
                self._subscription.detach()
            reason = self._detached.result()
            if isinstance(reason, KvorumError):
                raise reason
            self._is_quiet = False
            await self._output.wait_for_capacity(reason)

    def _send_progress_if_quiet(self) -> None:
        if self._is_quiet and self._output.can_send(0):
            self._output.send(None, self._subscription.positions)
        self._is_quiet = True

    def can_accept(self, size: int) -> bool:
        """Return whether `size` bytes fit in the send buffer. If not, :meth:`run` waits for the
        space and then resumes the watch.
        """
        if self._output.can_send(size):
            return True
        self._detached.set_result(size)
        return False

    def deliver(self, batch: EventBatch) -> None:
        self._is_quiet = False
        self._output.send(batch, self._subscription.positions)

    def failed(self, error: KvorumError) -> None:
        self._detached.set_result(error)
