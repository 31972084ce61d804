"""Decide which nodes serve the watches of a client. This module does no I/O.

The client opens at most one watch stream to each node, and a stream can carry many feeds (see
`subscriptions`). A feed is always in exactly one of these states:

- assigned to a stream;
- waiting to be assigned to a stream;
- paused, because the application reads events too slowly;
- ended.

Any node that has a replica of a group can serve the feeds of that group. If no such node is
available, the client tries the other nodes, because its list of replicas may be outdated.

`_io.pump` does the network I/O and calls the methods of `WatchRegistry`. In those methods, `now` is
a monotonic time in seconds. The function `jitter` returns random numbers in [0, 1).
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice

from kvorum._core.call import Promise, too_large
from kvorum._core.directory import REPLACED
from kvorum._core.dispatch import Dispatcher, ProtocolViolation
from kvorum._core.link import Link, LinkState, shortest_overload_delay
from kvorum._core.subscriptions import Feed, NodeFeeds, Reader
from kvorum._errors import Busy, KvorumError, Unauthenticated, WrongCluster, from_wire
from kvorum._operations import REQUEST_BYTES_MAX
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import (
    ServerHello,
    WatchCreate,
    WatchedFrame,
    WatchEnd,
    WatchEvent,
)

FEEDS_MAX = 10_000
"""The limit per client. It equals a node's default limit per stream, `client_watches_max`."""
FEEDS_PER_STREAM = 100
"""The feeds that one node serves before the client uses another node. A stream costs more than a
feed, so streams are filled first. With load balancing, the number is 1.
"""
READER_BYTES_MAX = 1 << 20
"""The limit on the unread events of one watch, in bytes. A watch that exceeds the limit is paused
until the application has read most of its events.
"""
SHARED_BYTES = 8 << 20
"""`READER_BYTES_MAX` applies only while all watches together have more unread bytes than this.

A pause discards the events in flight. With a small buffer, a node would therefore send most events
of a long catch-up twice.
"""
UNREAD_BYTES_MAX = 64 << 20
"""The limit on the unread events of all open watches of a client, in bytes. While the limit is
exceeded, each watch that receives another event is paused.
"""

QUIET_SECONDS = 2.0
"""How long a stream may be silent before the client requests a progress notification. After the
same time again, the client closes the stream.
"""
OPENING_SECONDS = 0.250
"""How long a stream may take to open before other nodes are preferred."""
AVOID_SECONDS = 5.0
"""How long the client avoids sending watches to a node after its watch stream broke.

If a node rejects a watch request, the client avoids the node for a random fraction of this time.
"""
AVOID_SILENT_SECONDS = 60.0
"""How long new watches avoid a follower on which a wait has ended without an event."""
IDLE_STREAM_SECONDS = 30.0
"""How long an unused stream stays open for the next watch."""
FREQUENT_WAIT_SECONDS = 1.0
"""The watch of a lock or another recipe prefers the leader, which has each event first, if the
watch starts within this time after the client's previous such watch.
"""
ASSIGN_SECONDS = 0.050
"""The interval between attempts to assign the waiting feeds."""

RETRYABLE_CODES = frozenset(
    (wire.WRONG_GROUP, wire.NOT_LEADER, wire.BUSY, wire.UNAVAILABLE, wire.DISK_FULL, wire.TOO_STALE)
)
"""The errors after which a feed is resumed, usually on another node."""


class WatchRegistry:
    """All watches of a client. Not thread-safe; belongs to one event loop.

    `flush_requests` is called after a request was added to `dispatcher`.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        jitter: Callable[[], float],
        *,
        feeds_per_stream: int = FEEDS_PER_STREAM,
        flush_requests: Callable[[], None] = lambda: None,
    ) -> None:
        self._flush_requests = flush_requests
        self._dispatcher = dispatcher
        self._jitter = jitter
        self._feeds_per_stream = feeds_per_stream
        self._streams: dict[str, NodeFeeds] = {}
        self._readers: dict[Reader, None] = {}
        self._waiting: dict[int, dict[Feed, None]] = {}
        """The unassigned feeds of each group, as ordered sets."""
        self._feeds = 0
        self._unread_bytes = 0
        self._assigned_at = self._urgent_until = 0.0
        self._to_open: list[Link] = []

    # --- Readers ---

    def begin(self, creates: Sequence[WatchCreate], now: float) -> Reader:
        """Start a watch with one feed for each of `creates`, which must have start revisions.

        Raise `LimitExceeded` if a request is too large, or `Busy` if the client has too many feeds.
        """
        if (size := max(create.ByteSize() for create in creates)) > REQUEST_BYTES_MAX:
            raise too_large("watch", size)
        if self._feeds + len(creates) > FEEDS_MAX:
            raise Busy(
                f"this client has reached its limit of open watches ({self._feeds} watches are "
                "open); close some of them"
            )
        reader = Reader()
        reader.feeds = tuple(Feed(create, reader, now) for create in creates)
        self._readers[reader] = None
        self._feeds += len(reader.feeds)
        for feed in reader.feeds:
            self._wait(feed)
        return reader

    def record_wait(self, reader: Reader, now: float) -> None:
        """Record that a lock or another recipe waits for the new watch `reader`."""
        # Only frequent waits prefer the leader. The other watches stay spread over the nodes, so
        # that the failure of a leader breaks fewer connections.
        reader.is_wait = True
        reader.is_urgent = now < self._urgent_until
        self._urgent_until = now + FREQUENT_WAIT_SECONDS

    def end(self, reader: Reader, error: KvorumError | None = None) -> None:
        """End a watch. With `error`, its buffered events are read first; otherwise they are
        discarded. Idempotent.
        """
        if reader not in self._readers:
            return
        del self._readers[reader]
        self._feeds -= len(reader.feeds)
        if reader.is_wait:
            self._demote_silent_nodes(reader)
        self._drop(reader)
        reader.error = error
        # The application may never read the rest, so an ended watch does not count.
        self._unread_bytes -= reader.size_bytes
        if error is None:
            reader.events.clear()
            reader.taken.clear()
            reader.size_bytes = 0
        reader.wake()

    def _demote_silent_nodes(self, reader: Reader) -> None:
        """Prefer other nodes after a wait that has ended without an event.

        Its node may be cut off from the leader, which a short wait has no time to detect.
        """
        for feed in reader.feeds:
            stream = feed.carrier
            if stream is not None and not feed.received:
                stream.lagging_until[feed.group] = feed.received_at + AVOID_SILENT_SECONDS

    def abandon(self, error: KvorumError) -> None:
        for reader in list(self._readers):
            self.end(reader, error)

    def take(self, reader: Reader, count: int) -> bool:
        """Make up to `count` events available to `reader.read`. Return False if there are none."""
        if not reader.events:
            return False
        is_open = reader in self._readers
        for _ in range(min(count, len(reader.events))):
            feed, event, size = reader.events.popleft()
            reader.taken.append((feed, event))
            reader.size_bytes -= size
            if is_open:
                self._unread_bytes -= size
        if reader.is_slow and reader.size_bytes <= READER_BYTES_MAX // 4:
            reader.is_slow = False
            if is_open:
                for paused in reader.feeds:
                    self._wait(paused)
        return True

    def behind(self, reader: Reader, revisions: Mapping[int, int]) -> list[Feed]:
        """Return the feeds of `reader` that have not reached their group's entry in `revisions`."""
        self._apply_progress(reader)
        # `feed.revision` is the first revision that may still have undelivered events.
        return [feed for feed in reader.feeds if feed.revision <= revisions[feed.group]]

    def leave(self, feed: Feed, now: float) -> None:
        """Move `feed` from its lagging node to another one, if any can serve it."""
        stream = feed.carrier
        if stream is not None:
            stream.lagging_until[feed.group] = now + AVOID_SECONDS * self._jitter()
            stream.release(feed)
            self._wait(feed)

    def request_progress(self, feed: Feed, promise: Promise) -> None:
        """Request a progress notification for `feed`. Complete `promise` when that arrives or the
        stream ends, or immediately if the feed is unassigned.
        """
        stream = feed.carrier
        if stream is None:
            promise.set_result(None)
        else:
            stream.progress_requests.add(feed.group)
            stream.listeners.append((feed.group, promise))

    def places(self, reader: Reader) -> dict[int, int]:
        """Return the revision of each group from which a new watch misses no event. That watch may
        repeat events that the application has received.
        """
        self._apply_progress(reader)
        places = {feed.group: feed.revision for feed in reader.feeds}
        for feed in reader.feeds:
            # The most recently delivered event is repeated, because the application may still be
            # processing it. It counts as processed once the application requests the next event.
            if feed.read < feed.received or feed is reader.last_feed:
                places[feed.group] = feed.read_revision
        return places

    def received_at(self, reader: Reader) -> float:
        """Return the oldest of the times at which the watch's feeds last received a message."""
        self._apply_progress(reader)
        return min(feed.received_at for feed in reader.feeds)

    def _apply_progress(self, reader: Reader) -> None:
        for feed in reader.feeds:
            if feed.carrier is not None:
                feed.carrier.apply_progress(feed)

    # --- Called by the pump ---

    def links_to_open(self) -> list[Link]:
        """Return the links that the caller must open, and then report with `opened` or `broken`."""
        links, self._to_open = self._to_open, []
        return links

    def is_idle(self) -> bool:
        """Return False, because a watch waits for events all the time."""
        return False

    def wake_at(self) -> float | None:
        """Return when to call `tick` and `flush` next, or None if nothing is pending."""
        wakes = [
            _due_at(stream)
            for stream in self._streams.values()
            if stream.link.state is LinkState.READY and not stream.link.unwanted
        ]
        if any(self._waiting.values()):
            links = (stream.link for stream in self._streams.values())
            # Without an open stream, retry less often while nodes are slow to accept connections.
            delay = 0.0 if wakes else shortest_overload_delay(links, self._assigned_at)
            wakes.append(self._assigned_at + ASSIGN_SECONDS + delay)
        return min(wakes, default=None)

    def flush(self, now: float) -> Iterator[tuple[Link, bytes]]:
        """Assign the waiting feeds, and yield the frames to send now."""
        self._assign_feeds(now)
        for stream in self._streams.values():
            link = stream.link
            while link.state is LinkState.READY and not link.congested:
                frame = stream.next_frame()
                if frame is None:
                    break
                yield link, frame

    # --- Events ---

    def opened(self, link: Link, hello: ServerHello, now: float) -> str | None:
        """Check a node's hello. Return None to accept `link`, or the reason to close it."""
        expected_cluster_id = self._dispatcher.cluster_id
        if not hello.cluster_id:
            return "is not part of a complete cluster yet"
        if hello.cluster_id != expected_cluster_id:
            link.become_foreign(
                f"belongs to cluster {hello.cluster_id.hex()}, not {expected_cluster_id.hex()}"
            )
            if all(stream.link.state is LinkState.FOREIGN for stream in self._streams.values()):
                self.abandon(WrongCluster(f"{link.describe()}; {REPLACED}"))
            return link.reason
        self._dispatcher.directory.learn(hello)
        if mismatch := self._dispatcher.directory.identity_mismatch(link, hello):
            return mismatch
        was_broken = link.failures > 0
        link.become_ready(now)
        stream = self._streams[link.address]
        stream.begin(now)
        if was_broken:  # see `received`
            stream.progress_requests.update(
                group for group, feeds in self._waiting.items() if feeds
            )
        return None

    def broken(self, link: Link, reason: str, now: float) -> None:
        """Handle a stream that ended or failed to open, and move its watches to other nodes."""
        if not link.unwanted:
            self._dispatcher.directory.names.refresh_soon(now)
        link.become_idle(reason, now, self._jitter())
        self._move(self._streams[link.address])
        self._streams[link.address].wake_listeners()

    def unauthenticated(self, reason: str) -> None:
        """End all watches after a rejected login, unless another stream is open."""
        if not any(stream.link.state is LinkState.READY for stream in self._streams.values()):
            self.abandon(Unauthenticated(reason))

    def received(self, link: Link, frame: WatchedFrame, now: float) -> None:
        """Handle a frame from `link`. Raise `ProtocolViolation` if it is invalid."""
        stream = self._streams[link.address]
        stream.received_at = now
        if error := self._dispatcher.rollbacks.error:
            self.abandon(WrongCluster(error))
        if frame.HasField("hello"):  # a watch-only client learns of new nodes only here
            self._dispatcher.directory.learn(frame.hello)
        for events in frame.events:
            feed = stream.feeds.get(events.watch)
            if feed is not None:
                self._deliver(feed, events.events)
            elif events.watch > link.last_id:  # a lower id belongs to a feed that was released
                raise ProtocolViolation(
                    f"the node sent events to watch {events.watch}, which does not exist"
                )
        # Ends come first: a progress notification does not cover a watch that has ended.
        for ended in frame.ended:
            feed = stream.feeds.get(ended.watch)
            if feed is not None:
                self._ended(stream, feed, ended, now)
        for notification in frame.progress:
            stream.record_progress(notification)
            # The node may merely lag, so only the leader's revision is proof.
            is_low = notification.revision < self._dispatcher.rollbacks.revisions.get(
                notification.group, 0
            )
            if is_low and stream.feeds:
                self._dispatcher.check_for_rollback(notification.group, now)
                self._flush_requests()

    def tick(self, now: float) -> None:
        """Probe the quiet streams, and close those that are unresponsive or unused."""
        for stream in self._streams.values():
            link = stream.link
            if link.state is not LinkState.READY or link.unwanted or now < _due_at(stream):
                continue
            # Probe the stream once. Close it if that probe got no response, or if it has no feeds.
            if stream.feeds and stream.probed_at <= stream.received_at:
                stream.progress_requests.add(next(iter(stream.feeds.values())).group)
                stream.probed_at = now
            else:
                link.unwanted = True
                self._move(stream)

    def stalled(self, since: float, now: float) -> None:
        """Do nothing. Watches have no deadlines, and `tick` probes a stream before it closes it."""

    def _deliver(self, feed: Feed, messages: Sequence[WatchEvent]) -> None:
        reader = feed.reader
        self._unread_bytes -= reader.size_bytes
        try:
            feed.receive(messages)
        finally:
            self._unread_bytes += reader.size_bytes
        limit = SHARED_BYTES if reader.size_bytes > READER_BYTES_MAX else UNREAD_BYTES_MAX
        if self._unread_bytes > limit:
            reader.is_slow = True
            self._drop(reader)
        reader.wake()

    def _ended(self, stream: NodeFeeds, feed: Feed, ended: WatchEnd, now: float) -> None:
        """Resume a feed that a node has ended with a temporary error, or else end its watch."""
        if ended.error.code == wire.UNAUTHENTICATED:
            # A new stream logs in again; if that fails, `unauthenticated` ends the watches.
            stream.link.unwanted = True
            self._move(stream)
            return
        if ended.error.code not in RETRYABLE_CODES:
            self.end(feed.reader, from_wire(ended.error))
            return
        pause = max(AVOID_SECONDS * self._jitter(), ended.error.retry_after_ms / 1000)
        stream.rejected_until[feed.group] = now + pause
        stream.release(feed)
        self._wait(feed)

    # --- Assigning feeds to streams ---

    def _wait(self, feed: Feed) -> None:
        assert feed.carrier is None, "a feed that is carried does not wait"
        self._waiting.setdefault(feed.group, {})[feed] = None

    def _drop(self, reader: Reader) -> None:
        for feed in reader.feeds:
            if feed.carrier is not None:
                feed.carrier.release(feed)
            self._waiting.get(feed.group, {}).pop(feed, None)

    def _move(self, stream: NodeFeeds) -> None:
        for feed in list(stream.feeds.values()):
            stream.release(feed)
            self._dispatcher.rollbacks.record(feed.group, feed.reached)
            self._wait(feed)

    def _assign_feeds(self, now: float) -> None:
        """Choose a node for each waiting feed, and dial it if necessary."""
        self._assigned_at = now
        for group, feeds in self._waiting.items():
            while feeds:
                is_urgent = next(iter(feeds)).reader.is_urgent
                leader = self._dispatcher.leader_of(group) if is_urgent else ""
                stream = self._choose(group, now, leader)
                if stream is None or stream.link.state is LinkState.OPENING:
                    break
                if stream.link.state is LinkState.IDLE:
                    stream.link.become_opening(now)
                    self._to_open.append(stream.link)
                    break
                # Fill the stream to the next multiple of the limit. `_choose` then prefers another.
                capacity = self._feeds_per_stream - len(stream.feeds) % self._feeds_per_stream
                for feed in list(islice(feeds, capacity)):
                    del feeds[feed]
                    stream.put(feed)

    def _choose(self, group: int, now: float, preferred: str) -> NodeFeeds | None:
        """Return the best node for a feed of `group`, or None if none is usable now."""
        self._sync_endpoints(self._dispatcher.addresses())
        leader = self._dispatcher.leader_of(group)

        def is_usable(stream: NodeFeeds) -> bool:
            link = stream.link
            open_or_opening = link.state in (LinkState.READY, LinkState.OPENING)
            return (
                (open_or_opening or link.dialable(now))
                and not link.unwanted
                and stream.rejected_until.get(group, 0.0) <= now
            )

        def cost(stream: NodeFeeds) -> tuple[bool, bool, bool, int, bool, bool, float]:
            """Return a sort key whose criteria are in order of importance. Lower is better."""
            link = stream.link
            is_open = link.state is LinkState.READY
            return (
                _should_avoid(link, now),
                stream.lagging_until.get(group, 0.0) > now and link.address != leader,
                not self._dispatcher.directory.may_hold(group, link.address),
                len(stream.feeds) // self._feeds_per_stream,
                link.address != preferred,
                not is_open,
                stream.rank,
            )

        return min(filter(is_usable, self._streams.values()), key=cost, default=None)

    def _sync_endpoints(self, addresses: Sequence[str]) -> None:
        """Add a stream for each new address, and remove the closed streams of obsolete ones."""
        for address in addresses:
            if address not in self._streams:
                self._streams[address] = NodeFeeds(Link(address), self._jitter())
        if len(self._streams) > len(addresses):
            for address in self._streams.keys() - set(addresses):
                if self._streams[address].link.state in (LinkState.IDLE, LinkState.FOREIGN):
                    del self._streams[address]


def _should_avoid(link: Link, now: float) -> bool:
    if link.state is LinkState.OPENING:
        return now - link.changed_at > OPENING_SECONDS
    is_down = link.state is LinkState.IDLE and link.failures > 0
    return is_down and now - link.changed_at < AVOID_SECONDS


def _due_at(stream: NodeFeeds) -> float:
    """Return when `tick` must probe or close `stream`."""
    if not stream.feeds:
        return stream.received_at + IDLE_STREAM_SECONDS
    return max(stream.received_at, stream.probed_at) + QUIET_SECONDS
