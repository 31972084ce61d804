"""Ring placement: even load, zone separation and minimal movement."""

from collections import Counter
from collections.abc import Mapping, Sequence
from math import ceil, sqrt

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum_proto.wire.tokens import TOKENS
from kvorum_server.placement.ring import RingNode, distance, place
from kvorum_server.types import GroupId, NodeId

Placed = Mapping[GroupId, Sequence[NodeId]]

SIZES = [(partitions, replicas) for partitions in (2, 5, 16, 100) for replicas in (1, 3, 5)]


def nodes_of(count: int, *, zones: int = 1, weights: Sequence[int] = ()) -> list[RingNode]:
    return [
        RingNode(
            identity=1000 + number,
            number=number,
            zone=f"zone {number % zones}",
            weight=weights[number - 1] if weights else 1,
        )
        for number in range(1, count + 1)
    ]


def initial_placement(nodes: Sequence[RingNode], partitions: int, replicas: int) -> Placed:
    unplaced: Placed = dict.fromkeys(range(1, partitions + 1), ())
    return place(unplaced, nodes, partitions=partitions, replicas=replicas)


def check_bounds(placed: Placed, nodes: Sequence[RingNode], replicas: int) -> None:
    """Assert that no node holds or leads more than its weighted mean plus one."""
    weights = sum(node.weight for node in nodes)
    loads = Counter(identity for held in placed.values() for identity in held)
    leaders = Counter(held[0] for held in placed.values())
    assert all(len(set(held)) == len(held) == replicas for held in placed.values())
    for node in nodes:
        mean = len(placed) * node.weight / weights
        assert loads[node.identity] <= ceil(mean * replicas) + 1
        assert leaders[node.identity] <= ceil(mean) + 1


def moved(before: Placed, after: Placed) -> int:
    return sum(len(set(after[group]) - set(before[group])) for group in after)


@pytest.mark.parametrize(("partitions", "replicas"), SIZES)
def test_a_growing_cluster_stays_even_and_moves_little(partitions: int, replicas: int) -> None:
    placed = initial_placement(nodes_of(replicas), partitions, replicas)
    for count in range(replicas + 1, 17):
        nodes = nodes_of(count)
        check_bounds(initial_placement(nodes, partitions, replicas), nodes, replicas)
        before, placed = placed, place(placed, nodes, partitions=partitions, replicas=replicas)
        check_bounds(placed, nodes, replicas)
        assert moved(before, placed) <= 1.25 / count * partitions * replicas
        newcomer = nodes[-1].identity
        for group, held in placed.items():
            assert set(held) - set(before[group]) <= {newcomer}, "nothing moves between the others"


@pytest.mark.parametrize(("partitions", "replicas"), SIZES)
def test_removing_node_moves_mainly_its_replicas(partitions: int, replicas: int) -> None:
    nodes = nodes_of(9)
    before = initial_placement(nodes, partitions, replicas)
    for gone in nodes:
        rest = [node for node in nodes if node is not gone]
        after = place(before, rest, partitions=partitions, replicas=replicas)
        check_bounds(after, rest, replicas)
        held = sum(gone.identity in holders for holders in before.values())
        assert held <= moved(before, after) <= 1.1 * held + 2


@given(
    weights=st.lists(st.integers(1, 4), min_size=3, max_size=12),
    partitions=st.integers(2, 64),
    replicas=st.integers(1, 3),
)
@settings(max_examples=100, deadline=None)
def test_heavier_nodes_hold_more(weights: list[int], partitions: int, replicas: int) -> None:
    """Each node's share of the replicas follows its weight. The shares are not checked if a node is
    so heavy that it would have to hold a partition twice.
    """
    nodes = nodes_of(len(weights), weights=weights)
    placed = initial_placement(nodes, partitions, replicas)
    if max(weights) * replicas <= sum(weights):
        check_bounds(placed, nodes, replicas)
    assert place(placed, nodes, partitions=partitions, replicas=replicas) == placed


@given(
    zones=st.lists(st.integers(1, 4), min_size=1, max_size=5),
    partitions=st.integers(1, 40),
    replicas=st.integers(1, 5),
)
@settings(max_examples=100, deadline=None)
def test_zones_hold_as_few_replicas_of_a_partition_as_they_can(
    zones: list[int], partitions: int, replicas: int
) -> None:
    """`zones` is the number of nodes in each zone."""
    names = [name for name, size in enumerate(zones) for _ in range(size)]
    nodes = [RingNode(number, number, str(name)) for number, name in enumerate(names, 1)]
    placed = initial_placement(nodes, partitions, replicas)
    held = min(replicas, len(nodes))
    fewest = next(few for few in range(9) if sum(min(few, size) for size in zones) >= held)
    assert fewest == 1 or len(zones) < held
    for holders in placed.values():
        assert len(set(holders)) == held
        assert max(Counter(names[identity - 1] for identity in holders).values()) <= fewest


@pytest.mark.parametrize("count", [2, 3, 4, 5, 7, 10, 16, 25, 40, 64])
def test_virtual_nodes_share_the_ring_evenly(count: int) -> None:
    nodes = nodes_of(count)
    tokens = range(0, TOKENS, TOKENS // 4096)
    owned = Counter(min(nodes, key=lambda node: distance(token, node)).number for token in tokens)
    mean = len(tokens) / count
    deviation = sqrt(sum((owned[node.number] - mean) ** 2 for node in nodes) / count)
    assert deviation < 0.15 * mean


@given(order=st.permutations(range(7)), groups=st.permutations(range(1, 21)))
@settings(max_examples=25, deadline=None)
def test_placement_is_independent_of_input_order(order: list[int], groups: list[int]) -> None:
    nodes = nodes_of(7, zones=3)
    usual = initial_placement(nodes, 20, 3)
    mixed = [nodes[position] for position in order]
    assert place(dict.fromkeys(groups, ()), mixed, partitions=20, replicas=3) == usual


def test_replacement_node_inherits_replicas() -> None:
    """The new node takes over the old node's `number`, which determines its positions on the hash
    ring. It therefore gets the same replicas, even if the placement is computed from scratch.
    """
    nodes = nodes_of(5)
    before = initial_placement(nodes, 32, 3)
    nodes[2] = RingNode(identity=7, number=nodes[2].number, zone=nodes[2].zone)
    after = initial_placement(nodes, 32, 3)
    assert after == {
        group: tuple(7 if identity == 1003 else identity for identity in held)
        for group, held in before.items()
    }


def test_non_accepting_node_keeps_its_replicas() -> None:
    """A briefly absent node neither gains nor loses replicas."""
    before = initial_placement(nodes_of(4), 20, 3)
    nodes = [RingNode(1001, 1, "zone 0", accepts=False), *nodes_of(5)[1:]]
    after = place(before, nodes, partitions=20, replicas=3)
    held = {group for group, holders in before.items() if 1001 in holders}
    assert {group for group, holders in after.items() if 1001 in holders} == held
    assert sorted(initial_placement(nodes, 2, 5)[1]) == [1002, 1003, 1004, 1005]
