"""A simulated client that watches keys for the whole run, across broken streams and nodes.

It resumes like every client: it remembers the last revision and the number of events received for
it. On the next node, it starts at that revision and skips that many events, which must match the
known ones. After a progress notification, there is nothing to skip.

Its watches start at current, past or future revisions. It records their events and COMPACTED errors
in a ``WatchLog``, which ``watch_delivery.py`` checks against the committed log.

It occasionally switches nodes, starts a watch or cancels one. In the quiet phase, it stays on its
node and relies on the node to report if it cannot serve the watches.
"""

import random
from dataclasses import dataclass, field

from kvorum_proto.command_pb2 import COMPACTED
from kvorum_proto.kv_pb2 import (
    ClientHello,
    WatchCreate,
    WatchedFrame,
    WatchEnd,
    WatchEvent,
    WatchFrame,
)
from tests.simulator.checks.checkers import require
from tests.simulator.clients.bare_client import KEY_GROUP, ClientContext
from tests.simulator.clients.workload import RANGE_END, RANGE_START
from tests.simulator.world.frames import ClientBytes
from tests.simulator.world.scheduler import MILLISECOND
from tests.simulator.world.streams import Stream, StreamFrame, send_reset

WATCHES_MAX = 4


@dataclass(slots=True)
class WatchLog:
    """The events that one watch received across all its streams."""

    wanted: WatchCreate
    begin: int
    """The first revision of the watch, or 0 if no node has reported it yet."""
    events: list[WatchEvent] = field(default_factory=list)
    gaps: list[tuple[int, int]] = field(default_factory=list)
    """The compacted gaps, as (number of events received before, oldest remaining revision)."""
    since: int = 0
    """The revision at which to resume."""
    seen: int = 0
    """The number of events already received for the revision ``since``."""
    to_skip: int = 0
    is_over: bool = False
    reports_expiry: bool = True
    """Whether the watch's API marks the deletes of expired keys."""

    def resume(self, number: int) -> WatchCreate:
        """Return the request that resumes the watch on a new stream."""
        self.to_skip = self.seen
        created = WatchCreate()
        created.CopyFrom(self.wanted)
        created.watch, created.from_revision = number, self.since
        return created

    def record(self, event: WatchEvent) -> None:
        """Record a new event, or verify a redelivered one."""
        if self.to_skip:
            known = self.events[len(self.events) - self.to_skip]
            is_same = event == known
            if self.wanted.includes_compacted and event.item == known.item:
                # One of the replicas may have compacted the previous item.
                is_same |= event.HasField("previous") != known.HasField("previous")
            require(is_same, f"{self.wanted}: the event {known} was redelivered as {event}")
            self.to_skip -= 1
            return
        revision = event.item.mod_revision
        self.begin = self.begin or revision
        if revision != self.since:
            self.since, self.seen = revision, 0
        self.seen += 1
        self.events.append(event)

    def record_progress(self, revision: int) -> None:
        """Record that all events up to `revision` were received."""
        self.begin = self.begin or revision + 1
        if revision >= self.since:
            self.since, self.seen = revision + 1, 0

    def record_gap(self, oldest_revision: int) -> None:
        """Record that the events before `oldest_revision` were compacted."""
        require(
            oldest_revision > self.since,
            f"{self.wanted}: compaction was reported, but revision {self.since} is still available",
        )
        self.gaps.append((len(self.events), oldest_revision))
        self.since, self.seen = oldest_revision, 0


@dataclass(slots=True)
class Watcher:
    """A client that only watches and sends no other requests."""

    endpoint: int
    context: ClientContext
    generator: random.Random
    action_chance: float
    """The probability of a random action every 100 ms."""
    reads: float = 1.0
    budget: int = 0
    completed: int = 0
    unknown: int = 0
    faults_stopped: bool = False
    watch_logs: list[WatchLog] = field(default_factory=list)
    _stream: Stream | None = None
    _last_stream: int = 0
    _last_watch: int = 0
    _numbers: dict[int, WatchLog] = field(default_factory=dict)
    """Maps the number of each watch on the current stream to its ``WatchLog``."""

    def start(self) -> None:
        """Start watching."""
        self._begin()
        self._dial()
        self._think()

    @property
    def idle(self) -> bool:
        """Whether all watches have reached the newest revision known to any client."""
        newest = self.context.workload.newest_revision
        return self.faults_stopped and all(
            one.is_over or one.since > newest for one in self.watch_logs
        )

    def describe(self) -> str:
        """Describe the progress of the watches."""
        newest = self.context.workload.newest_revision
        return f"watches at {[one.since for one in self.watch_logs if not one.is_over]} of {newest}"

    def receive(self, source: int, frame: ClientBytes) -> None:
        """Handle a stream frame, and reject it if the stream is unknown."""
        assert isinstance(frame, StreamFrame), "a watcher must receive only stream frames"
        if self._stream is not None and self._stream.number == frame.stream:
            self._stream.receive(frame)
        else:
            send_reset(
                frame, lambda response: self.context.network.send(self.endpoint, source, response)
            )

    # --- Actions ---

    def _think(self) -> None:
        self.context.scheduler.after(100 * MILLISECOND, self._work)

    def _work(self) -> None:
        if not self.faults_stopped and self.generator.random() < self.action_chance:
            self.generator.choice((self._begin, self._begin, self._cancel, self._dial))()
        elif self._stream is not None:
            self._send(WatchFrame(progress=[KEY_GROUP]))
        self._think()

    def _begin(self) -> None:
        """Start a watch on random keys at a random revision."""
        if sum(not one.is_over for one in self.watch_logs) >= WATCHES_MAX:
            return
        choice, newest = self.generator.choice, self.context.workload.newest_revision
        is_range = choice((True, False))
        since = choice((0, 0, 1, self.generator.randint(1, newest), newest + choice((1, 5, 20))))
        wanted = WatchCreate(
            group=KEY_GROUP,
            key=RANGE_START if is_range else b"key%d" % self.generator.randrange(3),
            range_end=choice((RANGE_END, b"\x00", b"key1")) if is_range else b"",
            previous=choice((True, False)),
            without_puts=choice((False, False, False, True)),
            without_deletes=choice((False, False, False, True)),
            includes_compacted=len(self.watch_logs) % 2 == 1,
        )
        watch_log = WatchLog(wanted, since, since=since)
        self.watch_logs.append(watch_log)
        if self._stream is not None:
            self._send(WatchFrame(created=[self._number(watch_log)]))

    def _cancel(self) -> None:
        """Cancel a random watch."""
        if self._numbers:
            number = self.generator.choice(list(self._numbers))
            self._numbers.pop(number).is_over = True
            self._send(WatchFrame(cancelled=[number]))

    def _number(self, watch_log: WatchLog) -> WatchCreate:
        self._last_watch += 1
        self._numbers[self._last_watch] = watch_log
        return watch_log.resume(self._last_watch)

    # --- Streams ---

    def _dial(self) -> None:
        """Connect to a random node and resume all watches there."""
        if self._stream is not None:
            self._stream.close()
        self._last_stream += 1
        self._last_watch = 0
        self._numbers.clear()
        node = self.generator.choice(list(self.context.nodes.values()))
        number = self._last_stream
        self._stream = Stream(
            number=number,
            scheduler=self.context.scheduler,
            transmit=lambda frame: self.context.network.send(self.endpoint, node, frame),
            deliver=lambda data: self._handle_frame(number, WatchedFrame.FromString(data)),
            broken=lambda _: self._lose(number),
            watches=True,
        )
        created = [self._number(one) for one in self.watch_logs if not one.is_over]
        self._send(WatchFrame(hello=ClientHello(wire_version=1), created=created))

    def _send(self, frame: WatchFrame) -> None:
        assert self._stream is not None
        self._stream.send(frame.SerializeToString())

    def _lose(self, number: int) -> None:
        """Reconnect after a short delay, because the stream broke."""
        if self._stream is not None and self._stream.number == number:
            self._stream = None
            self._numbers.clear()
            delay = self.generator.randrange(1, 100 * MILLISECOND)
            self.context.scheduler.after(delay, self._dial_again)

    def _dial_again(self) -> None:
        if self._stream is None:
            self._dial()

    def _handle_frame(self, stream: int, frame: WatchedFrame) -> None:
        for batch in frame.events:
            watch_log = self._numbers.get(batch.watch)
            if watch_log is not None:
                for event in batch.events:
                    watch_log.record(event)
        for mark in frame.progress:
            for number, watch_log in self._numbers.items():
                if number <= mark.newest_watch:
                    watch_log.record_progress(mark.revision)
        for end in frame.ended:
            self._end(end)

    def _end(self, end: WatchEnd) -> None:
        """Restart a watch that a node ended, on the same node or another one."""
        watch_log = self._numbers.pop(end.watch, None)
        if watch_log is None or self._stream is None:
            return
        if end.error.code == COMPACTED:
            watch_log.record_gap(end.error.oldest_revision)
            self._send(WatchFrame(created=[self._number(watch_log)]))
        else:
            self._stream.close()
            self._lose(self._stream.number)
