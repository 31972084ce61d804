"""A harness for a client's watch registry in which the test controls nodes, network and clock.

The nodes share one history and follow the contract of ``kv.proto``. Each node sends every watch the
applied events in its range, once and in order. It sends a progress notification on request and when
a watch starts. Frames are queued in both directions until the test delivers them, so they can
cross, and they are lost when a stream breaks.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from kvorum._core.call import Outcome
from kvorum._core.dispatch import Dispatcher
from kvorum._core.link import Link, LinkState
from kvorum._core.subscriptions import Reader
from kvorum._core.watch_registry import WatchRegistry
from kvorum._types import Event
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import (
    ServerHello,
    WatchCreate,
    WatchedFrame,
    WatchEvent,
    WatchFrame,
)

NODES = ("n1:1", "n2:1", "n3:1")
GROUP = 1
ALL = b"\x00"


def event(revision: int, key: str = "k", value: str = "v") -> WatchEvent:
    """Return a put event, or a delete event if `value` is empty."""
    item = wire.Item(key=key.encode(), mod_revision=revision)
    if value:
        item.value, item.create_revision, item.version = value.encode(), 2, 1
    return WatchEvent(item=item)


def create(
    key: str = "", *, start: int = 2, group: int = GROUP, without_deletes: bool = False
) -> WatchCreate:
    """Return a request to watch `key`, or all keys if `key` is empty."""
    return WatchCreate(
        group=group,
        key=key.encode() or b"\x01",
        range_end=b"" if key else ALL,
        from_revision=start,
        without_deletes=without_deletes,
    )


@dataclass
class ServedWatch:
    """A watch on a node, with the position of the next history event to examine."""

    create: WatchCreate
    position: int


@dataclass
class Node:
    """One node and its stream to the client."""

    link: Link | None = None
    applied: int = 0
    """The number of history events that the node has applied."""
    served: dict[int, ServedWatch] = field(default_factory=dict)
    newest: int = 0
    is_busy: bool = False
    """If true, the node rejects new watches."""
    refused: list[int] = field(default_factory=list)
    """Watches that were rejected or dropped and must be reported as ended."""
    due: set[int] = field(default_factory=set)
    """Groups that are due a progress notification."""
    to_node: deque[WatchFrame] = field(default_factory=deque)
    to_client: deque[WatchedFrame] = field(default_factory=deque)

    @property
    def is_connected(self) -> bool:
        """Whether a stream is open."""
        return self.link is not None and self.link.state is LinkState.READY

    def listen(self) -> None:
        """Process all queued frames from the client."""
        while self.to_node:
            frame = self.to_node.popleft()
            for created in frame.created:
                assert created.watch > self.newest, "watch IDs must increase"
                self.newest = created.watch
                self.due.add(created.group)
                if self.is_busy:
                    self.refused.append(created.watch)
                else:
                    self.served[created.watch] = ServedWatch(created, 0)
            for number in frame.cancelled:
                self.served.pop(number, None)
            self.due |= set(frame.progress)


class Setup:
    """One client's watch registry and three nodes controlled by the test."""

    def __init__(self) -> None:
        self.dispatcher = Dispatcher(NODES, jitter=lambda: 0.5, cluster_id=b"c")
        ranks = iter((0.1, 0.2, 0.3))
        self.watches = WatchRegistry(self.dispatcher, lambda: next(ranks, 0.5))
        self.now = 100.0
        self.nodes = {address: Node() for address in NODES}
        self.history: list[tuple[int, WatchEvent]] = []
        """The events of all groups, as (group, event) pairs."""

    # --- The client ---

    def watch(self, *creates: WatchCreate) -> Reader:
        """Start a watch without sending anything yet."""
        return self.watches.begin(creates or [create()], self.now)

    def flush(self) -> None:
        """Queue the client's outgoing frames and start its pending connection attempts."""
        for link, data in self.watches.flush(self.now):
            self.nodes[link.address].to_node.append(WatchFrame.FromString(data))
        for link in self.watches.links_to_open():
            self._renew(link)

    def read_one(self, reader: Reader, batch_size: int = 1) -> Event | None:
        """Return the next event of `reader`, or None if there is none.

        If the reader's buffer is empty, first move up to `batch_size` received events into it.
        """
        event = reader.read()
        if event is None and self.watches.take(reader, batch_size):
            event = reader.read()
        return event

    def read(self, reader: Reader) -> list[Event]:
        """Return all pending events of `reader`."""
        events = []
        while (event := self.read_one(reader)) is not None:
            events.append(event)
        return events

    def request_progress(self, reader: Reader) -> Outcome:
        """Request a progress notification for the first partition that `reader` watches."""
        outcome = Outcome()
        self.watches.request_progress(reader.feeds[0], outcome)
        return outcome

    # --- The nodes ---

    def write(self, *events: WatchEvent, group: int = GROUP) -> None:
        """Append `events` to the history and apply them on every node."""
        self.history += [(group, one) for one in events]
        for node in self.nodes.values():
            node.applied = len(self.history)

    def open(self, address: str, cluster: bytes = b"c") -> str:
        """Complete a connection attempt with the node's hello; return any reason to close it."""
        link = self.nodes[address].link
        assert link is not None, "the node was not dialed"
        return self.watches.opened(link, ServerHello(cluster_id=cluster), self.now) or ""

    def dialled(self) -> list[str]:
        """Return the addresses of the nodes with a pending connection attempt."""
        return [
            address
            for address, node in self.nodes.items()
            if node.link is not None and node.link.state is LinkState.OPENING
        ]

    def send_events(self, address: str, events_max: int = 1000) -> None:
        """Make a node examine up to `events_max` events per watch and queue its response."""
        node = self.nodes[address]
        node.listen()
        frame = WatchedFrame()
        for number, served in node.served.items():
            end = min(node.applied, served.position + events_max)
            matching = [
                one
                for group, one in self.history[served.position : end]
                if group == served.create.group and matches_watch(served.create, one)
            ]
            served.position = end
            if matching:
                frame.events.add(watch=number, events=matching)
        for group in node.due:
            frame.progress.add(
                group=group, revision=self._reached(node, group), newest_watch=node.newest
            )
        for number in node.refused:
            frame.ended.add(watch=number, error=wire.Error(code=wire.BUSY, message="no"))
        node.due.clear()
        node.refused.clear()
        if frame.ByteSize():
            node.to_client.append(frame)

    def _reached(self, node: Node, group: int) -> int:
        """Return the revision up to which all watches of `group` have been served."""
        positions = [one.position for one in node.served.values() if one.create.group == group]
        position = min(positions, default=node.applied)
        pending_revisions = [
            one.item.mod_revision
            for event_group, one in self.history[position:]
            if event_group == group
        ]
        served_revisions = [
            one.item.mod_revision
            for event_group, one in self.history[:position]
            if event_group == group
        ]
        return pending_revisions[0] - 1 if pending_revisions else max(served_revisions, default=1)

    def arrive(self, address: str) -> None:
        """Deliver a node's next frame to the client."""
        node = self.nodes[address]
        if node.to_client and node.is_connected:
            assert node.link is not None
            self.watches.received(node.link, node.to_client.popleft(), self.now)

    def end(self, address: str, reader: Reader, error: wire.Error) -> None:
        """Make a node end the per-partition watches of `reader` with `error`."""
        node = self.nodes[address]
        node.listen()
        frame = WatchedFrame()
        for feed in reader.feeds:
            if node.served.pop(feed.number, None) is not None:
                frame.ended.add(watch=feed.number, error=error)
        node.to_client.append(frame)
        self.arrive(address)

    def break_stream(self, address: str) -> None:
        """Break a stream and drop its in-flight frames."""
        link = self.nodes[address].link
        assert link is not None
        self.watches.broken(link, "connection reset", self.now)
        self._renew(link)

    def _renew(self, link: Link) -> None:
        """Reset the node's state for this client."""
        node = self.nodes[link.address]
        self.nodes[link.address] = Node(link, node.applied, is_busy=node.is_busy)

    # --- Both ---

    def exchange_frames(self, addresses: Iterable[str] = NODES) -> None:
        """Exchange frames between the client and `addresses` until they are idle."""
        for _ in range(20):
            self.flush()
            for address in addresses:
                if address in self.dialled():
                    self.open(address)
                if self.nodes[address].is_connected:
                    self.send_events(address)
                    while self.nodes[address].to_client:
                        self.arrive(address)

    def pass_time(self, seconds: float, answering: Iterable[str] = NODES) -> None:
        """Advance the clock and run timers; only the nodes in `answering` respond."""
        end = self.now + seconds
        while self.now < end:
            wake = self.watches.wake_at()
            self.now = end if wake is None else min(end, max(wake, self.now + 0.001))
            self.watches.tick(self.now)
            self.exchange_frames(answering)
            for node in self.nodes.values():
                if node.link is not None and node.link.unwanted:
                    self.break_stream(node.link.address)

    def carriers(self, reader: Reader) -> list[str]:
        """Return the address that serves each partition of `reader`, or "" if none does."""
        return [feed.carrier.link.address if feed.carrier else "" for feed in reader.feeds]


def matches_watch(created: WatchCreate, matching: WatchEvent) -> bool:
    """Return whether a watch should deliver an event, given the event's key, revision and type.

    `created` is the request that created the watch, and `matching` is the event.
    """
    key = matching.item.key
    in_range = key == created.key or (created.range_end == ALL and key >= created.key)
    is_delete = matching.item.version == 0
    return (
        in_range
        and matching.item.mod_revision >= created.from_revision
        and not (created.without_deletes if is_delete else created.without_puts)
    )
