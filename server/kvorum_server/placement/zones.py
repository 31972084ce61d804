"""Spreads the voters of the catalog and of a single partition over the zones.

``ring.py`` does the same for several partitions. Nodes without a zone count as one zone.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from kvorum_server.types import NodeId


def spread_order(candidates: Mapping[NodeId, str], taken: Iterable[str] = ()) -> list[NodeId]:
    """Order the `candidates`, which map to their zones, so that each is from the zone with the
    fewest voters so far. `taken` has the zone of each existing voter. Ties keep the given order.

    >>> spread_order({1: "a", 2: "a", 3: "b", 4: "c"}), spread_order({1: "a", 2: "b"}, ["a"])
    ([1, 3, 4, 2], [2, 1])
    """
    voters = Counter(taken)
    remaining = dict(candidates)
    order: list[NodeId] = []
    while remaining:
        chosen = min(remaining, key=lambda identity: voters[remaining[identity]])
        voters[remaining.pop(chosen)] += 1
        order.append(chosen)
    return order


def catalog_size(zones: Sequence[str], replicas: int, voters: int = 0) -> int:
    """Return how many nodes, whose `zones` are given in order, should vote in the catalog. The
    first `voters` nodes vote already.

    All nodes vote, unless fewer would keep a quorum without any one zone, and would still tolerate
    as many failures as a partition with `replicas`.

    >>> catalog_size("abca", 3), catalog_size("abcab", 3), catalog_size("abcaa", 5)
    (3, 5, 5)
    """
    fewest = max(voters, replicas if replicas % 2 else replicas - 1, 1)
    for size in range(len(zones), fewest - 1, -1):
        if 2 * max(Counter(zones[:size]).values()) < size:
            return size
    return len(zones)
