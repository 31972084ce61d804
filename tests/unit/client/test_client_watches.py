"""The watches of a client: scripts of what nodes and networks do, then chance in their place."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._core.call import Outcome
from kvorum._core.dispatch import ProtocolViolation
from kvorum._core.subscriptions import Reader
from kvorum._core.watch_registry import (
    AVOID_SECONDS,
    FEEDS_MAX,
    FEEDS_PER_STREAM,
    IDLE_STREAM_SECONDS,
    QUIET_SECONDS,
    READER_BYTES_MAX,
)
from kvorum._errors import Busy, ClientClosed, Compacted, InvalidRequest, WrongCluster
from kvorum._types import Event, Item
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import ServerHello, WatchCreate, WatchedFrame
from tests.unit.client.client_watch_setup import GROUP, NODES, Node, Setup, create, event, wants


def revisions(events: list[Event]) -> list[int]:
    """Of events, in their order."""
    return [one.revision for one in events]


def started(setup: Setup) -> Reader:
    """A watch of everything from the beginning, and a node that serves it."""
    reader = setup.watch()
    setup.converse()
    return reader


# --- Events ---


def test_events_come_as_they_happened() -> None:
    setup = Setup()
    reader = setup.watch(create("k"))
    setup.write(event(2), event(3, "other"), event(4, value=""))
    setup.converse()
    put, deleted = setup.read(reader)
    assert put == Event("put", b"k", b"v", 2, create_revision=2, version=1)
    assert put.item == Item(b"k", b"v", 2, 2, 1)
    assert deleted == Event("delete", b"k", b"", 4)
    assert deleted.item is None


def test_all_watches_begin_with_one_frame_of_one_stream() -> None:
    setup = Setup()
    readers = [setup.watch(create(f"k{number}")) for number in range(50)]
    setup.flush()
    assert setup.dialled() == ["n1:1"]
    setup.open("n1:1")
    setup.flush()
    (frame,) = setup.nodes["n1:1"].to_node
    assert len(frame.created) == 50
    assert setup.carriers(readers[0]) == ["n1:1"]


def test_a_watch_that_ends_before_it_was_sent_costs_nothing() -> None:
    setup = Setup()
    started(setup)
    reader = setup.watch()
    setup.watches.end(reader)
    setup.flush()
    assert not setup.nodes["n1:1"].to_node


def test_many_watches_are_spread_over_nodes() -> None:
    setup = Setup()
    readers = [setup.watch() for _ in range(3 * FEEDS_PER_STREAM)]
    setup.converse()
    served = [len(node.served) for node in setup.nodes.values()]
    assert served == [FEEDS_PER_STREAM] * 3
    for reader in readers:
        setup.watches.end(reader)
    setup.converse()
    assert not any(node.served for node in setup.nodes.values())


# --- Going on ---


def test_a_broken_stream_is_replaced_within_one_revision() -> None:
    setup = Setup()
    reader = setup.watch()
    setup.write(event(2, "a"), event(2, "b"), event(2, "c"), event(3))
    setup.flush()
    setup.open("n1:1")
    setup.flush()
    setup.tell("n1:1", events_max=2)
    setup.arrive("n1:1")
    setup.break_stream("n1:1")
    setup.converse(["n2:1"])
    assert setup.carriers(reader) == ["n2:1"]
    assert [(one.revision, one.key) for one in setup.read(reader)] == [
        (2, b"a"),
        (2, b"b"),
        (2, b"c"),
        (3, b"k"),
    ]


@pytest.mark.parametrize("is_first", [True, False], ids=["first hello", "later hello"])
def test_a_watch_follows_its_group_to_a_node_that_only_its_stream_has_named(is_first: bool) -> None:
    setup = Setup()
    setup.nodes["n4:1"] = Node()
    hello = ServerHello(cluster_id=b"c", addresses=[*NODES, "n4:1"])
    hello.table.catalog_index = 9
    hello.table.partitions.add(group=GROUP, replicas=["n4:1"])
    reader = setup.watch()
    setup.flush()
    link = setup.nodes["n1:1"].link
    assert link is not None
    if is_first:
        setup.watches.opened(link, hello, setup.now)
    else:
        setup.converse()
        setup.watches.received(link, WatchedFrame(hello=hello), setup.now)
    setup.break_stream("n1:1")
    setup.write(event(2))
    setup.converse(["n4:1"])
    assert revisions(setup.read(reader)) == [2]


def test_a_mark_moves_an_idle_watch_away_from_compaction() -> None:
    setup = Setup()
    reader = setup.watch(create("quiet"))
    setup.write(event(2), event(1000))
    setup.converse()
    assert setup.watches.places(reader) == {1: 1001}
    setup.break_stream("n1:1")
    setup.flush()
    setup.open("n2:1")
    setup.flush()
    assert setup.nodes["n2:1"].to_node[0].created[0].from_revision == 1001


def test_a_mark_that_crossed_the_beginning_of_a_watch_says_nothing_of_it() -> None:
    setup = Setup()
    first = started(setup)
    setup.write(event(5))
    setup.ask(first)
    setup.flush()
    setup.tell("n1:1")
    late = setup.watch(create("k", start=3))
    setup.flush()
    setup.arrive("n1:1")
    setup.read(first)
    assert setup.watches.places(first) == {1: 6}
    assert setup.watches.places(late) == {1: 3}
    setup.converse()
    assert revisions(setup.read(late)) == [5]


def test_the_lower_mark_of_an_older_watch_sets_nobody_back() -> None:
    setup = Setup()
    first = setup.watch(create("quiet"))
    setup.write(*(event(revision) for revision in range(2, 100)))
    setup.converse()
    setup.watch()
    setup.flush()
    setup.tell("n1:1", events_max=10)
    setup.arrive("n1:1")
    assert setup.watches.places(first) == {1: 100}


def test_places_tell_where_another_watch_would_go_on() -> None:
    setup = Setup()
    reader = started(setup)
    setup.write(event(5), event(6), event(7))
    setup.flush()
    setup.tell("n1:1")
    setup.arrive("n1:1")
    assert setup.watches.places(reader) == {1: 2}
    setup.read_one(reader)
    assert setup.watches.places(reader) == {1: 5}
    setup.read(reader)
    assert setup.watches.places(reader) == {1: 7}, "revision 7 may bring more"
    outcome = setup.ask(reader)
    assert not outcome.done()
    setup.converse()
    assert outcome.done()
    assert setup.watches.places(reader) == {1: 8}
    setup.write(event(9))
    setup.converse()
    setup.read_one(reader)
    setup.ask(reader)
    setup.converse()
    assert setup.watches.places(reader) == {1: 9}, "who has an event in hand may not have used it"


def test_places_are_of_what_was_read_and_not_of_what_was_taken() -> None:
    setup = Setup()
    reader = setup.watch(create(group=1), create(group=2))
    setup.write(event(5), event(6), event(7), group=1)
    setup.write(event(8), group=2)
    setup.converse()
    read = []
    while (event_read := setup.read_one(reader, taking=100)) is not None:
        read.append(event_read.revision)
        places = setup.watches.places(reader)
        last = {1: 2, 2: 2} | {1 if one < 8 else 2: one for one in read[:-1]}
        assert all(places[group] >= revision for group, revision in last.items())
        assert min(places.values()) <= event_read.revision, "the event in hand comes again"
    assert sorted(read) == [5, 6, 7, 8]


def test_several_groups_are_one_watch() -> None:
    setup = Setup()
    reader = setup.watch(create(group=1), create(group=2, start=7))
    setup.write(event(3), group=1)
    setup.write(event(8), group=2)
    setup.converse()
    assert sorted(revisions(setup.read(reader))) == [3, 8]
    assert setup.watches.places(reader) == {1: 4, 2: 9}


# --- Trouble ---


def test_a_silent_node_is_asked_and_then_left() -> None:
    setup = Setup()
    reader = started(setup)
    setup.pass_time(QUIET_SECONDS * 10)
    assert setup.carriers(reader) == ["n1:1"], "a node that answers keeps its watches"
    setup.pass_time(QUIET_SECONDS * 2.5, answering=["n2:1", "n3:1"])
    assert setup.carriers(reader) == ["n2:1"]
    setup.write(event(5))
    setup.converse(["n2:1"])
    assert revisions(setup.read(reader)) == [5]
    assert setup.now - setup.watches.heard_at(reader) < QUIET_SECONDS


def test_how_long_nobody_was_heard_of() -> None:
    setup = Setup()
    reader = started(setup)
    setup.pass_time(20.0, answering=[])
    assert 15.0 < setup.now - setup.watches.heard_at(reader) <= 20.0


def test_a_node_that_does_not_open_is_waited_for_only_a_moment() -> None:
    setup = Setup()
    reader = setup.watch()
    setup.flush()
    assert setup.dialled() == ["n1:1"]
    setup.pass_time(0.5, answering=["n2:1", "n3:1"])
    assert setup.carriers(reader) == ["n2:1"]


def test_a_node_that_refuses_is_no_contact() -> None:
    setup = Setup()
    for node in setup.nodes.values():
        node.is_busy = True
    reader = setup.watch()
    setup.pass_time(20.0)
    assert setup.now - setup.watches.heard_at(reader) >= 20.0
    assert setup.watches.places(reader) == {1: 2}, "its marks are not for whom it has refused"


@pytest.mark.parametrize("code", [wire.WRONG_GROUP, wire.BUSY, wire.TOO_STALE, wire.UNAVAILABLE])
def test_a_node_that_refuses_is_not_asked_again_at_once(code: wire.ErrorCode) -> None:
    setup = Setup()
    reader = started(setup)
    setup.end("n1:1", reader, wire.Error(code=code, message="no"))
    setup.converse()
    assert setup.carriers(reader) == ["n2:1"]
    setup.end("n2:1", reader, wire.Error(code=code, message="no"))
    setup.converse()
    setup.end("n3:1", reader, wire.Error(code=code, message="no"))
    setup.converse()
    assert setup.carriers(reader) == [""]
    setup.pass_time(AVOID_SECONDS)
    assert setup.carriers(reader) != [""]


def test_what_was_compacted_is_said_after_the_events_before_it() -> None:
    setup = Setup()
    reader = started(setup)
    setup.write(event(5))
    setup.converse()
    error = wire.Error(code=wire.COMPACTED, message="gone", oldest_revision=90)
    setup.end("n1:1", reader, error)
    assert revisions(setup.read(reader)) == [5]
    assert isinstance(reader.error, Compacted)
    assert reader.error.oldest_revision == 90
    setup.converse()
    assert setup.carriers(reader) == [""]


def test_a_range_that_cannot_be_is_an_error_of_the_caller() -> None:
    setup = Setup()
    reader = started(setup)
    setup.end("n1:1", reader, wire.Error(code=wire.INVALID_REQUEST, message="the range ends"))
    assert isinstance(reader.error, InvalidRequest)


def test_another_cluster_serves_nobody() -> None:
    setup = Setup()
    reader = setup.watch()
    for address in NODES:
        setup.flush()
        assert "belongs to cluster 6f" in setup.open(address, b"o")
    assert isinstance(reader.error, WrongCluster)
    assert setup.watches.wake_at() is None


def test_a_node_without_a_cluster_is_asked_again() -> None:
    setup = Setup()
    setup.watch()
    setup.flush()
    assert "not part of a complete cluster" in setup.open("n1:1", b"")


@pytest.mark.parametrize(
    "frame",
    [
        WatchedFrame(events=[{"watch": 1, "events": [event(1)]}]),
        WatchedFrame(events=[{"watch": 1, "events": [event(7), event(6)]}]),
        WatchedFrame(events=[{"watch": 99, "events": [event(7)]}]),
    ],
    ids=["before the beginning", "back", "nobody's"],
)
def test_events_that_cannot_be_end_the_stream(frame: WatchedFrame) -> None:
    setup = Setup()
    started(setup)
    link = setup.nodes["n1:1"].link
    assert link is not None
    with pytest.raises(ProtocolViolation):
        setup.watches.received(link, frame, setup.now)


def test_a_node_that_forgot_events_is_found_out() -> None:
    setup = Setup()
    reader = started(setup)
    setup.write(event(5), event(5, "b"))
    setup.converse()
    setup.watches._streams["n1:1"].marks.clear()
    setup.break_stream("n1:1")
    setup.history.clear()
    setup.write(event(6))
    setup.flush()
    setup.open("n2:1")
    setup.flush()
    setup.tell("n2:1")
    with pytest.raises(ProtocolViolation, match="revision 6 to a watch at 5"):
        setup.arrive("n2:1")
    assert len(setup.read(reader)) == 2


# --- Readers ---


def test_a_slow_reader_holds_up_nobody_and_loses_nothing() -> None:
    setup = Setup()
    slow, fast = setup.watch(), setup.watch()
    setup.converse()
    read: list[int] = []
    big = "v" * (READER_BYTES_MAX // 8)
    for revision in range(2, 42):
        setup.write(event(revision, value=big))
        setup.converse()
        read += revisions(setup.read(fast))
    assert read == list(range(2, 42))
    assert setup.carriers(slow) == [""], "nobody serves who does not read"
    assert slow.size_bytes < 1.3 * READER_BYTES_MAX
    assert len(setup.nodes["n1:1"].served) == 1
    read.clear()
    while len(read) < 40:
        taken = setup.read_one(slow)
        if taken is None:
            setup.converse()
        else:
            read.append(taken.revision)
    assert read == list(range(2, 42))


def test_who_waits_is_woken() -> None:
    setup = Setup()
    reader = started(setup)
    reader.wanted = Outcome()
    setup.write(event(5))
    setup.converse()
    assert reader.wanted.done()
    reader.wanted = Outcome()
    setup.watches.end(reader)
    assert reader.wanted.done()


def test_the_end_of_the_client_is_the_end_of_its_watches() -> None:
    setup = Setup()
    readers = [started(setup) for _ in range(3)]
    setup.watches.abandon(ClientClosed("closed"))
    assert all(isinstance(reader.error, ClientClosed) for reader in readers)
    setup.watches.end(readers[0])
    assert readers[0].error is not None, "an end is an end"


def test_a_stream_that_nobody_uses_is_closed_after_a_while() -> None:
    setup = Setup()
    setup.watches.end(started(setup))
    setup.pass_time(IDLE_STREAM_SECONDS * 0.9)
    assert setup.nodes["n1:1"].stands
    setup.pass_time(IDLE_STREAM_SECONDS * 0.2)
    assert not setup.nodes["n1:1"].stands
    assert setup.watches.wake_at() is None


def test_a_client_has_a_limit_of_watches() -> None:
    setup = Setup()
    setup.watch(*(create() for _ in range(FEEDS_MAX)))
    with pytest.raises(Busy, match="close some"):
        setup.watch()


# --- Chance ---


class Weather:
    """Nodes, network and readers that do anything, in any order."""

    def __init__(self, chance: random.Random) -> None:
        self.chance = chance
        self.setup = Setup()
        self.revision = 1
        self.creates = [
            create(),
            create("a"),
            create("b", start=9),
            create(start=5, without_deletes=True),
            create(start=30),
        ]
        self.read: dict[Reader, tuple[WatchCreate, list[Event]]] = {}

    def write(self) -> None:
        """One revision with one to three events; some nodes apply it later."""
        self.revision += 1
        keys = self.chance.sample("abc", self.chance.randint(1, 3))
        values = [self.chance.choice(["", "v"]) for _ in keys]
        self.setup.write(*(event(self.revision, *pair) for pair in zip(keys, values, strict=True)))
        for node in self.setup.nodes.values():
            node.applied -= self.chance.choice([0, 0, len(keys)])

    def talk(self) -> None:
        """A node says hello, or something of what it has to say."""
        address = self.chance.choice(NODES)
        if address in self.setup.dialled():
            self.setup.open(address)
        elif self.setup.nodes[address].stands:
            self.setup.tell(address, self.chance.randint(0, 4))

    def disturb(self) -> None:
        """A stream breaks."""
        address = self.chance.choice(NODES)
        if self.setup.nodes[address].stands or address in self.setup.dialled():
            self.setup.break_stream(address)

    def refuse(self) -> None:
        """A node has too many watches, or not any more; it may end one that it has."""
        node = self.setup.nodes[self.chance.choice(NODES)]
        node.is_busy = not node.is_busy
        if node.served and self.chance.random() < 0.5:
            number = self.chance.choice(list(node.served))
            del node.served[number]
            node.refused.append(number)

    def begin(self) -> None:
        """A watch more."""
        if self.creates:
            wanted = self.creates.pop()
            copy = WatchCreate.FromString(wanted.SerializeToString())
            self.read[self.setup.watch(wanted)] = copy, []

    def take(self) -> None:
        """Readers read a little."""
        for reader, (_, events) in self.read.items():
            for _ in range(self.chance.randint(0, 3)):
                if (taken := self.setup.read_one(reader, self.chance.randint(1, 9))) is not None:
                    events.append(taken)

    def wait(self) -> None:
        """Time passes."""
        self.setup.now += self.chance.choice([0.01, 0.1, 3.0])
        self.setup.watches.tick(self.setup.now)

    def step(self) -> None:
        """Any of these, and a frame arrives."""
        often = [self.talk] * 3 + [self.setup.flush] * 2
        self.chance.choice(
            [*often, self.write, self.begin, self.take, self.wait, self.disturb, self.refuse]
        )()
        self.setup.arrive(self.chance.choice(NODES))

    def clear_up(self) -> None:
        """Everybody is well again, and has time to finish."""
        while self.creates:
            self.begin()
        for node in self.setup.nodes.values():
            node.applied = len(self.setup.history)
            node.is_busy = False
        for _ in range(10):
            self.setup.pass_time(1.0)
        for reader, (_, events) in self.read.items():
            events += self.setup.read(reader)


@given(st.integers(0, 1 << 32), st.integers(1, 200))
def test_whatever_happens_every_event_comes_once(seed: int, steps: int) -> None:
    weather = Weather(random.Random(seed))
    for _ in range(steps):
        weather.step()
    weather.clear_up()
    for wanted, events in weather.read.values():
        happened = [one.item for _, one in weather.setup.history if wants(wanted, one)]
        assert [(one.revision, one.key, one.version) for one in events] == [
            (item.mod_revision, item.key, item.version) for item in happened
        ]
