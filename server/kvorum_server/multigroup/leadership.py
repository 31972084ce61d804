"""Chooses the next leader of a group and transfers leadership to it (Raft thesis, 3.10).

A node uses this module in these cases:

- It is shutting down.
- Its disk is full.
- Its replica of the catalog is missing or rebuilding.
- Another node has a faster disk or better connections (see ``fitness.py``).
- It was elected with a long backlog of entries to apply.
- An operator requests the transfer.
- Another node should lead so that the load is balanced (see ``balancing.py``).

A replica that is behind (``ConsensusCore.is_behind``) is never chosen here. As the leader, it could
not respond to any request, even a lease renewal, until it had applied its backlog. Such a replica
still campaigns and votes, because it may have the only log that can win.
"""

from collections.abc import Collection

from kvorum_server.replica.replica import Replica
from kvorum_server.types import NodeId, ReplicaId


def reachable(replica: Replica, connected: Collection[NodeId]) -> dict[ReplicaId, NodeId]:
    """Return the leader `replica` and each `connected` member that has responded recently."""
    status = replica.consensus.status()
    # A crashed process closes its connection immediately. A failed machine does not, so it is
    # detected only when its responses time out.
    return {
        member.replica: member.identity
        for member in status.configuration.members
        if member.replica == replica.replica
        or (member.identity in connected and member.replica in status.responsive_replicas)
    }


def hand_over(replica: Replica, connected: Collection[NodeId], target: NodeId | None) -> bool:
    """Start transferring the leadership of `replica` to the node `target`. If `target` is None,
    choose the most up-to-date voter among the `connected` nodes. Return whether a transfer started.

    If a transfer is already in progress, let it continue and return whether its target is
    connected.
    """
    if not replica.is_leader:
        return False
    transferee = replica.consensus.transferee
    if transferee is not None:
        return replica.identity_of(transferee) in connected
    status = replica.consensus.status()
    candidates = [
        (status.matched.get(member.replica, 0), member.replica)
        for member in status.configuration.members
        if member.replica in status.configuration.voters
        and member.replica != replica.replica
        and member.replica not in replica.transfers.rebuilding
        and member.replica not in status.behind_replicas
        and member.identity in connected
        and target in (None, member.identity)
    ]
    # `any` stops at the first transfer that starts.
    return any(
        replica.consensus.transfer(candidate) for _, candidate in sorted(candidates, reverse=True)
    )


def hand_over_to_healthy(replica: Replica, connected: Collection[NodeId]) -> None:
    """Transfer the leadership of `replica` to a connected voter that has reported free disk space
    and an intact state.
    """
    status = replica.consensus.status()
    healthy = status.replicas_with_space & replica.consensus.with_state()
    nodes = map(status.configuration.identity_of, healthy)
    hand_over(replica, set(connected).intersection(nodes), target=None)


def is_behind(replica: Replica, node: NodeId) -> bool:
    """Return whether `node` has reported to the leader `replica` that it is behind."""
    status = replica.consensus.status()
    return status.configuration.replica_of(node) in status.behind_replicas
