"""Watches on one node: creation, event delivery, progress, termination and cost."""

import dataclasses

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_server.api.backend.subscription import has_current_replica, has_leader_contact
from kvorum_server.events import (
    BackpressureOff,
    BackpressureOn,
    Bootstrapped,
    Disconnected,
    Proposed,
    Received,
    WatchesRequested,
)
from kvorum_server.kv.machine import KvMachine
from kvorum_server.kv.watches.watch import EFFORT_BYTES
from kvorum_server.replica.outbox import WATCH_EVENTS_PER_COMMAND, Outbox
from kvorum_server.types import AppendResponse, Committed
from tests.unit.server.kv.watch_harness import WatchedMachine, alone, keys
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    CONFIG,
    GROUP,
    Trio,
    bootstrap_record,
    delete,
    encoded,
    put,
    trio,
)


def compact(revision: int) -> wire.Submission:
    return wire.Submission(compact=wire.Compact(revision=revision))


def write(machine: WatchedMachine, *submissions: wire.Submission) -> None:
    machine.propose(*submissions)
    machine.settle()


# --- Event delivery ---


def test_watch_receives_only_events_for_its_keys() -> None:
    machine = alone()
    machine.watch(1, b"a")
    machine.watch(2, b"a", b"b", previous=True)
    machine.watch(3, b"b", b"\x00", without_puts=True)
    write(machine, put(b"a", b"1"), put(b"ab", b"2"), put(b"b", b"3"), delete(b"b"), delete(b"ab"))
    assert machine.received(1) == [(b"a", 2, 1, b"1")]
    assert machine.received(2) == [(b"a", 2, 1, b"1"), (b"ab", 3, 1, b"2"), (b"ab", 6, 0, b"")]
    assert machine.received(3) == [(b"b", 5, 0, b"")]
    old = [event.previous.value for event in machine.events_by_watch[1, 2]]
    assert old == [b"", b"", b"2"]


def test_events_are_not_sent_before_commit() -> None:
    machine = alone()
    machine.watch(1, b"a")
    machine.propose(put(b"a"))
    assert machine.received(1) == []
    machine.settle()
    assert keys(machine.received(1)) == [b"a"]


def test_watch_from_future_revision_waits() -> None:
    machine = alone()
    machine.watch(1, b"a", b"\x00", since=4)
    write(machine, put(b"a"), put(b"b"), put(b"c"), put(b"d"))
    assert keys(machine.received(1)) == [b"c", b"d"]


def test_events_compacted_in_same_turn_are_delivered() -> None:
    machine = alone()
    machine.watch(1, b"a", b"\x00", previous=True)
    write(machine, put(b"a", b"1"), put(b"a", b"2"), delete(b"a"), compact(4))
    machine.tick(3)
    write(machine, put(b"a", b"3"), compact(5))
    assert [value for *_, value in machine.received(1)] == [b"1", b"2", b"", b"3"]
    assert [event.previous.value for event in machine.events_by_watch[1, 1]] == [
        b"",
        b"1",
        b"2",
        b"",
    ]
    assert not machine.ended


# --- Termination ---


def test_watch_from_compacted_revision_reports_oldest_revision() -> None:
    machine = alone()
    write(machine, put(b"a"), put(b"a"), put(b"a"), compact(3))
    machine.watch(1, b"a", since=3)
    machine.watch(2, b"a", since=4)
    error = machine.ended[1, 1]
    assert (error.code, error.oldest_revision) == (wire.COMPACTED, 4)
    assert [revision for _, revision, _, _ in machine.received(2)] == [4]


def test_watch_that_includes_compacted_revision_gets_its_events_without_previous() -> None:
    machine = alone()
    for submission in (put(b"a"), put(b"b"), delete(b"a"), put(b"b"), compact(4)):
        write(machine, submission)
    machine.turn()
    assert not machine.replica.machine.collect_garbage()
    for number, since in ((1, 3), (2, 4)):
        machine.watch(number, b"a", b"z", since=since, previous=True, includes_compacted=True)
    assert (machine.ended[1, 1].code, machine.ended[1, 1].oldest_revision) == (wire.COMPACTED, 4)
    assert [event[:3] for event in machine.received(2)] == [(b"a", 4, 0), (b"b", 5, 2)]
    assert [one.HasField("previous") for one in machine.events_by_watch[1, 2]] == [False, True]


def test_paused_watch_resumes_unless_compacted() -> None:
    machine = alone()
    machine.watch(1, b"a", connection=1)
    machine.watch(1, b"a", connection=2)
    machine.turn(BackpressureOn(1), BackpressureOn(2))
    write(machine, put(b"a"), put(b"a"))
    assert machine.events_by_watch == {}
    machine.turn(BackpressureOff(1))
    write(machine, put(b"a"), compact(4))
    machine.tick()
    machine.turn(BackpressureOff(2))
    assert [revision for _, revision, _, _ in machine.received(1, connection=1)] == [2, 3, 4]
    assert machine.received(1, connection=2) == []
    assert machine.ended[2, 1].code == wire.COMPACTED


def test_cancelled_or_disconnected_watch_gets_no_events() -> None:
    machine = alone()
    machine.watch(1, b"a")
    machine.watch(2, b"a")
    machine.watch(1, b"a", connection=2)
    machine.turn(WatchesRequested(1, cancelled=(1, 9)))
    write(machine, put(b"a"))
    machine.turn(Disconnected(1), Disconnected(2))
    write(machine, put(b"a"))
    assert {watch_key: len(events) for watch_key, events in machine.events_by_watch.items()} == {
        (1, 2): 1,
        (2, 1): 1,
    }


@pytest.mark.parametrize(
    ("created", "code"),
    [
        (WatchCreate(group=GROUP), wire.INVALID_REQUEST),
        (WatchCreate(group=GROUP, key=b"b", range_end=b"a"), wire.INVALID_REQUEST),
        (WatchCreate(group=GROUP, key=b"b", from_revision=-1), wire.INVALID_REQUEST),
        (WatchCreate(group=GROUP, key=b"b" * (CONFIG.key_bytes_max + 1)), wire.LIMIT_EXCEEDED),
        (WatchCreate(group=9, key=b"b"), wire.WRONG_GROUP),
        (WatchCreate(group=0, key=b"b"), wire.WRONG_GROUP),
    ],
)
def test_invalid_watch_is_rejected_with_reason(created: WatchCreate, code: wire.ErrorCode) -> None:
    machine = alone()
    created.watch = 5
    machine.turn(WatchesRequested(1, (created,)))
    assert machine.ended[1, 5].code == code
    assert machine.ended[1, 5].message


def test_watch_limits_are_enforced() -> None:
    machine = alone(dataclasses.replace(CONFIG, client_watches_max=2, watches_max=3))
    for connection in (1, 2):
        for number in (1, 2, 3):
            machine.watch(number, b"a", connection=connection)
    assert {watch_key: error.code for watch_key, error in machine.ended.items()} == {
        (1, 3): wire.LIMIT_EXCEEDED,
        (2, 2): wire.BUSY,
        (2, 3): wire.BUSY,
    }
    machine.turn(Disconnected(1))
    machine.watch(4, b"a", connection=2)
    assert (2, 4) not in machine.ended


# --- Progress ---


def test_progress_covers_all_watches_of_connection() -> None:
    machine = alone()
    write(machine, put(b"x"), put(b"x"))
    machine.watch(1, b"a")
    assert machine.progress_notifications == [(1, 3)], "a new watch reports its start revision"
    write(machine, put(b"x"))
    machine.turn(WatchesRequested(1, progress=(GROUP,)))
    assert machine.progress_notifications[1:] == [(1, 4)]
    machine.turn(BackpressureOn(1))
    machine.turn(WatchesRequested(1, progress=(GROUP,)))
    write(machine, put(b"a"))
    assert machine.progress_notifications[2:] == []
    machine.turn(BackpressureOff(1))
    assert machine.progress_notifications[2:] == [(1, 5)]


def test_lagging_watch_gets_progress_after_catching_up() -> None:
    machine = alone(dataclasses.replace(CONFIG, apply_commands_max=1))
    write(machine, *[put(b"a")] * 20)
    machine.watch(1, b"a", since=2)
    assert machine.progress_notifications == []
    machine.finish()
    assert machine.progress_notifications == [(1, 21)]
    assert len(machine.received(1)) == 20


def test_progress_request_is_answered_while_lagging() -> None:
    machine = alone(dataclasses.replace(CONFIG, apply_commands_max=1))
    write(machine, *[put(b"x")] * 20)
    machine.watch(1, b"a", since=2)
    machine.turn(WatchesRequested(1, progress=(GROUP,)))
    ((connection, revision),) = machine.progress_notifications
    assert connection == 1
    assert 2 < revision < 21
    machine.finish()
    assert machine.progress_notifications[1:] == [(1, 21)]


def test_progress_of_lagging_watch_excludes_newer_watch() -> None:
    """Watch 1 is reading old events when watch 2 starts at the current revision. A notification of
    watch 1's progress must not apply to watch 2, or the client could resume watch 2 too far back.
    """
    machine = alone(dataclasses.replace(CONFIG, apply_commands_max=1))
    write(machine, *[put(b"x")] * 20)
    machine.watch(1, b"a", since=2)
    machine.watch(2, b"a")
    (behind,) = machine.turn(WatchesRequested(1, progress=(GROUP,))).watched
    revision, newest = behind.progress[GROUP]
    assert (revision < 21, newest) == (True, 1)
    machine.finish()
    (up_to_date,) = machine.turn(WatchesRequested(1, progress=(GROUP,))).watched
    assert up_to_date.progress[GROUP] == (21, 2)


def test_progress_is_sent_periodically() -> None:
    machine = alone(dataclasses.replace(CONFIG, watch_progress_interval_ms=1000))
    machine.watch(1, b"a")
    machine.progress_notifications.clear()
    machine.tick(4000 // CONFIG.tick_ms)
    assert machine.progress_notifications == [(1, 1)] * 4


def test_compaction_sends_progress_to_idle_watch() -> None:
    """Without the notification, the client could later try to resume from a compacted revision."""
    machine = alone()
    machine.watch(1, b"a")
    write(machine, put(b"a"), put(b"x"))
    machine.progress_notifications.clear()
    write(machine, compact(3))
    assert machine.progress_notifications == [(1, 3)]


# --- Snapshots and loss of state ---


def test_watches_continue_after_snapshot_install() -> None:
    config = dataclasses.replace(
        CONFIG, log_tail_entries=0, log_retention_bytes=0, checkpoint_entries=5
    )
    cluster = Trio(config, make=WatchedMachine)
    leader, slow, _ = cluster.machines
    cluster.elect(leader)
    assert isinstance(slow, WatchedMachine)
    slow.watch(1, b"k", previous=True)
    leader.propose(put(b"k", b"0"))
    cluster.tick(2)
    cluster.cut_off = {slow.identity}
    for number in range(1, 30):
        leader.propose(put(b"k", b"%d" % number))
        cluster.tick()
    cluster.cut_off = set()
    cluster.tick(60)
    assert "snapshot installed" in {transition.name for transition in slow.transitions}
    assert [value for *_, value in slow.received(1)] == [b"%d" % number for number in range(30)]
    assert slow.events_by_watch[1, 1][-1].previous.value == b"28"


def test_replica_with_lost_state_ends_its_watches() -> None:
    machine = alone()
    machine.watch(1, b"k")
    machine.replica.lose_state(Outbox())
    machine.turn()
    machine.watch(2, b"k")
    assert [error.code for error in machine.ended.values()] == [wire.TOO_STALE] * 2


def test_removed_replica_ends_its_watches() -> None:
    machine = alone()
    machine.watch(1, b"k")
    machine.manager._replicas.retire(machine.replica, Outbox())
    machine.turn()
    assert machine.ended[1, 1].code == wire.WRONG_GROUP


@pytest.mark.parametrize("tenths", range(10))
@pytest.mark.rotated(after=3)
def test_isolated_replica_ends_its_watches_within_the_limit(tenths: int) -> None:
    cluster = Trio(make=WatchedMachine)
    cluster.elect(cluster.machines[0])
    follower = cluster.machines[1]
    assert isinstance(follower, WatchedMachine)
    follower.watch(1, b"k")
    ticks = CONFIG.watch_silence_ms_max // CONFIG.tick_ms
    # The replica checks its state periodically, so vary the time of the cut within that period.
    cluster.tick(3 * ticks + tenths * ticks // 20)
    assert not follower.ended
    cluster.cut_off = {follower.identity}
    follower.tick(ticks)
    assert follower.ended[1, 1].code == wire.TOO_STALE
    assert follower.replica.machine._versions.recent is None


def test_follower_behind_on_full_disk_serves_no_watch_until_it_catches_up() -> None:
    cluster = Trio(make=WatchedMachine)
    leader, follower, _ = cluster.machines
    cluster.elect(leader)
    cluster.tick(20)
    assert has_current_replica(follower.manager, GROUP)
    follower.free_bytes = 0
    cluster.tick(40)
    leader.propose(put(b"k"))
    cluster.tick(2 * CONFIG.watch_silence_ms_max // CONFIG.tick_ms)
    assert has_leader_contact(follower.manager, GROUP)
    assert not has_current_replica(follower.manager, GROUP)
    follower.watch(1, b"k")
    assert follower.ended[1, 1].code == wire.TOO_STALE
    follower.free_bytes = leader.free_bytes
    cluster.tick(2 * CONFIG.watch_silence_ms_max // CONFIG.tick_ms)
    assert has_current_replica(follower.manager, GROUP)


# --- Cost ---


def test_up_to_date_watch_reads_no_rows() -> None:
    machine = alone()
    machine.watch(1, b"k")
    write(machine, put(b"k"))
    write(machine, put(b"k"), put(b"k"))
    assert len(machine.received(1)) == 3
    assert machine.counting_engine.event_rows_read == 0


def test_resumed_watches_share_history_reads() -> None:
    """10,000 watches start from 1,000 different past revisions. Watches that reach the same
    revision must read the remaining history together.
    """
    config = dataclasses.replace(CONFIG, entry_commands_max=10)
    machine = alone(config)
    for _ in range(100):
        write(machine, *[put(b"k")] * 10)
    created = tuple(
        WatchCreate(watch=number, group=GROUP, key=b"%d" % number, from_revision=2 + number % 1000)
        for number in range(1, 10_001)
    )
    machine.turn(WatchesRequested(1, created))
    turns = machine.finish()
    assert machine.progress_notifications == [(1, 1001)]
    assert machine.counting_engine.event_rows_read < 2000, (
        "separate reads would need half a million rows"
    )
    assert turns < 10


@pytest.mark.slow
def test_event_delivery_per_turn_is_bounded() -> None:
    machine = alone()
    created = [
        WatchCreate(watch=number, group=GROUP, key=b"a", range_end=b"\x00")
        for number in range(1, 2001)
    ]
    machine.turn(WatchesRequested(1, tuple(created)))
    machine.propose(*[put(b"k", b"v" * 1000)] * 100)
    turns = [machine.sync()]
    while turns[-1].again:
        turns.append(machine.turn())
    most = max(
        sum(len(events) for one in turn.watched for _, events in one.events) for turn in turns
    )
    share = WATCH_EVENTS_PER_COMMAND * CONFIG.apply_commands_max * EFFORT_BYTES
    assert 0 < most < share + 2 * 2000 * 1100, "at most one extra event per half"
    assert {len(events) for events in machine.events_by_watch.values()} == {100}


def test_groups_share_watch_delivery_fairly() -> None:
    machine = WatchedMachine(11, dataclasses.replace(CONFIG, apply_commands_max=1))
    machine.turn(Bootstrapped(bootstrap_record([11], machine.config, partitions=2)))
    machine.settle()
    machine.tick(CONFIG.election_ticks_max + 1)
    keys = {1: b"plain", 2: b"greeting"}
    for group, key in keys.items():
        machine.turn(Proposed(7, group, tuple(range(50)), encoded(*[put(key)] * 50)))
    machine.settle()
    machine.finish()
    created = [
        WatchCreate(watch=group, group=group, key=key, from_revision=2)
        for group, key in keys.items()
    ]
    machine.turn(WatchesRequested(1, tuple(created)))
    for _ in range(9):
        machine.turn()
    assert len(machine.received(1)) == len(machine.received(2)) > 0
    assert machine.finish() > 9


def test_events_are_not_collected_without_watches() -> None:
    machine = alone()
    kv = machine.replica.machine
    assert isinstance(kv, KvMachine)
    versions = kv._versions
    assert versions.recent is None
    machine.watch(1, b"k")
    assert versions.recent == []
    machine.turn(Disconnected(1))
    assert versions.recent is None


def test_events_are_not_collected_after_last_watch_fails_as_compacted() -> None:
    machine = alone()
    write(machine, put(b"a"), put(b"a"), compact(3))
    machine.watch(1, b"a", since=2)
    assert machine.ended[1, 1].code == wire.COMPACTED
    write(machine, put(b"a"))
    versions = machine.replica.machine._versions
    assert (versions.recent, versions.replaced) == (None, {})


def test_commit_turn_answers_client_and_notifies_watched_follower() -> None:
    cluster = trio()
    leader, follower, _ = cluster.machines
    created = WatchCreate(watch=1, group=GROUP, key=b"k", from_revision=1)
    follower.turn(WatchesRequested(CLIENT, (created,)))
    cluster.tick(2 * follower.config.heartbeat_ticks)
    (request,) = leader.propose(put(b"k"))
    leader.sync()
    cluster.deliver()
    follower.sync()
    (accepted,) = [e for _, e in follower.sent if isinstance(e.message, AppendResponse)]
    leader.sent = []
    leader.turn(Received(follower.identity, (accepted,)))
    assert leader.answers[request].HasField("put"), "the notice must not delay the response"
    assert [e.target_replica for _, e in leader.sent if isinstance(e.message, Committed)] == [2]
