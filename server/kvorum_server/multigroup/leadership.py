"""Leadership transfer (Raft thesis, 3.10): to which node a replica can hand the lead of its group.

A node hands over when it stops, when its disk is full, when it has no catalog, when an operator
asks for it, and when another node should lead (``balancing.py``).
"""

from collections.abc import Collection

from kvorum_server.replica.replica import Replica
from kvorum_server.types import NodeId, ReplicaId


def reachable(replica: Replica, connected: Collection[NodeId]) -> dict[ReplicaId, NodeId]:
    """On the leader: the replicas that could take part in a decision, its own included.

    They are connected, which ends at once when a process dies, and have answered lately, which ends
    soon when a machine does.
    """
    status = replica.consensus.status()
    return {
        member.replica: member.identity
        for member in status.configuration.members
        if member.replica == replica.replica
        or (member.identity in connected and member.replica in status.heard_replicas)
    }


def hand_over(replica: Replica, connected: Collection[NodeId], target: NodeId | None) -> bool:
    """Hands leadership to ``target``, or to the most caught-up connected voter that is up.

    False: nobody can take over now. While a transfer is under way, no other one begins.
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
        and member.identity in connected
        and target in (None, member.identity)
    ]
    return any(
        replica.consensus.transfer(candidate) for _, candidate in sorted(candidates, reverse=True)
    )


def leave_full_disk(replica: Replica, connected: Collection[NodeId]) -> None:
    """This node's disk is full: a voter that says it has room should lead."""
    status = replica.consensus.status()
    roomy = map(status.configuration.identity_of, status.roomy_replicas)
    hand_over(replica, set(connected).intersection(roomy), None)
