"""The zones of the voters of the catalog and of a single partition."""

import pytest

from kvorum_proto.command_pb2 import (
    AddMember,
    GroupReport,
    JoinMember,
    RaiseLevel,
    RemoveMember,
    ReplaceMember,
    ReportGroup,
    SetMember,
    Submission,
)
from kvorum_proto.levels import FEATURE_LEVEL, ZONES_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember
from tests.unit.server.placement.catalog_setup import Catalog


class Cluster:
    """A catalog whose member `nN` has the identity N, and the Nth letter of `zones` as its zone."""

    def __init__(self, zones, replicas=3, partitions=1, level=FEATURE_LEVEL):
        members = [
            InitialMember(identity=number, name=f"n{number}", address=f"n{number}:1", zone=zone)
            for number, zone in enumerate(zones, 1)
        ]
        self.catalog = Catalog(
            Bootstrap(members=members, partitions=partitions, replicas=replicas, level=level)
        )
        self.roster = self.catalog.machine.roster

    def do(self, **command):
        result = self.catalog.do(Submission(**command))
        assert not result.HasField("error"), result

    def details(self, number, zone):
        name = f"n{number}"
        node = {"identity": number, "name": name, "address": f"{name}:1", "zone": zone}
        return node | {"supported_level": FEATURE_LEVEL}

    def join(self, number, zone, replaces=""):
        name, address = f"n{number}", f"n{number}:1"
        if replaces:
            self.do(replace_member=ReplaceMember(name=replaces, new_name=name, address=address))
        else:
            self.do(add_member=AddMember(name=name, address=address))
        self.do(join_member=JoinMember(**self.details(number, zone)))

    def voters(self, group):
        return [seat.identity for seat in self.roster.placements[group].seats if seat.voter]

    def zones(self, group):
        return "".join(sorted(self.roster.members[voter].zone for voter in self.voters(group)))

    def settle(self):
        """Report that the groups follow their placements, as often as a removal needs."""
        for group in [*self.roster.placements] * 3:
            report = GroupReport(
                group=group,
                index=self.catalog.machine.status().applied_index + 1,
                version=self.roster.placements[group].version,
                voters=self.voters(group),
            )
            self.do(report_group=ReportGroup(report=report))


@pytest.mark.parametrize(
    ("zones", "replicas", "catalog", "partition"),
    [
        ("aabc", 3, "abc", "abc"),
        ("aaabbcc", 3, "aabbc", "abc"),
        ("aaabc", 5, "aaabc", "aaabc"),
        ("aaab", 3, "aaab", "aab"),
        ("aaaaaa", 3, "aaaaa", "aaa"),
    ],
)
def test_new_cluster_spreads_its_voters(zones, replicas, catalog, partition):
    cluster = Cluster(zones, replicas)
    assert (cluster.zones(0), cluster.zones(1)) == (catalog, partition)
    cluster.settle()
    assert {placement.version for placement in cluster.roster.placements.values()} == {0}


def test_cluster_of_the_previous_level_moves_a_replica_only_after_the_raise():
    cluster = Cluster("aabc", level=ZONES_LEVEL - 1)
    cluster.settle()
    assert (cluster.voters(0), cluster.voters(1)) == ([1, 2, 3, 4], [1, 2, 3])
    for number, zone in enumerate("aabc", 1):
        cluster.do(set_member=SetMember(**cluster.details(number, zone)))
    assert cluster.voters(1) == [1, 2, 3]
    cluster.do(raise_level=RaiseLevel(level=ZONES_LEVEL))
    assert cluster.voters(1) == [1, 3, 4]
    assert cluster.roster.placements[1].seats[-1].replaces == 2, "n2 votes until n4 has caught up"


def test_zones_that_are_reported_later_move_one_replica_at_a_time():
    cluster = Cluster("aaaaa")
    cluster.settle()
    for number, zone in ((4, "b"), (5, "c")):
        cluster.do(set_member=SetMember(**cluster.details(number, zone)))
    assert cluster.zones(1) == "aab"
    cluster.settle()
    assert cluster.zones(1) == "abc"


def test_removed_replica_moves_to_the_emptiest_zone():
    cluster = Cluster("abcad")
    cluster.do(remove_member=RemoveMember(name="n2"))
    assert cluster.zones(1) == "acd"


def test_catalog_promotes_new_members_once_it_survives_each_zone_with_them():
    cluster = Cluster("abc", partitions=2)
    cluster.join(4, "a")
    cluster.join(5, "a")
    assert cluster.zones(0) == "abc"
    cluster.join(6, "b", replaces="n2")
    cluster.settle()
    assert cluster.voters(0) == [1, 3, 6]
    cluster.join(7, "c")
    assert cluster.zones(0) == "aabcc"


def test_catalog_fills_a_vacancy_from_the_emptiest_zone():
    cluster = Cluster("abcabac", partitions=2)
    cluster.do(remove_member=RemoveMember(name="n3"))
    for placement in cluster.roster.partitions:
        seats = [{"identity": identity, "voter": True} for identity in (1, 2, 7)]
        cluster.do(
            place_group={"group": placement.group, "version": placement.version, "seats": seats}
        )
    cluster.settle()
    assert cluster.voters(0) == [1, 2, 4, 5, 7]
