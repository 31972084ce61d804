"""The roster: adding, replacing and removing members."""

from collections.abc import Callable

import pytest

from kvorum_proto.command_pb2 import AddMember, GroupReport, JoinMember, ReplaceMember
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember
from kvorum_server.placement.roster import VOTERS_MAX, Roster
from kvorum_server.state_machine import CatalogRejection

IDENTITIES = {"n1": 11, "n2": 22, "n3": 33}


def initial_roster(count: int = 3) -> Roster:
    members = [
        InitialMember(identity=11 * number, name=f"n{number}", address=f"n{number}:7400")
        for number in range(1, count + 1)
    ]
    return Roster.from_bootstrap(Bootstrap(members=members, partitions=1, replicas=count))


class Scenario:
    """A roster and the index of its next change."""

    def __init__(self, count: int = 3) -> None:
        self.roster = initial_roster(count)
        self.version = 100

    def next(self) -> int:
        self.roster.check_invariants()
        self.version += 1
        return self.version

    def add(self, name: str, *, learner: bool = False, address: str = "") -> None:
        address = address or f"{name}:7400"
        self.roster.add(AddMember(name=name, address=address, learner=learner))

    def replace(self, name: str, new_name: str) -> None:
        command = ReplaceMember(name=name, new_name=new_name, address=f"{new_name}:7400")
        self.roster.replace(command)

    def join(self, name: str, identity: int) -> None:
        command = JoinMember(
            identity=identity, name=name, address="?", supported_level=FEATURE_LEVEL
        )
        self.roster.join(command, self.next())

    def remove(self, name: str) -> None:
        self.roster.remove(name, self.next())

    def seats(self, group: int = 1) -> dict[int, bool]:
        return {seat.identity: seat.voter for seat in self.roster.placements[group].seats}

    def follow(self, group: int) -> None:
        """Notify the roster that `group` now runs on the nodes that were planned for it."""
        placement = self.roster.placements[group]
        known = self.roster.reports.get(group)
        report = GroupReport(
            group=group,
            index=1 if known is None else known.index + 1,
            version=placement.version,
            voters=[seat.identity for seat in placement.seats if seat.voter],
            learners=[seat.identity for seat in placement.seats if not seat.voter],
        )
        self.roster.report(report, self.next())


def test_a_node_is_expected_then_a_member_with_a_seat_in_every_group() -> None:
    scenario = Scenario()
    scenario.add("n4")
    scenario.join("n4", 44)
    assert not scenario.roster.expected
    assert scenario.roster.members[44].address == "n4:7400", "the address comes from the operator"
    assert scenario.seats(0) == scenario.seats(1) == {11: True, 22: True, 33: True, 44: True}
    assert scenario.roster.placements[1].version == scenario.version


def test_joining_twice_changes_nothing() -> None:
    scenario = Scenario()
    scenario.add("n4")
    scenario.join("n4", 44)
    version = scenario.roster.placements[1].version
    scenario.join("n4", 44)
    assert scenario.roster.placements[1].version == version


def test_catalog_has_five_voters_and_fills_vacancy() -> None:
    scenario = Scenario(5)
    scenario.add("n6")
    scenario.join("n6", 66)
    assert not scenario.seats(0)[66]
    assert scenario.seats(1)[66]
    scenario.remove("n2")
    scenario.follow(1)
    assert scenario.seats(0) == {11: True, 33: True, 44: True, 55: True, 66: True}


def test_a_member_leaves_the_groups_first_then_the_catalog_then_the_cluster() -> None:
    scenario = Scenario()
    scenario.remove("n3")
    assert scenario.seats(1) == {11: True, 22: True}
    assert 33 in scenario.seats(0), "a node stays in the catalog group while it has data"
    scenario.follow(0)
    assert 33 in scenario.seats(0)
    scenario.follow(1)
    assert 33 not in scenario.seats(0)
    assert 33 in scenario.roster.members
    scenario.follow(0)
    assert 33 not in scenario.roster.members
    assert scenario.roster.removed[33].name == "n3"


def test_stale_report_does_not_complete_removal() -> None:
    """A late report from before the change does not prove that the change was made."""
    scenario = Scenario()
    old = GroupReport(group=1, index=3, version=0, voters=[11, 22])
    scenario.remove("n3")
    scenario.roster.report(old, scenario.next())
    assert 33 in scenario.seats(0)


def test_removed_identity_cannot_rejoin() -> None:
    scenario = Scenario()
    scenario.remove("n3")
    for group in (1, 0):
        scenario.follow(group)
    scenario.add("n3")
    with pytest.raises(CatalogRejection, match="cannot rejoin with its old data"):
        scenario.join("n3", 33)
    scenario.join("n3", 44)
    assert scenario.roster.named("n3").identity == 44  # type: ignore[union-attr]


def test_replacement_inherits_seats() -> None:
    scenario = Scenario()
    scenario.replace("n2", "n4")
    scenario.join("n4", 44)
    assert scenario.seats(1) == {11: True, 33: True, 44: True}
    (seat,) = [seat for seat in scenario.roster.placements[1].seats if seat.identity == 44]
    assert seat.replaces == 22
    assert scenario.roster.members[22].leaving_since
    scenario.follow(1)
    scenario.follow(0)
    assert sorted(scenario.roster.members) == [11, 33, 44]


def test_a_lost_disk_is_replaced_under_the_same_name() -> None:
    scenario = Scenario()
    scenario.replace("n2", "n2")
    scenario.join("n2", 44)
    assert scenario.roster.named("n2").identity == 44  # type: ignore[union-attr]
    scenario.follow(1)
    scenario.follow(0)
    assert sorted(scenario.roster.members) == [11, 33, 44]


def test_learner_has_no_vote_until_promoted() -> None:
    scenario = Scenario()
    scenario.add("n4", learner=True)
    scenario.join("n4", 44)
    assert not scenario.seats(0)[44]
    assert not scenario.seats(1)[44]
    scenario.roster.promote("n4", scenario.next())
    assert scenario.seats(0)[44]
    assert scenario.seats(1)[44]


def test_invalid_changes_are_rejected_with_reason() -> None:
    scenario = Scenario()
    scenario.add("n4")
    rejections: dict[str, Callable[[], None]] = {
        "n1 is a member already, at n1:7400": lambda: scenario.add("n1"),
        "n1:7400 is already the address of n1": lambda: scenario.add("n5", address="n1:7400"),
        "n4:7400 is reserved for node n4": lambda: scenario.add("n5", address="n4:7400"),
        "no member is named 'n9'; the members are n1, n2, n3": lambda: scenario.remove("n9"),
        "no node named n9 is expected": lambda: scenario.join("n9", 99),
        "n4 to a voter: it has not joined yet": lambda: scenario.roster.promote(
            "n4", scenario.next()
        ),
        "n1 is a member already; choose": lambda: scenario.replace("n2", "n1"),
    }
    for reason, command in rejections.items():
        with pytest.raises(CatalogRejection, match=reason):
            command()
    scenario.roster.check_invariants()


def test_last_voter_cannot_be_removed() -> None:
    scenario = Scenario(1)
    with pytest.raises(CatalogRejection, match="n1 is the only voter of group"):
        scenario.remove("n1")


def test_voters_are_limited() -> None:
    scenario = Scenario()
    for number in range(4, VOTERS_MAX + 1):
        scenario.add(f"n{number}")
    with pytest.raises(
        CatalogRejection, match="at most 7 voters and already has 7; add the node as a learner"
    ):
        scenario.add("n8")
    scenario.add("n8", learner=True)


def test_promotion_counts_the_voters_that_have_not_joined_yet() -> None:
    scenario = Scenario(VOTERS_MAX - 1)
    scenario.add("learner", learner=True)
    scenario.join("learner", 100)
    scenario.add("expected")
    with pytest.raises(CatalogRejection, match="already has 7; remove a voter"):
        scenario.roster.promote("learner", scenario.next())
    scenario.remove("expected")
    scenario.replace("n1", "successor")  # adds no voter
    scenario.roster.promote("learner", scenario.next())
    assert sum(scenario.seats().values()) == VOTERS_MAX


def test_replacement_of_a_promoted_learner_counts_as_a_voter() -> None:
    scenario = Scenario(VOTERS_MAX - 1)
    scenario.add("learner", learner=True)
    scenario.join("learner", 100)
    scenario.replace("learner", "successor")
    scenario.roster.promote("learner", scenario.next())
    scenario.join("successor", 101)
    assert not scenario.roster.members[101].learner
    with pytest.raises(CatalogRejection, match="already has 7"):
        scenario.add("n8")


@pytest.mark.parametrize("count", [6, 7])
def test_second_replacement_of_a_member_votes_only_within_the_limit(count) -> None:
    scenario = Scenario(count)
    scenario.replace("n1", "first")
    scenario.replace("n1", "second")
    scenario.join("first", 100)
    scenario.join("second", 101)
    assert sum(scenario.seats().values()) == VOTERS_MAX
    assert scenario.roster.members[101].learner == (count == VOTERS_MAX)


@pytest.mark.parametrize("names", ["ab", "ba"])
def test_one_replacement_of_a_removed_member_gets_its_vote_regardless_of_order(names) -> None:
    scenario = Scenario(VOTERS_MAX)
    for name in names:
        scenario.replace("n1", name)
    scenario.roster.remove("n1", scenario.next())
    scenario.join("a", 100)
    scenario.join("b", 101)
    assert [identity for identity, votes in scenario.seats().items() if not votes] == [101]


def test_expected_node_can_be_removed() -> None:
    scenario = Scenario()
    scenario.add("n4")
    scenario.remove("n4")
    assert not scenario.roster.expected
    assert sorted(scenario.roster.members) == list(IDENTITIES.values())
