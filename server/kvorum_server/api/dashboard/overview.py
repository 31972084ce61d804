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
from kvorum_server.api.backend.sdk import archives_of, groups_without_quorum, undo_since
from kvorum_server.types import CATALOG_GROUP

STATUS_SECONDS = 1.0
"""The timeout for each node's status, and for the list of transactions."""
TOKENS = 1 << 64

Json = dict[str, Any]


async def cluster_overview(client: AsyncClient, denial: str | None = None) -> Json:
    """Return the nodes, partitions, problems and unfinished transactions. `denial` is the reason
    why the user may not list transactions, if that is already known.
    """
    status, (transactions, refusal) = await asyncio.gather(
        client.cluster_status(activity=True, timeout=STATUS_SECONDS), _transactions(client, denial)
    )
    return {**overview_of(status, transactions), "transactions_refusal": refusal}


async def _transactions(
    client: AsyncClient, denial: str | None
) -> tuple[Sequence[TransactionInfo] | None, str]:
    """Return the unfinished transactions, or None on failure, and the reason if permission was
    denied.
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
    """Return the overview as JSON. `transactions` is None if they are unavailable."""
    status_by_node = {node.identity: node for node in status.nodes}
    first = next(iter(status.nodes), None)
    members = {member.identity: member for node in status.nodes for member in node.members}
    without_quorum = groups_without_quorum(status)
    archives = archives_of(status)
    nodes = [
        _node(member, status_by_node.get(identity), status, without_quorum)
        for identity, member in members.items()
        if not member.expected  # an expected member has not joined yet
    ]
    return {
        "cluster": first.cluster_id.hex() if first else "",
        "protocol": first.protocol if first else "",
        "level": first.level if first else 0,
        "fault_tolerance": dataclasses.asdict(fault_tolerance_of(status)),
        "undo_since": undo_since(status.nodes),
        "archive_lag_seconds": max((archive.lag_seconds for archive in archives), default=None),
        "archives": [dataclasses.asdict(archive) for archive in archives],
        "problems": [
            {"severity": problem.severity, "text": problem.text, "remedy": problem.remedy}
            for problem in problems_of(status)
        ],
        "nodes": sorted(nodes, key=lambda node: str(node["name"])),
        "partitions": _partitions(status.nodes, members, without_quorum),
        "transactions": None if transactions is None else list(map(_transaction, transactions)),
    }


def _transaction(transaction: TransactionInfo) -> Json:
    return {
        "id": transaction.id,
        "outcome": transaction.outcome,
        "age_seconds": transaction.age,
        "partitions": transaction.groups,
        "locks": transaction.locks,
    }


def _state(node: NodeStatus, without_quorum: set[int]) -> str:
    if any(replica.group in without_quorum for replica in node.groups):
        return "no quorum"
    return "up" if all(replica.leader for replica in node.groups) else "no leader"


def _node(
    member: PeerStatus, node: NodeStatus | None, status: ClusterStatus, without_quorum: set[int]
) -> Json:
    known: Json = {"name": member.name, "address": member.address, "zone": member.zone}
    if node is None:
        return {**known, "answers": False, "state": "not responding"}
    groups = [replica for replica in node.groups if replica.group != CATALOG_GROUP]
    lags = node.lags(status.nodes)
    return {
        **known,
        "answers": True,
        "state": _state(node, without_quorum),
        "version": node.version,
        "leads": sum(replica.role == "leader" for replica in groups),
        "holds": len(groups),
        "lag_entries": max((lags.get(replica.group, 0) for replica in groups), default=0),
        "uptime_seconds": node.uptime_seconds,
        "disk_bytes": node.disk_bytes,
        "disk_free_bytes": node.disk_free_bytes,
        "loop_lag_ms": node.loop_lag_ms,
        "clients": node.client_streams,
        "watches": node.watches,
        "activity": [
            {
                "ended_seconds_ago": interval.ended_seconds_ago,
                "per_second": interval.answered / interval.seconds,
                "refused_per_second": interval.refused / interval.seconds,
                "median_ms": interval.median_ms,
                "slow_ms": interval.slow_ms,
            }
            for interval in node.activity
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
        for replica in node.groups:
            if replica.group in replicas:
                replicas[replica.group].append(replica)
    responding = {node.name for node in nodes}
    found = []
    for part in table:
        newest = max(
            replicas[part.group],
            key=lambda replica: (replica.role == "leader", replica.term),
            default=None,
        )
        holders = newest.replicas if newest else ()
        names = [members[holder.identity].name for holder in holders if holder.identity in members]
        leader = next(
            (replica for replica in replicas[part.group] if replica.role == "leader"), None
        )
        found.append(
            {
                "partition": part.group,
                "from": part.token_first / TOKENS,
                "to": (part.token_last + 1) / TOKENS,
                "leader": leader.leader if leader and part.group not in without_quorum else "",
                "nodes": sorted(names),
                "down": sorted(set(names) - responding),
                "revision": max((replica.revision for replica in replicas[part.group]), default=0),
            }
        )
    return found
