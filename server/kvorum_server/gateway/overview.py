"""Builds the dashboard's JSON: the cluster overview and the keys under a prefix.

Each node reports its own status, which needs no quorum. Keys are read from any replica, because the
page must also work without a leader.
"""

import asyncio
from collections.abc import Sequence
from typing import Any

from kvorum import (
    AsyncClient,
    ClusterStatus,
    GroupStatus,
    Item,
    KvorumError,
    NodeStatus,
    PeerStatus,
    PermissionDenied,
    TransactionInfo,
    problems_of,
)

CATALOG_GROUP = 0
STATUS_SECONDS = 1.0
"""The timeout for a node's status."""
TEXT_LENGTH_MAX = 200
TOKENS = 1 << 64

Json = dict[str, Any]


async def cluster_overview(client: AsyncClient, denial: str | None = None) -> Json:
    """Return a JSON summary of the cluster: its nodes, partitions and problems, and the
    transactions that are prepared but not yet finished.

    `denial` is why the user may not list transactions. They are not requested then, because every
    partition would log a rejection.
    """
    status, (transactions, refusal) = await asyncio.gather(
        client.cluster_status(activity=True, timeout=STATUS_SECONDS), _transactions(client, denial)
    )
    return {**overview_of(status, transactions), "transactions_refusal": refusal}


async def _transactions(
    client: AsyncClient, denial: str | None
) -> tuple[Sequence[TransactionInfo] | None, str]:
    """Return the prepared but unfinished transactions, or None if they are unavailable. Also return
    the reason if access to them was denied.
    """
    if denial is not None:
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
    answering = {node.identity: node for node in status.nodes}
    first = next(iter(status.nodes), None)
    members = {member.identity: member for node in status.nodes for member in node.members}
    nodes = [
        _node(member, answering.get(identity))
        for identity, member in members.items()
        if not member.expected
    ]
    return {
        "cluster": first.cluster_id.hex() if first else "",
        "protocol": first.protocol if first else "",
        "level": first.level if first else 0,
        "problems": [
            {"severity": one.severity, "text": one.text, "remedy": one.remedy}
            for one in problems_of(status)
        ],
        "nodes": sorted(nodes, key=lambda node: str(node["name"])),
        "partitions": _partitions(status.nodes, members),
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


def _node(member: PeerStatus, node: NodeStatus | None) -> Json:
    known: Json = {"name": member.name, "address": member.address, "zone": member.zone}
    if node is None:
        return {**known, "answers": False}
    groups = [one for one in node.groups if one.group != CATALOG_GROUP]
    return {
        **known,
        "answers": True,
        "version": node.version,
        "leads": sum(one.role == "leader" for one in groups),
        "holds": len(groups),
        "lag_entries": max((one.lag for one in groups), default=0),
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


def _partitions(nodes: Sequence[NodeStatus], members: dict[int, PeerStatus]) -> list[Json]:
    """Return each partition with its replicas and its range of key hashes. The range is given as
    fractions of the whole hash space.
    """
    table = max((node.partitions for node in nodes), key=len, default=())
    replicas: dict[int, list[GroupStatus]] = {part.group: [] for part in table}
    for node in nodes:
        for one in node.groups:
            if one.group in replicas:
                replicas[one.group].append(one)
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
                "leader": leader.leader if leader else "",
                "nodes": sorted(names),
                "revision": max((one.revision for one in replicas[part.group]), default=0),
            }
        )
    return found


# --- Keys ---


async def keys_with(client: AsyncClient, prefix: str, limit: int) -> Json:
    """Return the first `limit` keys with `prefix`, and whether there are more."""
    items = [
        item
        async for item in client.scan(
            prefix=prefix, limit=limit + 1, max_staleness=0, timeout=STATUS_SECONDS
        )
    ]
    return {"items": [item_as_text(item) for item in items[:limit]], "more": len(items) > limit}


def item_as_text(item: Item) -> Json:
    """Return an item for display, with a long value truncated."""
    return {
        "id": item.key.hex(),
        "key": as_text(item.key),
        "value": as_text(item.value[: 4 * TEXT_LENGTH_MAX])[:TEXT_LENGTH_MAX],
        "bytes": len(item.value),
        "revision": item.mod_revision,
        "version": item.version,
        "lease": bool(item.lease),
    }


def as_text(data: bytes) -> str:
    """Decode bytes for display, in the same way as the CLI.

    >>> as_text("naïve".encode()), as_text(b"\\xff\\x00")
    ('naïve', '\\\\xff\\x00')
    """
    return data.decode("utf-8", "backslashreplace")
