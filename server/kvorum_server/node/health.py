"""The readiness checks that a node reports to probes and load balancers."""

from collections.abc import Callable, Collection, Iterator

from kvorum_server.http.probes import Check
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.types import CATALOG_GROUP, GroupId, NodeId

FAILOVERS = 2
"""A node without a leader stays ready for this many maximum election timeouts, so that a normal
failover does not remove it from a load balancer.
"""


class Health:
    """The readiness of a node, updated several times per second.

    ``now`` is monotonic time in seconds. ``joins`` returns whether the node is joining an existing
    cluster.
    """

    def __init__(self, manager: ReplicaManager, joins: Callable[[], bool]) -> None:
        config = manager.config
        self._manager = manager
        self._joins = joins
        self._grace_seconds = FAILOVERS * config.election_ticks_max * config.tick_ms / 1000
        self._led_at: float | None = None
        self._is_led = False
        self.is_stopping = False
        """Set when a shutdown begins, which is before the replicas learn of it."""
        self._placed: tuple[CatalogMachine | None, int, set[GroupId]] = (None, 0, set())
        """Cache of the groups placed on this node, with the catalog and index it was built from."""

    def update(self, now: float) -> bool:
        """Record whether this node is in contact with a leader at time `now`. Return whether all
        readiness checks pass.
        """
        if self._has_leader():
            self._led_at = now
        self._is_led = self._led_at is not None and now - self._led_at <= self._grace_seconds
        return not any(check.failure for check in self.checks())

    def _has_leader(self) -> bool:
        """Return whether any partition replica on this node is in contact with a leader. If the
        node has no partitions, check its replica of the catalog (the cluster's metadata) instead.
        One partition without a quorum must not take the node out of service.
        """
        replicas = self._manager.replicas
        partitions = (one for group, one in replicas.items() if group != CATALOG_GROUP)
        if any(replica.consensus.has_leader_contact for replica in partitions):
            return True
        catalog = replicas.get(CATALOG_GROUP)
        return len(replicas) == 1 and catalog is not None and catalog.consensus.has_leader_contact

    def checks(self) -> tuple[Check, ...]:
        """Return all readiness checks, in the order in which a starting node passes them."""
        is_stopping = self.is_stopping or self._manager.stopping
        return (
            Check("member", self._membership_failure()),
            Check("leader", "" if self._is_led else "no contact with a leader; is there a quorum?"),
            Check(
                "disk",
                "writes are refused until disk space is freed" if self._manager.disk_full else "",
            ),
            Check("state", ", ".join(self._incomplete())),
            Check("running", "the node is shutting down" if is_stopping else ""),
        )

    def _membership_failure(self) -> str:
        manager = self._manager
        if manager.was_removed:
            return "removed from the cluster"
        if manager.bootstrap is None:
            others = (
                "to be added with `kvorum member add`"
                if self._joins()
                else "for the other initial nodes"
            )
            return f"waiting {others}"
        return ""

    def _incomplete(self) -> Iterator[str]:
        """Yield a readiness failure message for each Raft group that is assigned to this node but
        whose data the node has not received yet.
        """
        replicas = self._manager.replicas
        missing = self._wanted().difference(replicas)
        missing.update(
            group
            for group, replica in replicas.items()
            if replica.consensus.rebuilding or replica.applied[0] == 0
        )
        for group in sorted(missing):
            yield f"group {group} has not received its data yet"

    def _wanted(self) -> set[GroupId]:
        catalog = self._manager.directory.catalog
        if catalog is None:
            return set()
        index = catalog.status().applied_index
        known, known_index, wanted = self._placed
        if known is not catalog or known_index != index:
            wanted = {
                group
                for group, placement in catalog.roster.placements.items()
                if any(seat.identity == self._manager.identity for seat in placement.seats)
            }
            self._placed = catalog, index, wanted
        return wanted


class Absences:
    """Tracks how long each cluster member has been disconnected from this node. Time before this
    node started is not counted.
    """

    def __init__(self, now: float) -> None:
        self._seen_at: dict[NodeId, float] = {}
        self._started_at = now

    def update(self, connected: Collection[NodeId], now: float) -> None:
        """Record the members that are connected at `now`."""
        for identity in connected:
            self._seen_at[identity] = now

    def silent_seconds(self, identity: NodeId, now: float) -> float:
        """Return the seconds since a member was last connected.

        >>> absences = Absences(10.0)
        >>> absences.update({1}, 12.0)
        >>> absences.silent_seconds(1, 15.0), absences.silent_seconds(2, 15.0)
        (3.0, 5.0)
        """
        return now - self._seen_at.get(identity, self._started_at)
