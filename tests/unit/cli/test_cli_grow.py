"""Tests for `kvorum grow`: detecting completion and rejecting invalid requests."""

from pathlib import Path

import pytest

from kvorum import ExpectedMember, GroupMembers, Member, Membership
from kvorum_cli.commands.grow import _check_alive, remaining_to_rebalance
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.local.cluster import ClusterOptions, LocalCluster
from kvorum_cli.main import run
from tests.kit.cluster import UNREACHABLE

MEMBERS = tuple(Member(number, f"n{number}", f"127.0.0.1:{number}") for number in (1, 2))
CATALOG = GroupMembers(0, ("n1", "n2"), (), settled=True)


def spread(*voters: str, settled: bool = True) -> Membership:
    """Return a two-node cluster; each item of `voters` lists the voters of one partition."""
    groups = [
        GroupMembers(number, tuple(names.split()), (), settled)
        for number, names in enumerate(voters, 1)
    ]
    return Membership(MEMBERS, (), (CATALOG, *groups))


def test_grow_completes_when_partitions_are_balanced() -> None:
    joining = Membership(MEMBERS, (ExpectedMember("n3", "127.0.0.1:3"),), (CATALOG,))
    assert remaining_to_rebalance(joining) == "n3 to join"
    assert remaining_to_rebalance(spread("n1", settled=False)) == "1 of 2 groups to change"
    assert remaining_to_rebalance(spread("n1", "n1")) == "partitions to move"
    assert remaining_to_rebalance(spread("n1", "n1", "n2")) == ""
    assert remaining_to_rebalance(spread("n1 n2")) == ""


def test_stopped_node_is_ignored_for_balance() -> None:
    assert remaining_to_rebalance(spread("n1", "n1"), stopped=["n1"]) == ""


@pytest.mark.parametrize(
    ("nodes", "code", "message"),
    [("5", 5, "is not running; 'kvorum up --data"), ("x", 2, "'x' is not"), ("99", 2, "99")],
)
def test_invalid_grow_request_is_rejected(
    nodes: str, code: int, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    LocalCluster(tmp_path, ClusterOptions().manifest()).record()
    assert run(["grow", nodes, "--data", str(tmp_path)]) == code
    assert message in capsys.readouterr().err
    assert run(["--endpoints", UNREACHABLE, "grow", "5"]) == 2
    assert run(["grow", "5", "--data", str(tmp_path / "none")]) == 1


def test_grow_fails_when_new_node_exits(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, ClusterOptions(nodes=1).manifest().grown(2))
    cluster.log_of("n2").write_text("cannot listen\n")
    with pytest.raises(Stop, match=r"n2 exited; the last line of .*n2\.log: cannot listen") as stop:
        _check_alive(cluster, cluster.manifest.nodes[1:])
    assert stop.value.code is Exit.UNAVAILABLE
