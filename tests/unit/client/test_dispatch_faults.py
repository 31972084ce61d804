"""Tests for exactly-once writes under random faults.

A seeded adversary sits between the dispatcher and a model of one group. It delays, drops, rejects
and duplicates requests, breaks streams, moves the leadership, loses responses to applied commands,
and expires sessions. The group's counters must match the results that callers received: a
successful increment counts once, a failed one not at all, and one with an unknown outcome at most
once. Every call must complete after the faults stop.
"""

import weakref
from random import Random

import pytest

from kvorum._core.call import CommandCall, Outcome
from kvorum._core.dispatch import Dispatcher
from kvorum._core.link import Link, LinkState
from kvorum._core.results import INCREMENT
from kvorum._errors import UnknownOutcome
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import ClientFrame, Replies, ServerFrame
from tests.unit.client.dispatcher_setup import GROUP, NODES, Setup, done, error_of, error_result

Arrival = tuple[float, Link, int, int, wire.Submission]
Answer = tuple[float, Link, int, int, wire.Result]


def _time(event: Arrival | Answer) -> float:
    return event[0]


class Group:
    """A model of a group: sessions with their results, and the increment count of each key."""

    def __init__(self) -> None:
        self.last_session = 0
        self.sessions: dict[int, dict[int, wire.Result]] = {}
        self.acknowledged: dict[int, int] = {}
        self.counts: dict[bytes, int] = {}

    def apply(self, submission: wire.Submission) -> wire.Result:
        """Apply a command at most once per sequence number."""
        if submission.WhichOneof("command") == "session_open":
            self.last_session += 1
            self.sessions[self.last_session] = {}
            opened = wire.SessionOpenResult(session=self.last_session, idle_ms=60_000, window=64)
            return wire.Result(session_open=opened)
        results = self.sessions.get(submission.session)
        if results is None:
            return error_result(wire.SESSION_EXPIRED)
        below = max(self.acknowledged.get(submission.session, 0), submission.acknowledged_below)
        self.acknowledged[submission.session] = below
        sequence = submission.sequence
        if sequence < below:
            return error_result(wire.STALE_SEQUENCE)
        assert sequence < below + 64, "the client overran its window"
        if sequence not in results:
            key = submission.increment.key
            self.counts[key] = self.counts.get(key, 0) + 1
            results[sequence] = wire.Result(increment=wire.IncrementResult(value=self.counts[key]))
        return results[sequence]


class Adversary:
    """Simulates three nodes and the network between them and one dispatcher."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.setup = Setup()
        self.dispatcher = Dispatcher(NODES, jitter=self.random.random)
        self.group = Group()
        self.now = 0.0
        self.leader = "n1:1"
        self.faults_stopped = False
        self.arrivals: list[Arrival] = []
        self.answers: list[Answer] = []
        self.streams: dict[Link, int] = {}
        self.outcomes: dict[bytes, Outcome] = {}

    def chance(self, probability: float) -> bool:
        """Return whether to inject a fault now; always false once `faults_stopped` is set."""
        return not self.faults_stopped and self.random.random() < probability

    def start_call(self, timeout: float) -> None:
        """Start an increment of a new key."""
        key = b"%d" % len(self.outcomes)
        batch = wire.CommandBatch()
        batch.submissions.add().increment.key = key
        outcome = self.outcomes[key] = Outcome()
        route = self.dispatcher.route(GROUP)
        deadline = self.now + timeout
        call = CommandCall(route, batch, INCREMENT, outcome, deadline, timeout)
        self.dispatcher.submit(call)

    def deliver(self, link: Link, data: bytes) -> None:
        """Schedule the arrival of a frame's commands, even if the stream breaks meanwhile."""
        for proposal in ClientFrame.FromString(data).proposals:
            batch = wire.CommandBatch.FromString(proposal.commands)
            for number, submission in zip(proposal.ids, batch.submissions, strict=True):
                arrival = self.now + self.delay()
                self.arrivals.append((arrival, link, self.streams[link], number, submission))

    def delay(self) -> float:
        """Return a random network delay in seconds, occasionally a very long one."""
        return self.random.expovariate(200) + (1.5 if self.chance(0.02) else 0.0)

    def arrive(self) -> None:
        """Process the commands that have arrived and schedule responses, dropping some."""
        due = sorted((arrival for arrival in self.arrivals if arrival[0] <= self.now), key=_time)
        self.arrivals = [arrival for arrival in self.arrivals if arrival[0] > self.now]
        for _, link, stream, number, submission in due:
            result = self.execute(link.address, submission)
            if not self.chance(0.05):
                self.answers.append((self.now + self.delay(), link, stream, number, result))

    def execute(self, address: str, submission: wire.Submission) -> wire.Result:
        """Return the result of sending `submission` to the node at `address`."""
        if address != self.leader:
            hint = self.random.choice(["", self.leader, *NODES])
            return error_result(wire.NOT_LEADER, leader=hint)
        if self.chance(0.03):
            return error_result(wire.BUSY, retry_after_ms=self.random.choice([0, 20]))
        if self.chance(0.03):
            if self.chance(0.5):
                self.group.apply(submission)
            return error_result(wire.UNCERTAIN)
        return self.group.apply(submission)

    def step(self) -> None:
        """Simulate a few milliseconds."""
        self.now += self.random.uniform(0.001, 0.02)
        if self.chance(0.02):
            self.leader = self.random.choice(NODES)
        if self.chance(0.003) and self.group.sessions:
            self.group.sessions.popitem()
        for link in list(self.streams):
            if link.state is LinkState.READY and self.chance(0.02):
                self.dispatcher.broken(link, "cut", self.now)
        self.arrive()
        due = sorted((answer for answer in self.answers if answer[0] <= self.now), key=_time)
        self.answers = [answer for answer in self.answers if answer[0] > self.now]
        for _, link, stream, number, result in due:
            if link.state is LinkState.READY and self.streams[link] == stream:
                replies = Replies(group=GROUP, ids=[number], results=[result])
                self.dispatcher.received(link, ServerFrame(replies=[replies]), self.now)
        self.dispatcher.tick(self.now)
        for link, data in self.dispatcher.flush(self.now):
            self.deliver(link, data)
        for link in self.dispatcher.links_to_open():
            self.streams[link] = self.streams.get(link, 0) + 1
            if self.chance(0.2):
                self.dispatcher.broken(link, "refused", self.now)
            else:
                self.setup.leader = self.random.choice(["", self.leader, *NODES])
                self.dispatcher.opened(link, self.setup.hello(), self.now)


@pytest.mark.parametrize("seed", range(40))
def test_no_increment_is_lost_or_counted_twice(seed: int) -> None:
    adversary = Adversary(seed)
    for _ in range(400):
        for _ in range(adversary.random.choice([0, 0, 1, 3])):
            adversary.start_call(adversary.random.choice([0.1, 0.5, 2.0, 5.0]))
        adversary.step()
    adversary.faults_stopped = True
    adversary.start_call(5.0)
    for _ in range(1500):
        adversary.step()
    assert adversary.dispatcher.wake_at() is None, "every call must have completed"
    kinds = set()
    for key, outcome in adversary.outcomes.items():
        count = adversary.group.counts.get(key, 0)
        if outcome.error is None:
            kinds.add("answered")
            assert count == 1, f"{key!r} succeeded and counts {count} times"
        elif isinstance(outcome.error, UnknownOutcome):
            kinds.add("unknown")
            assert count <= 1, f"{key!r} is unknown and counts {count} times"
        else:
            kinds.add("failed")
            assert count == 0, f"{key!r} failed with {outcome.error} and counts {count} times"
    assert "answered" in kinds
    assert outcome.error is None, "the call after the faults must succeed"


def test_new_addresses_are_learned_from_updated_hello() -> None:
    setup = Setup()
    setup.put()
    setup.start()
    link = setup.links["n1:1"]
    hello = setup.hello()
    hello.addresses.append("n9:1")
    hello.table.partitions[0].leader = "n9:1"
    setup.dispatcher.received(link, ServerFrame(hello=hello), setup.now)
    assert "n9:1" in setup.dispatcher.addresses()
    setup.break_link(link.address)
    setup.pass_time(1.0)
    assert "n9:1" in setup.dialled, "new addresses are tried when known ones fail"


def test_call_left_at_silent_former_leader_is_sent_to_new_leader():
    setup = Setup()
    setup.put()
    (first,) = setup.start()
    setup.answer(first, done())
    setup.get()
    setup.put()
    requests = setup.flush()
    write = next(one for one in requests if one.command == "put")
    setup.answer(write, error_result(wire.NOT_LEADER, leader="n2:1"))
    (write,) = setup.connect()
    setup.answer(write, done())
    (read,) = setup.pass_time(0.6)
    assert (read.address, read.command) == ("n2:1", "get")


def test_client_polls_rarely_while_connections_open_slowly_but_keeps_deadlines() -> None:
    setup = Setup()
    setup.get(timeout=30)
    setup.pass_time(4)
    wakes, end = 0, setup.now + 4
    while (wake := setup.dispatcher.wake_at()) is not None and wake < end:
        setup.pass_time(max(wake - setup.now, 0.001))
        wakes += 1
    assert wakes < 10
    urgent = setup.get(timeout=0.1)
    assert setup.dispatcher.wake_at() == pytest.approx(setup.now + 0.1)
    setup.pass_time(0.11)
    assert urgent.done()
    setup.open(setup.leader)
    assert [request.address for request in setup.flush()] == [setup.leader]


def test_follower_is_rarely_asked_while_connection_to_leader_opens_slowly() -> None:
    setup = Setup()
    setup.get(timeout=30)
    setup.pass_time(4)
    setup.open("n2:1")
    asked = 0
    for _ in range(400):
        for request in setup.pass_time(0.01):
            setup.answer(request, error_result(wire.NOT_LEADER, leader=setup.leader))
            asked += 1
    assert 2 <= asked <= 5


def test_failed_calls_do_not_accumulate_or_keep_their_errors_during_outage() -> None:
    setup = Setup()
    outcomes = [start(timeout=0.1) for start in (setup.get, setup.put) * 10]
    setup.pass_time(0.2)
    errors = [weakref.ref(error_of(outcome)) for outcome in outcomes]
    del outcomes
    assert not any(error() for error in errors)
    route = setup.dispatcher.route(GROUP)
    assert len(route.queries) == len(route.commands) == 1


def test_new_event_loop_starts_at_the_leader_and_then_moves_on_by_one_node() -> None:
    setup = Setup(leader="n3:1")
    setup.put()
    (request,) = setup.start()
    setup.answer(request, done(7))
    first_dialled = []
    for _ in range(3):
        setup.dispatcher.reset()
        setup.dialled.clear()
        setup.get(timeout=0.7)
        setup.pass_time(0.8)  # the search tries all three nodes
        first_dialled.append(setup.dialled[0])
    assert first_dialled == ["n3:1", "n1:1", "n2:1"]


def test_new_event_loop_keeps_the_node_that_served_a_stale_read() -> None:
    setup = Setup()
    used = set()
    for _ in range(3):
        setup.get(stale=True)
        (request,) = setup.connect()
        setup.answer(request, wire.Result(get=wire.GetResult()))
        used.add(request.address)
        setup.dispatcher.reset()
    assert len(used) == 1
