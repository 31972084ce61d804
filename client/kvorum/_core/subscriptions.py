"""The client-side state of watches: positions, streams and buffered events. No I/O.

Any replica can resume a feed from its `WatchPosition`. Progress notifications advance an idle feed,
so that compaction does not overtake the feed.

`watch_registry` assigns feeds to streams.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from kvorum._core.call import Promise
from kvorum._core.dispatch import ProtocolViolation
from kvorum._core.frames import FRAME_BYTES_MAX, FRAME_REQUESTS_MAX
from kvorum._core.link import Link, LinkState
from kvorum._core.results import event_of
from kvorum._errors import KvorumError
from kvorum._types import Event
from kvorum_proto.kv_pb2 import WatchCreate, WatchEvent, WatchFrame, WatchProgress
from kvorum_proto.wire.watch_position import WatchPosition, count_at_last_revision

EVENT_OVERHEAD_BYTES = 250
"""The approximate memory that an event uses in addition to its encoded size."""


class Reader:
    """The unread events of one watch from all its feeds, in arrival order."""

    __slots__ = (
        "error",
        "event_of",
        "events",
        "feeds",
        "is_slow",
        "is_urgent",
        "is_wait",
        "last_feed",
        "size_bytes",
        "taken",
        "wanted",
    )

    def __init__(self) -> None:
        self.event_of: Callable[[WatchEvent], Any] = event_of
        """Namespaces, typed watches and the server's backend replace this conversion."""
        self.feeds: tuple[Feed, ...] = ()
        self.events: deque[tuple[Feed, Any, int]] = deque()
        """The received events with their sizes in bytes, until they move to `taken`."""
        self.taken: deque[tuple[Feed, Any]] = deque()
        """The events that the application reads next, possibly from another thread."""
        self.last_feed: Feed | None = None
        """The feed of the event that the application is processing, until it requests the next."""
        self.size_bytes = 0
        self.is_slow = False
        """Whether the feeds are paused because too many events are unread."""
        self.is_wait = False
        """Whether a lock or another recipe waits for this watch."""
        self.is_urgent = False
        """Whether to prefer the leader, which has each event before its followers."""
        self.error: KvorumError | None = None
        """The error to raise after the buffered events."""
        self.wanted: Promise | None = None
        """Completed when the watch has events or has ended. None if no task waits."""

    def convert_events(self, convert: Callable[[Event], object]) -> None:
        """Apply `convert` to all later events. Its result must have their `revision`."""
        decode = self.event_of
        self.event_of = lambda message: convert(decode(message))

    def read(self) -> Any:
        """Remove and return the next event of `taken`, or None.

        Any thread may call this, but only one at a time.
        """
        # Do not call any function here, not even popleft(). Python can run a signal handler after a
        # call. If the handler raised KeyboardInterrupt, a removed event would never be returned.
        self.last_feed = None  # the previous event is processed; a resumed watch need not repeat it
        if not self.taken:
            return None
        feed, event = self.taken[0]
        del self.taken[0]
        self.last_feed = feed
        feed.read += 1
        feed.read_revision = event.revision
        return event

    def wake(self) -> None:
        if self.wanted is not None and not self.wanted.done():
            self.wanted.set_result(None)


class Feed(WatchPosition):
    __slots__ = (
        "carrier",
        "create",
        "number",
        "read",
        "read_revision",
        "reader",
        "received",
        "received_at",
        "start",
    )

    def __init__(self, create: WatchCreate, reader: Reader, now: float) -> None:
        assert create.from_revision > 0, "a feed needs a start revision"
        super().__init__(create.group, create.from_revision)
        self.create = create
        self.reader = reader
        self.start = create.from_revision
        self.received = 0
        self.read = 0
        """The number of received events that were read. It is separate from `received`, because
        different threads update the two.
        """
        self.read_revision = create.from_revision
        """The revision of the last event that was read."""
        self.carrier: NodeFeeds | None = None
        """The stream that serves this feed, or None while the feed is unassigned."""
        self.number = 0
        """The id of this feed on that stream."""
        self.received_at = now
        """When the serving node last sent a message."""

    @property
    def reached(self) -> int:
        """The highest revision that a node has shown to this feed, or 0."""
        if self.seen:
            return self.revision
        return (
            self.revision - 1 if self.revision > self.start else 0
        )  # `start` may be in the future

    def receive(self, messages: Sequence[WatchEvent]) -> None:
        """Buffer the watch events in `messages` until the application reads them.

        Raise `ProtocolViolation` if they are not in revision order.
        """
        revision = self.revision
        for message in messages:
            earlier, revision = revision, message.item.mod_revision
            if revision < earlier:
                raise _out_of_order(revision, earlier)
        if self.repeats:
            messages = self.drop_repeats(messages)
        if not messages:
            return
        if self.repeats:  # a resumed feed must receive all repeats before any later revision
            raise _out_of_order(revision, self.revision)
        self.record(revision, count_at_last_revision(messages))
        self.received += len(messages)
        for message in messages:
            size = message.ByteSize() + EVENT_OVERHEAD_BYTES
            self.reader.size_bytes += size
            self.reader.events.append((self, self.reader.event_of(message), size))


def _out_of_order(revision: int, reached: int) -> ProtocolViolation:
    return ProtocolViolation(
        f"the node sent an event of revision {revision} out of order; the watch is at revision "
        f"{reached}"
    )


class NodeFeeds:
    """The feeds that one node serves, and the unsent messages to that node."""

    __slots__ = (
        "cancelled",
        "created",
        "feeds",
        "lagging_until",
        "link",
        "listeners",
        "probed_at",
        "progress",
        "progress_requests",
        "rank",
        "received_at",
        "rejected_until",
    )

    def __init__(self, link: Link, rank: float) -> None:
        self.link = link
        self.rank = rank
        """A random number that this client assigns to the node. Among equally suitable nodes, the
        one with the lowest number serves a watch, which spreads clients across the nodes.
        """
        self.rejected_until: dict[int, float] = {}
        """The time until which this node gets no feed, by group."""
        self.lagging_until: dict[int, float] = {}
        """The time until which other nodes are preferred, by group."""
        self.begin(0.0)

    def begin(self, now: float) -> None:
        """Reset the state for a new stream."""
        self.feeds: dict[int, Feed] = {}
        self.created: dict[int, Feed] = {}
        """The feeds whose creation has not been sent yet, by number."""
        self.cancelled: list[int] = []
        self.progress_requests: set[int] = set()
        """The groups for which to request a progress notification."""
        self.listeners: list[tuple[int, Promise]] = []
        """The groups and futures of the tasks that wait for a progress notification."""
        self.progress: dict[int, WatchProgress] = {}
        """The latest progress notification of each group."""
        self.received_at = now
        self.probed_at = now
        """When a progress notification was last requested to test a quiet stream."""

    def put(self, feed: Feed) -> None:
        """Queue a request to resume `feed` at its position."""
        assert self.link.state is LinkState.READY, f"{self.link!r} is not ready"
        assert feed.carrier is None, "one stream serves a feed"
        self.link.last_id += 1
        feed.carrier = self
        feed.number = self.link.last_id
        feed.resume()
        self.feeds[feed.number] = self.created[feed.number] = feed

    def release(self, feed: Feed) -> None:
        """Stop serving `feed`, which keeps its position."""
        assert feed.carrier is self, "the feed is elsewhere"
        self.apply_progress(feed)
        feed.carrier = None
        del self.feeds[feed.number]
        # The node needs a cancellation only if the creation was sent.
        if self.created.pop(feed.number, None) is None:
            self.cancelled.append(feed.number)

    def apply_progress(self, feed: Feed) -> None:
        """Advance `feed` to the latest progress notification. Call this before reading
        `feed.revision` or `feed.received_at`, which may otherwise be outdated.
        """
        # Feeds are updated here and not when a notification arrives, so that the cost of a
        # notification does not grow with the number of feeds.
        notification = self.progress.get(feed.group)
        # Ignore a notification that the node sent before it received the request for `feed`.
        if notification is not None and feed.number <= notification.newest_watch:
            feed.received_at = self.received_at
            feed.advance(notification.revision + 1)

    def record_progress(self, notification: WatchProgress) -> None:
        last = self.progress.get(notification.group)
        if last is not None and notification.revision < last.revision:
            # The reported revision can decrease after a new watch has started at an old revision.
            # Apply the previous, higher revision to the existing watches first.
            for feed in self.feeds.values():
                self.apply_progress(feed)
        self.progress[notification.group] = notification
        self.wake_listeners(notification.group)

    def wake_listeners(self, group: int | None = None) -> None:
        """Wake the tasks that wait for a progress notification of `group`, or of any group if None.

        None is passed when the stream has ended.
        """
        listeners, self.listeners = self.listeners, []
        for wanted, promise in listeners:
            if group not in (None, wanted):
                self.listeners.append((wanted, promise))
            elif not promise.done():
                promise.set_result(None)

    def next_frame(self) -> bytes | None:
        """Return a frame of queued creations, cancellations and progress requests, or None."""
        if not (self.created or self.cancelled or self.progress_requests):
            return None
        frame = WatchFrame(cancelled=self.cancelled, progress=sorted(self.progress_requests))
        self.cancelled = []
        self.progress_requests = set()
        size = 0
        for number in list(self.created)[:FRAME_REQUESTS_MAX]:
            feed = self.created.pop(number)
            feed.create.watch = number
            feed.create.from_revision = feed.revision
            frame.created.append(feed.create)
            size += feed.create.ByteSize()
            if size >= FRAME_BYTES_MAX:
                break
        return frame.SerializeToString()
