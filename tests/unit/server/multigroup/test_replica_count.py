"""Changing the number of replicas of a running cluster."""

import pytest

from kvorum._cluster.status import _group
from kvorum._core.results import MEMBERSHIP
from kvorum_proto import command_pb2 as wire
from kvorum_server.node.status import group_status
from kvorum_server.placement.roster import Roster
from kvorum_server.types import CATALOG_GROUP
from tests.unit.server.multigroup.partitioned_cluster import (
    PartitionedCluster,
    catalog_of,
    running,
)


def set_replicas(replicas: int) -> wire.Submission:
    return wire.Submission(set_replicas=wire.SetReplicas(replicas=replicas))


def is_settled(cluster: PartitionedCluster) -> bool:
    if cluster.leader(CATALOG_GROUP) is None:
        return False
    return MEMBERSHIP.decode(wire.Result(members=cluster.catalog())).settled


def voters(roster: Roster, group: int) -> list[int]:
    return [seat.identity for seat in roster.placements[group].seats if seat.voter]


@pytest.mark.parametrize("partitions", [1, 4])
def test_partitions_reach_the_requested_number(partitions: int) -> None:
    cluster = running(partitions)
    for replicas in (4, 1, 3):
        cluster.submit(set_replicas(replicas))
        assert not is_settled(cluster)
        cluster.until(lambda: is_settled(cluster) and bool(cluster.loads()))
        assert {len(held) for held in cluster.holders().values()} == {replicas}
        assert len(set(cluster.loads().values())) == 1, "the replicas are spread evenly"
        stored = partitions * replicas + len(cluster.machines)
        cluster.until(lambda n=stored: sum(len(m.manager.replicas) for m in cluster.machines) == n)


def test_unreachable_member_prevents_lowering_and_delays_raising() -> None:
    cluster = running(4)
    leader = cluster.leader(CATALOG_GROUP)
    absent = next(one for one in cluster.machines if one is not leader)
    cluster.lose(absent)
    with pytest.raises(AssertionError, match="is unreachable; start it"):
        cluster.submit(set_replicas(1))
    cluster.submit(set_replicas(4))
    cluster.until(lambda: "must be reachable" in leader.manager.replicas[0].waiting_for)
    cluster.find(absent)
    cluster.until(lambda: sum(cluster.loads().values()) == 16)


@pytest.mark.parametrize("replicas", [0, 6, 8])
def test_impossible_number_is_rejected(replicas: int) -> None:
    catalog = catalog_of("aaaaa", replicas=3)
    assert catalog.do(set_replicas(replicas)).error.code == wire.INVALID_REQUEST
    assert catalog.machine.replicas == 3


def test_lowering_keeps_one_replica_per_zone() -> None:
    catalog = catalog_of("aabbc", replicas=5)
    catalog.do(set_replicas(3))
    assert voters(catalog.machine.roster, 1) == [1, 3, 5]


def test_lowering_keeps_the_replicas_that_already_vote() -> None:
    catalog = catalog_of("aaabc", replicas=3)
    report = wire.GroupReport(group=1, voters=[1, 2, 3])
    catalog.do(wire.Submission(report_group=wire.ReportGroup(report=report)))
    catalog.do(set_replicas(5))
    catalog.do(set_replicas(3))
    assert voters(catalog.machine.roster, 1) == [1, 2, 3]


@pytest.mark.parametrize(("name", "remaining"), [("n2", [1, 3, 5]), ("n4", [1, 2, 3])])
def test_replica_of_a_removed_member_moves_to_an_unused_one(name, remaining) -> None:
    catalog = catalog_of("abcab", replicas=3)
    catalog.do(wire.Submission(remove_member=wire.RemoveMember(name=name)))
    assert voters(catalog.machine.roster, 1) == remaining


def test_requested_number_limits_removals_and_survives_a_recovery() -> None:
    catalog = catalog_of("aaaaa", replicas=3, partitions=2)
    catalog.do(set_replicas(5))
    removal = wire.Submission(remove_member=wire.RemoveMember(name="n5"))
    assert "needs 5 replicas" in catalog.do(removal).error.message
    recovery = wire.RecoverCluster(survivor=catalog.machine.members()[0], groups=[0, 1, 2])
    catalog.do(wire.Submission(recover_cluster=recovery))
    assert catalog.machine.replicas == 5


def test_catalog_has_seven_voters_for_seven_replicas() -> None:
    new, raised = catalog_of("a" * 8, replicas=7), catalog_of("a" * 8, replicas=3)

    def sizes() -> list[int]:
        return [len(voters(one.machine.roster, CATALOG_GROUP)) for one in (new, raised)]

    assert sizes() == [7, 5]
    raised.do(set_replicas(7))
    assert sizes() == [7, 7]


def test_leader_does_not_report_a_voter_with_a_full_disk_as_spare() -> None:
    cluster = running(1)
    leader = cluster.leader(1).manager

    def spare() -> int | None:
        return _group(group_status(leader.replicas[1], "", 0.0, leader.fitness)).spare_voters

    assert spare() == 1
    cluster.named(min(cluster.holders()[1] - {leader.identity})).free_bytes = 0
    cluster.until(lambda: spare() == 0)
