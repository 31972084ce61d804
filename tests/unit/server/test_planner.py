"""Tests for the planner, which moves Raft groups to the nodes that consistent hashing selects.

It must move only a few groups at a time, and must make progress despite failures.
"""

from collections import Counter

import pytest

from kvorum_proto.command_pb2 import PlaceGroup
from kvorum_server.state_machine import CatalogRejection
from kvorum_server.types import CATALOG_GROUP
from tests.unit.server.placement.planner_setup import PARTITIONS, REPLICAS, PlannedCluster


def test_a_new_cluster_has_nothing_to_move() -> None:
    assert PlannedCluster().plan() == []


def test_a_node_that_joins_gets_its_share_and_nothing_else_moves() -> None:
    cluster = PlannedCluster()
    cluster.join(55)
    assert cluster.loads()[55] == 0
    moved = cluster.settle()
    assert cluster.loads()[55] == moved == PARTITIONS * REPLICAS // 5
    leaders = Counter(cluster.roster.preferred_leader(group) for group in cluster.voters if group)
    assert set(leaders.values()) <= {2, 3}


def test_a_draining_member_is_emptied_stays_and_is_filled_again() -> None:
    cluster = PlannedCluster()
    cluster.drain("n4")
    cluster.drain("n4")
    assert cluster.settle() == 9
    assert cluster.loads()[44] == 0
    assert 44 in cluster.roster.members
    cluster.drain("n4", undo=True)
    cluster.settle()
    assert cluster.loads()[44] == 9


def test_member_is_drained_before_removal() -> None:
    cluster = PlannedCluster()
    cluster.roster.remove("n4", cluster.next())
    assert cluster.loads()[44] == 9
    assert any(seat.identity == 44 for p in cluster.roster.placements.values() for seat in p.seats)
    cluster.settle()
    cluster.follow(CATALOG_GROUP)
    assert cluster.loads() == {11: 12, 22: 12, 33: 12}
    assert 44 in cluster.roster.removed


def test_drain_with_too_few_remaining_nodes_moves_nothing() -> None:
    cluster = PlannedCluster()
    cluster.away = cluster.lost = {44}
    with pytest.raises(
        CatalogRejection, match="3 replicas, but only 2 nodes could hold them without n3"
    ):
        PlannedCluster(3).drain("n3")
    cluster.drain("n3")
    assert cluster.settle() == 0


def test_absent_node_keeps_replicas_until_lost_and_regains_them() -> None:
    cluster = PlannedCluster(5)
    before = cluster.loads()
    cluster.away = {55}
    assert cluster.plan() == []
    cluster.lost = {55}
    assert cluster.settle() == before[55]
    assert cluster.loads()[55] == 0
    cluster.lost = set()
    assert cluster.plan() == [], (
        "a new leader restarts the timer and assigns nothing to an absent node"
    )
    cluster.away = set()
    cluster.settle()
    assert cluster.loads()[55] == before[55]


def test_replica_stays_while_no_target_is_available() -> None:
    cluster = PlannedCluster()
    cluster.away = {33}
    cluster.drain("n4")
    cluster.settle()
    assert cluster.loads()[44] > 0, "absent node 33 cannot receive new replicas"
    cluster.away = set()
    cluster.settle()
    assert cluster.loads()[44] == 0


def test_target_that_dies_during_move_is_replaced() -> None:
    cluster = PlannedCluster(5)
    cluster.drain("n5")
    first = cluster.plan()[0]
    cluster.roster.place(first, cluster.next())
    (newcomer,) = {seat.identity for seat in first.seats} - cluster.voters[first.group]
    cluster.away = {newcomer}
    assert first.group not in {change.group for change in cluster.plan()}, "it may come back"
    cluster.lost = {newcomer}
    (second,) = [change for change in cluster.plan() if change.group == first.group]
    assert {newcomer, 55}.isdisjoint(seat.identity for seat in second.seats)
    cluster.settle()
    assert cluster.loads()[newcomer] == cluster.loads()[55] == 0


def test_group_without_quorum_does_not_block_other_moves() -> None:
    cluster = PlannedCluster(6)
    held = {group for group, voters in cluster.voters.items() if group and {11, 22} <= voters}
    assert 0 < len(held) < PARTITIONS
    cluster.away = cluster.lost = {11, 22}
    cluster.settle()
    for group, voters in cluster.voters.items():
        assert group == CATALOG_GROUP or bool(voters & {11, 22}) == (group in held)


def test_learner_gets_non_voting_seat_in_every_group() -> None:
    cluster = PlannedCluster()
    cluster.join(55, learner=True)
    cluster.settle()
    for placement in cluster.roster.placements.values():
        assert [seat.voter for seat in placement.seats if seat.identity == 55] == [False]
    cluster.roster.promote("n5", cluster.next())
    cluster.settle()
    assert cluster.loads()[55] == PARTITIONS * REPLICAS // 5


def test_stale_or_invalid_placement_is_rejected() -> None:
    cluster = PlannedCluster()
    cluster.join(55)
    change = cluster.plan()[0]
    cluster.roster.place(change, cluster.next())
    with pytest.raises(CatalogRejection, match="has changed since this move was planned"):
        cluster.roster.place(change, cluster.next())
    wrong = {
        "there is no partition 0": PlaceGroup(),
        "must be a voter": PlaceGroup(group=1),
        "on a different member": PlaceGroup(group=1, seats=[{"identity": 99}]),
    }
    for reason, command in wrong.items():
        if command.group:
            command.version = cluster.roster.placements[command.group].version
        with pytest.raises(CatalogRejection, match=reason):
            cluster.roster.place(command, cluster.next())
