"""Whether a node can serve, and why not: what probes and load balancers are told."""

from collections.abc import Callable, Collection, Iterator

from kvorum_server.http.probes import Check
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.types import CATALOG_GROUP, GroupId, NodeId

FAILOVERS = 2
"""For so many of the longest election timeouts a node may be without a leader and still be ready:
the usual change of leaders takes nobody out of a load balancer."""


class Health:
    """Looked at several times a second. ``now`` is seconds of a monotonic clock; ``joins`` says
    whether the node wants to join a cluster that exists.
    """

    def __init__(self, manager: ReplicaManager, joins: Callable[[], bool]) -> None:
        config = manager.config
        self._manager = manager
        self._joins = joins
        self._grace_seconds = FAILOVERS * config.election_ticks_max * config.tick_ms / 1000
        self._led_at: float | None = None
        self._is_led = False
        self._placed: tuple[CatalogMachine | None, int, set[GroupId]] = (None, 0, set())
        """The groups that a catalog, as of an entry, wants to have here."""

    def look(self, now: float) -> bool:
        """Whether all checks hold."""
        if self._has_leader():
            self._led_at = now
        self._is_led = self._led_at is not None and now - self._led_at <= self._grace_seconds
        return not any(check.failure for check in self.checks())

    def _has_leader(self) -> bool:
        """Whether a leader of any partition of this node is known, or of the catalog where it holds
        none. That one partition of many has lost its quorum takes no node out of service.
        """
        replicas = self._manager.replicas
        partitions = (one for group, one in replicas.items() if group != CATALOG_GROUP)
        if any(replica.consensus.hears_leader for replica in partitions):
            return True
        catalog = replicas.get(CATALOG_GROUP)
        return len(replicas) == 1 and catalog is not None and catalog.consensus.hears_leader

    def checks(self) -> tuple[Check, ...]:
        """All that the node needs, in the order in which it gets there."""
        return (
            Check("member", self._flaw_of_membership()),
            Check("leader", "" if self._is_led else "no leader has been heard; is there a quorum?"),
            Check(
                "disk", "writes are refused until space is free" if self._manager.disk_full else ""
            ),
            Check("state", ", ".join(self._incomplete())),
            Check("running", "the node hands over and leaves" if self._manager.stopping else ""),
        )

    def _flaw_of_membership(self) -> str:
        manager = self._manager
        if manager.was_removed:
            return "removed from the cluster"
        if manager.bootstrap is None:
            others = "to be let in" if self._joins() else "for the other initial nodes"
            return f"waiting {others}"
        return ""

    def _incomplete(self) -> Iterator[str]:
        """The states that this node should have and has not: lost ones, and those of a newcomer."""
        replicas = self._manager.replicas
        missing = self._wanted().difference(replicas)
        missing.update(
            group
            for group, replica in replicas.items()
            if replica.consensus.rebuilding or replica.applied[0] == 0
        )
        for group in sorted(missing):
            yield f"group {group} waits for its state"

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
    """Since when this node has had no stream to which members; from its own start at the latest."""

    def __init__(self, now: float) -> None:
        self._seen_at: dict[NodeId, float] = {}
        self._begun_at = now

    def look(self, connected: Collection[NodeId], now: float) -> None:
        """Who is there now."""
        for identity in connected:
            self._seen_at[identity] = now

    def silent_seconds(self, identity: NodeId, now: float) -> float:
        """How long a member has been away.

        >>> absences = Absences(10.0)
        >>> absences.look({1}, 12.0)
        >>> absences.silent_seconds(1, 15.0), absences.silent_seconds(2, 15.0)
        (3.0, 5.0)
        """
        return now - self._seen_at.get(identity, self._begun_at)
