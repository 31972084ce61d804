"""Watches of a client in the hands of a test, which plays the nodes, the network and the clock.

The nodes share one history and keep the contract of ``kv.proto``: each tells every watch all
events of its range, once, in order, as far as it has applied them, and marks how far it is when it
is asked and when a watch begins. Frames wait in both directions until the test lets them arrive,
so they may cross, and a break loses them.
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
    """A put; with an empty value, a delete."""
    item = wire.Item(key=key.encode(), mod_revision=revision)
    if value:
        item.value, item.create_revision, item.version = value.encode(), 2, 1
    return WatchEvent(item=item)


def create(
    key: str = "", *, start: int = 2, group: int = GROUP, without_deletes: bool = False
) -> WatchCreate:
    """A watch of a key, or of all."""
    return WatchCreate(
        group=group,
        key=key.encode() or b"\x01",
        range_end=b"" if key else ALL,
        from_revision=start,
        without_deletes=without_deletes,
    )


@dataclass
class Served:
    """A watch as a node knows it: the first event of the history that it has not looked at."""

    create: WatchCreate
    place: int


@dataclass
class Node:
    """One node and its stream to the client."""

    link: Link | None = None
    applied: int = 0
    """Events of the history that it has applied."""
    served: dict[int, Served] = field(default_factory=dict)
    newest: int = 0
    is_busy: bool = False
    """It begins no more watches."""
    refused: list[int] = field(default_factory=list)
    """Watches that it will not serve, or not any more."""
    due: set[int] = field(default_factory=set)
    """Groups that the client is to hear of."""
    to_node: deque[WatchFrame] = field(default_factory=deque)
    to_client: deque[WatchedFrame] = field(default_factory=deque)

    @property
    def stands(self) -> bool:
        """Whether a stream is open."""
        return self.link is not None and self.link.state is LinkState.READY

    def listen(self) -> None:
        """Takes all frames of the client that have arrived."""
        while self.to_node:
            frame = self.to_node.popleft()
            for created in frame.created:
                assert created.watch > self.newest, "ids of watches rise"
                self.newest = created.watch
                self.due.add(created.group)
                if self.is_busy:
                    self.refused.append(created.watch)
                else:
                    self.served[created.watch] = Served(created, 0)
            for number in frame.cancelled:
                self.served.pop(number, None)
            self.due |= set(frame.progress)


class Setup:
    """One client's watches and three nodes that do what the test says."""

    def __init__(self) -> None:
        self.dispatcher = Dispatcher(NODES, jitter=lambda: 0.5, cluster_id=b"c")
        ranks = iter((0.1, 0.2, 0.3))
        self.watches = WatchRegistry(self.dispatcher, lambda: next(ranks, 0.5))
        self.now = 100.0
        self.nodes = {address: Node() for address in NODES}
        self.history: list[tuple[int, WatchEvent]] = []
        """Events of all groups, with their group."""

    # --- The client ---

    def watch(self, *creates: WatchCreate) -> Reader:
        """Begins a watch; nothing is sent yet."""
        return self.watches.begin(creates or [create()], self.now)

    def flush(self) -> None:
        """What the client wants to send is on its way; whom it wants to dial is being dialled."""
        for link, data in self.watches.flush(self.now):
            self.nodes[link.address].to_node.append(WatchFrame.FromString(data))
        for link in self.watches.links_to_open():
            self._renew(link)

    def read_one(self, reader: Reader, taking: int = 1) -> Event | None:
        """The next event; when none is taken, so many are taken first."""
        event = reader.read()
        if event is None and self.watches.take(reader, taking):
            event = reader.read()
        return event

    def read(self, reader: Reader) -> list[Event]:
        """All that waits for a reader."""
        events = []
        while (event := self.read_one(reader)) is not None:
            events.append(event)
        return events

    def ask(self, reader: Reader) -> Outcome:
        """Has the node say how far the first feed is."""
        outcome = Outcome()
        self.watches.ask(reader.feeds[0], outcome)
        return outcome

    # --- The nodes ---

    def write(self, *events: WatchEvent, group: int = GROUP) -> None:
        """Something happens, and every node has applied it."""
        self.history += [(group, one) for one in events]
        for node in self.nodes.values():
            node.applied = len(self.history)

    def open(self, address: str, cluster: bytes = b"c") -> str:
        """A dialled node says hello."""
        link = self.nodes[address].link
        assert link is not None, "nobody dialled the node"
        return self.watches.opened(link, ServerHello(cluster_id=cluster), self.now)

    def dialled(self) -> list[str]:
        """The nodes that wait to say hello."""
        return [
            address
            for address, node in self.nodes.items()
            if node.link is not None and node.link.state is LinkState.OPENING
        ]

    def tell(self, address: str, events_max: int = 1000) -> None:
        """A node looks at so many events for each watch, and puts what it has to say on its way."""
        node = self.nodes[address]
        node.listen()
        frame = WatchedFrame()
        for number, served in node.served.items():
            end = min(node.applied, served.place + events_max)
            told = [
                one
                for group, one in self.history[served.place : end]
                if group == served.create.group and wants(served.create, one)
            ]
            served.place = end
            if told:
                frame.events.add(watch=number, events=told)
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
        """Up to which revision all watches of a group have had everything."""
        places = [one.place for one in node.served.values() if one.create.group == group]
        place = min(places, default=node.applied)
        left = [one.item.mod_revision for of, one in self.history[place:] if of == group]
        had = [one.item.mod_revision for of, one in self.history[:place] if of == group]
        return left[0] - 1 if left else max(had, default=1)

    def arrive(self, address: str) -> None:
        """The next frame of a node arrives."""
        node = self.nodes[address]
        if node.to_client and node.stands:
            assert node.link is not None
            self.watches.received(node.link, node.to_client.popleft(), self.now)

    def end(self, address: str, reader: Reader, error: wire.Error) -> None:
        """A node ends what it serves of a reader."""
        node = self.nodes[address]
        node.listen()
        frame = WatchedFrame()
        for feed in reader.feeds:
            if node.served.pop(feed.number, None) is not None:
                frame.ended.add(watch=feed.number, error=error)
        node.to_client.append(frame)
        self.arrive(address)

    def break_stream(self, address: str) -> None:
        """A stream ends, with all that was on its way."""
        link = self.nodes[address].link
        assert link is not None
        self.watches.broken(link, "connection reset", self.now)
        self._renew(link)

    def _renew(self, link: Link) -> None:
        """The node knows nothing of this client any more."""
        node = self.nodes[link.address]
        self.nodes[link.address] = Node(link, node.applied, is_busy=node.is_busy)

    # --- Both ---

    def converse(self, addresses: Iterable[str] = NODES) -> None:
        """These nodes and the client talk until they have nothing more to say."""
        for _ in range(20):
            self.flush()
            for address in addresses:
                if address in self.dialled():
                    self.open(address)
                if self.nodes[address].stands:
                    self.tell(address)
                    while self.nodes[address].to_client:
                        self.arrive(address)

    def pass_time(self, seconds: float, answering: Iterable[str] = NODES) -> None:
        """Time passes as the shell would let it; these nodes answer, the others are silent."""
        end = self.now + seconds
        while self.now < end:
            wake = self.watches.wake_at()
            self.now = end if wake is None else min(end, max(wake, self.now + 0.001))
            self.watches.tick(self.now)
            self.converse(answering)
            for node in self.nodes.values():
                if node.link is not None and node.link.unwanted:
                    self.break_stream(node.link.address)

    def carriers(self, reader: Reader) -> list[str]:
        """Who serves the feeds of a reader; empty for nobody."""
        return [feed.carrier.link.address if feed.carrier else "" for feed in reader.feeds]


def wants(created: WatchCreate, told: WatchEvent) -> bool:
    """Whether a watch is for this event."""
    key = told.item.key
    in_range = key == created.key or (created.range_end == ALL and key >= created.key)
    is_delete = told.item.version == 0
    return (
        in_range
        and told.item.mod_revision >= created.from_revision
        and not (created.without_deletes if is_delete else created.without_puts)
    )
