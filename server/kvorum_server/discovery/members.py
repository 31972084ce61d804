"""What a node tells others about its cluster through DNS: who belongs to it, and who is healthy.

A member is *healthy* for others when this node has a stream with it, and nobody is about to take it
away: it is neither leaving, nor draining, nor stopping. A stream breaks at the moment when the
process at its other end dies, whoever leads what, so a dead node is out of all answers as soon as
the nodes have tried once to reach it again.

A node that is cut off from most voters of the catalog would take everybody else for dead, and send
clients to itself, who can do nothing. It has no view, and says so.
"""

from kvorum_server.discovery.records import KnownNode, ZoneView
from kvorum_server.initial_cluster import split_address
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.types import CATALOG_GROUP

FIRST_PARTITION = 1


def view_of(manager: ReplicaManager) -> ZoneView | None:
    """The cluster as a node sees it now; None when it should not speak for the cluster."""
    catalog = manager.directory.catalog
    if catalog is None:
        return None
    connected = {manager.identity, *manager.peers}
    voters = {seat.identity for seat in catalog.placement(CATALOG_GROUP).seats if seat.voter}
    if len(voters & connected) * 2 <= len(voters):
        return None
    nodes = []
    for member in sorted(catalog.members(), key=lambda member: member.name):
        is_stopping = manager.stopping and member.identity == manager.identity
        is_going = bool(member.leaving_since) or member.draining or is_stopping
        address, port = split_address(member.address)
        is_healthy = member.identity in connected and not is_going
        weight = member.weight or 1
        nodes.append(KnownNode(member.name, address, port, weight, is_healthy))
    leader = manager.directory.leader_of(FIRST_PARTITION)
    return ZoneView(tuple(nodes), manager.directory.name_of(leader))
