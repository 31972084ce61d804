"""Builds the dashboard's cluster overview.

Each node reports its own status, so the overview needs no quorum.
"""

import asyncio
import dataclasses
from collections.abc import Sequence
from typing import Any

from kvorum import (
    AsyncClient,
    ClusterStatus,
    GroupStatus,
    KvorumError,
    NodeStatus,
    PeerStatus,
    PermissionDenied,
    TransactionInfo,
    fault_tolerance_of,
    problems_of,
)
from kvorum_server.gateway.sdk import archives_of, groups_without_quorum, undo_since
from kvorum_server.types import CATALOG_GROUP

STATUS_SECONDS = 1.0
"""The timeout for a node's status."""
TOKENS = 1 << 64

Json = dict[str, Any]


async def cluster_overview(client: AsyncClient, denial: str | None = None) -> Json:
    """Return the nodes, partitions, problems and unfinished transactions. A `denial` message
    replaces the transactions.
    """
    status, (transactions, refusal) = await asyncio.gather(
        client.cluster_status(activity=True, timeout=STATUS_SECONDS), _transactions(client, denial)
    )
    return {**overview_of(status, transactions), "transactions_refusal": refusal}


async def _transactions(
    client: AsyncClient, denial: str | None
) -> tuple[Sequence[TransactionInfo] | None, str]:
    """Return the unfinished transactions, or None on failure, and the reason if permission was
    denied. A known `denial` skips the request.
    """
    if denial is not None:
        # Every partition would reject the request and log the rejection.
        return None, denial
    try:
        return await client.transactions(timeout=STATUS_SECONDS), ""
    except PermissionDenied as error:
        return None, str(error)
    except KvorumError:  # for example, a partition has no leader
        return None, ""


def overview_of(status: ClusterStatus, transactions: Sequence[TransactionInfo] | None) -> Json:
    """Return a JSON summary of the cluster from its `status` and its unfinished `transactions`.
    `transactions` is None if they are unavailable.
    """
    status_by_node = {node.identity: node for node in status.nodes}
    first = next(iter(status.nodes), None)
    members = {member.identity: member for node in status.nodes for member in node.members}
    without_quorum = groups_without_quorum(status)
    archives = archives_of(status)
    nodes = [
        _node(member, status_by_node.get(identity), status, without_quorum)
        for identity, member in members.items()
        if not member.expected
    ]
    return {
        "cluster": first.cluster_id.hex() if first else "",
        "protocol": first.protocol if first else "",
        "level": first.level if first else 0,
        "fault_tolerance": dataclasses.asdict(fault_tolerance_of(status)),
        "undo_since": undo_since(status.nodes),
        "archive_lag_seconds": max((one.lag_seconds for one in archives), default=None),
        "archives": [dataclasses.asdict(one) for one in archives],
        "problems": [
            {"severity": one.severity, "text": one.text, "remedy": one.remedy}
            for one in problems_of(status)
        ],
        "nodes": sorted(nodes, key=lambda node: str(node["name"])),
        "partitions": _partitions(status.nodes, members, without_quorum),
        "transactions": None
        if transactions is None
        else [
            {
                "id": one.id,
                "outcome": one.outcome,
                "age_seconds": one.age,
                "partitions": one.groups,
                "locks": one.locks,
            }
            for one in transactions
        ],
    }


def _state(node: NodeStatus, without_quorum: set[int]) -> str:
    if any(one.group in without_quorum for one in node.groups):
        return "no quorum"
    return "up" if all(one.leader for one in node.groups) else "no leader"


def _node(
    member: PeerStatus, node: NodeStatus | None, status: ClusterStatus, without_quorum: set[int]
) -> Json:
    known: Json = {"name": member.name, "address": member.address, "zone": member.zone}
    if node is None:
        return {**known, "answers": False, "state": "not responding"}
    groups = [one for one in node.groups if one.group != CATALOG_GROUP]
    lags = node.lags(status.nodes)
    return {
        **known,
        "answers": True,
        "state": _state(node, without_quorum),
        "version": node.version,
        "leads": sum(one.role == "leader" for one in groups),
        "holds": len(groups),
        "lag_entries": max((lags.get(one.group, 0) for one in groups), default=0),
        "uptime_seconds": node.uptime_seconds,
        "disk_bytes": node.disk_bytes,
        "disk_free_bytes": node.disk_free_bytes,
        "loop_lag_ms": node.loop_lag_ms,
        "clients": node.client_streams,
        "watches": node.watches,
        "activity": [
            {
                "ended_seconds_ago": one.ended_seconds_ago,
                "per_second": one.answered / one.seconds,
                "refused_per_second": one.refused / one.seconds,
                "median_ms": one.median_ms,
                "slow_ms": one.slow_ms,
            }
            for one in node.activity
        ],
    }


def _partitions(
    nodes: Sequence[NodeStatus], members: dict[int, PeerStatus], without_quorum: set[int]
) -> list[Json]:
    """Return each partition with its replicas and its range of key hashes. The range is given as
    fractions of the whole hash space.
    """
    table = max((node.partitions for node in nodes), key=len, default=())
    replicas: dict[int, list[GroupStatus]] = {part.group: [] for part in table}
    for node in nodes:
        for one in node.groups:
            if one.group in replicas:
                replicas[one.group].append(one)
    responding = {node.name for node in nodes}
    found = []
    for part in table:
        newest = max(
            replicas[part.group], key=lambda one: (one.role == "leader", one.term), default=None
        )
        holders = newest.replicas if newest else ()
        names = [members[one.identity].name for one in holders if one.identity in members]
        leader = next((one for one in replicas[part.group] if one.role == "leader"), None)
        found.append(
            {
                "partition": part.group,
                "from": part.token_first / TOKENS,
                "to": (part.token_last + 1) / TOKENS,
                "leader": leader.leader if leader and part.group not in without_quorum else "",
                "nodes": sorted(names),
                "down": sorted(set(names) - responding),
                "revision": max((one.revision for one in replicas[part.group]), default=0),
            }
        )
    return found
