"""Tests for the output and exit codes of ``kvorum verify``."""

import json
from dataclasses import replace

import pytest

from kvorum import StateComparison
from kvorum_cli.commands.cluster import check_all_partitions_reachable
from kvorum_cli.commands.verify import print_comparisons
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.main import run
from tests.kit.cluster import UNREACHABLE
from tests.unit.cli.sample_status import ALL, NODE

EQUAL = StateComparison(0, "n1", False, "entry 9: equal (4c1f7f0c93ad0d52)")
DIFFERENT = StateComparison(1, "n2", True, "entry 7: the state of replica 3 differs from ...")


def test_equal_states_print_one_line_per_group(capsys: pytest.CaptureFixture[str]) -> None:
    print_comparisons([EQUAL], as_json=False)
    assert capsys.readouterr().out == "group 0: entry 9: equal (4c1f7f0c93ad0d52)\n"


def test_differing_replicas_exit_with_conflict(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(Stop, match="replicas differ in group 1") as stop:
        print_comparisons([EQUAL, DIFFERENT], as_json=True)
    assert stop.value.code is Exit.CONFLICT
    assert json.loads(capsys.readouterr().out)["groups"][1] == {
        "group": 1,
        "leader": "n2",
        "differs": True,
        "finding": "entry 7: the state of replica 3 differs from ...",
        "has_quorum": True,
    }


def test_too_few_responses_exit_undecided() -> None:
    finding = "entry 7: too few replicas responded, no response from replicas 2 and 3"
    with pytest.raises(
        Stop, match="group 1 store the same data, because too few replicas responded;"
    ) as stop:
        print_comparisons(
            [EQUAL, StateComparison(1, "n1", False, finding, has_quorum=False)], as_json=True
        )
    assert stop.value.code is Exit.UNDECIDED


def test_unreachable_cluster_exits_unavailable(capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ["verify", "--endpoints", UNREACHABLE, "--timeout", "0.2"]
    assert run(arguments) == Exit.UNAVAILABLE
    assert capsys.readouterr().err.count("\n") == 1


def test_partition_without_reachable_replica_exits_incomplete() -> None:
    second = replace(ALL, group=2)
    check_all_partitions_reachable([NODE])
    with pytest.raises(Stop, match="no reachable node holds group 2, so its keys are") as stop:
        check_all_partitions_reachable([replace(NODE, partitions=(ALL, second))])
    assert stop.value.code is Exit.INCOMPLETE
    other = replace(NODE, groups=(replace(NODE.groups[1], group=2),))
    check_all_partitions_reachable([replace(NODE, partitions=(ALL, second)), other])
