"""Tests for the problems reported when nodes are down, disconnected, full or lagging."""

from dataclasses import replace

import pytest

from kvorum import ArchiveStatus, ClusterStatus, NodeStatus, Partition, PeerStatus, ReplicaStatus
from kvorum._cluster.problems import fault_tolerance_of, problems_of
from tests.unit.client.status_setup import group, node

NAMES = ("n1", "n2", "n3")


def messages_of(*nodes: NodeStatus, unreachable: tuple[tuple[str, str], ...] = ()) -> list[str]:
    return [
        f"{problem.severity}: {problem.text}"
        for problem in problems_of(ClusterStatus(nodes, unreachable))
    ]


def test_a_healthy_cluster_has_no_problems() -> None:
    assert messages_of(node(1), node(2), node(3)) == []


def test_follower_that_has_not_received_entries_is_reported_as_behind() -> None:
    leader = node(1, groups=(group(0, "leader"), replace(group(1, "leader"), commit=5009)))
    follower = node(2, groups=(group(0, "follower"), replace(group(1, "follower"), commit=5009)))
    assert node(3).lags([leader, follower]) == {0: 0, 1: 5000}
    assert messages_of(leader, follower, node(3)) == [
        "warning: n3 is 5,000 entries behind in partition 1"
    ]


def test_one_dead_node_warns_of_lost_fault_tolerance() -> None:
    dead = (("h3:7400", "the node at h3:7400 gave no status: connection refused"),)
    assert messages_of(node(1), node(2), unreachable=dead) == [
        "warning: n3 does not answer: the node at h3:7400 gave no status: connection refused",
        "warning: one more failure stops writes to the catalog and partition 1: only n1 and n2 of "
        "3 voters respond",
    ]


def test_lost_quorum_names_missing_nodes() -> None:
    assert messages_of(node(1))[0].startswith("critical: no quorum"), (
        "even if n1 is still the leader"
    )
    alone = node(2)
    first, *_ = messages_of(alone)
    assert first == (
        "critical: no quorum for the catalog and partition 1: 2 of n1, n2 and n3 are needed, and "
        "only n2 responds; writes are unavailable"
    )
    remedy = problems_of(ClusterStatus((alone,), ()))[0].remedy
    assert remedy.startswith("start n1 or n3 again")


def test_member_replace_is_advised_only_with_a_quorum() -> None:
    def remedies(*nodes: NodeStatus) -> str:
        return "; ".join(problem.remedy for problem in problems_of(ClusterStatus(nodes, ())))

    assert "kvorum member replace n3" in remedies(node(1), node(2))
    assert "replace" not in remedies(node(1))


def test_quorum_without_leader_is_reported_as_no_leader() -> None:
    followers = [node(identity) for identity in (2, 3)]
    assert messages_of(*followers)[0].startswith(
        "critical: no leader for the catalog and partition 1"
    )


def test_several_problems_of_one_node_are_all_reported() -> None:
    groups = (group(0, "follower"), replace(group(1, "follower"), lag=12_345))
    alarms = ("disk full: writes are refused", "group 1: differs")
    unhealthy = node(
        3, alarms=alarms, disk_free_bytes=5 << 20, loop_lag_ms=700.0, groups=groups, version="0.9",
    )  # fmt: skip
    found = messages_of(node(1), node(2), unhealthy)
    assert found[:2] == [
        "critical: n3: group 1: differs",
        "warning: n3: disk full: writes are refused",
    ]
    assert found[-1] == "note: versions differ: 0.9 on n3; 1.0 on n1 and n2"
    text = "\n".join(found)
    assert "n3 has 5 MiB of disk space left" in text
    assert "n3 stalled for 700 ms" in text
    assert "n3 is 12,345 entries behind in partition 1" in text


@pytest.mark.parametrize(
    ("log", "state", "ending"),
    [(5, 9000, " for log/;"), (9000, 5, " for state/;"), (5, 5, ";"), (0, 0, ";")],
    ids=["log", "state", "one disk", "old node"],
)
def test_low_disk_space_names_the_directory_of_a_separate_disk(
    log: int, state: int, ending: str
) -> None:
    low = node(3, disk_free_bytes=5 << 20, log_free_bytes=log << 20, state_free_bytes=state << 20)
    (found,) = messages_of(node(1), node(2), low)
    assert f"n3 has 5 MiB of disk space left{ending}" in found


def test_disconnected_peers_are_reported() -> None:
    cut = tuple(replace(member, connected=member.identity != 2) for member in node(3).members)
    (found,) = messages_of(node(1), node(2), node(3, members=cut))
    assert found == "warning: n2 and n3 both respond, but have no connection to each other"


def test_quorum_dependent_on_one_zone_is_reported() -> None:
    zones = {1: "a", 2: "a", 3: "b"}
    members = tuple(replace(one, zone=zones[one.identity]) for one in node(1).members)
    (found,) = messages_of(*(node(identity, members=members) for identity in (1, 2, 3)))
    assert found == "warning: without zone a there is no quorum for the catalog and partition 1"


def failures_of(*nodes: NodeStatus) -> int | None:
    return fault_tolerance_of(ClusterStatus(nodes, ())).failures


def with_catalog(status: NodeStatus, **fields: object) -> NodeStatus:
    return replace(status, groups=(replace(status.groups[0], **fields), status.groups[1]))


def test_fault_tolerance_counts_the_responding_voters_of_the_weakest_group() -> None:
    nodes = [node(1), node(2), node(3)]
    assert [failures_of(*nodes[:alive]) for alive in (3, 2, 1, 0)] == [1, 0, None, None]
    assert failures_of(with_catalog(node(1), spare_voters=0), node(2), node(3)) == 0
    replicas = (*group(0, "leader").replicas[:2], ReplicaStatus(3, 3, "learner"))
    assert failures_of(*(with_catalog(one, replicas=replicas) for one in nodes)) == 0


def test_fault_tolerance_text_states_that_writes_would_stop() -> None:
    nodes = (node(1), node(2), node(3))
    assert [fault_tolerance_of(ClusterStatus(nodes[:alive], ())).text for alive in (3, 2)] == [
        "the cluster tolerates 1 more node failure",
        "one more node failure can stop writes",
    ]


def test_leader_without_an_election_quorum_is_available_but_critical() -> None:
    nodes = [with_catalog(node(identity), election_quorum=3) for identity in (1, 2)]
    assert failures_of(*nodes) == 0
    assert messages_of(*nodes)[0].startswith("critical: one more failure stops writes")


def test_partition_without_a_responding_replica_is_critical() -> None:
    table = (Partition(1, 0, 1, "", ()), Partition(2, 2, 3, "", ()))
    nodes = [node(identity, partitions=table) for identity in (1, 2, 3)]
    assert failures_of(*nodes) is None
    assert messages_of(*nodes)[0].startswith("critical: no responding node holds partition 2")


def quarantine_advice(*nodes: NodeStatus) -> list[str]:
    problems = problems_of(ClusterStatus(nodes, ()))
    return [problem.remedy for problem in problems if "quarantine-*" in problem.remedy]


def rebuilding(identity: int, **fields: object) -> NodeStatus:
    groups = (group(0, "follower"), group(1, "follower", rebuilding=True))
    return node(identity, groups=groups, **fields)


FULL = {"alarms": ("disk full: writes are refused",)}
EMPTY_LEARNER = replace(group(1, "learner"), applied=0)


@pytest.mark.parametrize(
    "third",
    [
        pytest.param(rebuilding(3, **FULL), id="disk full"),
        pytest.param(rebuilding(3, disk_free_bytes=40 << 30), id="no space for a second state"),
        pytest.param(node(3, groups=(EMPTY_LEARNER,), **FULL), id="rejoined without its log"),
    ],
)
def test_quarantine_may_be_deleted_if_a_quorum_has_the_state(third: NodeStatus) -> None:
    (advice,) = quarantine_advice(node(1, state_bytes=60 << 30), node(2), third)
    assert advice.startswith("it is safe to delete any quarantine-* directories of n3")


@pytest.mark.parametrize(
    "others",
    [
        pytest.param([node(1)], id="peer down"),
        pytest.param([node(1), rebuilding(2)], id="peer rebuilding"),
        pytest.param([node(1, groups=node(2).groups), node(2)], id="no leader"),
        pytest.param(
            [node(1, groups=(group(0, "leader"), group(1, "leader", differs=True))), node(2)],
            id="states differ",
        ),
        pytest.param(
            [node(1, partitions=(Partition(2, 0, 1, "", ()),)), node(2)], id="partition missing"
        ),
    ],
)
def test_quarantine_must_be_kept_without_an_intact_quorum(others: list[NodeStatus]) -> None:
    (advice,) = quarantine_advice(*others, rebuilding(3, **FULL))
    assert advice.startswith("keep any quarantine-* directories of n3")


@pytest.mark.parametrize(
    "third",
    [
        pytest.param(rebuilding(3), id="enough space"),
        pytest.param(node(3, **FULL), id="intact"),
        pytest.param(node(4, groups=(EMPTY_LEARNER,), **FULL), id="not a member"),
    ],
)
def test_quarantine_is_not_mentioned_unless_a_member_lacks_space_for_a_state(
    third: NodeStatus,
) -> None:
    assert quarantine_advice(node(1), node(2), third) == []


def test_members_and_archives_are_not_taken_from_a_rebuilding_catalog() -> None:
    first = node(3, groups=(group(0, "follower", rebuilding=True),), members=(), **FULL)
    assert len(quarantine_advice(first, node(1), node(2))) == 1
    leader = node(1, archives=(ArchiveStatus("/a", 1.0, 10.0, damage="lost"),))
    assert "warning: the continuous backup to /a is damaged: lost" in messages_of(first, leader)


def test_advice_to_compact_warns_about_the_history() -> None:
    alarm = "storage quota exceeded: delete keys and run 'kvorum compact --keep 1 --reclaim'"
    (problem,) = problems_of(ClusterStatus((node(1, alarms=(alarm,)), node(2), node(3)), ()))
    assert "if you need 'kvorum revert', raise the quota" in problem.remedy


@pytest.mark.parametrize(("count", "advised"), [(3, None), (4, None), (5, 5), (9, 5)])
def test_more_replicas_are_advised_for_several_partitions(count: int, advised: int | None) -> None:
    identities = range(1, count + 1)
    members = tuple(PeerStatus(one, f"n{one}", f"h{one}:7400", True) for one in identities)
    partitions = (Partition(1, 0, 0, "", ()), Partition(2, 1, 1, "", ()))
    nodes = []
    for identity in identities:
        role = "leader" if identity == 1 else "follower"
        groups = tuple(group(number, role) for number in range(3 if identity <= 3 else 1))
        nodes.append(node(identity, members=members, partitions=partitions, groups=groups))
    remedies = [problem.remedy for problem in problems_of(ClusterStatus(tuple(nodes), ()))]
    assert remedies == ([f"run 'kvorum cluster replicas {advised}'"] if advised else [])
