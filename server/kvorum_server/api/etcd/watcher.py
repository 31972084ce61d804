"""One watch of etcd's API: turns the events of a subscription into responses.

A client resumes a watch after the last revision that it has received, so a response must contain
whole revisions. Events are therefore buffered until their revision is known to be complete.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from typing import Final, Protocol

from kvorum import KvorumError
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto.kv_pb2 import WatchEvent
from kvorum_proto.wire.watch_position import revision_of
from kvorum_server.api.backend.subscription import (
    EventBatch,
    EventEncoder,
    Subscriber,
    Subscription,
)
from kvorum_server.api.etcd.errors import EtcdError, kvorum_failure
from kvorum_server.api.etcd.keyspace import Keyspace
from kvorum_server.config.options import Config
from kvorum_server.kv.watches.watch import JOINED_BYTES_MAX
from kvorum_server.transport.http2.budgets import SMALL_REPLY_BYTES
from kvorum_server.transport.status import Status

MORE_FRAGMENTS: Final = etcd.WatchResponse(fragment=True).SerializeToString()


def encode_events(keyspace: Keyspace, events: list[WatchEvent]) -> bytes:
    """Encode `events` as a ``WatchResponse`` that has no other fields.

    Protobuf parses concatenated messages as one, so each watch only has to add its header and id.
    """
    response = etcd.WatchResponse()
    for event in events:
        item = event.item
        target = response.events.add()
        keyspace.fill_key_value(target.kv, item)
        if not item.version:
            target.type = etcd.Event.DELETE
        if event.HasField("previous"):
            keyspace.fill_key_value(target.prev_kv, event.previous)
    return response.SerializeToString()


class Responder(Protocol):
    """The stream that carries the responses of a watch."""

    def can_send(self, size: int) -> bool:
        """Return whether the stream has capacity for a response of `size` bytes."""
        ...

    def send(self, watch_id: int, revision: int, fields: bytes = b"") -> None:
        """Send a ``WatchResponse`` with `revision` in its header, or the current revision for 0.
        `fields` holds its other fields, already serialized.
        """
        ...

    def paused(self, watcher: Watcher, size: int) -> None:
        """Resume `watcher` once there is capacity for the `size` bytes that it could not send or
        buffer.
        """
        ...

    def reported(self, watcher: Watcher) -> None:
        """Handle new progress of `watcher`, for which a progress request may be waiting."""
        ...

    def failed(self, watcher: Watcher, error: KvorumError) -> None:
        """Handle the `error` that ended `watcher`."""
        ...


class Buffers:
    """Limits the memory in which all watches of a node buffer incomplete revisions."""

    def __init__(self, config: Config) -> None:
        self.response_bytes_max = config.replies_bytes_max // 2
        self.fragment_bytes = config.value_bytes_max
        self._shared_bytes_max = config.replies_bytes_max // 8
        self._sizes: dict[Watcher, int] = {}
        self.total_bytes = 0

    def resize(self, watcher: Watcher, size: int) -> bool:
        """Record that `watcher` buffers `size` bytes. Return False if it must discard them, because
        the node's limit is exceeded. The longest-buffering watch is exempt, to guarantee progress.
        """
        self.total_bytes += size - self._sizes.get(watcher, 0)
        if not size:
            self._sizes.pop(watcher, None)
            return True
        self._sizes[watcher] = size
        return self.total_bytes <= self._shared_bytes_max or next(iter(self._sizes)) is watcher


class Watcher:
    """Sends one watch's events. For a slow client, the watch pauses and later reads the missed
    events from the history.
    """

    def __init__(
        self,
        watch_id: int,
        request: etcd.WatchCreateRequest,
        responder: Responder,
        *,
        subscribe: Callable[[Subscriber, Callable[[], None]], Subscription],
        keyspace: Keyspace,
        encoder: EventEncoder,
        buffers: Buffers,
    ) -> None:
        self.id = watch_id
        self._may_fragment = request.fragment
        self._wants_progress = request.progress_notify
        self._responder = responder
        self._keyspace = keyspace
        self._encoder = encoder
        self._buffers = buffers
        self.subscription = subscribe(self, self._advanced)
        self._position = self.subscription.positions[0]
        self.start_revision = self._position.revision
        self._batches: list[EventBatch] = []
        self._size = 0
        """The encoded size of ``_batches``, in bytes."""
        self._is_attached = False
        self._is_admitted = False
        """Whether events may be sent without checking the send buffer.

        Once a response above ``SMALL_REPLY_BYTES`` has passed that check, the following responses
        skip it until the next call of :meth:`_advanced`. Otherwise the watch would pause after one
        large response, and discard the other events that the node has already read.
        """
        self._resumed_revision = 0
        """The current revision when this watch last started or resumed."""
        self._quiet_ticks = 0
        self._is_progress_due = False
        self.sent_revision = 0
        """The revision in the header of the last response with events or progress."""

    def resume(self) -> None:
        self._is_attached = True
        self._resumed_revision = self._keyspace.revision
        self.subscription.attach()

    def stop(self) -> None:
        """Stop sending, and discard the buffered events. :meth:`resume` reads them again."""
        self._is_attached = self._is_admitted = False
        self.subscription.detach()
        if self._batches:
            self._position.move_to(revision_of(self._batches[0].events[0]))
        self._batches = []
        self._size = 0
        self._buffers.resize(self, 0)

    def complete_revision(self, store_revision: int) -> int:
        """Return the revision up to which all events were sent, or 0 if the watch starts after
        ``store_revision + 1``.
        """
        if self._batches:
            return revision_of(self._batches[0].events[0]) - 1
        revision = self._position.revision
        if revision == self.start_revision and revision > store_revision + 1:
            return 0
        return revision - 1

    def tick(self) -> None:
        """Schedule a progress notification, if the client wants them, after two calls without a
        response in between. Call this twice per ``watch_progress_interval_ms``.
        """
        self._quiet_ticks += 1
        if self._wants_progress and self._quiet_ticks >= 2:
            self._is_progress_due = True
            self.subscription.request_progress()

    def _notify_if_due(self) -> None:
        if self._is_progress_due and self._responder.can_send(0):
            revision = self.complete_revision(self._keyspace.revision)
            if revision:
                self._send(revision, b"")

    # --- Subscriber ---

    def can_accept(self, size: int) -> bool:
        # Every batch is accepted. `_flush` checks for space when a response is ready.
        return True

    def deliver(self, batch: EventBatch) -> None:
        """Buffer `batch`, and send the revisions before its first event, which are now complete."""
        first_revision = revision_of(batch.events[0])
        self._batches.append(batch)
        self._size += len(batch.encoded)
        if len(self._batches) > 1:  # only an earlier batch can have earlier revisions
            self._flush(first_revision)

    def failed(self, error: KvorumError) -> None:
        self.stop()
        self._responder.failed(self, error)

    def _advanced(self) -> None:
        """Send the revisions that the subscription's progress has completed, and report that
        progress.
        """
        if self._batches:
            self._flush(self._position.revision)
        was_admitted, self._is_admitted = self._is_admitted, False
        if not self._is_attached:
            return
        self._notify_if_due()
        self._responder.reported(self)
        is_catching_up = was_admitted and self._position.revision <= self._keyspace.revision
        if is_catching_up and not self._responder.can_send(0):
            # The send buffer is full. Pause now, or the node would read more events from the
            # history only to discard them.
            self._pause(JOINED_BYTES_MAX)

    # --- Responses ---

    def _flush(self, end_revision: int) -> None:
        """Send the buffered events whose revision is below `end_revision`. Pause the watch if the
        stream or the node's buffers have no capacity for its events.
        """
        ready, rest = self._split(end_revision)
        size = sum([len(batch.encoded) for batch in ready])
        if ready:
            if not self._is_admitted and not self._responder.can_send(size):
                self._pause(size)
                return
            self._is_admitted |= size > SMALL_REPLY_BYTES
            self._send_revisions(ready, end_revision - 1)
            self._batches = rest
            self._size = sum([len(batch.encoded) for batch in rest])
            # This watch has made progress, so it is no longer the one that has buffered longest.
            self._buffers.resize(self, 0)
        if self._size > self._buffers.response_bytes_max:
            reason = (
                f"the events of revision {end_revision} exceed {self._buffers.response_bytes_max} "
                "bytes, half of replies_bytes_max; watch without prev_kv, or raise that option"
            )
            self.failed(EtcdError(kvorum_failure(Status.RESOURCE_EXHAUSTED, reason)))
        elif rest and not self._buffers.resize(self, self._size):
            self._pause(self._size)

    def _pause(self, size: int) -> None:
        self.stop()
        self._responder.paused(self, size)

    def _split(self, revision: int) -> tuple[list[EventBatch], list[EventBatch]]:
        """Return the buffered events before `revision`, and the others."""
        batches = self._batches
        for index, batch in enumerate(batches):
            if batch.last_revision >= revision:
                count = bisect_left(batch.events, revision, key=revision_of)
                if not count:
                    return batches[:index], batches[index:]
                head, tail = self._encoder.split(batch, count)
                return [*batches[:index], head], [tail, *batches[index + 1 :]]
        return batches, []

    def _send_revisions(self, batches: list[EventBatch], revision: int) -> None:
        """Send the events up to `revision`. Like etcd, combine revisions only while catching up."""
        if batches[-1].last_revision <= self._resumed_revision:
            self._send_events(batches, revision)
            return
        same: list[EventBatch] = []
        for batch in batches:
            for part in self._encoder.by_revision(batch):
                if same and same[0].last_revision != part.last_revision:
                    self._send_events(same, same[0].last_revision)
                    same = []
                same.append(part)
        self._send_events(same, revision)

    def _send_events(self, batches: list[EventBatch], revision: int) -> None:
        encoded = [batch.encoded for batch in batches]
        if not self._may_fragment or sum(map(len, encoded)) <= self._buffers.fragment_bytes:
            self._send(revision, b"".join(encoded))
            return
        # Send all fragments without waiting, because etcd's client discards them if another
        # response comes in between.
        fragments = list(_fragments(batches, self._buffers.fragment_bytes))
        for fragment in fragments[:-1]:
            self._send(revision, MORE_FRAGMENTS + fragment)
        self._send(revision, fragments[-1])

    def _send(self, revision: int, fields: bytes) -> None:
        self.sent_revision = revision
        self._quiet_ticks = 0
        self._is_progress_due = False
        self._responder.send(self.id, revision, fields)


def _fragments(batches: list[EventBatch], size_max: int) -> Iterator[bytes]:
    """Join the encoded `batches` into parts of at most `size_max` bytes. A larger batch is not
    split.
    """
    part = b""
    for batch in batches:
        if part and len(part) + len(batch.encoded) > size_max:
            yield part
            part = b""
        part += batch.encoded
    yield part
