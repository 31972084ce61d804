"""Late ticks, stalled nodes and ticks skipped while idle."""

from kvorum_proto.command_pb2 import NOT_LEADER
from kvorum_server.consensus.ready import Role
from kvorum_server.events import Received, Ticked
from kvorum_server.node.tick_clock import TickClock
from kvorum_server.types import HeartbeatRequest
from tests.unit.server.multigroup.manager_setup import (
    CONFIG,
    PLENTY_BYTES,
    Machine,
    Trio,
    get,
    trio,
)

TICK = 0.025
STALL = 0.25


def tick_clock(now: float = 0.0) -> TickClock:
    return TickClock(tick_seconds=TICK, stall_seconds=STALL, now=now)


def run_clock(ticks: TickClock, until: float, stalls: dict[float, float]) -> list[float]:
    """Return the times of counted ticks; `stalls` maps the start of each stall to its end."""
    counted = []
    now = ticks.next_at
    while now < until:
        for begin, end in stalls.items():
            if begin <= now < end:
                now = end
        if ticks.tick(now):
            counted.append(now)
        now = max(now, ticks.next_at)
    return counted


def test_ticks_follow_interval() -> None:
    counted = run_clock(tick_clock(), 1.0, {})
    assert len(counted) == 40
    assert counted[3] == 3 * TICK


def test_slightly_late_tick_is_caught_up_once() -> None:
    ticks = tick_clock()
    assert ticks.tick(0.0)
    assert ticks.tick(0.2)
    assert ticks.next_at == 0.2
    assert ticks.tick(0.2)
    assert ticks.next_at == 0.2 + TICK


def test_first_tick_after_stall_waits_full_interval() -> None:
    counted = run_clock(tick_clock(), 3.0, {1.0: 2.5})
    after = [now for now in counted if now > 1.0]
    assert after[0] >= 2.5 + TICK
    assert after[1] - after[0] >= TICK * 0.99
    assert len(counted) <= 40 + 20, "lost time must not be caught up"


def test_always_late_node_still_counts_ticks() -> None:
    ticks = tick_clock()
    counted = sum(ticks.tick(number * 1.0) for number in range(1, 21))
    assert counted >= 10


def test_worst_lag_is_kept_temporarily() -> None:
    ticks = tick_clock()
    for now in (0.0, 1.0):
        ticks.tick(now)
    assert ticks.worst_lag_seconds == 1.0 - TICK
    run_clock(ticks, 20.0, {})
    assert ticks.worst_lag_seconds < TICK


def stall(machine: Machine, seconds: float) -> TickClock:
    """Stall the node for `seconds`; its next tick detects the stall."""
    ticks = tick_clock(machine.now / 1000)
    assert ticks.tick(machine.now / 1000)
    machine.now += int(seconds * 1000)
    assert not ticks.tick(machine.now / 1000), "the tick that detects the stall does not count"
    return ticks


def term_of(cluster: Trio) -> int:
    return max(machine.replica.consensus.term for machine in cluster.machines)


def test_stalled_follower_receives_heartbeat_before_campaigning() -> None:
    cluster = trio()
    leader, follower, other = cluster.machines
    term = term_of(cluster)
    for _ in range(CONFIG.election_ticks_min - 2):  # just before the election timeout
        follower.turn(Ticked(PLENTY_BYTES))
    stall(follower, 5.0)
    for machine in (leader, other):
        machine.now = follower.now
    leader.tick(CONFIG.heartbeat_ticks)
    waiting = [e for target, e in leader.sent if target == follower.identity]
    assert any(isinstance(e.message, HeartbeatRequest) for e in waiting)
    follower.turn(Received(leader.identity, tuple(waiting)), Ticked(PLENTY_BYTES))
    cluster.tick(CONFIG.election_ticks_max)
    assert follower.replica.consensus.role is Role.FOLLOWER
    assert leader.is_leader()
    assert term_of(cluster) == term


def test_stalled_deposed_leader_rejects_read_and_steps_down() -> None:
    cluster = trio()
    old, new, _ = cluster.machines
    cluster.cut_off = {old.identity}
    cluster.elect(new)
    stall(old, 3.0)
    cluster.cut_off = set()
    (read,) = old.ask(get(b"k"))
    assert read not in old.answers, "the old leader must confirm its leadership first"
    cluster.settle()
    assert old.error(read).code == NOT_LEADER
    assert not old.is_leader()


def test_idle_ticks_are_counted_on_demand() -> None:
    ticks = tick_clock()
    assert ticks.tick(0.0)
    ticks.skip(3)
    assert ticks.wakes_at == 4 * TICK
    assert ticks.take_skipped(0.02) == 0
    assert ticks.take_skipped(2.4 * TICK) == 2
    assert ticks.take_skipped(2.4 * TICK) == 0, "each tick counts once"
    assert ticks.wakes_at == 4 * TICK
    assert ticks.take_skipped(4 * TICK) == 1
    assert ticks.tick(4 * TICK)
    assert ticks.next_at == ticks.wakes_at == 5 * TICK


def test_idle_ticks_during_stall_do_not_count() -> None:
    ticks = tick_clock()
    assert ticks.tick(0.0)
    ticks.skip(3)
    now = ticks.wakes_at + 1.01 * STALL
    assert ticks.take_skipped(now) == 0
    assert not ticks.tick(now)
    assert ticks.wakes_at == now + TICK
