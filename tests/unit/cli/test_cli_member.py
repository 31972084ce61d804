"""Tests for ``kvorum member``: output, wait conditions and argument validation."""

import dataclasses
import re

import pytest

from kvorum import (
    ClusterStatus,
    ExpectedMember,
    GroupMembers,
    Member,
    Membership,
)
from kvorum._core.results import MEMBERSHIP
from kvorum_cli.commands.member import (
    ProgressLine,
    remaining_to_converge,
    remaining_to_drain,
    remaining_to_join,
)
from kvorum_cli.exits import Exit
from kvorum_cli.main import run
from kvorum_cli.views.table import console, member_table, member_views, print_renderables
from kvorum_proto import command_pb2 as wire
from tests.kit.cluster import UNREACHABLE
from tests.unit.cli.sample_status import DATA, NODE

N1 = Member(1, "n1", "10.0.0.1:7400", 1)
N2 = Member(2, "n2", "10.0.0.2:7400", 1, leaving=True)
N3 = Member(3, "n3", "10.0.0.3:7400", 1, learner=True)
N4 = ExpectedMember("n4", "10.0.0.4:7400", replaces="n2")
DONE = GroupMembers(0, ("n1",), ("n3",), True)
CHANGING = GroupMembers(1, ("n1",), ("n3",), False)


def test_table_shows_voters_learners_and_pending_changes(
    capsys: pytest.CaptureFixture[str],
) -> None:
    behind = dataclasses.replace(DATA, role="follower", lag=7)
    learner = dataclasses.replace(NODE, identity=3, name="n3", groups=(behind,))
    status = ClusterStatus((NODE, learner), ())
    views = member_views(Membership((N1, N2, N3), (N4,), ()), status)
    print_renderables(console(None), member_table(views))
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert lines == [
        "NAME ADDRESS ROLE LAG IDENTITY STATE",
        "n1 10.0.0.1:7400 voter - 0000000000000001 healthy",
        "n2 10.0.0.2:7400 voter - 0000000000000002 leaving",
        "n3 10.0.0.3:7400 learner 7 0000000000000003 healthy",
        "n4 10.0.0.4:7400 voter - - expected, replaces n2",
    ]


def test_table_with_several_partitions_shows_partition_counts(
    capsys: pytest.CaptureFixture[str],
) -> None:
    draining = dataclasses.replace(N3, learner=False, draining=True, zone="b", weight=2)
    groups = tuple(GroupMembers(group, ("n1",), (), True) for group in (0, 1, 2))
    views = member_views(Membership((N1, draining), (), groups), ClusterStatus((), ()))
    print_renderables(console(None), member_table(views))
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert lines[0][2:7] == ["ROLE", "ZONE", "WEIGHT", "PARTITIONS", "LAG"]
    assert lines[1][3:6] == ["-", "1", "2"]
    assert lines[2][3:6] == ["b", "2", "0"]
    assert lines[2][-1] == "draining"


def test_member_state_is_green_if_healthy_yellow_if_changing_and_otherwise_red(
    capsys: pytest.CaptureFixture[str],
) -> None:
    draining = Member(5, "n5", "10.0.0.5:7400", 1, draining=True)
    added = ExpectedMember("n6", "10.0.0.6:7400")
    membership = Membership((N1, N2, N3, draining), (N4, added), ())
    views = member_views(membership, ClusterStatus((NODE,), ()))
    print_renderables(console(color=True), member_table(views))
    colors = {"31": "red", "32": "green", "33": "yellow"}
    cells = re.findall(r"\x1b\[(3\d)m(.*?) *\x1b", capsys.readouterr().out)
    assert {state: colors[code] for code, state in cells} == {
        "healthy": "green",
        "leaving": "yellow",
        "draining": "yellow",
        "expected": "yellow",
        "expected, replaces n2": "yellow",
        "unreachable": "red",
    }


def test_member_is_drained_when_it_holds_no_partitions() -> None:
    catalog = GroupMembers(0, ("n1",), (), True)
    groups = (catalog, GroupMembers(1, ("n2",), (), False), GroupMembers(2, ("n1",), (), True))
    assert remaining_to_drain(Membership((), (), groups), "n1") == "2 of 2 partitions to move"
    assert remaining_to_drain(Membership((), (), groups[:1]), "n1") == ""


@pytest.mark.parametrize(
    ("membership", "missing"),
    [
        (Membership((N1,), (N4,), (DONE,)), "n4 to be started"),
        (Membership((N1, N2), (), (DONE, CHANGING)), "1 of 2 groups to change"),
        (Membership((N1, N2), (), (DONE,)), "n2 to leave"),
        (Membership((N1, N3), (), (DONE,)), ""),
    ],
)
def test_wait_reports_pending_step(membership: Membership, missing: str) -> None:
    assert remaining_to_join(membership, "n4") == missing
    assert membership.settled == (remaining_to_converge(membership) == "")


def test_piped_progress_prints_one_line_per_change(
    capsys: pytest.CaptureFixture[str],
) -> None:
    line = ProgressLine()
    for text in ("waiting for n4", "waiting for n4", "waiting for 1 of 2 groups"):
        line.show(text)
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err == "waiting for n4\nwaiting for 1 of 2 groups\n"


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("add n4", "missing argument 'HOST:PORT'"),
        ("add n4 nowhere", "'nowhere' must be host:port"),
        ("add n4 :7400", "':7400' must be host:port"),
        ("add n4 a:1,b:2", "'a:1,b:2' must be host:port"),
        ("replace n1 n4", "the new node's address is missing"),
        ("transfer n1 --group x", "'x' is not an integer"),
        ("promot n1", "unknown command 'promot'; did you mean 'promote'"),
    ],
)
def test_invalid_arguments_fail_before_connecting(
    arguments: str, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["member", *arguments.split()]) == Exit.USAGE
    assert reason in capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments",
    ["list", "add n4 a:1", "replace n1", "promote n1", "remove n1", "drain n1", "transfer n1"],
)
def test_unreachable_cluster_reports_one_line_error(
    arguments: str, capsys: pytest.CaptureFixture[str]
) -> None:
    unreachable = ["--endpoints", UNREACHABLE, "--timeout", "0.05"]
    assert run(["member", *arguments.split(), *unreachable]) == Exit.UNAVAILABLE
    captured = capsys.readouterr()
    assert captured.out == ""
    assert len(captured.err.splitlines()) == 1


def test_group_is_settled_when_report_matches_placement() -> None:
    def settled(report: wire.GroupReport | None, version: int = 3) -> bool:
        placement = wire.Placement(group=1, version=version)
        placement.seats.add(identity=1, voter=True)
        placement.seats.add(identity=3, voter=False)
        members = [wire.MemberInfo(identity=one, name=f"n{one}") for one in (1, 3)]
        message = wire.MembersResult(members=members, placements=[placement])
        if report is not None:
            message.reports.append(report)
        (group,) = MEMBERSHIP.decode(wire.Result(members=message)).groups
        assert (group.voters, group.learners) == (("n1",), ("n3",))
        return group.settled

    assert settled(wire.GroupReport(group=1, voters=[1], learners=[3]))
    assert not settled(wire.GroupReport(group=1, voters=[1, 3]))
    assert not settled(wire.GroupReport(group=1, voters=[1]))
    assert not settled(None)
    assert settled(None, version=0), "the initial placement needs no report"
