"""Query processing: shared read rounds, waiting for the read index, and sliced scans."""

import dataclasses

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import Query
from kvorum_server.events import (
    Abandoned,
    BackpressureOff,
    BackpressureOn,
    Disconnected,
    Queried,
    Ticked,
)
from kvorum_server.replica.base import ReplicaBase
from kvorum_server.replica.outbox import SLICES_PER_TURN
from kvorum_server.replica.reads import SCANS_OPEN_MAX, PendingRead, ReadQueue
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    CONFIG,
    GROUP,
    PLENTY_BYTES,
    Machine,
    alone,
    get,
    put,
    trio,
)

SLICED = dataclasses.replace(CONFIG, scan_slice_rows=2)


def count_all(number: int = 0) -> Query:
    """Return a query that counts keys by scanning rows."""
    # Each number has its own range, because the count of a range is kept.
    return Query(range=wire.Range(key=b"\x02%d" % number, range_end=b"\x00", count_only=True))


def filled(count: int) -> Machine:
    machine = alone(SLICED)
    machine.propose(*[put(b"key %02d" % number) for number in range(count)])
    machine.settle()
    return machine


def test_queries_of_one_turn_share_a_round_and_later_ones_take_the_next() -> None:
    replica: ReplicaBase = alone().replica
    readers = ReadQueue(replica, CONFIG, on_blocked=lambda: None)
    for request in (1, 2):
        readers.add(CLIENT, request, get(b"k"))
    first = readers.seal()
    assert not readers.has_new
    readers.add(CLIENT, 3, get(b"k"))
    second = readers.seal()
    assert readers.reject(first) == [(CLIENT, 1), (CLIENT, 2)]
    assert readers.waiting == 1
    assert readers.reject(second) == [(CLIENT, 3)]


def test_a_read_sees_every_write_that_was_answered_before_it() -> None:
    cluster = trio()
    leader = cluster.machines[0]
    for number in range(3):
        leader.propose(put(b"k", b"%d" % number))
        cluster.settle()
        (request,) = leader.ask(get(b"k"))
        cluster.settle()
        assert leader.answers[request].get.item.value == b"%d" % number


def test_idle_group_reports_current_log_time() -> None:
    """A reply carries the group's current clock time, not the timestamp of its last log entry.
    Clients compute transaction deadlines from this time, so it must advance while the group is
    idle.
    """
    machine = alone()
    for _ in range(100):
        machine.now += CONFIG.tick_ms
        machine.turn(Ticked(PLENTY_BYTES))
    (reply,) = machine.turn(Queried(CLIENT, GROUP, machine.request(), (get(b"k"),))).replies
    assert reply.log_time == machine.replica.log_time
    assert reply.log_time >= machine.replica.machine.status().log_time + 100 * CONFIG.tick_ms


def test_long_scan_takes_many_turns_without_blocking_reads() -> None:
    machine = filled(20)
    (scan,) = machine.ask(count_all())
    (quick,) = machine.ask(get(b"key 00"))
    assert quick in machine.answers
    assert scan not in machine.answers
    turns = 0
    while machine.turn().again:
        turns += 1
    assert machine.answers[scan].range.count == 20
    assert turns > 5
    assert machine.replica.reads.waiting == 0


def test_many_scans_take_turns() -> None:
    machine = filled(20)
    scans = machine.ask(*map(count_all, range(SLICES_PER_TURN + 1)))
    while machine.turn().again:
        assert machine.replica.reads.waiting > 0
    assert [machine.answers[scan].range.count for scan in scans] == [20] * len(scans)


def test_queries_of_disconnected_client_are_dropped() -> None:
    machine = filled(20)
    others = CLIENT + 1
    machine.ask(count_all(), get(b"key 00"))
    (kept,) = machine.ask(count_all(), connection=others)
    machine.turn(
        Queried(CLIENT, GROUP, (99,), (get(b"key 01"),)),
        Queried(CLIENT, GROUP, (98,), (get(b"key 01", stale=True),)),
        Disconnected(CLIENT),
    )
    while machine.turn().again:
        assert machine.replica.reads.waiting == 1
    assert machine.answers[kept].range.count == 20
    assert not {98, 99} & set(machine.answers)


# --- Limits per turn and fairness ---


def test_long_scan_sends_empty_replies_until_its_result() -> None:
    machine = filled(20)
    (scan,) = machine.ask(count_all())
    replies = []
    while scan not in machine.answers:
        replies += [reply.ids for reply in machine.turn().replies]  # a turn takes a second
    assert replies[-1] == [scan]
    assert replies[:-1] == [[]] * (len(replies) - 1)
    assert len(replies) > 5


def test_many_scans_share_limited_slices_per_turn() -> None:
    machine = filled(20)
    scans = machine.ask(*map(count_all, range(40)))
    turns = 0
    while machine.turn().again:
        turns += 1
    slices_of_a_scan = 20 // SLICED.scan_slice_rows
    assert turns >= 40 * slices_of_a_scan // SLICES_PER_TURN - SLICES_PER_TURN
    assert [machine.answers[scan].range.count for scan in scans] == [20] * 40


def test_many_scans_do_not_starve_other_connections() -> None:
    machine = filled(20)
    flood = machine.ask(*map(count_all, range(400)))
    (quick,) = machine.ask(get(b"key 00"), connection=CLIENT + 1)
    assert quick in machine.answers
    (scan,) = machine.ask(count_all(), connection=CLIENT + 1)
    turns = 0
    while scan not in machine.answers:
        assert machine.turn().again
        turns += 1
    assert turns <= 20, "about one turn per slice"
    assert sum(request in machine.answers for request in flood) < 20


def test_gets_per_turn_are_limited_and_served_round_robin() -> None:
    machine = alone(dataclasses.replace(CONFIG, apply_commands_max=4))
    flood = machine.request(40)
    (one,) = machine.request()
    machine.turn(
        Queried(CLIENT, GROUP, flood, (get(b"k"),) * 40),
        Queried(CLIENT + 1, GROUP, (one,), (get(b"k"),)),
    )
    assert [request in machine.answers for request in flood[:4]] == [True, True, True, False]
    assert one in machine.answers
    while machine.turn().again:
        assert machine.replica.reads.waiting > 0
    assert set(flood) <= set(machine.answers)


def test_reply_bytes_per_turn_are_limited() -> None:
    machine = alone(dataclasses.replace(CONFIG, turn_reply_bytes_max=100))
    machine.propose(put(b"k", b"v" * 60))
    machine.settle()
    requests = machine.ask(*[get(b"k")] * 6)
    assert sum(request in machine.answers for request in requests) == 2
    machine.turn()
    assert sum(request in machine.answers for request in requests) == 4


def test_open_scans_per_connection_are_limited() -> None:
    machine = filled(20)
    machine.ask(*map(count_all, range(SCANS_OPEN_MAX * 3)))
    readers = machine.replica.reads
    most = 0
    while machine.turn().again:
        most = max(most, *readers._open.values())
    assert 1 < most <= SCANS_OPEN_MAX
    assert not readers._open
    assert readers.waiting == 0


@pytest.mark.parametrize("is_paused", [False, True])
def test_abandoned_scans_stop_and_others_finish(is_paused):
    machine = filled(20)
    *abandoned, kept = machine.ask(*map(count_all, range(SCANS_OPEN_MAX * 2)))
    machine.turn(*[BackpressureOn(CLIENT)] * is_paused)
    machine.turn(Abandoned(CLIENT, GROUP, frozenset(abandoned)), BackpressureOff(CLIENT))
    assert {machine.error(one).code for one in abandoned} == {wire.UNAVAILABLE}
    machine.tick()
    while machine.turn().again:
        pass
    assert machine.answers[kept].range.count == 20
    reads = machine.replica.reads
    assert (reads.waiting, reads._open) == (0, {})


def test_queries_of_paused_client_are_not_run() -> None:
    machine = filled(20)
    machine.turn(BackpressureOn(CLIENT))
    waiting = machine.ask(get(b"key 00"), count_all())
    (served,) = machine.ask(get(b"key 00"), connection=CLIENT + 1)
    assert served in machine.answers
    assert not machine.turn().again, "a paused client causes no turns"
    assert not set(waiting) & set(machine.answers)
    machine.turn(BackpressureOff(CLIENT))
    while machine.turn().again:
        assert machine.replica.reads.waiting > 0
    assert set(waiting) <= set(machine.answers)


def test_disconnect_of_paused_client_drops_its_queries() -> None:
    machine = filled(20)
    machine.ask(count_all())
    machine.turn(BackpressureOn(CLIENT))
    machine.ask(get(b"key 00"))
    machine.turn(Disconnected(CLIENT))
    assert machine.replica.reads.waiting == 0
    assert not machine.turn().again


def test_too_many_stale_queries_return_busy() -> None:
    machine = alone(dataclasses.replace(SLICED, pending_commands_max=3))
    machine.propose(put(b"a"), put(b"b"), put(b"c"))
    machine.settle()
    stale = count_all()
    stale.consistency = Query.STALE
    machine.turn(Queried(CLIENT, GROUP, (91, 92, 93, 94), (stale,) * 4))
    assert machine.error(94).code == wire.BUSY


def test_scan_step_lasts_half_of_other_work_within_bounds():
    read = PendingRead(Query(), 1.0, 1.0)
    steps = [read.next_step(moment) for moment in (1.0, 1.0041, 1.0061, 2.0)]
    assert steps == pytest.approx([0.0001, 0.002, 0.0001, 0.01])
