"""The client-side state of watches: positions, streams and buffered events. No I/O.

A watch consists of one feed for each group that holds keys of its range. A feed's position is a
revision and the number of events received for that revision. Any node can resume a feed: the client
requests all events from that revision and skips those that it already has. Progress notifications
advance an idle feed, so that compaction does not overtake it.

`watch_registry` assigns feeds to streams.
"""

from collections import deque
from collections.abc import Callable, Sequence

from kvorum._core.call import Promise
from kvorum._core.dispatch import ProtocolViolation
from kvorum._core.frames import FRAME_BYTES_MAX, FRAME_REQUESTS_MAX
from kvorum._core.link import Link, LinkState
from kvorum._core.results import event_of
from kvorum._errors import KvorumError
from kvorum._types import Event
from kvorum_proto.kv_pb2 import WatchCreate, WatchEvent, WatchFrame, WatchProgress

EVENT_OVERHEAD_BYTES = 250
"""The approximate memory that an event uses in addition to its encoded size."""


class Reader:
    """The event buffer of one watch. It holds the events that have arrived from any partition and
    that the application has not read yet, in arrival order.
    """

    __slots__ = (
        "error",
        "event_of",
        "events",
        "feeds",
        "is_slow",
        "is_urgent",
        "last_feed",
        "size_bytes",
        "taken",
        "wanted",
    )

    def __init__(self) -> None:
        self.event_of: Callable[[WatchEvent], Event] = event_of
        """Converts a message to an `Event`."""
        self.feeds: tuple[Feed, ...] = ()
        self.events: deque[tuple[Feed, Event, int]] = deque()
        """The received watch events that have not been made available to the application yet,
        oldest first. Each entry is (subscription, event, size of the event in bytes).
        """
        self.taken: deque[tuple[Feed, Event]] = deque()
        """The events that the application will read next, as (subscription, event) pairs. This
        queue may be read from another thread.
        """
        self.last_feed: Feed | None = None
        """The per-partition subscription that delivered the event which the application is now
        processing. It is reset to None when the application asks for the next event.
        """
        self.size_bytes = 0
        self.is_slow = False
        """Whether the watch is paused because too many events are unread. While the watch is
        paused, nodes send it no events.
        """
        self.is_urgent = False
        """Whether to prefer the leader, which has each event before its followers."""
        self.error: KvorumError | None = None
        """The error to raise after the buffered events."""
        self.wanted: Promise | None = None
        """The future that a task awaits until the watch has events or has ended. None if no task is
        waiting.
        """

    def read(self) -> Event | None:
        """Remove and return the next watch event in `self.taken`, the queue of events that are
        ready for the application. Return None if that queue is empty.

        This method may be called from outside the event loop's thread, but only by one thread at a
        time.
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
        """Wake the task that is waiting for this watch's next event, if there is one."""
        if self.wanted is not None and not self.wanted.done():
            self.wanted.set_result(None)


class Feed:
    """The part of a watch that receives the events of one partition's Raft group.

    It tracks the revision up to which events have been received.
    """

    __slots__ = (
        "carrier",
        "create",
        "group",
        "number",
        "read",
        "read_revision",
        "reader",
        "received",
        "received_at",
        "revision",
        "seen",
        "skip",
    )

    def __init__(self, create: WatchCreate, reader: Reader, now: float) -> None:
        assert create.from_revision > 0, "a feed needs a start revision"
        self.create = create
        self.group = create.group
        self.reader = reader
        self.revision = create.from_revision
        self.seen = 0
        """The number of events received so far with the revision `self.revision`. After a
        reconnect, the node sends these events again, and the client skips them.
        """
        self.received = 0
        self.read = 0
        """The number of received events that were read. It is separate from `received`, because
        different threads update the two.
        """
        self.read_revision = create.from_revision
        """The revision of the last event that was read."""
        self.carrier: NodeFeeds | None = None
        self.number = 0
        self.skip = 0
        """The number of incoming events to discard as duplicates. When a watch resumes, the node
        sends all events of `revision`, including those that the client already has.
        """
        self.received_at = now
        """The event loop time at which the client last received a message from the node that serves
        this watch subscription.
        """

    def receive(self, messages: Sequence[WatchEvent]) -> None:
        """Buffer the watch events in `messages` until the application reads them.

        Raise `ProtocolViolation` if they are not in revision order.
        """
        for message in messages:
            revision = message.item.mod_revision
            if revision < self.revision or (self.skip and revision > self.revision):
                raise ProtocolViolation(
                    f"the node sent an event of revision {revision} out of order; the watch is at "
                    f"revision {self.revision}"
                )
            if self.skip:
                self.skip -= 1
                continue
            if revision > self.revision:
                self.revision, self.seen = revision, 0
            self.seen += 1
            self.received += 1
            size = message.ByteSize() + EVENT_OVERHEAD_BYTES
            self.reader.size_bytes += size
            self.reader.events.append((self, self.reader.event_of(message), size))

    def advance(self, revision: int) -> None:
        """Record that this watch subscription has received all events up to `revision`."""
        if revision >= self.revision:
            self.revision, self.seen, self.skip = revision + 1, 0, 0


class NodeFeeds:
    """The watch subscriptions that one node serves, and the pending messages to that node."""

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
        """Maps a Raft group to the time until which this node is not asked to watch that group,
        for example because the node rejected an earlier request.
        """
        self.lagging_until: dict[int, float] = {}
        """The time until which other nodes are preferred, by group."""
        self.begin(0.0)

    def begin(self, now: float) -> None:
        """Reset the state for a new watch stream to this node: no subscriptions, no unsent
        messages.
        """
        self.feeds: dict[int, Feed] = {}
        self.created: dict[int, Feed] = {}
        self.cancelled: list[int] = []
        self.progress_requests: set[int] = set()
        """The groups for which to request a progress notification."""
        self.listeners: list[tuple[int, Promise]] = []
        """The (Raft group, future) pairs of tasks that wait for this node to report a group's watch
        progress. The futures also complete when the connection to the node ends.
        """
        self.progress: dict[int, WatchProgress] = {}
        """The latest watch progress notification from this node for each Raft group, by group id.
        """
        self.received_at = now
        self.probed_at = now

    def put(self, feed: Feed) -> None:
        """Queue a request that asks the remote node to send the events of the watch subscription
        `feed`.

        The events resume after the last one that the subscription received.
        """
        assert self.link.state is LinkState.READY, f"{self.link!r} is not ready"
        assert feed.carrier is None, "one stream serves a feed"
        self.link.last_id += 1
        feed.carrier, feed.number, feed.skip = self, self.link.last_id, feed.seen
        self.feeds[feed.number] = self.created[feed.number] = feed

    def release(self, feed: Feed) -> None:
        """Stop receiving the events of the watch subscription `feed` from this node. The
        subscription remembers its last revision, so that it can be resumed later without losing
        events.
        """
        assert feed.carrier is self, "the feed is elsewhere"
        self.apply_progress(feed)
        feed.carrier = None
        del self.feeds[feed.number]
        if self.created.pop(feed.number, None) is None:
            self.cancelled.append(feed.number)

    def apply_progress(self, feed: Feed) -> None:
        """Advance the watch subscription `feed` to the revision in the remote node's latest
        progress notification.

        Such a notification reports that the node has sent all events up to that revision. Call this
        method before reading `feed.revision` or `feed.received_at`.
        """
        # Subscriptions are updated here and not when a notification arrives, so that the cost of a
        # notification does not grow with the number of subscriptions.
        notification = self.progress.get(feed.group)
        # Ignore a notification that the node sent before it received the request for `feed`.
        if notification is not None and feed.number <= notification.newest_watch:
            feed.received_at = self.received_at
            feed.advance(notification.revision)

    def record_progress(self, notification: WatchProgress) -> None:
        """Store a watch progress notification from this node, and wake the tasks that wait for one.

        The notification reports that the node has sent all events of one Raft group up to some
        revision.
        """
        last = self.progress.get(notification.group)
        if last is not None and notification.revision < last.revision:
            # The reported revision can decrease after a new watch has started at an old revision.
            # Apply the previous, higher revision to the existing watches before it is replaced.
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
        """Return the next serialized message to send to this node, or None if there is nothing to
        send. It combines queued requests to create watches, to cancel watches and to report
        progress.
        """
        if not (self.created or self.cancelled or self.progress_requests):
            return None
        frame = WatchFrame(cancelled=self.cancelled, progress=sorted(self.progress_requests))
        self.cancelled, self.progress_requests = [], set()
        size = 0
        for number in list(self.created)[:FRAME_REQUESTS_MAX]:
            feed = self.created.pop(number)
            feed.create.watch, feed.create.from_revision = number, feed.revision
            frame.created.append(feed.create)
            size += feed.create.ByteSize()
            if size >= FRAME_BYTES_MAX:
                break
        return frame.SerializeToString()
