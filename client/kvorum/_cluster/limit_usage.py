"""Combines the limits that the nodes report. No I/O."""

from collections.abc import Iterator

from kvorum._types import ClusterStatus, LimitUsage, Problem
from kvorum_proto.levels import RAISED_LIMITS_LEVEL

WARNING_PART = 0.8
NODE_REMEDIES = {
    "client_connections_max": "close unused clients, or restart the node with a higher "
    "client_connections_max and at least twice as many open files",
    "connections": "close unused clients, or raise LimitNOFILE or 'ulimit -n' and restart the node",
    "watches_max": "close unused watches, or restart the node with a higher watches_max",
}


def fullest(cluster: ClusterStatus) -> tuple[LimitUsage, ...]:
    """Return each limit where its use is highest: the cluster's by name, then the nodes'."""
    reports = [one for node in cluster.nodes for one in node.limits]
    reports.sort(key=lambda one: (one.group != 0, (one.used or 0) / one.limit, -one.limit))
    by_name = {one.name: one for one in reports}
    return tuple(sorted(by_name.values(), key=lambda one: (one.group is None, one.name)))


def limit_problems(cluster: ClusterStatus) -> Iterator[Problem]:
    """Yield a problem for each limit that is reached or nearly reached."""
    of_nodes = [one for node in cluster.nodes for one in node.limits if one.group is None]
    for one in (*(one for one in fullest(cluster) if one.group), *of_nodes):
        if one.used is None or one.used / one.limit < WARNING_PART:
            continue
        place, remedy = one.node, NODE_REMEDIES.get(one.name, "")
        if one.group:
            place = f"partition {one.group}"
            remedy = f"raise it with 'kvorum cluster limits {one.name}={2 * one.limit}'"
            if max(node.level for node in cluster.nodes) < RAISED_LIMITS_LEVEL:
                remedy = f"run 'kvorum cluster level {RAISED_LIMITS_LEVEL}', then {remedy}"
        is_full = one.used >= one.limit
        yield Problem(
            "critical" if is_full else "warning",
            f"{place} uses {100 * one.used // one.limit}% of its {one.name} ({one.used:,} of "
            f"{one.limit:,}); {'' if is_full else 'at 100% '}it rejects new ones",
            remedy,
        )
