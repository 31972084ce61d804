"""What a client holds of its watches: positions, streams, and what waits for readers. No I/O.

A watch of a user is one or more *feeds*, one for each group that holds keys of its range. A feed
knows its position: a revision, and how many events of that revision it has had, for one revision
may bring several. So any node can go on with it: it asks for all events from that revision on and
passes over as many. *Progress marks* move a feed that has no events, so that compaction does not
overtake it.

Which stream carries which feed, and when, is decided in ``watch_registry``.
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
"""What an event takes besides its bytes on the wire, about."""


class Reader:
    """What waits for the reader of a watch: the events of its feeds, in the order in which they
    came.
    """

    __slots__ = (
        "error",
        "event_of",
        "events",
        "feeds",
        "in_hand",
        "is_slow",
        "size_bytes",
        "taken",
        "wanted",
    )

    def __init__(self) -> None:
        self.event_of: Callable[[WatchEvent], Event] = event_of
        """Makes of a message what the reader gets."""
        self.feeds: tuple[Feed, ...] = ()
        self.events: deque[tuple[Feed, Event, int]] = deque()
        """With the feed that each came from, and its size."""
        self.taken: deque[tuple[Feed, Event]] = deque()
        """What comes before them, and is the reader's already."""
        self.in_hand: Feed | None = None
        """Where the last event came from, until the reader asks for the next one."""
        self.size_bytes = 0
        self.is_slow = False
        """Too much waits: its feeds have left their streams."""
        self.error: KvorumError | None = None
        """Why nothing comes after what waits."""
        self.wanted: Promise | None = None
        """Settled when there is something to read, or the end."""

    def read(self) -> Event | None:
        """The next event of those taken, which is in hand then; the one before has been read.

        May run beside the loop, in one thread. There no signal handler can make it lose an event:
        Python calls them after calls, and there is none.
        """
        self.in_hand = None
        if not self.taken:
            return None
        feed, event = self.taken[0]
        del self.taken[0]
        self.in_hand = feed
        feed.read += 1
        feed.read_revision = event.revision
        return event

    def wake(self) -> None:
        """Tells who waits."""
        if self.wanted is not None and not self.wanted.done():
            self.wanted.set_result(None)


class Feed:
    """The part of a watch that one group serves, and its position there; a watch to KV.Watch."""

    __slots__ = (
        "carrier",
        "create",
        "group",
        "heard_at",
        "number",
        "read",
        "read_revision",
        "reader",
        "received",
        "revision",
        "seen",
        "skip",
    )

    def __init__(self, create: WatchCreate, reader: Reader, now: float) -> None:
        assert create.from_revision > 0, "a feed has a place before it begins"
        self.create = create
        self.group = create.group
        self.reader = reader
        self.revision = create.from_revision
        self.seen = 0
        """Events of ``revision`` that it has had."""
        self.received = 0
        self.read = 0
        """Of the events received, those that the reader has had. Two counters, as two threads may
        count."""
        self.read_revision = create.from_revision
        """Of the last event that the reader has taken."""
        self.carrier: NodeFeeds | None = None
        self.number = 0
        self.skip = 0
        """Events of ``revision`` that its stream is going to repeat."""
        self.heard_at = now
        """When a node that served it last said anything."""

    def receive(self, messages: Sequence[WatchEvent]) -> None:
        """Events in the order of the log. Raises ProtocolViolation when they cannot be the next."""
        for message in messages:
            revision = message.item.mod_revision
            if revision < self.revision or (self.skip and revision > self.revision):
                raise ProtocolViolation(
                    f"sent an event of revision {revision} to a watch at {self.revision}"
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
        """It has had everything up to a revision."""
        if revision >= self.revision:
            self.revision, self.seen, self.skip = revision + 1, 0, 0


class NodeFeeds:
    """One node: the feeds that it serves, and what it is still to be told."""

    __slots__ = (
        "asked_at",
        "cancelled",
        "created",
        "feeds",
        "heard_at",
        "link",
        "listeners",
        "marks",
        "questions",
        "rank",
        "refused_until",
    )

    def __init__(self, link: Link, rank: float) -> None:
        self.link = link
        self.rank = rank
        """Decides between nodes that are as good: another order for each client."""
        self.refused_until: dict[int, float] = {}
        """Groups that the node would not serve, and when it may be asked again."""
        self.begin(0.0)

    def begin(self, now: float) -> None:
        """A new stream stands, and nothing is on it."""
        self.feeds: dict[int, Feed] = {}
        self.created: dict[int, Feed] = {}
        self.cancelled: list[int] = []
        self.questions: set[int] = set()
        """Groups of which a mark is wanted at once."""
        self.listeners: list[tuple[int, Promise]] = []
        """Who waits for the next mark of a group, or for the end of the stream."""
        self.marks: dict[int, WatchProgress] = {}
        """The newest of each group."""
        self.heard_at = now
        self.asked_at = now

    def put(self, feed: Feed) -> None:
        """The node shall serve this feed, from its place on."""
        assert self.link.state is LinkState.READY, f"{self.link!r} carries nothing"
        assert feed.carrier is None, "one stream serves a feed"
        self.link.last_id += 1
        feed.carrier, feed.number, feed.skip = self, self.link.last_id, feed.seen
        self.feeds[feed.number] = self.created[feed.number] = feed

    def release(self, feed: Feed) -> None:
        """The feed leaves, with its place."""
        assert feed.carrier is self, "the feed is elsewhere"
        self.settle(feed)
        feed.carrier = None
        del self.feeds[feed.number]
        if self.created.pop(feed.number, None) is None:
            self.cancelled.append(feed.number)

    def settle(self, feed: Feed) -> None:
        """Brings a feed to where the newest mark says that it is. A mark counts for the feeds that
        the node knew when it made it: the frame that begins a feed may cross it on its way.

        Called when a position is wanted, so marks cost the same for one feed and for thousands.
        """
        mark = self.marks.get(feed.group)
        if mark is not None and feed.number <= mark.newest_watch:
            feed.heard_at = self.heard_at
            feed.advance(mark.revision)

    def mark(self, mark: WatchProgress) -> None:
        """Takes a progress mark. One that is lower than the last is that of a new, older watch."""
        last = self.marks.get(mark.group)
        if last is not None and mark.revision < last.revision:
            for feed in self.feeds.values():
                self.settle(feed)
        self.marks[mark.group] = mark
        self.answer(mark.group)

    def answer(self, group: int | None = None) -> None:
        """Tells who waits for a mark of a group; None: of any, for the stream has ended."""
        listeners, self.listeners = self.listeners, []
        for wanted, promise in listeners:
            if group not in (None, wanted):
                self.listeners.append((wanted, promise))
            elif not promise.done():
                promise.set_result(None)

    def next_frame(self) -> bytes | None:
        """What the node is to be told, at most a frame of it; None: nothing."""
        if not (self.created or self.cancelled or self.questions):
            return None
        frame = WatchFrame(cancelled=self.cancelled, progress=sorted(self.questions))
        self.cancelled, self.questions = [], set()
        size = 0
        for number in list(self.created)[:FRAME_REQUESTS_MAX]:
            feed = self.created.pop(number)
            feed.create.watch, feed.create.from_revision = number, feed.revision
            frame.created.append(feed.create)
            size += feed.create.ByteSize()
            if size >= FRAME_BYTES_MAX:
                break
        return frame.SerializeToString()
