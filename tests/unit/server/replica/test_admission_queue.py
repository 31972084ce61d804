"""A leader admits commands by their work, so that a bulk load delays only its own client."""

import math
from dataclasses import replace

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.wire.tokens import partition_of
from kvorum_server.events import (
    Abandoned,
    Bootstrapped,
    Disconnected,
    Proposed,
    Received,
    Ticked,
    TransferRequested,
)
from kvorum_server.replica.admission.work_limit import APPLY_WAIT_SECONDS, ENTRIES_MAX, WorkLimit
from kvorum_server.replica.requests import OVERDUE_MS
from kvorum_server.state_machine import commands_in
from kvorum_server.types import EntryKind, Envelope, HeartbeatResponse
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    CONFIG,
    GROUP,
    Machine,
    alone,
    bootstrap_record,
    encoded,
    put,
    trio,
)

ENTRY = 100
SMALL = replace(CONFIG, entry_commands_max=ENTRY)
OTHER_CLIENT = CLIENT + 1


def txn(number, puts=19):
    """Return a txn with the weight `puts` + 1."""
    operations = [wire.Operation(put=wire.Put(key=b"%d/%d" % (number, key))) for key in range(puts)]
    return wire.Submission(txn=wire.Txn(success=operations))


def unapplied(replica):
    """Return the commands in the log that are not applied."""
    log = replica.consensus.log
    entries = log.entries(replica.applied[0] + 1, log.last_index)
    payloads = [entry.payload for entry in entries if entry.kind is EntryKind.COMMANDS]
    return [command for payload in payloads for command in commands_in(payload)]


@pytest.mark.parametrize("per_batch", [1, 7, 70])
def test_bulk_load_enters_the_log_in_parts_and_in_order(per_batch):
    machine = alone(SMALL)
    ids = []
    for first in range(0, 70, per_batch):
        ids += machine.propose(*map(txn, range(first, first + per_batch)))
    machine.turn()
    assert len(unapplied(machine.replica)) <= ENTRY // 20
    assert machine.replica.admission.pending_commands == 70
    machine.settle()
    revisions = [machine.answers[request].txn.revision for request in ids]
    assert revisions == list(range(revisions[0], revisions[0] + 70))


def test_renewal_does_not_wait_for_the_bulk_load_of_its_own_connection():
    machine = alone(SMALL)
    (grant,) = machine.propose(wire.Submission(lease_grant=wire.LeaseGrant(ttl_ms=10_000)))
    machine.settle()
    keep_alive = wire.LeaseKeepAlive(leases=[machine.answers[grant].lease_grant.lease])
    bulk = machine.propose(*map(txn, range(70)))
    (renewal,) = machine.propose(wire.Submission(lease_keep_alive=keep_alive), urgent=True)
    machine.settle()
    assert machine.answers[renewal].lease_keep_alive.ttl_ms == [10_000]
    order = list(machine.answers)
    assert order.index(renewal) < order.index(bulk[5])


def test_put_of_another_connection_overtakes_a_bulk_load():
    machine = alone(SMALL)
    bulk = machine.propose(*map(txn, range(70)))
    (single,) = machine.propose(put(b"k"), connection=OTHER_CLIENT)
    machine.settle()
    assert machine.answers[single].put.revision < machine.answers[bulk[15]].txn.revision


def test_invalid_commands_of_a_waiting_batch_get_their_own_errors():
    machine = alone(SMALL)
    machine.propose(*map(txn, range(10)))
    oversized = txn(0, puts=SMALL.transaction_operations_max + 1)
    ids = machine.propose(*map(txn, range(10)), oversized, put(b""), *map(txn, range(10)))
    malformed = machine.request(2)
    machine.turn(Proposed(CLIENT, GROUP, malformed, b"\xff"))
    miscounted = machine.request(2)
    machine.turn(Proposed(CLIENT, GROUP, miscounted, encoded(put(b"k"))))
    machine.settle()
    failed = [request for request in ids if machine.answers[request].HasField("error")]
    assert failed == list(ids[10:12])
    assert {machine.error(request).code for request in malformed + miscounted} == {wire.MALFORMED}


def test_waiting_commands_count_toward_pending_commands_max():
    machine = alone(replace(SMALL, pending_commands_max=70))
    machine.propose(*map(txn, range(70)))
    (request,) = machine.propose(put(b"k"))
    assert machine.error(request).code == wire.BUSY


def test_waiting_commands_of_a_closed_connection_are_dropped():
    machine = alone(SMALL)
    machine.propose(*map(txn, range(70)))
    machine.turn(Disconnected(CLIENT))
    machine.settle()
    assert machine.value(b"4/0") == b""
    assert machine.value(b"5/0") is None
    assert machine.replica.admission.pending_commands == 0


@pytest.mark.parametrize("per_batch", [1, 7, 70])
def test_withdrawn_commands_are_not_applied_and_the_others_keep_their_order(per_batch):
    machine = alone(SMALL)
    ids = []
    for first in range(0, 70, per_batch):
        ids += machine.propose(*map(txn, range(first, first + per_batch)))
    in_log, waiting = ids[0], [ids[6], *ids[14:21], ids[30], ids[69]]
    machine.turn(Abandoned(CLIENT, GROUP, frozenset([in_log, *waiting])))
    assert {machine.error(request).code for request in waiting} == {wire.BUSY}
    machine.settle()
    revisions = [machine.answers[request].txn.revision for request in ids if request not in waiting]
    assert revisions == list(range(2, 62))
    missing = [ids[number] for number in range(70) if machine.value(b"%d/0" % number) is None]
    assert missing == waiting
    assert machine.replica.admission.pending_commands == 0


def test_commands_that_expire_while_they_wait_are_rejected_and_the_others_are_applied():
    machine = alone(SMALL)
    ids = machine.request(70)
    arrival = machine.turns + 1  # the moment of a turn is its number
    deadlines = [math.inf] * 70
    deadlines[0] = deadlines[30] = deadlines[69] = arrival + 0.5
    deadlines[1] = arrival
    commands = encoded(*map(txn, range(70)))
    machine.turn(Proposed(CLIENT, GROUP, ids, commands, deadlines=deadlines))
    machine.settle()
    missing = [number for number in range(70) if machine.value(b"%d/0" % number) is None]
    assert missing == [1, 30, 69]
    assert [machine.error(ids[number]).code for number in missing] == [wire.BUSY] * 3
    assert machine.replica.admission.pending_commands == 0


def test_expired_retry_leaves_the_first_result_for_a_later_retry():
    machine = alone(SMALL)
    (opening,) = machine.propose(wire.Submission(session_open=wire.SessionOpen()))
    machine.settle()
    session = machine.answers[opening].session_open.session
    increment = wire.Submission(increment={"key": b"n", "by": 1}, session=session, sequence=1)
    first, expired, retry = ids = machine.request(3)
    commands = encoded(increment, increment, increment)
    machine.turn(Proposed(CLIENT, GROUP, ids, commands, deadlines=[math.inf, 0.0, math.inf]))
    machine.settle()
    assert machine.error(expired).code == wire.BUSY
    assert [machine.answers[request].increment.value for request in (first, retry)] == [1, 1]


def test_withdrawal_affects_only_its_own_connection():
    machine = alone(SMALL)
    ids = machine.propose(*map(txn, range(70)))
    machine.turn(Abandoned(OTHER_CLIENT, GROUP, frozenset(ids)))
    machine.settle()
    assert all(machine.answers[request].HasField("txn") for request in ids)


def test_partly_withdrawn_malformed_batch_gets_one_reply_for_each_id():
    machine = alone(SMALL)
    machine.propose(*map(txn, range(10)))
    malformed = machine.request(2)
    machine.turn(Proposed(CLIENT, GROUP, malformed, b"\xff"))
    machine.turn(Abandoned(CLIENT, GROUP, frozenset(malformed[:1])))
    machine.settle()
    assert [machine.error(request).code for request in malformed] == [wire.MALFORMED] * 2


def test_withdrawn_retry_leaves_the_first_result_and_the_session_usable():
    machine = alone(SMALL)
    (opening,) = machine.propose(wire.Submission(session_open=wire.SessionOpen()))
    machine.settle()
    session = machine.answers[opening].session_open.session

    def increment(sequence):
        return wire.Submission(increment={"key": b"n", "by": 1}, session=session, sequence=sequence)

    machine.propose(increment(1))
    machine.settle()
    machine.propose(*map(txn, range(70)))
    *withdrawn, retry, third = machine.propose(*map(increment, (1, 2, 1, 3)))
    machine.turn(Abandoned(CLIENT, GROUP, frozenset(withdrawn)))
    machine.settle()
    assert [machine.answers[request].increment.value for request in (retry, third)] == [1, 2]


def test_waiting_commands_are_redirected_when_the_leadership_is_lost():
    leader, follower, _ = trio(SMALL).machines
    ids = leader.propose(*map(txn, range(70)))
    later = HeartbeatResponse(leader.replica.consensus.term + 1)
    envelope = Envelope(GROUP, follower.replica.replica, leader.replica.replica, later)
    leader.turn(Received(follower.identity, (envelope,)))
    codes = [leader.error(request).code for request in ids]
    assert codes == [wire.UNCERTAIN] * 5 + [wire.NOT_LEADER] * 65


def test_waiting_commands_do_not_delay_a_transfer():
    cluster = trio(SMALL)
    leader, follower, _ = cluster.machines
    ids = leader.propose(*map(txn, range(70)))
    leader.turn(TransferRequested(GROUP, follower.identity))
    cluster.settle()
    assert follower.is_leader()
    assert all(leader.answers[request].HasField("txn") for request in ids[:5])
    assert {leader.error(request).code for request in ids[5:]} <= {wire.BUSY, wire.NOT_LEADER}


def settled_limit(seconds_per_key, commit_seconds):
    """Return the limit after a saturated leader has appended and applied it many times."""
    limit = WorkLimit(1000)
    for _ in range(50):
        limit.measure(limit.work, appended_at=0.0, committed_at=commit_seconds, is_saturated=True)
        limit.adjust(commit_seconds + limit.work * seconds_per_key)
    return limit.work


@pytest.mark.parametrize("commit_seconds", [0.001, 0.1, 1.0])
@pytest.mark.parametrize("seconds_per_key", [40e-6, 500e-6])
def test_limit_settles_at_the_target_wait_whatever_a_commit_takes(seconds_per_key, commit_seconds):
    wait = settled_limit(seconds_per_key, commit_seconds) * seconds_per_key
    assert wait == pytest.approx(APPLY_WAIT_SECONDS, rel=0.02)


def test_limit_stays_in_its_range():
    assert settled_limit(0.0, 0.001) == 1000 * ENTRIES_MAX
    assert settled_limit(1.0, 0.001) == 250


def test_limit_returns_to_one_entry_after_a_pause():
    limit = WorkLimit(1000)
    limit.measure(8000, appended_at=0.0, committed_at=0.001, is_saturated=False)
    limit.adjust(60.0)
    assert limit.work == 1000


def test_busy_groups_of_a_node_share_the_initial_limit():
    machine = Machine(11, SMALL)
    machine.turn(Bootstrapped(bootstrap_record([machine.identity], SMALL, partitions=8)))
    machine.tick(SMALL.election_ticks_max + 1)
    keys = [b"%d" % number for number in range(8 * ENTRY)]
    for group in range(1, 9):
        puts = [put(key) for key in keys if 1 + partition_of(key, 8) == group]
        machine.turn(Proposed(CLIENT, group, machine.request(len(puts)), encoded(*puts)))
    replicas = machine.manager.replicas.values()
    assert sum(len(unapplied(replica)) for replica in replicas) < 3 * ENTRY
    machine.settle()
    assert sum(answer.HasField("put") for answer in machine.answers.values()) == len(keys)


def test_range_deletes_count_as_small_ranges():
    machine = alone()
    delete = wire.Submission(delete_range=wire.DeleteRange(key=b"a", range_end=b"b"))
    machine.propose(*[delete] * 100)
    assert len(unapplied(machine.replica)) == 9


def test_limit_for_cheap_commands_grows_quickly_despite_slow_commits():
    limit = WorkLimit(1000)
    for _ in range(3):
        limit.measure(limit.work, appended_at=0.0, committed_at=0.2, is_saturated=True)
        limit.adjust(0.201)
    assert limit.work == 64_000


def test_renewal_behind_overdue_entries_is_confirmed_before_they_are_applied():
    machine = alone(replace(CONFIG, apply_commands_max=1))
    (grant,) = machine.propose(wire.Submission(lease_grant=wire.LeaseGrant(ttl_ms=10_000)))
    machine.settle()
    keep_alive = wire.LeaseKeepAlive(leases=[machine.answers[grant].lease_grant.lease])
    delete = wire.Submission(delete_range=wire.DeleteRange(key=b"a", range_end=b"b"))
    deletes = machine.propose(*[delete] * 8)
    (renewal,) = machine.propose(wire.Submission(lease_keep_alive=keep_alive), urgent=True)
    machine.turn(Ticked(machine.free_bytes))
    machine.sync()
    for milliseconds in (OVERDUE_MS, 1):
        assert renewal not in machine.answers
        machine.now += milliseconds
        machine.turn()
    assert machine.answers[renewal].lease_keep_alive.ttl_ms == [10_000]
    assert deletes[-1] not in machine.answers
