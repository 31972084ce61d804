"""Which nodes serve the watches of a client. No I/O.

A feed (``subscriptions``) is carried by a stream to some node, or waits for one, or its reader is
slow, or it has ended; never two of these. Any node that holds the group will do; others are asked
when none of these can be, in case the table is old. The shell opens streams, carries frames and
tells the time, as it does for the dispatcher.

``now`` is seconds of a monotonic clock; ``jitter`` gives numbers of [0, 1).
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import islice

from kvorum._core.call import Promise, too_large
from kvorum._core.dispatch import Dispatcher, ProtocolViolation
from kvorum._core.link import Link, LinkState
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
"""Feeds of one client; a node allows as many on one stream."""
FEEDS_PER_STREAM = 100
"""The next ones go to another node. A stream costs more than a feed, so the first ones share it; a
client that balances has 1 here, and puts each feed where the fewest are."""
READER_BYTES_MAX = 1 << 20
"""What may wait for one reader before it is slow: then its feeds leave their streams, and go on
from their positions when it has read most of it."""
UNREAD_BYTES_MAX = 64 << 20
"""What may wait for all readers together; beyond, everybody is slow who gets more."""

QUIET_SECONDS = 2.0
"""After so long without a frame a node is asked for a progress mark, and has as long again to send
it: a stopped process and a dead cable look like a range in which nothing happens."""
OPENING_SECONDS = 0.250
"""A node that takes longer to say hello is waited for only when there is no other."""
AVOID_SECONDS = 5.0
"""How long others are preferred to a node whose stream broke, and to one that refused a group."""
IDLE_STREAM_SECONDS = 30.0
"""How long a stream stands that carries nothing: the next watch will want it."""
LOOK_SECONDS = 0.050
"""How often somebody is looked for while feeds wait."""

GO_ELSEWHERE = frozenset(
    (wire.WRONG_GROUP, wire.NOT_LEADER, wire.BUSY, wire.UNAVAILABLE, wire.DISK_FULL, wire.TOO_STALE)
)
"""Why a node may end a feed that another one can go on with."""


class WatchRegistry:
    """All watches of a client. Not thread-safe; belongs to one event loop."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        jitter: Callable[[], float],
        *,
        feeds_per_stream: int = FEEDS_PER_STREAM,
    ) -> None:
        self._dispatcher = dispatcher
        self._jitter = jitter
        self._feeds_per_stream = feeds_per_stream
        self._streams: dict[str, NodeFeeds] = {}
        self._readers: dict[Reader, None] = {}
        self._waiting: dict[int, dict[Feed, None]] = {}
        """Feeds of each group that nobody carries and somebody should."""
        self._feeds = 0
        self._unread_bytes = 0
        self._looked_at = 0.0
        self._to_open: list[Link] = []

    # --- Readers ---

    def begin(self, creates: Sequence[WatchCreate], now: float) -> Reader:
        """A watch begins: one message for each of its groups, each with a revision to begin at.

        Raises Busy when the client has too many, and LimitExceeded.
        """
        if (size := max(create.ByteSize() for create in creates)) > REQUEST_BYTES_MAX:
            raise too_large("watch", size)
        if self._feeds + len(creates) > FEEDS_MAX:
            raise Busy(f"{self._feeds} watches are open in this client; close some of them")
        reader = Reader()
        reader.feeds = tuple(Feed(create, reader, now) for create in creates)
        self._readers[reader] = None
        self._feeds += len(reader.feeds)
        for feed in reader.feeds:
            self._wait(feed)
        return reader

    def end(self, reader: Reader, error: KvorumError | None = None) -> None:
        """Nothing comes any more, because of an error or because nobody wants it. Idempotent."""
        if reader not in self._readers:
            return
        del self._readers[reader]
        self._feeds -= len(reader.feeds)
        self._drop(reader)
        reader.error = error
        if error is None:
            self._unread_bytes -= reader.size_bytes
            reader.events.clear()
            reader.taken.clear()
            reader.size_bytes = 0
        reader.wake()

    def abandon(self, error: KvorumError) -> None:
        """The client closes, or has nobody to ask."""
        for reader in list(self._readers):
            self.end(reader, error)

    def take(self, reader: Reader, count: int) -> bool:
        """Lets the reader read so many events more, at most; False: it must wait, or nothing comes
        any more.
        """
        if not reader.events:
            return False
        for _ in range(min(count, len(reader.events))):
            feed, event, size = reader.events.popleft()
            reader.taken.append((feed, event))
            reader.size_bytes -= size
            self._unread_bytes -= size
        if reader.is_slow and reader.size_bytes <= READER_BYTES_MAX // 4:
            reader.is_slow = False
            if reader in self._readers:
                for resting in reader.feeds:
                    self._wait(resting)
        return True

    def leave(self, feed: Feed, now: float) -> None:
        """The node that serves a feed is behind the others: one of them shall go on."""
        stream = feed.carrier
        if stream is not None:
            stream.refused_until[feed.group] = now + AVOID_SECONDS * self._jitter()
            stream.release(feed)
            self._wait(feed)

    def ask(self, feed: Feed, promise: Promise) -> None:
        """Has the node say how far a feed is; settles the promise when it has or never will."""
        stream = feed.carrier
        if stream is None:
            promise.set_result(None)
        else:
            stream.questions.add(feed.group)
            stream.listeners.append((feed.group, promise))

    def places(self, reader: Reader) -> dict[int, int]:
        """By group, the revision from which another watch would go on.

        The event that was taken last counts as read when the next one is asked for.
        """
        self._settle(reader)
        places = {feed.group: feed.revision for feed in reader.feeds}
        for feed in reader.feeds:
            if feed.read < feed.received or feed is reader.in_hand:
                places[feed.group] = feed.read_revision
        return places

    def heard_at(self, reader: Reader) -> float:
        """When the last word came, for the feed that has waited longest for one."""
        self._settle(reader)
        return min(feed.heard_at for feed in reader.feeds)

    def _settle(self, reader: Reader) -> None:
        for feed in reader.feeds:
            if feed.carrier is not None:
                feed.carrier.settle(feed)

    # --- What the shell asks ---

    def links_to_open(self) -> list[Link]:
        """The nodes to dial now; each must be answered with ``opened`` or ``broken``."""
        links, self._to_open = self._to_open, []
        return links

    def wake_at(self) -> float | None:
        """When ``tick`` and ``flush`` are due if nothing happens before; None = never."""
        wakes = [
            _due_at(stream)
            for stream in self._streams.values()
            if stream.link.state is LinkState.READY and not stream.link.unwanted
        ]
        if any(self._waiting.values()):
            wakes.append(self._looked_at + LOOK_SECONDS)
        return min(wakes, default=None)

    def flush(self, now: float) -> Iterator[tuple[Link, bytes]]:
        """The frames to write now; everything of one loop pass for one node goes in one frame."""
        self._place(now)
        for stream in self._streams.values():
            link = stream.link
            while link.state is LinkState.READY and not link.congested:
                frame = stream.next_frame()
                if frame is None:
                    break
                yield link, frame

    # --- What happens ---

    def opened(self, link: Link, hello: ServerHello, now: float) -> str:
        """A node has said hello; not empty: why its stream must be dropped."""
        ours = self._dispatcher.cluster_id
        if not hello.cluster_id:
            return "is not part of a complete cluster yet"
        if hello.cluster_id != ours:
            link.become_foreign(f"belongs to cluster {hello.cluster_id.hex()}, not {ours.hex()}")
            if all(one.link.state is LinkState.FOREIGN for one in self._streams.values()):
                self.abandon(WrongCluster(f"check the endpoints: {link.describe()}"))
            return link.reason
        self._dispatcher.directory.learn(hello)
        if another := self._dispatcher.directory.another_at(link, hello):
            return another
        link.become_ready(now)
        self._streams[link.address].begin(now)
        return ""

    def broken(self, link: Link, reason: str, now: float) -> None:
        """A stream ended, or could not be opened: its feeds go elsewhere."""
        if not link.unwanted:
            self._dispatcher.directory.names.doubt(now)
        link.become_idle(reason, now, self._jitter())
        self._move(self._streams[link.address])
        self._streams[link.address].answer()

    def unknown(self, reason: str) -> None:
        """A node does not know who we are: the watches end, unless another one has let us in."""
        if not any(one.link.state is LinkState.READY for one in self._streams.values()):
            self.abandon(Unauthenticated(reason))

    def received(self, link: Link, frame: WatchedFrame, now: float) -> None:
        """Raises ProtocolViolation when a node tells what cannot be.

        Ends come before marks: a mark says nothing of a watch that the node has ended, or refused.
        """
        stream = self._streams[link.address]
        stream.heard_at = now
        if frame.HasField("hello"):  # a client that only watches hears of new nodes nowhere else
            self._dispatcher.directory.learn(frame.hello)
        for events in frame.events:
            feed = stream.feeds.get(events.watch)
            if feed is not None:
                self._deliver(feed, events.events)
            elif events.watch > link.last_id:
                raise ProtocolViolation(f"sent events to watch {events.watch}, which never was")
        for ended in frame.ended:
            feed = stream.feeds.get(ended.watch)
            if feed is not None:
                self._ended(stream, feed, ended, now)
        for mark in frame.progress:
            stream.mark(mark)

    def tick(self, now: float) -> None:
        """Time has passed: asks who is quiet, leaves who is silent, ends what nobody uses."""
        for stream in self._streams.values():
            link = stream.link
            if link.state is not LinkState.READY or link.unwanted or now < _due_at(stream):
                continue
            if stream.feeds and stream.asked_at <= stream.heard_at:
                stream.questions.add(next(iter(stream.feeds.values())).group)
                stream.asked_at = now
            else:
                link.unwanted = True
                self._move(stream)

    def stalled(self, since: float, now: float) -> None:
        """Nothing here has a deadline; who was silent meanwhile is asked before it is left."""

    def _deliver(self, feed: Feed, messages: Sequence[WatchEvent]) -> None:
        reader = feed.reader
        self._unread_bytes -= reader.size_bytes
        try:
            feed.receive(messages)
        finally:
            self._unread_bytes += reader.size_bytes
        if reader.size_bytes > READER_BYTES_MAX or self._unread_bytes > UNREAD_BYTES_MAX:
            reader.is_slow = True
            self._drop(reader)
        reader.wake()

    def _ended(self, stream: NodeFeeds, feed: Feed, ended: WatchEnd, now: float) -> None:
        """A node will not serve a feed any more, or nobody can."""
        if ended.error.code == wire.UNAUTHENTICATED:
            # A new stream logs in again; if that fails, ``unknown`` ends the watches.
            stream.link.unwanted = True
            self._move(stream)
            return
        if ended.error.code not in GO_ELSEWHERE:
            self.end(feed.reader, from_wire(ended.error))
            return
        pause = max(AVOID_SECONDS * self._jitter(), ended.error.retry_after_ms / 1000)
        stream.refused_until[feed.group] = now + pause
        stream.release(feed)
        self._wait(feed)

    # --- Who carries what ---

    def _wait(self, feed: Feed) -> None:
        """The feed wants a stream."""
        assert feed.carrier is None, "a feed that is carried does not wait"
        self._waiting.setdefault(feed.group, {})[feed] = None

    def _drop(self, reader: Reader) -> None:
        """The feeds of a reader are neither carried nor wait."""
        for feed in reader.feeds:
            if feed.carrier is not None:
                feed.carrier.release(feed)
            self._waiting.get(feed.group, {}).pop(feed, None)

    def _move(self, stream: NodeFeeds) -> None:
        """All feeds of a stream want another one."""
        for feed in list(stream.feeds.values()):
            stream.release(feed)
            self._wait(feed)

    def _place(self, now: float) -> None:
        """Puts feeds that wait on streams, and dials when it takes another one."""
        self._looked_at = now
        for group, feeds in self._waiting.items():
            while feeds:
                stream = self._choose(group, now)
                if stream is None or stream.link.state is LinkState.OPENING:
                    break
                if stream.link.state is LinkState.IDLE:
                    stream.link.become_opening(now)
                    self._to_open.append(stream.link)
                    break
                room = self._feeds_per_stream - len(stream.feeds) % self._feeds_per_stream
                for feed in list(islice(feeds, room)):
                    del feeds[feed]
                    stream.put(feed)

    def _choose(self, group: int, now: float) -> NodeFeeds | None:
        """The node that should serve the next feed of a group; None: all must rest a while."""
        self._know(self._dispatcher.addresses())

        def is_usable(stream: NodeFeeds) -> bool:
            link = stream.link
            open_or_opening = link.state in (LinkState.READY, LinkState.OPENING)
            return (
                (open_or_opening or link.dialable(now))
                and not link.unwanted
                and stream.refused_until.get(group, 0.0) <= now
            )

        def cost(stream: NodeFeeds) -> tuple[bool, bool, int, bool, float]:
            link = stream.link
            is_open = link.state is LinkState.READY
            return (
                _is_doubtful(link, now),
                not self._dispatcher.directory.may_hold(group, link.address),
                len(stream.feeds) // self._feeds_per_stream,
                not is_open,
                stream.rank,
            )

        return min(filter(is_usable, self._streams.values()), key=cost, default=None)

    def _know(self, addresses: Sequence[str]) -> None:
        """Takes in new endpoints, and forgets those that are gone and have no stream."""
        for address in addresses:
            if address not in self._streams:
                self._streams[address] = NodeFeeds(Link(address), self._jitter())
        if len(self._streams) > len(addresses):
            for address in self._streams.keys() - set(addresses):
                if self._streams[address].link.state in (LinkState.IDLE, LinkState.FOREIGN):
                    del self._streams[address]


def _is_doubtful(link: Link, now: float) -> bool:
    """Whether anybody else should be tried first."""
    if link.state is LinkState.OPENING:
        return now - link.changed_at > OPENING_SECONDS
    is_down = link.state is LinkState.IDLE and link.failures > 0
    return is_down and now - link.changed_at < AVOID_SECONDS


def _due_at(stream: NodeFeeds) -> float:
    """When a stream on which nothing comes needs attention."""
    if not stream.feeds:
        return stream.heard_at + IDLE_STREAM_SECONDS
    return max(stream.heard_at, stream.asked_at) + QUIET_SECONDS
