"""Ticks that come late: what counts, and what a follower that stood still does first."""

import pytest

from kvorum_proto.command_pb2 import NOT_LEADER
from kvorum_server.consensus.ready import Role
from kvorum_server.events import Received, Ticked
from kvorum_server.multigroup.membership import QUIET_REPORT_TICKS, REPORT_TICKS
from kvorum_server.node.tick_clock import TickClock
from kvorum_server.types import CATALOG_GROUP, Envelope, HeartbeatRequest
from tests.unit.server.multigroup.manager_setup import CONFIG, PLENTY, Machine, Trio, get, put, trio

TICK = 0.025
STALL = 0.25


def tick_clock(now: float = 0.0) -> TickClock:
    return TickClock(tick_seconds=TICK, stall_seconds=STALL, now=now)


def live(ticks: TickClock, until: float, stops: dict[float, float]) -> list[float]:
    """Times of the ticks that count; the process stops at some times, until others."""
    counted = []
    now = ticks.next_at
    while now < until:
        for begin, end in stops.items():
            if begin <= now < end:
                now = end
        if ticks.tick(now):
            counted.append(now)
        now = max(now, ticks.next_at)
    return counted


def test_ticks_come_at_their_pace() -> None:
    counted = live(tick_clock(), 1.0, {})
    assert len(counted) == 40
    assert counted[3] == 3 * TICK


def test_a_tick_that_is_a_little_late_is_made_up_for_once() -> None:
    ticks = tick_clock()
    assert ticks.tick(0.0)
    assert ticks.tick(0.2)
    assert ticks.next_at == 0.2
    assert ticks.tick(0.2)
    assert ticks.next_at == 0.2 + TICK


def test_a_node_that_stood_still_lives_a_full_tick_before_one_counts() -> None:
    counted = live(tick_clock(), 3.0, {1.0: 2.5})
    after = [now for now in counted if now > 1.0]
    assert after[0] >= 2.5 + TICK
    assert after[1] - after[0] >= TICK * 0.99
    assert len(counted) <= 40 + 20, "nothing of the time that was lost is made up for"


def test_a_node_that_is_always_late_still_lives() -> None:
    ticks = tick_clock()
    counted = sum(ticks.tick(number * 1.0) for number in range(1, 21))
    assert counted >= 10


def test_the_worst_lag_is_remembered_for_a_while() -> None:
    ticks = tick_clock()
    for now in (0.0, 1.0):
        ticks.tick(now)
    assert ticks.worst_lag_seconds == 1.0 - TICK
    live(ticks, 20.0, {})
    assert ticks.worst_lag_seconds < TICK


def stall(machine: Machine, seconds: float) -> TickClock:
    """The node stands still, and its shell notices with the first tick that comes."""
    ticks = tick_clock(machine.now / 1000)
    assert ticks.tick(machine.now / 1000)
    machine.now += int(seconds * 1000)
    assert not ticks.tick(machine.now / 1000), "the tick that finds the stall does not count"
    return ticks


def term_of(cluster: Trio) -> int:
    return max(machine.replica.consensus.term for machine in cluster.machines)


def test_a_follower_that_stood_still_hears_its_leader_before_it_campaigns() -> None:
    cluster = trio()
    leader, follower, other = cluster.machines
    term = term_of(cluster)
    for _ in range(CONFIG.election_ticks_min - 2):  # nearly patient enough already
        follower.turn(Ticked(PLENTY))
    stall(follower, 5.0)
    for machine in (leader, other):
        machine.now = follower.now
    leader.tick(CONFIG.heartbeat_ticks)
    waiting = [e for target, e in leader.sent if target == follower.identity]
    assert any(isinstance(e.message, HeartbeatRequest) for e in waiting)
    follower.turn(Received(leader.identity, tuple(waiting)), Ticked(PLENTY))
    cluster.tick(CONFIG.election_ticks_max)
    assert follower.replica.consensus.role is Role.FOLLOWER
    assert leader.is_leader()
    assert term_of(cluster) == term


def test_a_leader_that_stood_still_serves_no_read_and_steps_down_when_it_hears_of_another() -> None:
    cluster = trio()
    old, new, _ = cluster.machines
    cluster.cut_off = {old.identity}
    cluster.elect(new)
    stall(old, 3.0)
    cluster.cut_off = set()
    (read,) = old.ask(get(b"k"))
    assert read not in old.answers, "it believes to lead, and asks before it answers"
    cluster.settle()
    assert old.error(read).code == NOT_LEADER
    assert not old.is_leader()


def test_ticks_at_rest_are_counted_when_somebody_asks() -> None:
    ticks = tick_clock()
    assert ticks.tick(0.0)
    ticks.rest(3)
    assert ticks.wakes_at == 4 * TICK
    assert ticks.rested(0.02) == 0
    assert ticks.rested(2.4 * TICK) == 2
    assert ticks.rested(2.4 * TICK) == 0, "each counts once"
    assert ticks.wakes_at == 4 * TICK
    assert ticks.rested(4 * TICK) == 1
    assert ticks.tick(4 * TICK)
    assert ticks.next_at == ticks.wakes_at == 5 * TICK


def test_no_tick_counts_of_a_rest_in_which_the_node_stood_still() -> None:
    ticks = tick_clock()
    assert ticks.tick(0.0)
    ticks.rest(3)
    now = ticks.wakes_at + 1.01 * STALL
    assert ticks.rested(now) == 0
    assert not ticks.tick(now)
    assert ticks.wakes_at == now + TICK


def test_a_node_rests_until_its_leaders_send_heartbeats_or_it_should_have_heard_one() -> None:
    cluster = trio()
    cluster.tick(2 * REPORT_TICKS)
    for machine in cluster.machines:
        while machine.manager.rest_ticks == 0:
            cluster.tick()
        every = CONFIG.heartbeat_ticks
        assert machine.manager.rest_ticks <= (every - 1 if machine.manager.leads else 2 * every + 1)
    cluster.tick(3 * CONFIG.election_ticks_max)
    leader = cluster.machines[0]
    while leader.manager.rest_ticks != 2 * every - 1:
        cluster.tick()  # nothing is new: every other heartbeat is left out
    leader.propose(put(b"k"))
    cluster.settle()
    cluster.tick(3)
    assert leader.manager.rest_ticks < every


def test_nobody_rests_who_has_something_to_do() -> None:
    cluster = trio()
    leader, follower, _ = cluster.machines
    cluster.tick(2 * REPORT_TICKS)
    while not leader.manager.rest_ticks:
        cluster.tick()
    leader.propose(put(b"k"))
    assert leader.manager.rest_ticks == 0, "a write is under way"
    cluster.settle()
    assert leader.manager.rest_ticks == 0, "followers do not know yet what is committed"
    cluster.tick(CONFIG.heartbeat_ticks)
    cluster.cut_off = {follower.identity}
    while (
        follower.manager.rest_ticks or follower.replica.consensus.elapsed < CONFIG.heartbeat_ticks
    ):
        follower.tick()
    remaining = follower.replica.consensus.timeout - follower.replica.consensus.elapsed
    assert remaining <= CONFIG.heartbeat_ticks or follower.manager.rest_ticks == 0


@pytest.mark.parametrize("later", range(0, QUIET_REPORT_TICKS, 10))
def test_the_heartbeats_of_one_group_do_not_put_off_the_election_of_another(later: int) -> None:
    cluster = trio()
    leader, follower, _ = cluster.machines
    cluster.tick(2 * QUIET_REPORT_TICKS + later)
    while not follower.manager.rest_ticks:
        cluster.tick()
    catalog, silent = follower.manager.replicas[CATALOG_GROUP], follower.replica.consensus
    heartbeat = HeartbeatRequest(catalog.consensus.term, 0)
    envelope = Envelope(CATALOG_GROUP, leader.replica.replica, catalog.replica, heartbeat)
    left = silent.timeout - silent.elapsed
    while silent.role is Role.FOLLOWER:
        left -= 1
        if follower.manager.rest_ticks:
            follower.manager.rest(1)
        else:
            follower.tick()
        follower.turn(Received(leader.identity, (envelope,)))
    assert left == 0


def test_ticks_at_rest_bring_an_election_nearer() -> None:
    cluster = trio()
    follower = cluster.machines[1]
    cluster.tick(2 * REPORT_TICKS)
    before = follower.replica.consensus.elapsed
    follower.manager.rest(3)
    follower.turn(Ticked(PLENTY))
    assert follower.replica.consensus.elapsed == before + 4
