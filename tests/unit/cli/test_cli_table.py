"""Tests for the node status table."""

from dataclasses import replace

import pytest
from rich.console import Console

from kvorum import GroupStatus, ReplicaStatus
from kvorum_cli.commands.cluster import _parts, json_status
from kvorum_cli.views.table import (
    NodeView,
    console,
    headline,
    node_row,
    node_table,
    print_renderables,
    side_by_side,
    table_of,
)
from kvorum_proto.text.amounts import human_size
from tests.unit.cli.sample_status import ALL, CATALOG, DATA, NODE


def view(*groups: GroupStatus, alarms: tuple[str, ...] = ()) -> NodeView:
    return NodeView("n1", "127.0.0.1:7400", replace(NODE, groups=groups, alarms=alarms))


def test_headline_summarizes_cluster() -> None:
    assert headline(NODE, "data ./kvorum-data") == (
        "kvorum 0.1.0 · cluster c1f3…aa · raft · 1 partition · data ./kvorum-data"
    )
    assert "2 partitions" in headline(replace(NODE, partitions=(ALL, ALL)))


def test_status_omits_partition_count_until_a_node_knows_it() -> None:
    early = NodeView("n0", "127.0.0.1:7399", replace(NODE, partitions=()))
    informed = NodeView("n1", "127.0.0.1:7400", NODE)
    assert _parts(Console(), [early])[0] == "kvorum 0.1.0 · cluster c1f3…aa · raft"
    assert _parts(Console(), [early, informed])[0] == headline(NODE)


def test_a_leader_has_no_lag() -> None:
    assert node_row(view(CATALOG, DATA)) == (
        "n1", "127.0.0.1:7400", "leader", "2", "18", "18", "-", "1.2 MB", "healthy",
    )  # fmt: skip


def test_with_several_groups_a_node_shows_sums_and_maxima() -> None:
    second = replace(DATA, group=2, role="follower", term=5, commit=2, applied=1, lag=1)
    row = node_row(view(CATALOG, DATA, second))
    assert row[2:7] == ("leads 1 of 2", "5", "20", "19", "1")


@pytest.mark.parametrize(
    ("matched", "commit", "lag", "state"),
    [(18, 18, "4983", "catching up"), (0, 4990, "11", "healthy"), (5000, 18, "1", "healthy")],
    ids=["entries not received", "new leader", "older status of the follower"],
)
def test_lag_counts_entries_that_only_the_leader_has(
    matched: int, commit: int, lag: str, state: str
) -> None:
    replicas = (ReplicaStatus(1, 1, "voter", 5000), ReplicaStatus(2, 2, "voter", matched))
    leader = replace(NODE, groups=(replace(DATA, commit=5000, replicas=replicas),))
    behind = replace(DATA, role="follower", commit=commit, applied=commit - 1, lag=1)
    follower = replace(NODE, identity=2, groups=(behind,))
    row = node_row(NodeView("n2", "127.0.0.1:7401", follower, cluster=(leader, follower)))
    assert (row[6], row[8]) == (lag, state)


def test_unreachable_node_shows_reason() -> None:
    row = node_row(NodeView("n2", "127.0.0.1:7401", None, "down"))
    assert row == ("n2", "127.0.0.1:7401", "-", "-", "-", "-", "-", "-", "down")
    assert node_row(NodeView("", "127.0.0.1:7401"))[-1] == "unreachable"


@pytest.mark.parametrize(
    ("shown", "state"),
    [
        (view(CATALOG, DATA), "healthy"),
        (view(CATALOG, replace(DATA, leader="")), "no leader"),
        (view(replace(CATALOG, leader=""), DATA), "no leader"),
        (view(), "no leader"),
        (view(CATALOG, replace(DATA, role="follower", lag=1001)), "catching up"),
        (view(CATALOG, DATA, alarms=("disk full", "slow disk")), "disk full; slow disk"),
    ],
)
def test_node_state_reflects_leader_lag_and_alarms(shown: NodeView, state: str) -> None:
    assert shown.state == state


def test_piped_table_is_plain_and_not_truncated(capsys: pytest.CaptureFixture[str]) -> None:
    broken = NodeView("n2", "127.0.0.1:7401", None, "x" * 200)
    print_renderables(console(None), node_table([view(CATALOG, DATA), broken]))
    lines = capsys.readouterr().out.splitlines()
    normalized = [" ".join(line.split()) for line in lines]
    assert normalized[0] == "NODE ADDRESS ROLE TERM COMMIT APPLIED LAG DISK STATE"
    assert normalized[1] == "n1 127.0.0.1:7400 leader 2 18 18 - 1.2 MB healthy"
    assert normalized[2].endswith("x" * 200)
    assert not any("\x1b" in line or line != line.rstrip() for line in lines)


@pytest.mark.parametrize("long_column", range(3))
def test_piped_table_with_long_cell_has_one_complete_line_per_row(
    capsys: pytest.CaptureFixture[str], long_column: int
) -> None:
    table = table_of("FIXED", "FOLDED", "LAST")
    table.columns[1].no_wrap = False
    table.columns[1].overflow = "fold"
    cells = ["1", "2", "3"]
    cells[long_column] = " ".join(["error 4711"] * 2000)
    table.add_row(*cells)
    print_renderables(console(None), table)
    _, row = capsys.readouterr().out.splitlines()
    assert row.split() == " ".join(cells).split()


def test_status_formats_as_json() -> None:
    answer = json_status([view(CATALOG, DATA), NodeView("n2", "127.0.0.1:7401", None, "down")])
    nodes = answer["nodes"]
    assert isinstance(nodes, list)
    (node,) = nodes
    assert node["cluster_id"] == NODE.cluster_id.hex()
    assert (node["address"], node["groups"][1]["revision"]) == ("127.0.0.1:7400", 9)
    assert answer["unreachable"] == [{"name": "n2", "address": "127.0.0.1:7401", "reason": "down"}]


@pytest.mark.parametrize(
    ("size", "shown"),
    [(0, "0 B"), (1000, "1.0 kB"), (10**15, "1000.0 TB"), (10**17, "100000.0 TB")],
)
def test_sizes_use_decimal_units(size: int, shown: str) -> None:
    assert human_size(size) == shown


@pytest.mark.parametrize("color", [None, True])
@pytest.mark.parametrize("text", ["[fd00::1]:7400", "jobs[/old]", "app:lock:", "[red]ann"])
def test_text_that_resembles_markup_is_printed_unchanged(
    text: str, color: bool | None, capsys: pytest.CaptureFixture[str]
) -> None:
    print_renderables(console(color), text, node_table([NodeView("n1", text, None, text)]))
    assert capsys.readouterr().out.count(text) == 3


def test_piped_table_with_color_has_one_row_per_line(capsys: pytest.CaptureFixture[str]) -> None:
    target = console(color=True)
    print_renderables(target, side_by_side(target, ["GROUP"], [["1"]] * 64))
    assert len(capsys.readouterr().out.splitlines()) == 65
    print_renderables(target, node_table([view(CATALOG, DATA)]))
    assert "\x1b[32mhealthy" in capsys.readouterr().out
