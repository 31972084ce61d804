"""Delivers the watch events of a key range to a subscriber inside the node, once and in order.

Events normally come from this node's own replicas, and are encoded only once for all subscribers.
``WatchRelay`` covers the partitions without a current replica on this node.

Events are not buffered for a slow subscriber. A subscriber that cannot accept more is *detached*,
and only its ``WatchPosition`` in each partition is kept. When the subscriber has capacity again, it
calls ``attach`` and receives the missed events from the partition's stored history.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final, Protocol, cast

from kvorum import Busy, KvorumError, LimitExceeded, TooStale, Unavailable
from kvorum_proto.command_pb2 import BUSY, Query
from kvorum_proto.kv_pb2 import WatchCreate, WatchEvent, WatchEvents
from kvorum_proto.wire.watch_position import WatchPosition, count_at_last_revision, revision_of
from kvorum_server.api.backend.sdk import DONE, QUIET_SECONDS, RETRYABLE_CODES, Caller, from_wire
from kvorum_server.api.native.watch_streams import WatchStreams
from kvorum_server.auth.tokens import Identity
from kvorum_server.events import Watched
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.transport.remote_caller import RemoteCaller

RELAYED_BATCH_BYTES: Final = 256 << 10
PROGRESS_RETRY_SECONDS: Final = 0.01


def has_current_replica(manager: ReplicaManager, group: int) -> bool:
    replica = manager.replicas.get(group)
    if replica is None or replica.is_slow_follower:
        return False
    return replica.is_current(manager.config.watch_lag_ms_max)


def has_leader_contact(manager: ReplicaManager, group: int) -> bool:
    """Return whether this node has a replica of `group` that is in contact with its leader."""
    replica = manager.replicas.get(group)
    if replica is None:
        return False
    return replica.consensus.has_leader_contact and not replica.consensus.rebuilding


class EventBatch:
    """Consecutive events of one partition, and their encoding for clients."""

    def __init__(self, events: list[WatchEvent], encoded: bytes) -> None:
        self.events = events
        self.encoded = encoded
        self.last_revision = revision_of(events[-1])
        self.last_count = count_at_last_revision(events)
        """The number of events at ``last_revision``."""
        self.parts: dict[int, tuple[EventBatch, EventBatch]] = {}
        """The cached results of ``EventEncoder.split``, by count."""
        self.revisions: list[EventBatch] = []
        """The cached result of ``EventEncoder.by_revision``."""


class EventEncoder:
    """Encodes events with `encode`. Subscribers that receive the same events in one event loop
    iteration share the result.

    The encoding of several events must be the concatenation of their single encodings.
    """

    def __init__(self, encode: Callable[[list[WatchEvent]], bytes]) -> None:
        self._encode = encode
        self._recent: dict[bytes, EventBatch] = {}

    def batch_of(self, events: list[WatchEvent]) -> EventBatch:
        return EventBatch(events, self._encode(events))

    def split(self, batch: EventBatch, count: int) -> tuple[EventBatch, EventBatch]:
        """Split `batch` after `count` events. The result is cached, because several watches may
        split a shared batch at the same point.
        """
        parts = batch.parts.get(count)
        if parts is None:
            head, tail = batch.events[:count], batch.events[count:]
            encoded = batch.encoded
            # Only the shorter part is encoded again, to find the boundary.
            if len(head) < len(tail):
                boundary = len(self._encode(head))
            else:
                boundary = len(encoded) - len(self._encode(tail))
            parts = EventBatch(head, encoded[:boundary]), EventBatch(tail, encoded[boundary:])
            batch.parts[count] = parts
        return parts

    def by_revision(self, batch: EventBatch) -> list[EventBatch]:
        events = batch.events
        if batch.last_count == len(events):
            return [batch]
        if not batch.revisions:
            groups: dict[int, list[WatchEvent]] = {}
            for event in events:
                groups.setdefault(event.item.mod_revision, []).append(event)
            batch.revisions = [self.batch_of(group) for group in groups.values()]
        return batch.revisions

    def shared_batch_of(self, watch_events: bytes) -> EventBatch:
        """Return the batch of a serialized ``WatchEvents`` message."""
        batch = self._recent.get(watch_events)
        if batch is None:
            if not self._recent:
                asyncio.get_running_loop().call_soon(self._recent.clear)
            batch = self.batch_of(WatchEvents.FromString(watch_events).events[:])
            self._recent[watch_events] = batch
        return batch


class Subscriber(Protocol):
    def can_accept(self, size: int) -> bool:
        """Return whether `size` bytes can be delivered now. False pauses delivery until
        ``Subscription.attach`` is called.
        """
        ...

    def deliver(self, batch: EventBatch) -> None:
        """Process or store the whole `batch`, which is not delivered again."""
        ...

    def failed(self, error: KvorumError) -> None:
        """Handle the `error` that ended the watch. No more events follow."""
        ...


class ProgressListener:
    """Imitates a future for the client library, and calls `wake` when the wait for a progress
    notification ends.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self.is_waiting = False

    def done(self) -> bool:
        return not self.is_waiting

    def set_result(self, result: object, /) -> None:
        # The client library calls this method when the notification arrives, and also when the
        # watch stream ends.
        self.is_waiting = False
        asyncio.get_running_loop().call_soon(self._wake)

    def set_exception(self, exception: KvorumError, /) -> None:
        self.set_result(None)


class WatchRelay:
    """Receives one partition's events from another node. It calls `wake` when :meth:`take` has new
    events or an error.
    """

    def __init__(self, caller: Caller, create: WatchCreate, wake: Callable[[], None]) -> None:
        self._pump = caller.connections.watch_pump()
        dispatcher = caller.dispatcher
        if dispatcher.table is None and not dispatcher.contact.has_work():
            # A client whose requests were all served locally does not know the other nodes yet. An
            # empty query makes it connect and receive the partition table.
            caller.query_and_forget(dispatcher.contact, Query(), DONE)
        self._registry = caller.connections.watches
        self._reader = self._registry.begin([create], self._pump.loop.time())
        self._reader.event_of = lambda message: message  # keep the messages as they are
        # The client library expects a future here, and calls `set_result` when events arrive. This
        # object imitates a future that `take` resets, so it can be notified repeatedly.
        self._reader.wanted = self
        self._wake = wake
        self._is_woken = False
        self._woken_at = self._pump.loop.time()
        self._listener = ProgressListener(wake)
        self._pump.flush_soon()

    def done(self) -> bool:
        """Return whether events or an error have arrived since the last :meth:`take`."""
        return self._is_woken

    def set_result(self, result: object, /) -> None:
        self._is_woken = True
        self._woken_at = self._pump.loop.time()
        self._pump.loop.call_soon(self._wake)

    def set_exception(self, exception: KvorumError, /) -> None:
        """Wake the subscription. :meth:`take` raises the error after the buffered events."""
        self.set_result(None)

    def take(self) -> list[WatchEvent]:
        """Remove and return up to about RELAYED_BATCH_BYTES of buffered events. If the watch has
        failed and no events remain, raise its error.
        """
        self._is_woken = False
        reader = self._reader
        events: list[WatchEvent] = []
        floor = reader.size_bytes - RELAYED_BATCH_BYTES
        while reader.size_bytes > floor and self._registry.take(reader, 1):
            events.append(cast(WatchEvent, reader.taken.popleft()[1]))
        if not events and reader.error is not None:
            raise reader.error
        self._pump.flush_soon()  # a reader that was full resumes
        return events

    def next_revision(self) -> int:
        """Return the revision from which this watch would resume, or 0 if it is unknown.
        :meth:`take` has already returned all events before that revision.
        """
        (feed,) = self._reader.feeds
        if feed.carrier is not None:
            feed.carrier.apply_progress(feed)
        return 0 if self._reader.events else feed.revision

    def request_progress(self, delay_seconds: float) -> None:
        """Request a progress notification after `delay_seconds`, unless a request is pending. The
        reply calls `wake`.
        """
        if not self._listener.is_waiting:
            self._listener.is_waiting = True
            self._pump.loop.call_later(delay_seconds, self._send_progress_request)

    def _send_progress_request(self) -> None:
        self._registry.request_progress(self._reader.feeds[0], self._listener)
        self._pump.flush_soon()

    def silent_seconds(self) -> float:
        """Return the seconds since this watch last received events or a progress notification."""
        received_at = max(self._woken_at, self._registry.received_at(self._reader))
        return self._pump.loop.time() - received_at

    def close(self) -> None:
        self._reader.wanted = None
        self._registry.end(self._reader)
        self._pump.flush_soon()


class Subscription:
    """Delivers the events of the range in `wanted` to `subscriber`. `starts` has the first revision
    of each watched partition.

    `on_progress` is called whenever the watch may have reached a later revision, and soon after all
    events of a revision have been delivered.
    """

    def __init__(
        self,
        subscriber: Subscriber,
        wanted: WatchCreate,
        starts: Mapping[int, int],
        *,
        encoder: EventEncoder,
        watches: WatchStreams,
        remote: RemoteCaller,
        identity: Identity | None,
        caller: Caller,
        on_progress: Callable[[], None] | None = None,
    ) -> None:
        self._on_progress = on_progress
        self._subscriber = subscriber
        self._wanted = wanted
        # The watch on `positions[i]` is registered with the local replicas under the id i + 1.
        self.positions = [WatchPosition(group, revision) for group, revision in starts.items()]
        self._encoder = encoder
        self._watches = watches
        self._remote = remote
        self._identity = identity
        self._caller = caller
        self._stream: int | None = None
        """The id under which the node knows this watch, or None while it is detached."""
        self._relays: dict[WatchPosition, WatchRelay] = {}

    def attach(self) -> None:
        """Start delivering events, or continue after the last delivered event."""
        creates = [self._create(position) for position in self.positions]
        for number, create in enumerate(creates, 1):
            create.watch = number
        self._stream = self._watches.subscribe(
            self._remote,
            self._identity,
            creates,
            self._receive,
            reports_progress=self._on_progress is not None,
        )

    def detach(self) -> None:
        """Stop delivering events. Idempotent."""
        if self._stream is not None:
            self._watches.unsubscribe(self._stream)
            self._stream = None
        for relay in self._relays.values():
            relay.close()
        self._relays.clear()

    def request_progress(self) -> None:
        """Request a progress notification from each partition, unless detached. Each reply advances
        a position and calls `on_progress`.
        """
        for position in self.positions:
            if position in self._relays:
                self._relays[position].request_progress(delay_seconds=0)
            elif self._stream is not None:
                self._watches.request_progress(self._stream, position.group)

    def refresh_positions(self) -> None:
        """Advance the positions of the relayed partitions to their reported progress."""
        for position, relay in self._relays.items():
            position.advance(relay.next_revision())

    def prefer_local_replicas(self, is_current: Callable[[int], bool]) -> None:
        """Replace the relays if `is_current` reports a usable local replica for any of them."""
        # Switch even if the relay seems to work, because the other node may have lost its replica
        # of the partition. Attaching again tries the local replicas first.
        if any(is_current(position.group) for position in self._relays):
            self.detach()
            self.attach()

    def check_relays(self, silence_seconds_max: float) -> None:
        """Raise TooStale if a relaying node has sent neither events nor progress for
        `silence_seconds_max` plus a grace period.
        """
        for position, relay in self._relays.items():
            # The library probes a node after QUIET_SECONDS of silence, and then waits another
            # QUIET_SECONDS for the response.
            if relay.silent_seconds() > silence_seconds_max + 2 * QUIET_SECONDS:
                raise TooStale(
                    f"this node cannot reach a current replica of partition {position.group}; "
                    "resume the watch on another node"
                )

    def _create(self, position: WatchPosition) -> WatchCreate:
        create = WatchCreate()
        create.CopyFrom(self._wanted)
        create.group, create.from_revision = position.group, position.revision
        position.resume()
        return create

    def _receive(self, watched: Watched) -> None:
        """Handle the watch events, errors and progress notifications from this node's replicas."""
        for number, events in watched.events:
            # Check the capacity early, so that a catch-up does not encode events to discard them.
            if not self._admit(len(events)):
                return
            position = self.positions[number - 1]
            if position.repeats:
                self._deliver_unseen(position, WatchEvents.FromString(events).events[:])
            else:
                self._deliver(position, self._encoder.shared_batch_of(events))
            if self._stream is None:  # detached
                return
        for number, error in watched.ended:
            # BUSY reports a limit of this node. The other retryable errors mean that the local
            # replica cannot serve the watch, but another node may.
            if error.code not in RETRYABLE_CODES or error.code == BUSY:
                self._fail(from_wire(error))
            else:
                self._start_relay(self.positions[number - 1])
            if self._stream is None:
                return
        if watched.progress:
            for position in self.positions:
                # A notification does not cover a watch that the replica has ended.
                if position.group in watched.progress and position not in self._relays:
                    position.advance(watched.progress[position.group][0] + 1)
            if self._on_progress is not None:
                self._on_progress()

    def _admit(self, size: int) -> bool:
        """Return whether the subscriber can accept `size` bytes, and detach it if not."""
        if self._subscriber.can_accept(size):
            return True
        self.detach()
        return False

    def _deliver_unseen(self, position: WatchPosition, events: list[WatchEvent]) -> None:
        """Deliver `events`, except those that the subscriber already has."""
        if unseen := position.drop_repeats(events):
            self._deliver(position, self._encoder.batch_of(unseen))

    def _deliver(self, position: WatchPosition, batch: EventBatch) -> None:
        if not self._admit(len(batch.encoded)):
            return
        position.record(batch.last_revision, batch.last_count)
        self._subscriber.deliver(batch)

    def _start_relay(self, position: WatchPosition) -> None:
        try:
            relay = WatchRelay(self._caller, self._create(position), lambda: self._relay(position))
        except KvorumError as error:
            self._fail(_relay_error(error))
        else:
            self._relays[position] = relay
            if self._on_progress is not None:
                # The local replica may have left a progress request unanswered.
                relay.request_progress(delay_seconds=0)

    def _relay(self, position: WatchPosition) -> None:
        # Without new events, the next progress request is delayed to avoid a busy loop.
        delay_seconds = PROGRESS_RETRY_SECONDS
        try:
            # Delivery can detach the subscription, which closes and removes the relay.
            while (relay := self._relays.get(position)) is not None:
                events = relay.take()
                if not events:
                    break
                self._deliver_unseen(position, events)
                delay_seconds = 0.0
        except KvorumError as error:
            self._fail(_relay_error(error))
            return
        if relay is not None and self._on_progress is not None:
            position.advance(relay.next_revision())
            if position.seen:
                # Only a later event or a progress notification shows that a revision has ended.
                relay.request_progress(delay_seconds)
            self._on_progress()

    def _fail(self, error: KvorumError) -> None:
        self.detach()
        self._subscriber.failed(error)


def _relay_error(error: KvorumError) -> KvorumError:
    """Return the error for a watch whose relay has failed with `error`."""
    # All relays of a user share one connection. Its limits are not the fault of a single watch.
    if isinstance(error, (Busy, LimitExceeded)):
        return Unavailable(
            f"this node has no current replica, and cannot relay the watch ({error}); resume the "
            "watch on another node"
        )
    return error
