"""A leader sends a limited number of requests for the transactions that wait for another group."""

import sys

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_server.config.options import Config
from kvorum_server.kv.transactions.backlog import WINDOW
from kvorum_server.kv.transactions.transaction import LISTED_MAX
from tests.unit.server.kv.kv_harness import Harness
from tests.unit.server.kv.transaction_setup import decide, identity, puts

DOWN, UP = 2, 3
LATE = 1 << 40


def decided(name: str, participant: int) -> wire.Submission:
    return decide(name=name, commit=False, participants=(participant,))


def prepared(name: str, primary: int) -> wire.Submission:
    transaction = identity(name)
    transaction.primary = primary
    return wire.Submission(prepare=wire.Prepare(transaction=transaction, part=puts(**{name: ""})))


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("unfinished", [decided, prepared])
def test_backlog_for_one_group_is_finished_in_windows_and_delays_no_other(unfinished, restarts):
    group = Harness(Config())
    group.apply(*(unfinished(str(one), DOWN) for one in range(2 * WINDOW + 1)))
    group.apply(unfinished("last", UP))
    if restarts:
        group.restart()
    response = wire.Result(done={})
    if unfinished is prepared:
        response = wire.Result(recover=wire.RecoverResult(outcome=wire.ABORTED))
    for expected in [DOWN] * WINDOW + [UP], [DOWN] * WINDOW, [DOWN]:
        requests = list(group.machine.deferred_requests(LATE, ()))
        assert sorted(request.group for request in requests) == expected
        in_flight = {request.name for request in requests}
        assert not list(group.machine.deferred_requests(LATE, in_flight))
        group.apply(*(request.conclude(response) for request in requests))
    assert group.machine.usage()["transactions_max"] == 0


@pytest.mark.parametrize("unfinished", [decided, prepared])
def test_query_lists_only_the_oldest_transactions(unfinished):
    # The aborts for one group may use a quarter of the limit.
    group = Harness(Config(transactions_max=4 * (LISTED_MAX + 1)))
    group.apply(*(unfinished(str(one), DOWN) for one in range(LISTED_MAX + 1)))
    listed = group.read(wire.Query(transactions={})).transactions.transactions
    assert len(listed) == LISTED_MAX
    assert listed[0].transaction.number == identity("0").number
    assert len(group.machine.unfinished_transactions()) == LISTED_MAX + 1


def lines_executed(function, *arguments):
    events = []

    def trace(frame, event, argument):
        events.append(event)
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        function(*arguments)
    finally:
        sys.settrace(previous)
    return events.count("line")


@pytest.mark.interpreted
def test_cost_of_a_transaction_does_not_depend_on_the_backlog():
    def cost(backlog):
        group = Harness(Config())
        group.apply(*(prepared(str(one), DOWN) for one in range(backlog)))
        commands = [prepared("next", UP), decide(puts(key="value"), "last")]
        return lines_executed(group.machine.apply, group.entry(*commands), commands)

    assert cost(1000) < 1.1 * cost(10)


def abort_by_request(group, name, participant):
    group.do(decided(name, participant))


def abort_by_conflict(group, name, participant):
    stale = wire.TransactionPart(reads=[wire.KeyRead(key=b"absent", mod_revision=1)])
    group.apply(decide(stale, name, participants=(participant,)))


def abort_in_three_phases(group, name, participant):
    prepare = prepared(name, group.group)
    prepare.prepare.participants.extend([group.group, participant])
    group.apply(prepare, wire.Submission(drop=wire.Drop(transaction=identity(name))))


@pytest.mark.parametrize("unavailable", [1, 8])
@pytest.mark.parametrize("abort", [abort_by_request, abort_by_conflict, abort_in_three_phases])
def test_aborts_for_unavailable_groups_leave_capacity_for_the_others(abort, unavailable):
    group = Harness(Config(transactions_max=100))
    for one in range(120):
        abort(group, str(one), 10 + one % unavailable)
    group.restart()
    abort(group, "abort", UP)
    commit = group.do(decide(puts(key="value"), "commit", participants=(UP, 10)))
    assert commit.decide.outcome == wire.COMMITTED
    notified = {
        (request.group, request.command.finish.committed)
        for request in group.machine.deferred_requests(LATE, ())
    }
    assert notified >= {(UP, False), (UP, True), (10, True)}
    last = group.do(wire.Submission(recover=wire.Recover(transaction=identity("119"))))
    assert last.recover.outcome == wire.ABORTED
