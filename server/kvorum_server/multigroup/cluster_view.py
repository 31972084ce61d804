"""What a node can say about its cluster: members, levels, leaders, and where to find them.

Everything is read from the replicas of this node at the moment of asking: the members from its
copy of the catalog, leaders from what its consensus objects believe. Nothing is kept here and
nothing is decided, so two nodes may well answer differently for a moment; what must be true
everywhere goes through a log.
"""

from collections.abc import Mapping

from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.placement.roster import INITIAL_LEVEL
from kvorum_server.replica.replica import Replica
from kvorum_server.types import CATALOG_GROUP, Contact, GroupId, NodeId, ReplicaId


class ClusterView:
    """A view of the cluster from one node; ``replicas`` is the Host's own table."""

    def __init__(self, replicas: Mapping[GroupId, Replica]) -> None:
        self._replicas = replicas

    @property
    def catalog(self) -> CatalogMachine | None:
        """This node's copy of the catalog; None while it has none, or none to rely on because it
        is being rebuilt.
        """
        replica = self._replicas.get(CATALOG_GROUP)
        return None if replica is None or replica.consensus.rebuilding else self._last_known()

    def _last_known(self) -> CatalogMachine | None:
        """Old addresses are better than none, and an old level is understood by everybody."""
        replica = self._replicas.get(CATALOG_GROUP)
        if replica is None:
            return None
        assert isinstance(replica.machine, CatalogMachine)
        return replica.machine

    @property
    def catalog_index(self) -> int:
        """How much of the catalog's log is applied here; 0 = nothing."""
        replica = self._replicas.get(CATALOG_GROUP)
        return 0 if replica is None else replica.applied[0]

    @property
    def level(self) -> int:
        """The feature level under which this node's leaders propose."""
        catalog = self._last_known()
        return INITIAL_LEVEL if catalog is None else catalog.level

    def addresses(self) -> dict[NodeId, tuple[str, str]]:
        """Name and address of every member, as the catalog has them."""
        catalog = self._last_known()
        if catalog is None:
            return {}
        return {member.identity: (member.name, member.address) for member in catalog.members()}

    def holders(self, group: GroupId) -> list[NodeId]:
        """The nodes that hold a replica of a group, the one that should lead it first.

        They are those that its leader has reported last, and before that those that shall.
        """
        catalog = self._last_known()
        placement = None if catalog is None else catalog.roster.placements.get(group)
        if catalog is None or placement is None:
            return []
        seats = [seat.identity for seat in placement.seats]
        report = catalog.roster.reports.get(group)
        if report is None:
            return seats
        present = [*report.voters, *report.learners]
        leaving = [identity for identity in present if identity not in seats]
        return [identity for identity in seats if identity in present] + leaving

    def contacts(self) -> tuple[Contact, ...]:
        """All members, this node included; none while it has no catalog. Those who leave come
        first: another one may have their name and address already.
        """
        catalog = self.catalog
        if catalog is None:
            return ()
        members = sorted(catalog.members(), key=lambda member: not member.leaving_since)
        return tuple(Contact(one.address, one.name, one.identity) for one in members)

    def name_of(self, identity: NodeId | None) -> str:
        """The name of a member; empty when there is none."""
        return self.addresses().get(identity or 0, ("", ""))[0]

    def leader_of(self, group: GroupId) -> NodeId | None:
        """The node that leads a group, as far as this one knows; nobody while it is a replica here
        that has no state and hands over.
        """
        replica = self._replicas.get(group)
        if replica is None or replica.consensus.leader is None:
            return None
        if replica.consensus.leader == replica.replica and not replica.is_leader:
            return None
        return replica.identity_of(replica.consensus.leader)

    def leaders(self) -> dict[GroupId, ReplicaId | None]:
        """The replicas that lead the groups held here. Looked at every tick: nothing else tells as
        cheaply whether a leader has changed.
        """
        return {group: replica.consensus.leader for group, replica in self._replicas.items()}

    def at(self, address: str) -> NodeId | None:
        """The member that listens at an address."""
        known = self.addresses().items()
        return next((identity for identity, (_, other) in known if other == address), None)

    def leader_address(self, group: GroupId) -> str:
        """Where the leader of a group listens; empty when unknown."""
        return self._address_of(self.leader_of(group))

    def holder_address(self, group: GroupId) -> str:
        """Where to ask for a group that is not held here; empty when unknown."""
        return self._address_of(next(iter(self.holders(group)), None))

    def _address_of(self, identity: NodeId | None) -> str:
        return self.addresses().get(identity or 0, ("", ""))[1]
