"""Tests for balancing stale reads across replicas, with simulated nodes, network and clock."""

from collections import Counter

import pytest

from kvorum._core.balancing import fair_share
from kvorum._core.link import SILENCE_SECONDS
from kvorum._core.node_health import (
    EJECTION_RESET_SECONDS,
    EJECTION_SECONDS_MAX,
    EJECTION_SECONDS_MIN,
    NodeHealth,
)
from kvorum._core.retry_queue import RetryQueue
from kvorum._options import Balancing
from kvorum_proto import command_pb2 as wire
from tests.unit.client.dispatcher_setup import NODES, Request, Setup, error_result

FOUND = wire.Result(get=wire.GetResult())


def connected(balancing: Balancing) -> Setup:
    """Return a setup whose client has a stream to every node."""
    setup = Setup(balancing=balancing, holders=NODES)
    outcome = setup.get(stale=True)
    while not outcome.done() or setup.dialled:
        for request in setup.flush():
            setup.answer(request, FOUND)
        for address in setup.dialled:
            setup.open(address)
        setup.dialled.clear()
    assert len(setup.links) == len(NODES)
    return setup


def read(setup: Setup, count: int = 1) -> list[Request]:
    """Send `count` concurrent stale reads and return the pending requests."""
    for _ in range(count):
        setup.get(stale=True)
    return setup.flush()


def read_one_by_one(setup: Setup, count: int) -> Counter[str]:
    """Run `count` sequential reads and return how many each node served."""
    served: Counter[str] = Counter()
    for _ in range(count):
        for request in read(setup):
            setup.answer(request, FOUND)
            served[request.address] += 1
    return served


def requests_per_node(requests: list[Request]) -> Counter[str]:
    """Return the number of requests per node."""
    return Counter(request.address for request in requests)


def test_sticky_client_uses_one_node() -> None:
    setup = Setup(holders=NODES)
    setup.get(stale=True)
    (first,) = setup.connect()
    setup.answer(first, FOUND)
    assert read_one_by_one(setup, 9) == {first.address: 9}
    assert list(setup.links) == [first.address]


@pytest.mark.parametrize("balancing", ["round_robin", "least_loaded"])
def test_sequential_and_concurrent_reads_are_spread_evenly(balancing: Balancing) -> None:
    setup = connected(balancing)
    assert read_one_by_one(setup, 9) == dict.fromkeys(NODES, 3)
    together = read(setup, 300)
    assert requests_per_node(together) == dict.fromkeys(NODES, 100)
    for request in together:
        setup.answer(request, FOUND)
    assert setup.dispatcher.wake_at() is None


@pytest.mark.parametrize("balancing", ["round_robin", "least_loaded"])
@pytest.mark.parametrize("size", [2, 4, 5])
def test_uneven_batches_balance_out_over_time(balancing: Balancing, size: int) -> None:
    setup = connected(balancing)
    served: Counter[str] = Counter()
    for _ in range(3):
        together = read(setup, size)
        served += requests_per_node(together)
        for request in together:
            setup.answer(request, FOUND)
    assert served == dict.fromkeys(NODES, size)


def test_linearizable_reads_go_to_leader() -> None:
    setup = connected("round_robin")
    for _ in range(5):
        setup.get()
        (request,) = setup.flush()
        assert request.address == setup.leader
        setup.answer(request, FOUND)


@pytest.mark.parametrize(("balancing", "share"), [("least_loaded", 6), ("round_robin", 10)])
def test_least_loaded_sends_fewer_reads_to_busy_node(balancing: Balancing, share: int) -> None:
    setup = connected(balancing)
    for request in read(setup, 18):
        if request.address != "n1:1":
            setup.answer(request, FOUND)
    assert requests_per_node(read(setup, 30))["n1:1"] == share


def test_fair_share_equalizes_loads() -> None:
    assert fair_share(6, [2, 2, 10]) == 3
    assert fair_share(30, [0, 0, 6]) == 12
    assert fair_share(1, [5]) == 1


# --- Failures ---


def test_broken_node_is_ejected_probed_and_restored() -> None:
    setup = connected("round_robin")
    waiting = read(setup, 3)
    setup.break_link("n2:1")
    (again,) = setup.flush()
    assert again.address != "n2:1", "its pending read moves immediately"
    for request in (*waiting, again):
        if request.address != "n2:1":
            setup.answer(request, FOUND)
    assert read_one_by_one(setup, 10) == {"n1:1": 5, "n3:1": 5}
    assert setup.dialled == [], "no reconnect during the ejection"
    setup.now += EJECTION_SECONDS_MIN
    for request in read(setup):
        setup.answer(request, FOUND)
    assert setup.dialled == ["n2:1"]
    setup.open("n2:1")
    probe, duplicate = read(setup)
    assert (probe.address, duplicate.message) == ("n2:1", probe.message), "the probe is hedged"
    more = read(setup, 10)
    assert "n2:1" not in requests_per_node(more), "one probe at a time"
    for request in (probe, duplicate, *more):
        setup.answer(request, FOUND)
    assert read_one_by_one(setup, 9) == dict.fromkeys(NODES, 3)


def test_silent_node_delays_callers_only_once() -> None:
    setup = connected("round_robin")
    outcome = setup.get(stale=True)
    (request,) = setup.flush()
    (again,) = setup.pass_time(SILENCE_SECONDS + 0.1)
    assert again.address != request.address
    setup.answer(again, FOUND)
    assert outcome.done()
    assert request.address not in read_one_by_one(setup, 10)
    setup.now += EJECTION_SECONDS_MIN
    requests = read(setup)
    assert requests_per_node(requests)[request.address] == 1, "this read probes the ejected node"
    assert len(requests) == 2
    setup.answer(requests[1], FOUND)
    assert request.address not in read_one_by_one(setup, 10)
    setup.answer(requests[0], FOUND)
    assert read_one_by_one(setup, 9) == dict.fromkeys(NODES, 3), "the response restores the node"


@pytest.mark.parametrize("code", [wire.TOO_STALE, wire.UNAVAILABLE, wire.WRONG_GROUP])
def test_rejecting_replica_is_skipped_for_its_group(code: wire.ErrorCode) -> None:
    setup = connected("round_robin")
    outcome = setup.get(stale=True)
    (request,) = setup.flush()
    setup.answer(request, error_result(code))
    (again,) = setup.flush() or setup.pass_time(0.05)
    assert again.address != request.address
    setup.answer(again, FOUND)
    assert outcome.done()
    assert request.address not in read_one_by_one(setup, 10)
    other = setup.dispatcher.route(7, any_replica=True)
    assert not other.rejections, "it may serve other groups"


def test_reads_continue_when_all_nodes_are_ejected() -> None:
    setup = connected("least_loaded")
    for address in NODES:
        setup.break_link(address)
    outcome = setup.get(stale=True)
    setup.pass_time(0.1)
    setup.open(setup.dialled[0])
    (request,) = setup.flush()
    setup.answer(request, FOUND)
    assert outcome.done()


def test_ejection_time_doubles_and_eventually_resets() -> None:
    health, now, pauses = NodeHealth(), 100.0, []
    for _ in range(8):
        health.eject(now)
        begin = now
        while not health.may_be_probed(now):
            health.eject(now)
            now += 0.125
        pauses.append(now - begin)
        health.restore(now)
        assert health.is_good
    assert pauses[:3] == [EJECTION_SECONDS_MIN, 2 * EJECTION_SECONDS_MIN, 4 * EJECTION_SECONDS_MIN]
    assert pauses[-1] == EJECTION_SECONDS_MAX
    health.eject(now + EJECTION_RESET_SECONDS + 1)
    assert health.may_be_probed(now + EJECTION_RESET_SECONDS + 1 + EJECTION_SECONDS_MIN)


def test_retry_queue_yields_due_calls_and_skips_completed_ones() -> None:
    setup, retries = Setup(), RetryQueue(lambda: 0.5)
    assert retries.next_at() == float("inf")
    outcomes = [setup.get(str(number)) for number in range(3)]
    calls = list(setup.dispatcher.route(1).queries)
    for call, pause_ms in zip(calls, (300, 100, 200), strict=True):
        retries.add(call, wire.Error(code=wire.BUSY, retry_after_ms=pause_ms), 10.0)
    outcomes[2].set_result(None)
    assert retries.next_at() == pytest.approx(10.15)
    assert list(retries.due(10.2)) == [calls[1]]
    assert list(retries.due(11.0)) == [calls[0]]


def test_follower_read_that_is_rejected_goes_to_the_leader() -> None:
    setup = connected("round_robin")
    outcomes = [setup.get(follower=True) for _ in NODES]
    for request in setup.flush():
        is_leader = request.address == setup.leader
        setup.answer(request, FOUND if is_leader else error_result(wire.NOT_LEADER))
    retries = setup.flush()
    assert requests_per_node(retries) == {setup.leader: 2}
    for request in retries:
        setup.answer(request, error_result(wire.FUTURE_REVISION))
    assert all(outcome.done() for outcome in outcomes)


def test_follower_read_of_future_revision_fails_immediately() -> None:
    setup = connected("round_robin")
    outcome = setup.get(follower=True)
    (request,) = setup.flush()
    setup.answer(request, error_result(wire.FUTURE_REVISION))
    assert outcome.error is not None


def test_address_of_two_members_is_dialled_once() -> None:
    setup = Setup(balancing="round_robin", holders=(*NODES, *NODES))
    setup.get(stale=True)
    setup.flush()
    setup.open(setup.dialled[0])
    assert len(setup.dispatcher.directory.replicas(1)) == len(NODES)
    setup.flush()
    assert len(set(setup.dialled)) == len(setup.dialled)
