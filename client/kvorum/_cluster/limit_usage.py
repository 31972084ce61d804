"""Combine the limits that the nodes report. No I/O."""

from collections.abc import Iterator

from kvorum._types.status import ClusterStatus, LimitUsage, Problem

WARNING_PART = 0.8
NODE_REMEDIES = {
    "client_connections_max": "close unused clients, or restart the node with a higher "
    "client_connections_max and at least twice as many open files",
    "connections": "close unused clients, or raise LimitNOFILE or 'ulimit -n' and restart the node",
    "watches_max": "close unused watches, or restart the node with a higher watches_max",
}


def fullest(cluster: ClusterStatus) -> tuple[LimitUsage, ...]:
    """Return, for each limit, the report with the highest use. The limits of the cluster come
    first, then those of the nodes, each sorted by name.
    """
    reports = [usage for node in cluster.nodes for usage in node.limits]
    # The last report of each name wins: the fullest, and among equals the one with the lowest
    # limit. Group 0 marks a node that leads no partition, whose report is only a fallback.
    reports.sort(
        key=lambda usage: (usage.group != 0, (usage.used or 0) / usage.limit, -usage.limit)
    )
    by_name = {usage.name: usage for usage in reports}
    return tuple(sorted(by_name.values(), key=lambda usage: (usage.group is None, usage.name)))


def limit_problems(cluster: ClusterStatus) -> Iterator[Problem]:
    of_partitions = [usage for usage in fullest(cluster) if usage.group]
    of_nodes = [usage for node in cluster.nodes for usage in node.limits if usage.group is None]
    for usage in (*of_partitions, *of_nodes):
        if usage.used is None or usage.used / usage.limit < WARNING_PART:
            continue
        place = usage.node
        remedy = NODE_REMEDIES.get(usage.name, "")
        if usage.group:
            place = f"partition {usage.group}"
            remedy = f"raise it with 'kvorum cluster limits {usage.name}={2 * usage.limit}'"
        is_full = usage.used >= usage.limit
        effect = "it rejects new ones" if is_full else "at 100% it rejects new ones"
        yield Problem(
            "critical" if is_full else "warning",
            f"{place} uses {100 * usage.used // usage.limit}% of its {usage.name} "
            f"({usage.used:,} of {usage.limit:,}); {effect}",
            remedy,
        )
