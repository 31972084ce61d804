"""Leadership after the connection to a follower has closed."""

import pytest

from kvorum_server.config.options import Config
from kvorum_server.events import PeerDisconnected
from tests.unit.server.multigroup.manager_setup import trio

CONFIG = Config(tick_ms=100, heartbeat_ticks=1, election_ticks_min=5, election_ticks_max=10)
TIMEOUT_TICKS = CONFIG.election_ticks_max


def settled_trio():
    cluster = trio(CONFIG)
    cluster.tick(10 * TIMEOUT_TICKS)
    assert [len(machine.manager.fitness.own.links) for machine in cluster.machines] == [2, 2, 2]
    return cluster


@pytest.mark.parametrize("slowdown", [1, 2])
def test_leader_stays_if_a_node_stops_while_the_other_follower_misses_ticks(slowdown):
    cluster = settled_trio()
    leader, follower, stopped = cluster.machines
    cluster.cut_off.add(stopped.identity)
    leader.turn(PeerDisconnected(stopped.identity))
    follower.turn(PeerDisconnected(stopped.identity))
    for tick in range(8 * TIMEOUT_TICKS):
        leader.tick()
        if tick % slowdown == 0:
            follower.tick()
        else:
            follower.now += CONFIG.tick_ms
        cluster.settle()
        assert leader.is_leader()


def test_leader_transfers_if_only_its_own_link_stays_broken():
    cluster = settled_trio()
    leader, follower, unreachable = cluster.machines
    break_link(cluster, leader, unreachable)
    cluster.tick(4 * TIMEOUT_TICKS)
    assert follower.is_leader()


def break_link(cluster, first, second):
    ends = {first.identity, second.identity}
    cluster.message_filter = lambda sent: [
        (sender, target, envelope)
        for sender, target, envelope in sent
        if {sender.identity, target} != ends
    ]
    first.turn(PeerDisconnected(second.identity))
    second.turn(PeerDisconnected(first.identity))
