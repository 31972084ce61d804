"""Tests for the watch registry under scripted and random node and network behavior."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._core.call import Outcome
from kvorum._core.dispatch import ProtocolViolation
from kvorum._core.link import Link
from kvorum._core.subscriptions import Reader
from kvorum._core.watch_registry import (
    AVOID_SECONDS,
    FEEDS_MAX,
    FEEDS_PER_STREAM,
    IDLE_STREAM_SECONDS,
    QUIET_SECONDS,
    READER_BYTES_MAX,
    SHARED_BYTES,
    UNREAD_BYTES_MAX,
)
from kvorum._errors import Busy, ClientClosed, Compacted, InvalidRequest, WrongCluster
from kvorum._types import Event, Item
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import ServerHello, WatchCreate, WatchedFrame
from tests.unit.client.client_watch_setup import (
    GROUP,
    NODES,
    Node,
    Setup,
    create,
    event,
    matches_watch,
)


def revisions(events: list[Event]) -> list[int]:
    """Return the revisions of `events`, in order."""
    return [one.revision for one in events]


def started(setup: Setup) -> Reader:
    """Start a watch of all keys from the first revision and connect it to a node."""
    reader = setup.watch()
    setup.exchange_frames()
    return reader


# --- Events ---


def test_events_are_delivered_in_order() -> None:
    setup = Setup()
    reader = setup.watch(create("k"))
    setup.write(event(2), event(3, "other"), event(4, value=""))
    setup.exchange_frames()
    put, deleted = setup.read(reader)
    assert put == Event("put", b"k", b"v", 2, create_revision=2, version=1)
    assert put.item == Item(b"k", b"v", 2, 2, 1)
    assert deleted == Event("delete", b"k", b"", 4)
    assert deleted.item is None


def test_new_watches_share_one_frame_and_stream() -> None:
    setup = Setup()
    readers = [setup.watch(create(f"k{number}")) for number in range(50)]
    setup.flush()
    assert setup.dialled() == ["n1:1"]
    setup.open("n1:1")
    setup.flush()
    (frame,) = setup.nodes["n1:1"].to_node
    assert len(frame.created) == 50
    assert setup.carriers(readers[0]) == ["n1:1"]


def test_watch_ended_before_flush_sends_nothing() -> None:
    setup = Setup()
    started(setup)
    reader = setup.watch()
    setup.watches.end(reader)
    setup.flush()
    assert not setup.nodes["n1:1"].to_node


def test_many_watches_are_spread_over_nodes() -> None:
    setup = Setup()
    readers = [setup.watch() for _ in range(3 * FEEDS_PER_STREAM)]
    setup.exchange_frames()
    served = [len(node.served) for node in setup.nodes.values()]
    assert served == [FEEDS_PER_STREAM] * 3
    for reader in readers:
        setup.watches.end(reader)
    setup.exchange_frames()
    assert not any(node.served for node in setup.nodes.values())


# --- Resuming ---


def test_watch_resumes_mid_revision_after_stream_break() -> None:
    setup = Setup()
    reader = setup.watch()
    setup.write(event(2, "a"), event(2, "b"), event(2, "c"), event(3))
    setup.flush()
    setup.open("n1:1")
    setup.flush()
    setup.send_events("n1:1", events_max=2)
    setup.arrive("n1:1")
    setup.break_stream("n1:1")
    setup.exchange_frames(["n2:1"])
    assert setup.carriers(reader) == ["n2:1"]
    assert [(one.revision, one.key) for one in setup.read(reader)] == [
        (2, b"a"),
        (2, b"b"),
        (2, b"c"),
        (3, b"k"),
    ]


@pytest.mark.parametrize("is_first", [True, False], ids=["first hello", "later hello"])
def test_watch_moves_to_node_learned_from_watch_stream(is_first: bool) -> None:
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
        setup.exchange_frames()
        setup.watches.received(link, WatchedFrame(hello=hello), setup.now)
    setup.break_stream("n1:1")
    setup.write(event(2))
    setup.exchange_frames(["n4:1"])
    assert revisions(setup.read(reader)) == [2]


def test_progress_notification_advances_idle_watch() -> None:
    setup = Setup()
    reader = setup.watch(create("quiet"))
    setup.write(event(2), event(1000))
    setup.exchange_frames()
    assert setup.watches.places(reader) == {1: 1001}
    setup.break_stream("n1:1")
    setup.flush()
    setup.open("n2:1")
    setup.flush()
    assert setup.nodes["n2:1"].to_node[0].created[0].from_revision == 1001


def test_progress_sent_before_watch_creation_is_ignored_for_it() -> None:
    setup = Setup()
    first = started(setup)
    setup.write(event(5))
    setup.request_progress(first)
    setup.flush()
    setup.send_events("n1:1")
    late = setup.watch(create("k", start=3))
    setup.flush()
    setup.arrive("n1:1")
    setup.read(first)
    assert setup.watches.places(first) == {1: 6}
    assert setup.watches.places(late) == {1: 3}
    setup.exchange_frames()
    assert revisions(setup.read(late)) == [5]


def test_lower_progress_revision_does_not_rewind_watch() -> None:
    setup = Setup()
    first = setup.watch(create("quiet"))
    setup.write(*(event(revision) for revision in range(2, 100)))
    setup.exchange_frames()
    setup.watch()
    setup.flush()
    setup.send_events("n1:1", events_max=10)
    setup.arrive("n1:1")
    assert setup.watches.places(first) == {1: 100}


def test_places_give_resume_position() -> None:
    setup = Setup()
    reader = started(setup)
    setup.write(event(5), event(6), event(7))
    setup.flush()
    setup.send_events("n1:1")
    setup.arrive("n1:1")
    assert setup.watches.places(reader) == {1: 2}
    setup.read_one(reader)
    assert setup.watches.places(reader) == {1: 5}
    setup.read(reader)
    assert setup.watches.places(reader) == {1: 7}, "revision 7 may have more events"
    outcome = setup.request_progress(reader)
    assert not outcome.done()
    setup.exchange_frames()
    assert outcome.done()
    assert setup.watches.places(reader) == {1: 8}
    setup.write(event(9))
    setup.exchange_frames()
    setup.read_one(reader)
    setup.request_progress(reader)
    setup.exchange_frames()
    assert setup.watches.places(reader) == {1: 9}, "the last event may be unprocessed"


def test_places_follow_read_events_not_prefetched_ones() -> None:
    setup = Setup()
    reader = setup.watch(create(group=1), create(group=2))
    setup.write(event(5), event(6), event(7), group=1)
    setup.write(event(8), group=2)
    setup.exchange_frames()
    read = []
    while (event_read := setup.read_one(reader, batch_size=100)) is not None:
        read.append(event_read.revision)
        places = setup.watches.places(reader)
        last = {1: 2, 2: 2} | {1 if one < 8 else 2: one for one in read[:-1]}
        assert all(places[group] >= revision for group, revision in last.items())
        assert min(places.values()) <= event_read.revision, "the last event is replayed"
    assert sorted(read) == [5, 6, 7, 8]


def test_one_watch_merges_several_groups() -> None:
    setup = Setup()
    reader = setup.watch(create(group=1), create(group=2, start=7))
    setup.write(event(3), group=1)
    setup.write(event(8), group=2)
    setup.exchange_frames()
    assert sorted(revisions(setup.read(reader))) == [3, 8]
    assert setup.watches.places(reader) == {1: 4, 2: 9}


# --- Failures ---


def test_silent_node_is_probed_then_abandoned() -> None:
    setup = Setup()
    reader = started(setup)
    setup.pass_time(QUIET_SECONDS * 10)
    assert setup.carriers(reader) == ["n1:1"], "a responsive node keeps its watches"
    setup.pass_time(QUIET_SECONDS * 2.5, answering=["n2:1", "n3:1"])
    assert setup.carriers(reader) == ["n2:1"]
    setup.write(event(5))
    setup.exchange_frames(["n2:1"])
    assert revisions(setup.read(reader)) == [5]
    assert setup.now - setup.watches.received_at(reader) < QUIET_SECONDS


def test_last_contact_time_stops_when_nodes_are_silent() -> None:
    setup = Setup()
    reader = started(setup)
    setup.pass_time(20.0, answering=[])
    assert 15.0 < setup.now - setup.watches.received_at(reader) <= 20.0


def test_hanging_connection_attempt_fails_over_quickly() -> None:
    setup = Setup()
    reader = setup.watch()
    setup.flush()
    assert setup.dialled() == ["n1:1"]
    setup.pass_time(0.5, answering=["n2:1", "n3:1"])
    assert setup.carriers(reader) == ["n2:1"]


def test_rejection_does_not_count_as_contact() -> None:
    setup = Setup()
    for node in setup.nodes.values():
        node.is_busy = True
    reader = setup.watch()
    setup.pass_time(20.0)
    assert setup.now - setup.watches.received_at(reader) >= 20.0
    assert setup.watches.places(reader) == {1: 2}, "a rejected watch makes no progress"


@pytest.mark.parametrize("code", [wire.WRONG_GROUP, wire.BUSY, wire.TOO_STALE, wire.UNAVAILABLE])
def test_rejecting_node_is_not_retried_immediately(code: wire.ErrorCode) -> None:
    setup = Setup()
    reader = started(setup)
    setup.end("n1:1", reader, wire.Error(code=code, message="no"))
    setup.exchange_frames()
    assert setup.carriers(reader) == ["n2:1"]
    setup.end("n2:1", reader, wire.Error(code=code, message="no"))
    setup.exchange_frames()
    setup.end("n3:1", reader, wire.Error(code=code, message="no"))
    setup.exchange_frames()
    assert setup.carriers(reader) == [""]
    setup.pass_time(AVOID_SECONDS)
    assert setup.carriers(reader) != [""]


def test_compacted_error_follows_earlier_events() -> None:
    setup = Setup()
    reader = started(setup)
    setup.write(event(5))
    setup.exchange_frames()
    error = wire.Error(code=wire.COMPACTED, message="gone", oldest_revision=90)
    setup.end("n1:1", reader, error)
    assert revisions(setup.read(reader)) == [5]
    assert isinstance(reader.error, Compacted)
    assert reader.error.oldest_revision == 90
    setup.exchange_frames()
    assert setup.carriers(reader) == [""]


def test_invalid_range_fails_watch_with_invalid_request() -> None:
    setup = Setup()
    reader = started(setup)
    setup.end("n1:1", reader, wire.Error(code=wire.INVALID_REQUEST, message="the range ends"))
    assert isinstance(reader.error, InvalidRequest)


def test_nodes_of_other_cluster_fail_watch() -> None:
    setup = Setup()
    reader = setup.watch()
    for address in NODES:
        setup.flush()
        assert "belongs to cluster 6f" in setup.open(address, b"o")
    assert isinstance(reader.error, WrongCluster)
    assert setup.watches.wake_at() is None


def test_node_without_cluster_is_reported_as_not_ready() -> None:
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
    ids=["before the start", "backwards", "unknown watch"],
)
def test_out_of_order_or_unknown_events_are_protocol_violation(frame: WatchedFrame) -> None:
    setup = Setup()
    started(setup)
    link = setup.nodes["n1:1"].link
    assert link is not None
    with pytest.raises(ProtocolViolation):
        setup.watches.received(link, frame, setup.now)


def test_node_that_skips_events_is_detected() -> None:
    setup = Setup()
    reader = started(setup)
    setup.write(event(5), event(5, "b"))
    setup.exchange_frames()
    setup.watches._streams["n1:1"].progress.clear()
    setup.break_stream("n1:1")
    setup.history.clear()
    setup.write(event(6))
    setup.flush()
    setup.open("n2:1")
    setup.flush()
    setup.send_events("n2:1")
    with pytest.raises(ProtocolViolation, match="6 out of order; the watch is at revision 5"):
        setup.arrive("n2:1")
    assert len(setup.read(reader)) == 2


# --- Readers ---


def test_slow_reader_blocks_no_others_and_loses_no_events() -> None:
    setup = Setup()
    slow, fast = setup.watch(), setup.watch()
    setup.exchange_frames()
    read: list[int] = []
    big = "v" * (SHARED_BYTES // 16)
    for revision in range(2, 42):
        setup.write(event(revision, value=big))
        setup.exchange_frames()
        read += revisions(setup.read(fast))
    assert read == list(range(2, 42))
    assert setup.carriers(slow) == [""], "a stalled reader's watch is suspended"
    assert SHARED_BYTES / 2 < slow.size_bytes < 1.1 * SHARED_BYTES
    assert len(setup.nodes["n1:1"].served) == 1
    read.clear()
    while len(read) < 40:
        taken = setup.read_one(slow)
        if taken is None:
            setup.exchange_frames()
        else:
            read.append(taken.revision)
    assert read == list(range(2, 42))


def test_slow_readers_share_one_large_buffer() -> None:
    setup = Setup()
    readers = [setup.watch() for _ in range(20)]
    setup.exchange_frames()
    for revision in range(2, 22):
        setup.write(event(revision, value="v" * (READER_BYTES_MAX // 8)))
        setup.exchange_frames()
    assert all(READER_BYTES_MAX < one.size_bytes < 1.3 * READER_BYTES_MAX for one in readers)


def test_waiting_reader_is_woken_by_event_or_end() -> None:
    setup = Setup()
    reader = started(setup)
    reader.wanted = Outcome()
    setup.write(event(5))
    setup.exchange_frames()
    assert reader.wanted.done()
    reader.wanted = Outcome()
    setup.watches.end(reader)
    assert reader.wanted.done()


def test_client_close_fails_all_watches() -> None:
    setup = Setup()
    readers = [started(setup) for _ in range(3)]
    setup.watches.abandon(ClientClosed("closed"))
    assert all(isinstance(reader.error, ClientClosed) for reader in readers)
    setup.watches.end(readers[0])
    assert readers[0].error is not None, "ending a watch keeps its error"


def test_idle_stream_is_closed_after_timeout() -> None:
    setup = Setup()
    setup.watches.end(started(setup))
    setup.pass_time(IDLE_STREAM_SECONDS * 0.9)
    assert setup.nodes["n1:1"].is_connected
    setup.pass_time(IDLE_STREAM_SECONDS * 0.2)
    assert not setup.nodes["n1:1"].is_connected
    assert setup.watches.wake_at() is None


def test_watches_beyond_limit_are_rejected() -> None:
    setup = Setup()
    setup.watch(*(create() for _ in range(FEEDS_MAX)))
    with pytest.raises(Busy, match="close some"):
        setup.watch()


# --- Randomized ---


class FaultInjector:
    """Random actions of nodes, the network and readers, in any order."""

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
        """Write one revision with one to three events, which some nodes apply later."""
        self.revision += 1
        keys = self.chance.sample("abc", self.chance.randint(1, 3))
        values = [self.chance.choice(["", "v"]) for _ in keys]
        self.setup.write(*(event(self.revision, *pair) for pair in zip(keys, values, strict=True)))
        for node in self.setup.nodes.values():
            node.applied -= self.chance.choice([0, 0, len(keys)])

    def exchange(self) -> None:
        """Make a random node complete its handshake with the client, or send it some
        watch events.
        """
        address = self.chance.choice(NODES)
        if address in self.setup.dialled():
            self.setup.open(address)
        elif self.setup.nodes[address].is_connected:
            self.setup.send_events(address, self.chance.randint(0, 4))

    def break_random_stream(self) -> None:
        """Break a random stream."""
        address = self.chance.choice(NODES)
        if self.setup.nodes[address].is_connected or address in self.setup.dialled():
            self.setup.break_stream(address)

    def reject(self) -> None:
        """Toggle whether a random node is busy, and possibly drop one of its watches."""
        node = self.setup.nodes[self.chance.choice(NODES)]
        node.is_busy = not node.is_busy
        if node.served and self.chance.random() < 0.5:
            number = self.chance.choice(list(node.served))
            del node.served[number]
            node.refused.append(number)

    def begin(self) -> None:
        """Start another watch."""
        if self.creates:
            wanted = self.creates.pop()
            copy = WatchCreate.FromString(wanted.SerializeToString())
            self.read[self.setup.watch(wanted)] = copy, []

    def take(self) -> None:
        """Read a few events from each reader."""
        for reader, (_, events) in self.read.items():
            for _ in range(self.chance.randint(0, 3)):
                if (taken := self.setup.read_one(reader, self.chance.randint(1, 9))) is not None:
                    events.append(taken)

    def wait(self) -> None:
        """Advance the clock."""
        self.setup.now += self.chance.choice([0.01, 0.1, 3.0])
        self.setup.watches.tick(self.setup.now)

    def step(self) -> None:
        """Perform a random action, then deliver one frame."""
        frequent_actions = [self.exchange] * 3 + [self.setup.flush] * 2
        self.chance.choice(
            [
                *frequent_actions,
                self.write,
                self.begin,
                self.take,
                self.wait,
                self.break_random_stream,
                self.reject,
            ]
        )()
        self.setup.arrive(self.chance.choice(NODES))

    def heal(self) -> None:
        """Remove all faults and let every watch catch up."""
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
def test_every_event_is_delivered_once_under_random_faults(seed: int, steps: int) -> None:
    injector = FaultInjector(random.Random(seed))
    for _ in range(steps):
        injector.step()
    injector.heal()
    for wanted, events in injector.read.values():
        expected_items = [
            one.item for _, one in injector.setup.history if matches_watch(wanted, one)
        ]
        assert [(one.revision, one.key, one.version) for one in events] == [
            (item.mod_revision, item.key, item.version) for item in expected_items
        ]


@pytest.mark.parametrize(("others_reject", "expected"), [(False, "n2:1"), (True, "n1:1")])
def test_watch_leaves_lagging_node_only_if_another_serves_it(others_reject, expected):
    setup = Setup()
    reader = setup.watch()
    setup.exchange_frames()
    assert setup.carriers(reader) == ["n1:1"]
    setup.nodes["n2:1"].is_busy = setup.nodes["n3:1"].is_busy = others_reject
    setup.watches.leave(reader.feeds[0], setup.now)
    setup.exchange_frames()
    assert setup.carriers(reader) == [expected]


@pytest.mark.parametrize(("pause", "expected"), [(0.1, "n3:1"), (1.5, "n1:1")])
def test_only_frequent_waits_watch_at_the_leader(pause, expected):
    setup = Setup()
    setup.dispatcher.route(1).target = Link("n3:1")
    for address in ("n1:1", expected):
        reader = setup.watch()
        setup.watches.record_wait(reader, setup.now)
        setup.flush()
        for dialled in setup.dialled():
            setup.open(dialled)
        setup.flush()
        assert reader.feeds[0].carrier.link.address == address
        setup.now += pause
    setup.watches.broken(setup.nodes[expected].link, "reset", setup.now)
    setup.flush()
    for dialled in setup.dialled():
        setup.open(dialled)
    setup.flush()
    assert reader.feeds[0].carrier.link.address != expected


def test_unread_events_of_failed_watches_do_not_pause_a_later_watch():
    setup = Setup()
    size = READER_BYTES_MAX // 2
    setup.write(event(2, value="v" * size))
    for _ in range(UNREAD_BYTES_MAX // size + 1):
        reader = setup.watch()
        setup.exchange_frames()
        assert reader.events
        assert not reader.is_slow
        setup.end(setup.carriers(reader)[0], reader, wire.Error(code=wire.COMPACTED))
        assert isinstance(reader.error, Compacted)
