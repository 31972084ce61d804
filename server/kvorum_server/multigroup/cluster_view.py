"""One node's view of the cluster: its members, leaders, addresses and feature level (the version of
the data formats).

Everything is read on demand from the node's replicas. The members come from the replica of the
*catalog*, the Raft group that stores the cluster's metadata. The leader of a group comes from the
Raft state of that group's replica.

The view caches nothing and makes no decisions. Two nodes may briefly have different views, so any
decision that all nodes must agree on has to go through a Raft log.
"""

from collections.abc import Mapping

from kvorum_proto.levels import INITIAL_LEVEL
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.replica.replica import Replica
from kvorum_server.types import CATALOG_GROUP, Contact, GroupId, NodeId, ReplicaId


class ClusterView:
    """Looks up the cluster's members, addresses and leaders, as known to this node.

    `replicas` maps each Raft group to this node's replica. The mapping is not copied, so later
    changes to it are visible here.
    """

    def __init__(self, replicas: Mapping[GroupId, Replica]) -> None:
        self._replicas = replicas

    @property
    def catalog(self) -> CatalogMachine | None:
        """This node's copy of the catalog (the cluster's metadata), or None if it has none or the
        copy is being rebuilt.
        """
        replica = self._replicas.get(CATALOG_GROUP)
        return None if replica is None or replica.consensus.rebuilding else self._last_known()

    def _last_known(self) -> CatalogMachine | None:
        """Return this node's copy of the catalog (the cluster's metadata), or None if it has no
        copy. The copy may be out of date, for example while the node is restoring it from other
        nodes.

        An outdated copy is good enough for two uses. Old member addresses are more useful than
        none. An old feature level (the version of the cluster's data formats) is safe, because
        every node can still read the older formats.
        """
        replica = self._replicas.get(CATALOG_GROUP)
        if replica is None:
            return None
        assert isinstance(replica.machine, CatalogMachine)
        return replica.machine

    @property
    def catalog_index(self) -> int:
        """The index of the last log entry that this node's replica of the catalog (the metadata
        group) has applied, or 0 if there is none.
        """
        replica = self._replicas.get(CATALOG_GROUP)
        return 0 if replica is None else replica.applied[0]

    @property
    def level(self) -> int:
        """The cluster's feature level, as far as this node knows. It is the version of the data
        formats that Raft leaders use in new log entries.
        """
        catalog = self._last_known()
        return INITIAL_LEVEL if catalog is None else catalog.level

    def addresses(self) -> dict[NodeId, tuple[str, str]]:
        """Return the name and address of every member, according to this node's copy of the
        cluster's metadata.
        """
        catalog = self._last_known()
        if catalog is None:
            return {}
        return {member.identity: (member.name, member.address) for member in catalog.members()}

    def holders(self, group: GroupId) -> list[NodeId]:
        """Return the nodes that hold a replica of the Raft group `group`, with the preferred leader
        first.

        The result comes from this node's copy of the cluster's metadata, and may be out of date.
        """
        catalog = self._last_known()
        placement = None if catalog is None else catalog.roster.placements.get(group)
        if catalog is None or placement is None:
            return []
        seats = [seat.identity for seat in placement.seats]
        report = catalog.roster.reports.get(group)
        # Until the group has reported its actual members, assume that it has the planned ones.
        if report is None:
            return seats
        present = [*report.voters, *report.learners]
        leaving = [identity for identity in present if identity not in seats]
        return [identity for identity in seats if identity in present] + leaving

    def contacts(self) -> tuple[Contact, ...]:
        """Return the address, name and id of every cluster member, including this node. Return an
        empty tuple if this node has no usable copy of the cluster's metadata.

        Members that are being removed from the cluster are listed first.
        """
        catalog = self.catalog
        if catalog is None:
            return ()
        # A new node may already use the name and address of the member that it replaces. With this
        # order, the new node wins in a dict that is keyed by name or address.
        members = sorted(catalog.members(), key=lambda member: not member.leaving_since)
        return tuple(Contact(one.address, one.name, one.identity) for one in members)

    def name_of(self, identity: NodeId | None) -> str:
        """Return the name of a member, or an empty string if it is unknown."""
        return self.addresses().get(identity or 0, ("", ""))[0]

    def leader_of(self, group: GroupId) -> NodeId | None:
        """Return the id of the node that this node believes to lead the Raft group `group`, or None
        if no usable leader is known.
        """
        replica = self._replicas.get(group)
        if replica is None or replica.consensus.leader is None:
            return None
        # This node is still the Raft leader, but cannot serve because its data is lost or corrupt.
        if replica.consensus.leader == replica.replica and not replica.is_leader:
            return None
        return replica.identity_of(replica.consensus.leader)

    def leaders(self) -> dict[GroupId, ReplicaId | None]:
        """Return the known leader, or None, of each group that has a replica on this node. The node
        polls this every tick to detect leader changes.
        """
        return {group: replica.consensus.leader for group, replica in self._replicas.items()}

    def at(self, address: str) -> NodeId | None:
        """Return the id of the cluster node that listens at `address`, or None if there is none."""
        known = self.addresses().items()
        return next((identity for identity, (_, other) in known if other == address), None)

    def leader_address(self, group: GroupId) -> str:
        """Return the address of the leader of `group`, or an empty string if it is unknown."""
        return self._address_of(self.leader_of(group))

    def holder_address(self, group: GroupId) -> str:
        """Return the address of a node that holds `group`, or an empty string if none is known."""
        return self._address_of(next(iter(self.holders(group)), None))

    def _address_of(self, identity: NodeId | None) -> str:
        return self.addresses().get(identity or 0, ("", ""))[1]
