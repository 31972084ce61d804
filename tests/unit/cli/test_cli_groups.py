"""Tests for group information in ``kvorum status``: leaders, replicas and membership changes."""

from dataclasses import replace

import pytest
from rich.console import Console

from kvorum import PeerStatus, ReplicaStatus
from kvorum_cli.views.groups import (
    Move,
    group_table,
    holder_row,
    known_groups,
    log_row,
    move_table,
    moves,
    write_quorum_line,
)
from tests.unit.cli.sample_status import CATALOG, DATA, NODE

MEMBERS = tuple(
    PeerStatus(number, f"n{number}", f"127.0.0.1:{7399 + number}", connected=True)
    for number in range(1, 5)
)
HELD = replace(
    DATA,
    replicas=(
        ReplicaStatus(1, 1, "voter", 18),
        ReplicaStatus(2, 2, "outgoing", 18),
        ReplicaStatus(3, 3, "learner", 9),
    ),
    waiting="n3 must catch up first",
)


def test_group_status_comes_from_leader_with_highest_term() -> None:
    old_leader = replace(DATA, term=1, commit=99)
    follower = replace(DATA, role="follower", commit=17)
    nodes = [replace(NODE, groups=(group,)) for group in (old_leader, follower, DATA, CATALOG)]
    assert known_groups(nodes) == [CATALOG, DATA]


def test_log_row_shows_leader_and_log_range() -> None:
    assert log_row(DATA) == ("1", "n1", "2", "9", "0", "18", "1-18", "0")
    assert log_row(CATALOG)[:2] == ("0 (catalog)", "n2")
    assert log_row(replace(DATA, leader=""))[1] == "none"
    assert log_row(replace(DATA, log_first=19))[6] == "-", "the log is fully compacted"


def test_group_lag_is_that_of_slowest_replica() -> None:
    names = {member.identity: member.name for member in MEMBERS}
    assert holder_row(HELD, names) == ("1", "n1", "n1 n2 n3", "9", "9")
    assert holder_row(replace(HELD, role="follower"), names)[3] == "-", (
        "only the leader knows the lag"
    )


FIVE = replace(
    DATA,
    replicas=tuple(ReplicaStatus(number, number, "voter") for number in range(1, 6)),
    write_quorum=3,
    election_quorum=3,
)


def test_write_quorum_is_shown_only_if_not_majority() -> None:
    two = replace(FIVE, write_quorum=2, election_quorum=4)
    assert write_quorum_line([replace(FIVE, group=0, write_quorum=2)]) == "", (
        "the catalog is ignored"
    )
    assert write_quorum_line([CATALOG, FIVE]) == ""
    assert write_quorum_line([DATA]) == "", "the node reports no write quorum"
    four = replace(FIVE, group=2, write_quorum=4, election_quorum=2)
    assert write_quorum_line([CATALOG, FIVE, two, four]) == (
        "a write is kept by 2 of 5 nodes and survives the loss of 1; a new leader needs 4"
    )


def test_moves_list_joining_and_leaving_replicas() -> None:
    node = replace(NODE, members=MEMBERS, groups=(CATALOG, HELD))
    assert moves([node]) == [Move(1, ("n3",), ("n2",), 0.5, "n3 must catch up first")]
    permanent = replace(MEMBERS[2], learner=True)
    settled = replace(HELD, replicas=HELD.replicas[::2], waiting="")
    assert moves([replace(node, members=(*MEMBERS[:2], permanent), groups=(settled,))]) == []
    assert moves([replace(node, groups=(replace(HELD, role="follower"),))]) == []


@pytest.mark.parametrize(("width", "lines"), [(50, 65), (100, 33), (150, 23)])
def test_group_table_uses_more_columns_on_wide_terminal(width: int, lines: int) -> None:
    groups = tuple(replace(HELD, group=number) for number in range(1, 65))
    target = Console(width=width, force_terminal=True, color_system=None)
    with target.capture() as shown:
        target.print(group_table(target, [replace(NODE, members=MEMBERS, groups=groups)]))
    text = shown.get()
    assert len(text.splitlines()) == lines
    assert text.count("n1 n2 n3") == 64


def test_pending_move_shows_progress_bar() -> None:
    target = Console(width=200)
    with target.capture() as shown:
        target.print(
            move_table(target, [Move(7, ("n6",), (), 0.62, ""), Move(8, (), (), None, "x")])
        )
    assert "7      n6     -     ████████████░░░░░░░░  62 %  -" in shown.get()
