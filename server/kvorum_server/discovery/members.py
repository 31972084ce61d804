"""Builds the list of cluster members, with their health, that a node publishes through DNS.

A member is healthy if it is this node or a connected peer, and is not leaving or draining. This
node also counts itself as unhealthy while it stops. A connection breaks as soon as the peer process
dies, regardless of leadership. A dead node therefore disappears from all DNS responses after one
failed reconnect.

A node publishes the list only if it can reach a majority of the catalog's voters. Otherwise an
isolated node would report all other nodes as dead and direct clients to itself, although it cannot
serve them.

A hung machine remains in the responses for about eight seconds, and two nodes may briefly disagree.
"""

from kvorum_server.config.initial_cluster import split_address
from kvorum_server.discovery.records import KnownNode, ZoneView
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.types import CATALOG_GROUP

FIRST_PARTITION = 1


def view_of(manager: ReplicaManager) -> ZoneView | None:
    """Return the members and the leader to publish, or None if they are unknown or may be stale."""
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
        is_leaving = bool(member.leaving_since) or member.draining or is_stopping
        address, port = split_address(member.address)
        is_healthy = member.identity in connected and not is_leaving
        weight = member.weight or 1  # 0 means the default
        nodes.append(KnownNode(member.name, address, port, weight, is_healthy))
    leader = manager.directory.leader_of(FIRST_PARTITION)
    return ZoneView(tuple(nodes), manager.directory.name_of(leader))
