"""Leadership avoids a replica that has stored the log but has not applied it."""

from dataclasses import replace

import pytest

from kvorum_server.consensus.core import BEHIND_MS
from kvorum_server.events import PeerDisconnected, Stopping, Ticked, TransferRequested
from tests.unit.server.multigroup.manager_setup import CONFIG, GROUP, Machine, Trio, put

SLOW = replace(CONFIG, apply_commands_max=1, preferred_leader_wait_ms=100)
MISSED_ENTRIES = 150
KEY = b"a"
"""A key of ``GROUP``, also with two partitions."""


class SlowMachine(Machine):
    is_slow = False
    """Whether the node gets no extra turns, so that it applies only one entry for each event."""
    is_overloaded = False
    """Whether the engine has too many unflushed rows, so that a follower applies nothing."""

    def turn(self, *events):
        if self.is_overloaded and events and isinstance(events[0], Ticked):
            events = [replace(events[0], engine_is_behind=True)]
        effects = super().turn(*events)
        effects.again &= not self.is_slow
        return effects


def write_later(cluster, leader):
    """Write an entry that makes each replica behind until it has applied the earlier ones."""
    cluster.tick(BEHIND_MS // SLOW.tick_ms + 1)
    leader.propose(put(KEY))
    cluster.settle()


def miss_entries(cluster, leader, absent):
    """Let `absent` miss many entries. Return when it has stored them, but applied only a few."""
    cluster.cut_off = {absent.identity}
    for _ in range(MISSED_ENTRIES):
        leader.propose(put(KEY))
        cluster.settle()
    write_later(cluster, leader)
    cluster.cut_off = set()
    absent.now, absent.is_slow = leader.now, True
    cluster.tick(3 * SLOW.heartbeat_ticks)
    assert absent.replica.consensus.last == leader.replica.consensus.last
    assert absent.replica.consensus.is_behind


def overload(cluster, leader, followers):
    """Make `followers` stop applying, and wait until `leader` knows that they are behind."""
    for follower in followers:
        follower.is_overloaded = True
    cluster.tick()
    leader.propose(put(b"first"))
    write_later(cluster, leader)
    cluster.tick(SLOW.heartbeat_ticks + 1)
    assert all(follower.replica.consensus.is_behind for follower in followers)


def with_one_behind(position=2):
    """Return the cluster, its leader, its current follower and the follower at `position`."""
    cluster = Trio(SLOW, make=SlowMachine)
    leader, behind = cluster.machines[0], cluster.machines[position]
    cluster.elect(leader)
    miss_entries(cluster, leader, behind)
    return cluster, leader, cluster.machines[3 - position], behind


def has_led(machine):
    return any(
        change.group == GROUP and change.details.get("role") == "leader"
        for change in machine.transitions
    )


def catch_up(cluster, machine):
    for _ in range(MISSED_ENTRIES):
        if not machine.replica.consensus.is_behind:
            return
        assert not machine.is_leader()
        cluster.tick()
    raise AssertionError("the replica did not catch up")


@pytest.mark.parametrize("position", [1, 2])
@pytest.mark.parametrize("cause", ["shutdown", "request", "full disk"])
def test_handover_skips_the_follower_that_is_behind(cause, position):
    cluster, leader, current, behind = with_one_behind(position)
    if cause == "full disk":
        leader.free_bytes = 0
    else:
        leader.turn(Stopping() if cause == "shutdown" else TransferRequested(GROUP, None))
    cluster.tick(4)
    assert current.is_leader()
    assert not has_led(behind)


def test_requested_transfer_starts_only_after_the_target_has_caught_up():
    cluster, leader, _, behind = with_one_behind()
    leader.turn(TransferRequested(GROUP, behind.identity))
    assert leader.replica.consensus.transferee is None
    catch_up(cluster, behind)
    cluster.tick(2 * SLOW.heartbeat_ticks)
    leader.turn(TransferRequested(GROUP, behind.identity))
    cluster.tick(2)
    assert behind.is_leader()


def test_preferred_leader_takes_over_only_after_it_has_caught_up():
    cluster = Trio(SLOW, make=SlowMachine, partitions=2)
    cluster.tick(4 * SLOW.election_ticks_max)
    (preferred,) = [machine for machine in cluster.machines if machine.is_leader()]
    others = [machine for machine in cluster.machines if machine is not preferred]
    preferred.turn(TransferRequested(GROUP, others[0].identity))
    cluster.settle()
    miss_entries(cluster, others[0], preferred)
    preferred.transitions.clear()
    catch_up(cluster, preferred)
    assert not has_led(preferred)
    cluster.tick(2 * SLOW.election_ticks_max)
    assert preferred.is_leader()


@pytest.mark.parametrize("position", [1, 2])
def test_election_after_a_timeout_is_won_by_the_current_follower(position):
    cluster, leader, current, behind = with_one_behind(position)
    cluster.cut_off = {leader.identity}
    cluster.tick(SLOW.election_ticks_max + 1)
    assert current.is_leader()
    assert not has_led(behind)


def test_leader_that_is_behind_passes_on_its_log_and_hands_over():
    cluster, leader, current, behind = with_one_behind()
    cluster.cut_off = {current.identity}
    leader.propose(put(b"last"))
    cluster.settle()
    cluster.cut_off = {leader.identity}
    for machine in (current, behind):
        machine.turn(PeerDisconnected(leader.identity))
    cluster.tick(3 * SLOW.heartbeat_ticks)
    assert has_led(behind)
    assert behind.replica.consensus.is_behind
    assert current.is_leader()
    assert current.value(b"last") == b"v"


def test_followers_that_are_all_behind_still_elect_a_leader():
    cluster = Trio(SLOW, make=SlowMachine)
    leader, *followers = cluster.machines
    cluster.elect(leader)
    overload(cluster, leader, followers)
    leader.turn(Stopping())
    cluster.settle()
    cluster.cut_off = {leader.identity}
    cluster.tick(SLOW.election_ticks_max)
    assert sum(map(has_led, followers)) == 1


@pytest.mark.parametrize(
    ("behind", "down", "is_paced"), [(2, 0, True), (1, 0, False), (1, 1, False)]
)
def test_leader_slows_down_only_if_all_its_successors_are_behind(behind, down, is_paced):
    cluster = Trio(CONFIG, make=SlowMachine)
    leader, *followers = cluster.machines
    cluster.elect(leader)
    cluster.cut_off = {follower.identity for follower in followers[2 - down :]}
    overload(cluster, leader, followers[:behind])
    ids = leader.propose(*[put(KEY)] * 1000)
    cluster.settle()
    cluster.tick(2)
    answered = sum(request in leader.answers for request in ids)
    assert answered == (3 * 64 if is_paced else 1000)
    for follower in followers:
        follower.is_overloaded = False
    cluster.tick(2 * CONFIG.heartbeat_ticks + 1)
    assert leader.answers[ids[-1]].HasField("put")
