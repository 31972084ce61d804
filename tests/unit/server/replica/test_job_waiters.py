"""The queries that wait for a job in the leader."""

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import Query, Submission, TransactionPart
from kvorum_proto.wire.queue_keys import LINE, STEM
from kvorum_server.events import Abandoned, Disconnected, Queried, Stopping
from kvorum_server.multigroup.tick_skipper import is_idle
from kvorum_server.replica.awaited_queue import OFFER_MS
from kvorum_server.replica.waiters import CONNECTION_WAITERS_MAX
from tests.simulator.world.engine import SimulatedEngine
from tests.unit.server.kv.queue_setup import PAUSE, QUEUE, RESUME, add, claim, key
from tests.unit.server.multigroup.manager_setup import CLIENT, CONFIG, GROUP, alone, put, trio

OFFER_TICKS = OFFER_MS // CONFIG.tick_ms


def waiting(wait_ms=30_000, queue=QUEUE):
    return Query(await_job={"queue": queue, "wait_ms": wait_ms})


def run(node, *commands):
    ids = node.propose(*commands)
    node.settle()
    assert [node.answers[one].error.message for one in ids] == [""] * len(ids)
    return node.answers[ids[-1]]


def offered(node, ids):
    return [one for one in ids if one in node.answers and node.answers[one].await_job.has_job]


def count(node):
    (request,) = node.ask(Query(await_job={"queue": QUEUE, "count_only": True}))
    return node.answers[request].await_job.waiters


def test_each_job_wakes_the_longest_waiter_and_the_next_if_it_stays_free():
    node = alone()
    ids = [*node.ask(*[waiting()] * 5)]
    run(node, add(b"a", b"b"))
    assert offered(node, ids) == ids[:2]
    run(node, claim(1))
    node.tick(OFFER_TICKS - 1)
    assert offered(node, ids) == ids[:2]
    node.tick()
    assert offered(node, ids) == ids[:3]
    run(node, claim(2))
    node.tick(3 * OFFER_TICKS)
    assert (offered(node, ids), count(node)) == (ids[:3], 2)


def test_ignored_offer_goes_to_another_connection():
    node = alone()
    frozen = node.ask(*[waiting()] * 100)
    node.turn(Queried(CLIENT + 1, GROUP, (9999,), (waiting(),)))
    run(node, add(b"a"))
    node.tick(OFFER_TICKS)
    assert offered(node, [*frozen, 9999]) == [frozen[0], 9999]


@pytest.mark.parametrize("cause", ["resume", "expiry", "successor"])
def test_job_that_becomes_free_wakes_a_waiter(cause):
    node = alone()
    first, _ = run(node, add(b"a", b"b", group=b"g")).add_jobs.jobs
    run(node, PAUSE if cause == "resume" else claim(1))
    ids = node.ask(waiting())
    node.tick(10)
    assert not offered(node, ids)
    if cause == "resume":
        run(node, RESUME)
    elif cause == "expiry":
        node.tick(5000 // CONFIG.tick_ms)
    else:
        run(node, Submission(delete={"key": key(b"payload/", first)}))
    assert offered(node, ids)


@pytest.mark.parametrize("is_backup", [False, True])
def test_end_of_a_lock_that_wrote_nothing_wakes_a_waiter(is_backup):
    node = alone()
    (job,) = run(node, add(b"a")).add_jobs.jobs
    part = {"everything": True} if is_backup else {"writes": [{"delete": {"key": key(LINE, job)}}]}
    transaction = {
        "number": bytes(16),
        "primary": GROUP + 1,
        "not_after": node.replica.log_time + 1000,
    }
    session = run(node, Submission(session_open={})).session_open.session
    prepare = {"transaction": transaction, "part": TransactionPart(**part)}
    run(node, Submission(session=session, sequence=1, acknowledged_below=1, prepare=prepare))
    ids = node.ask(waiting())
    assert not offered(node, ids)
    abort = Submission(finish={"transaction": transaction})
    node.replica.upkeep.submit(abort)  # clients cannot send this command
    node.tick()
    assert offered(node, ids)


def test_end_of_a_wait_reports_an_offered_job_and_is_not_latency():
    node = alone()
    first, second = node.ask(waiting(), waiting(100))
    (empty,) = node.ask(waiting(100, STEM + b"{other}\x00"))
    run(node, add(b"a"))
    turn = node.turns
    node.served.clear()
    node.tick(100 // CONFIG.tick_ms)
    assert offered(node, [first, second, empty]) == [first, second]
    assert node.answers[empty].HasField("await_job")
    assert min(served.arrived_at for served in node.served) > turn


def test_idle_waiters_are_reported_and_cause_no_reads_or_ticks(monkeypatch):
    node = alone()
    (reply,) = node.turn(Queried(CLIENT, GROUP, (101, 102), (waiting(), waiting()))).replies
    assert (reply.ids, reply.waiting) == ([], [101, 102])
    starts, scan = [], SimulatedEngine.scan

    def recorded_scan(engine, start, end, **options):
        starts.append(start)
        return scan(engine, start, end, **options)

    monkeypatch.setattr(SimulatedEngine, "scan", recorded_scan)
    run(node, put(b"k"), add(b"a", queue=STEM + b"{other}\x00"))
    node.tick(20)
    assert not [start for start in starts if b"{q}" in start]
    assert is_idle(node.replica, 1)
    run(node, add(b"a"))
    assert [start for start in starts if b"{q}" in start]


def test_cancelled_and_disconnected_waiters_get_no_offer():
    node = alone()
    node.ask(waiting(), connection=CLIENT + 1)
    cancelled, kept = node.ask(waiting(), waiting())
    node.turn(Disconnected(CLIENT + 1), Abandoned(CLIENT, GROUP, frozenset([cancelled])))
    assert node.answers[cancelled].HasField("await_job")
    assert count(node) == 1
    run(node, add(b"a"))
    assert offered(node, [cancelled, kept]) == [kept]


def test_leader_without_a_quorum_ends_its_waits():
    cluster = trio()
    leader, follower, _ = cluster.machines
    assert follower.error(*follower.ask(waiting())).code == wire.NOT_LEADER
    (short, long) = leader.ask(waiting(50), waiting())
    leader.tick(3 * CONFIG.election_ticks_max)  # no message is delivered
    assert leader.error(short).code == leader.error(long).code == wire.NOT_LEADER


def test_stopping_node_ends_its_waits():
    node = alone()
    (request,) = node.ask(waiting())
    node.turn(Stopping())
    node.tick()
    assert node.error(request).code in (wire.UNAVAILABLE, wire.NOT_LEADER)


def test_waiters_of_a_connection_are_limited():
    node = alone()
    *_, last = node.ask(*[waiting()] * (CONNECTION_WAITERS_MAX + 1))
    assert node.error(last).code == wire.BUSY
    node.ask(waiting(), connection=CLIENT + 1)
    assert count(node) == CONNECTION_WAITERS_MAX + 1


@pytest.mark.parametrize("wait_ms", [0, 1000])
@pytest.mark.parametrize("queue", [b"", b"q", QUEUE + b"x"])
def test_invalid_queue_is_rejected(queue, wait_ms):
    node = alone()
    (request,) = node.ask(waiting(wait_ms, queue))
    node.settle()
    assert node.error(request).code == wire.INVALID_REQUEST
