"""Tests of the conditions under which a node skips ticks."""

from dataclasses import replace

import pytest

from kvorum_server.consensus.ready import Role
from kvorum_server.events import Received, Ticked
from kvorum_server.multigroup.membership import IDLE_REPORT_TICKS, REPORT_TICKS
from kvorum_server.multigroup.tick_skipper import is_idle
from kvorum_server.types import CATALOG_GROUP, Envelope, HeartbeatRequest
from tests.unit.server.multigroup.manager_setup import CONFIG, PLENTY_BYTES, put, trio


def test_idle_node_sleeps_until_heartbeat_is_due() -> None:
    cluster = trio()
    cluster.tick(2 * REPORT_TICKS)
    for machine in cluster.machines:
        while machine.manager.skippable_ticks == 0:
            cluster.tick()
        every = CONFIG.heartbeat_ticks
        assert machine.manager.skippable_ticks <= (
            every - 1 if machine.manager.leads else 2 * every + 1
        )
    cluster.tick(3 * CONFIG.election_ticks_max)
    leader = cluster.machines[0]
    while leader.manager.skippable_ticks != 2 * every - 1:
        cluster.tick()  # an idle group skips every other heartbeat
    leader.propose(put(b"k"))
    cluster.settle()
    cluster.tick(3)
    assert leader.manager.skippable_ticks < every


def test_node_with_pending_work_does_not_sleep() -> None:
    cluster = trio()
    leader, follower, _ = cluster.machines
    cluster.tick(2 * REPORT_TICKS)
    while not leader.manager.skippable_ticks:
        cluster.tick()
    leader.propose(put(b"k"))
    assert leader.manager.skippable_ticks == 0, "a write is in flight"
    cluster.settle()
    assert leader.manager.skippable_ticks == 0, "followers do not know the commit index yet"
    cluster.tick(CONFIG.heartbeat_ticks)
    cluster.cut_off = {follower.identity}
    while (
        follower.manager.skippable_ticks
        or follower.replica.consensus.elapsed < CONFIG.heartbeat_ticks
    ):
        follower.tick()
    remaining = follower.replica.consensus.timeout - follower.replica.consensus.elapsed
    assert remaining <= CONFIG.heartbeat_ticks or follower.manager.skippable_ticks == 0


@pytest.mark.parametrize("later", range(0, IDLE_REPORT_TICKS, 10))
def test_heartbeats_of_one_group_do_not_delay_election_of_another(later: int) -> None:
    cluster = trio()
    leader, follower, _ = cluster.machines
    cluster.tick(2 * IDLE_REPORT_TICKS + later)
    while not follower.manager.skippable_ticks:
        cluster.tick()
    catalog, silent = follower.manager.replicas[CATALOG_GROUP], follower.replica.consensus
    heartbeat = HeartbeatRequest(catalog.consensus.term, 0)
    envelope = Envelope(CATALOG_GROUP, leader.replica.replica, catalog.replica, heartbeat)
    left = silent.timeout - silent.elapsed
    while silent.role is Role.FOLLOWER:
        left -= 1
        if follower.manager.skippable_ticks:
            follower.manager.skip_ticks(1)
        else:
            follower.tick()
        follower.turn(Received(leader.identity, (envelope,)))
    assert left == 0


def test_idle_follower_keeps_its_links_with_a_short_election_timeout() -> None:
    config = replace(CONFIG, heartbeat_ticks=1, election_ticks_min=9, election_ticks_max=12)
    cluster = trio(config)
    leader, follower, _ = cluster.machines
    cluster.tick(2 * IDLE_REPORT_TICKS)
    for _ in range(3 * IDLE_REPORT_TICKS):
        for machine in cluster.machines:
            if machine.manager.skippable_ticks:
                machine.now += config.tick_ms
                machine.manager.skip_ticks(1)
            else:
                machine.tick()
        cluster.settle()
        assert follower.identity in leader.manager.fitness.own.links


def test_idle_ticks_advance_election_timer() -> None:
    cluster = trio()
    follower = cluster.machines[1]
    cluster.tick(2 * REPORT_TICKS)
    before = follower.replica.consensus.elapsed
    follower.manager.skip_ticks(3)
    follower.turn(Ticked(PLENTY_BYTES))
    assert follower.replica.consensus.elapsed == before + 4


def test_follower_is_idle_only_until_its_election_timeout() -> None:
    cluster = trio()
    cluster.tick(2 * REPORT_TICKS)
    follower = cluster.machines[1].replica
    remaining = follower.consensus.timeout - follower.consensus.elapsed
    assert is_idle(follower, remaining - 1)
    assert not is_idle(follower, remaining)
