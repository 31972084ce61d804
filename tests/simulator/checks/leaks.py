"""Checks that a node's buffers and tables become empty after all clients have gone.

The check finds the collections by following attributes from ``NodeCore``, so it covers a new one
automatically. Add a collection to ``KEPT`` only if something else bounds its size.
"""

from collections import deque
from functools import cache

from tests.simulator.checks.checkers import require
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.node import Node
from tests.simulator.world.scheduler import MILLISECOND

COLLECTIONS = (dict, list, set, deque, bytearray)
POLL_INTERVAL = 37 * MILLISECOND
"""Not a multiple of any tick, so that the polls do not always coincide with heartbeats."""

KEPT = frozenset(
    name
    for names in (
        # Constants.
        "Validator Config KvMachine._handlers KvMachine._session_handlers",
        # Replicated state and the log, which outlive clients.
        "AccountTable CatalogMachine Log WriteAheadLog SessionTable._sessions Owners",
        "LeaseTable._leases LeaseTable._only_keys DeadlineHeap TtlIndex.counts",
        # One item for each node, group or kind of command.
        "Balancing CatchUps ClusterView Configuration PeerStreams PlaintextPeers ReplicaHealth",
        "Access._readable_revisions ConsensusCore.disconnected GroupRequests._leaders",
        "Leader.followers Leader._not_contacted ReadRounds._acknowledged ReplicaRegistry.retired",
        "MembershipManager._seen MembershipManager._settled MembershipManager._up_to_date",
        "Absences BackupTimes",
        "DiskSpace._full_since Fitness LeaderlessGroups._since Upkeep._in_flight",
        "Replica._logged_role Replica._sender_nodes Replica.gone StateCheck._hashes",
        # Caches and samples of a limited size.
        "Access._compiled Auditor._recent Changes._marks ClientStreams._callers",
        "ClientStreams._disconnected Counts LogTimings Marks Retention RowCache TickClock",
        "DiskSpace._spare_readings LockQueue RecentDeletes UndoHistory._oldest",
        "OverdueKeys._awaited QueueIndex._cursors TtlPacing._debts",
        # The data of the last entry or command.
        "LeaseTable._undo_keys Timeline._authors Versions._chunks",
    )
    for name in names.split()
)
"""The classes and attributes that the check skips, with everything below them."""

BACKEND_STREAMS = frozenset(
    (
        "ClientStreams._by_user",
        "ClientStreams._greeted",
        "RequestStreams._open",
        "RequestStreams._subscribers",
    )
)
"""The backend's embedded clients stay connected. ``GrpcServer`` reports their resources."""


def check_no_leaks(cluster: Cluster) -> None:
    """Disconnect all clients, and raise Violation if a collection never becomes empty."""
    clients = [client.endpoint for client in cluster.clients]
    cluster.network.split(clients, [node.number for node in cluster.nodes])
    scheduler = cluster.scheduler
    deadline = scheduler.now + cluster.options.liveness
    leaks: set[str] | None = None
    while leaks is None or leaks:
        require(scheduler.now < deadline, f"not released without clients: {sorted(leaks or ())}")
        for node in cluster.members:
            if node.clients is not None:
                node.clients.hang_up()
        scheduler.run(until=scheduler.now + POLL_INTERVAL)
        running = [node for node in cluster.members if node.alive]
        used = {f"{node.name}: {name}" for node in running for name in _in_use(node)}
        # Heartbeats and maintenance also use buffers, so these need not be empty simultaneously.
        leaks = used if leaks is None else leaks & used


def _in_use(node: Node) -> set[str]:
    """Return the names of the collections of `node` that have items."""
    manager, found = node.core.manager, set()
    pending = [node.core, *manager.replicas.values()]
    seen = {id(one): one for one in (*pending, manager.replicas, manager.peers)}
    while pending:
        owner = pending.pop()
        kind = type(owner)
        if not kind.__module__.startswith("kvorum_server.") or kind.__name__ in KEPT:
            continue
        for attribute in (*_slots(kind), *getattr(owner, "__dict__", ())):
            name, value = f"{kind.__name__}.{attribute}", getattr(owner, attribute, None)
            if name in KEPT or id(value) in seen:
                continue
            seen[id(value)] = value
            if not isinstance(value, COLLECTIONS):
                pending.append(value)
            elif value or name == "Versions.recent":  # grows with each write unless it is None
                found.add(name)
    return found if node.grpc is None else found - BACKEND_STREAMS


@cache
def _slots(kind: type) -> list[str]:
    """Return the declared attributes of an interpreted or compiled class."""
    declared = [
        vars(base).get(listing, ())
        for base in kind.__mro__
        for listing in ("__slots__", "__mypyc_attrs__")
    ]
    return [name for names in declared for name in names if not name.startswith("__")]
