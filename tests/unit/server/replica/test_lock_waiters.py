"""The queries that wait for a lock in the leader."""

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import Query, Submission
from kvorum_server.events import Abandoned
from kvorum_server.replica.awaited_lock import NOTICE_MS
from kvorum_server.replica.waiters import CONNECTION_WAITERS_MAX
from tests.simulator.world.engine import SimulatedEngine
from tests.unit.server.multigroup.manager_setup import CLIENT, CONFIG, GROUP, alone, put, trio

LOCK = b"\x00lock\x00{l}\x00"
READ, WRITE = LOCK + b"read/", LOCK + b"write/"


def key(token, prefix=LOCK):
    return prefix + b"%016x" % token


def waiting(contender, behind=(LOCK,), capacity=1, wait_ms=30_000):
    fields = {"contender": contender, "behind": behind, "capacity": capacity, "wait_ms": wait_ms}
    return Query(await_turn=fields)


def with_keys(*keys):
    node = alone()
    node.propose(*map(put, keys))
    node.settle()
    return node


def delete(node, *keys):
    node.propose(*(Submission(delete={"key": one}) for one in keys))
    node.settle()


def admitted(node, ids):
    return [one in node.answers and node.answers[one].await_turn.has_turn for one in ids]


def test_semaphore_admits_as_many_waiters_as_holders_have_left():
    keys = [key(token) for token in range(1, 7)]
    node = with_keys(*keys)
    ids = node.ask(*(waiting(one, capacity=3) for one in reversed(keys[3:])))
    assert admitted(node, ids) == [False, False, False]
    delete(node, keys[0], keys[2])
    assert admitted(node, ids) == [False, True, True]
    delete(node, keys[4])
    assert admitted(node, ids) == [True, True, True]


def test_writer_waits_for_readers_and_holds_back_later_ones():
    keys = [key(1, READ), key(2, WRITE), key(3, READ), key(4, READ), key(5, WRITE)]
    node = with_keys(*keys)
    ids = node.ask(*(waiting(one, (WRITE,) if READ in one else (READ, WRITE)) for one in keys[1:]))
    assert admitted(node, ids) == [False, False, False, False]
    delete(node, keys[0])
    assert admitted(node, ids) == [True, False, False, False]
    delete(node, keys[1])
    assert admitted(node, ids) == [True, True, True, False]


@pytest.mark.parametrize("wait_ms", [0, 30_000])
def test_query_after_the_release_is_answered_immediately(wait_ms):
    node = with_keys(key(2))
    assert admitted(node, node.ask(waiting(key(2), wait_ms=wait_ms))) == [True]


def test_waiter_learns_that_its_key_is_gone():
    node = with_keys(key(1), key(2), key(3))
    _, last, unknown = node.ask(waiting(key(2)), waiting(key(3)), waiting(key(4)))
    delete(node, key(3))
    assert [node.answers[one].await_turn.is_gone for one in (last, unknown)] == [True, True]


def test_wait_ends_with_an_empty_result_at_its_limit_or_withdrawal():
    node = with_keys(key(1), key(2), key(3))
    ids = node.ask(waiting(key(2), wait_ms=NOTICE_MS), waiting(key(3)))
    node.tick(NOTICE_MS // CONFIG.tick_ms)
    node.turn(Abandoned(CLIENT, GROUP, frozenset(ids[1:])))
    assert [node.answers[one] for one in ids] == [wire.Result(await_turn={})] * 2


@pytest.mark.parametrize("waiters", [10, 300])
def test_release_reads_the_same_rows_for_any_number_of_waiters(waiters, monkeypatch):
    keys = [key(token) for token in range(1, waiters + 2)]
    node = with_keys(*keys)
    ids = node.ask(*map(waiting, keys[1:]))
    rows, scan = [], SimulatedEngine.scan

    def recorded_scan(engine, start, end, **options):
        for row in scan(engine, start, end, **options):
            rows.append(row)
            yield row

    monkeypatch.setattr(SimulatedEngine, "scan", recorded_scan)
    delete(node, keys[0])
    assert admitted(node, ids) == [True] + [False] * (waiters - 1)
    assert len([key for key, _ in rows if b"{l}" in key]) == 1


def test_first_waiter_is_admitted_although_its_connection_has_too_many():
    node = with_keys(key(1), key(2))
    *_, rejected = node.ask(*[waiting(key(2))] * (CONNECTION_WAITERS_MAX + 1))
    assert node.error(rejected).code == wire.BUSY
    assert admitted(node, node.ask(waiting(key(1)))) == [True]


def test_deposed_leader_redirects_its_waiters():
    cluster = trio()
    leader, follower, _ = cluster.machines
    leader.propose(put(key(1)), put(key(2)))
    cluster.settle()
    assert follower.error(*follower.ask(waiting(key(2)))).code == wire.NOT_LEADER
    (request,) = leader.ask(waiting(key(2)))
    leader.tick(3 * CONFIG.election_ticks_max)  # no message is delivered
    assert leader.error(request).code == wire.NOT_LEADER


@pytest.mark.parametrize("wait_ms", [0, 1000])
@pytest.mark.parametrize(
    "fields",
    [
        {"contender": b"key"},
        {"contender": LOCK + b"x"},
        {"behind": ()},
        {"behind": (LOCK,) * 3},
        {"behind": (b"\x00lock\x00{other}\x00",)},
        {"behind": (b"",)},
        {"capacity": 0},
        {"capacity": 1025},
    ],
)
def test_invalid_query_is_rejected(fields, wait_ms):
    node = with_keys(key(1))
    (request,) = node.ask(waiting(**{"contender": key(1), "wait_ms": wait_ms} | fields))
    node.settle()
    assert node.error(request).code == wire.INVALID_REQUEST
