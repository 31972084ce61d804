"""Leader transfer (Raft thesis, 3.10): choosing the node that takes over a group.

A node transfers leadership when it shuts down, when its disk is full, when it has no catalog, on an
operator's request, and when another node is the preferred leader (see ``balancing.py``).
"""

from collections.abc import Collection

from kvorum_server.replica.replica import Replica
from kvorum_server.types import NodeId, ReplicaId


def reachable(replica: Replica, connected: Collection[NodeId]) -> dict[ReplicaId, NodeId]:
    """Return the reachable members of a Raft group, as a mapping from replica id to node id.
    `replica` must be the group's leader, and is always included.

    Another member is reachable if its node is in `connected` and it has responded to the leader
    recently.
    """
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
    """Transfer leadership to `target`, or to the most up-to-date connected voter if it is None.

    Return False if no node can take over now. A transfer in progress is not replaced.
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
    """Transfer the leadership of `replica` to a connected voter that has free disk space. Called
    when this node's disk is full.
    """
    status = replica.consensus.status()
    with_space = map(status.configuration.identity_of, status.replicas_with_space)
    hand_over(replica, set(connected).intersection(with_space), None)
