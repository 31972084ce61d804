"""A leader sends a limited number of requests for the transactions that wait for another group."""

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_server.config import Config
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
    group = Harness(Config(transactions_max=LISTED_MAX + 1))
    group.apply(*(unfinished(str(one), DOWN) for one in range(LISTED_MAX + 1)))
    listed = group.read(wire.Query(transactions={})).transactions.transactions
    assert len(listed) == LISTED_MAX
    assert listed[0].transaction.number == identity("0").number
    assert len(group.machine.unfinished_transactions()) == LISTED_MAX + 1
