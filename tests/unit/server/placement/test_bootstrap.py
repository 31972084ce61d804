"""The bootstrap record and the initial placement of groups."""

import dataclasses
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import pytest

from kvorum_proto import agreement
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.options import Config
from kvorum_server.consensus import PROTOCOLS
from kvorum_server.placement.bootstrap import (
    CATALOG_VOTERS_MAX,
    bootstrap_error,
    ignored_settings,
    initial_configurations,
    make_bootstrap,
    with_cluster_settings,
)

NOTHING: Mapping[str, Any] = MappingProxyType({})
IDENTITIES = (11, 22, 33, 44, 55, 66)


def bootstrapped(
    nodes: int,
    *,
    partitions: int = 1,
    replicas: int = 3,
    zones: Mapping[str, str] = NOTHING,
    weights: Mapping[str, int] = NOTHING,
    protocol: str = "raft",
    write_quorum: int = 0,
) -> Bootstrap:
    names = [f"n{number}" for number in range(1, nodes + 1)]
    return make_bootstrap(
        cluster_id=b"c",
        members=tuple((name, f"{name}:7400") for name in names),
        identities=dict(zip(names, IDENTITIES, strict=False)),
        partitions=partitions,
        replicas=replicas,
        protocol=protocol,
        write_quorum=write_quorum,
        initial_cluster_hash=b"h",
        settings=Config(session_window=64),
        zones=zones,
        weights=weights,
    )


def test_catalog_is_on_every_node_with_limited_voters() -> None:
    catalog = initial_configurations(bootstrapped(6))[0]
    assert len(catalog.voters) == CATALOG_VOTERS_MAX
    assert [catalog.identity_of(learner) for learner in catalog.learners] == [66]


def test_partitions_spread_over_the_nodes() -> None:
    groups = initial_configurations(bootstrapped(3, partitions=3, replicas=2))
    placed = [[member.identity for member in groups[group].members] for group in (1, 2, 3)]
    assert sorted(identity for held in placed for identity in held) == [11, 11, 22, 22, 33, 33]
    assert sorted(leader for leader, _ in placed) == [11, 22, 33]


def test_replicas_of_a_partition_are_in_different_zones_from_the_beginning() -> None:
    zones = {"n1": "a", "n2": "a", "n3": "b", "n4": "b"}
    record = bootstrapped(4, partitions=8, replicas=2, zones=zones, weights={"n1": 2})
    assert [(member.zone, member.weight) for member in record.members[:2]] == [("a", 2), ("a", 1)]
    for group, configuration in initial_configurations(record).items():
        if group:
            identities = {member.identity for member in configuration.members}
            assert len(identities & {11, 22}) == len(identities & {33, 44}) == 1


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({}, ""),
        ({"replicas": 0}, "3 nodes, 0 replicas and 1 partitions"),
        ({"replicas": 4}, "3 nodes, 4 replicas"),
        ({"partitions": 0}, "replicas and 0 partitions"),
        ({"protocol": "gossip"}, "protocol is 'gossip'"),
        ({"write_quorum": 2}, "a write quorum of 2 needs --consensus paxos"),
    ],
)
def test_invalid_bootstrap_record_is_detected(change: dict[str, int], reason: str) -> None:
    record = bootstrapped(3)
    for name, value in change.items():
        setattr(record, name, value)
    assert reason in (bootstrap_error(record, ["raft"]) or "")
    assert bool(bootstrap_error(record, ["raft"])) == bool(reason)
    record.members[1].identity = record.members[0].identity
    assert bootstrap_error(record, ["raft"]) == "two of its nodes have the same identity"


def test_more_replicas_than_nodes_are_rejected() -> None:
    with pytest.raises(ConfigError, match="replicas is 3, but initial_cluster names 2 nodes"):
        bootstrapped(2)


@pytest.mark.parametrize("partitions", [1, 4])
def test_write_quorum_applies_to_partitions_only(partitions: int) -> None:
    record = bootstrapped(5, partitions=partitions, replicas=5, protocol="paxos", write_quorum=2)
    chosen = {group: one.write_quorum for group, one in initial_configurations(record).items()}
    assert chosen == {0: 0} | dict.fromkeys(range(1, partitions + 1), 2)


@pytest.mark.parametrize(
    ("protocol", "write_quorum", "reason"),
    [
        ("raft", 2, "needs --consensus paxos: raft always uses a majority"),
        ("paxos", 4, "a write quorum of 4 is more than the 3 replicas of a partition; lower it"),
        ("paxos", 1, "loses acknowledged writes if one node is lost; use at least 2"),
    ],
)
def test_invalid_write_quorum_is_rejected(protocol: str, write_quorum: int, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        bootstrapped(3, protocol=protocol, write_quorum=write_quorum)


def test_a_single_replica_is_a_write_quorum() -> None:
    assert bootstrapped(1, replicas=1, protocol="paxos", write_quorum=1).write_quorum == 1


def test_protocol_choices_match_implemented_protocols() -> None:
    assert set(agreement.PROTOCOLS) == set(PROTOCOLS)
    assert agreement.PROTOCOL_DEFAULT in PROTOCOLS
    assert set(PROTOCOLS) >= agreement.FLEXIBLE_QUORUM_PROTOCOLS


def test_option_overridden_by_cluster_is_reported() -> None:
    assert not ignored_settings(Config(), bootstrapped(3))
    assert not ignored_settings(Config(session_window=64), bootstrapped(3))
    (line,) = ignored_settings(Config(session_window=7), bootstrapped(3))
    assert line.startswith("session_window is 7, but this cluster uses 64")


def test_cluster_settings_override_node_options() -> None:
    configured = Config(session_window=7, name="n2")
    effective = with_cluster_settings(configured, bootstrapped(3))
    assert effective == dataclasses.replace(configured, session_window=64)


def test_oversized_session_window_is_clamped() -> None:
    bootstrap = Bootstrap(settings={"session_window": 2**32})
    assert with_cluster_settings(Config(), bootstrap).session_window == 2**32 - 1
    (line,) = ignored_settings(Config(), bootstrap)
    assert "session_window of 4294967296, which is above the maximum; using 4294967295" in line


def test_too_many_partitions_are_rejected() -> None:
    with pytest.raises(ConfigError, match="partitions is 4294967296"):
        bootstrapped(3, partitions=2**32)
