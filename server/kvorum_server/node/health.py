"""A node's readiness checks for probes and load balancers, and two inputs of its status: the
plaintext alarm and the time for which each member has been disconnected.
"""

from collections.abc import Callable, Collection, Iterator, Mapping

from kvorum_server.monitoring.probes import Check
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.replica.replica import Replica
from kvorum_server.types import CATALOG_GROUP, GroupId, NodeId

FAILOVERS = 2
"""A node without a leader stays ready for this many maximum election timeouts, so that a normal
failover does not remove it from a load balancer.
"""

CAUGHT_UP_SECONDS = 2.0
"""The replication lag, in seconds, up to which a follower always counts as caught up. The lag is
the time since the oldest unapplied entry was committed.
"""

BEHIND_SECONDS = 60.0
"""A replica that has caught up may lag for this long before it fails readiness, so that a burst of
writes does not remove its node from a load balancer.
"""

LEADERLESS_SECONDS = 60.0
"""The readiness probe ignores the lag of a replica that has had no leader for this long."""

HUNG_DISK = "disk hangs: syncs of the log do not complete; repair the disk or replace the node"
STALE_ACCOUNTS = "accounts are stale: requests are rejected until the catalog's leader is reachable"


class LagTracker:
    """Tracks which replicas of a node are too far behind their leaders for the node to be ready.

    A new replica counts as behind until it is within `lag_seconds_max` of its leader. It counts as
    behind again if it then exceeds that lag for more than ``BEHIND_SECONDS``.
    """

    def __init__(self, lag_seconds_max: float) -> None:
        self._lag_ms_max = int(lag_seconds_max * 1000)
        self._caught_up_at: dict[GroupId, float] = {}
        self._contact_at: dict[GroupId, float] = {}
        """For each replica that is behind, the time of its last contact with a leader."""
        self.behind: set[GroupId] = set()

    def update(self, replicas: Mapping[GroupId, Replica], now: float) -> None:
        """Recompute ``behind`` for `replicas` at the monotonic time `now`."""
        caught_up_at = {}
        contact_at = {}
        for group, replica in replicas.items():
            has_contact = replica.consensus.has_leader_contact
            previous = self._caught_up_at.get(group)
            if has_contact and replica.consensus.is_caught_up(self._lag_ms_max):
                caught_up_at[group] = now
            elif previous is not None and not has_contact:
                caught_up_at[group] = now  # time without a leader does not count as lag
            elif previous is not None and now - previous <= BEHIND_SECONDS:
                caught_up_at[group] = previous
            else:
                contact_at[group] = now if has_contact else self._contact_at.get(group, now)
        self._caught_up_at = caught_up_at
        self._contact_at = contact_at
        # One partition without a quorum must not keep a restarted node out of service.
        self.behind = {group for group, at in contact_at.items() if now - at <= LEADERLESS_SECONDS}


class Health:
    """Tracks whether a node is ready. `waiting_reason` returns why it has no cluster yet."""

    def __init__(self, manager: ReplicaManager, waiting_reason: Callable[[], str]) -> None:
        config = manager.config
        self._manager = manager
        self._waiting_reason = waiting_reason
        self._grace_seconds = FAILOVERS * config.election_ticks_max * config.tick_ms / 1000
        self._leader_seen_at: float | None = None
        self._has_recent_leader = False
        # An idle replica learns its lag only from heartbeats, and they are rare if election
        # timeouts are long.
        self._lag = LagTracker(max(CAUGHT_UP_SECONDS, self._grace_seconds))
        self._has_served = False
        """Whether this process has ever been ready while it held a replica of a partition."""
        self.is_stopping = False
        """Set when a shutdown begins, which is before the replicas learn of it."""
        self._placed: tuple[CatalogMachine | None, int, set[GroupId]] = (None, 0, set())
        """The groups that the catalog places on this node: (catalog, applied index, groups)."""

    def update(self, now: float) -> bool:
        """Record leader contact and lag at the monotonic time `now`, and return the readiness."""
        if self._has_leader():
            self._leader_seen_at = now
        self._has_recent_leader = (
            self._leader_seen_at is not None and now - self._leader_seen_at <= self._grace_seconds
        )
        # A node that was isolated may have missed writes, so it must catch up again.
        required = self._required() if self._has_recent_leader else set()
        replicas = self._manager.replicas
        self._lag.update({group: replicas[group] for group in required & replicas.keys()}, now)
        is_ready = not any(check.fails_probe for check in self.checks())
        if is_ready and required - {CATALOG_GROUP}:
            self._has_served = True
        return is_ready

    def _has_leader(self) -> bool:
        """Return whether any partition, or the catalog on a node without partitions, has leader
        contact. One partition without a quorum must not take the node out of service.
        """
        replicas = self._manager.replicas
        partitions = (replica for group, replica in replicas.items() if group != CATALOG_GROUP)
        if any(replica.consensus.has_leader_contact for replica in partitions):
            return True
        catalog = replicas.get(CATALOG_GROUP)
        return len(replicas) == 1 and catalog is not None and catalog.consensus.has_leader_contact

    def checks(self) -> tuple[Check, ...]:
        """Return all readiness checks, in the order in which a starting node passes them."""
        is_stopping = self.is_stopping or self._manager.stopping
        return (
            Check("member", self._membership_failure()),
            Check(
                "leader",
                "" if self._has_recent_leader else "no contact with a leader; is there a quorum?",
            ),
            # A node with a full disk must stay reachable, so that clients can delete keys.
            Check(
                "disk",
                "writes are refused until disk space is freed" if self._manager.disk_full else "",
                required=False,
            ),
            Check("sync", HUNG_DISK if self._manager.fitness.is_hung else ""),
            Check("state", ", ".join(self._incomplete())),
            Check("accounts", STALE_ACCOUNTS if self._manager.access.rejects_all else ""),
            Check("running", "the node is shutting down" if is_stopping else ""),
        )

    def _membership_failure(self) -> str:
        manager = self._manager
        if manager.was_removed:
            return "removed from the cluster"
        if manager.bootstrap is None:
            return self._waiting_reason()
        return ""

    def _incomplete(self) -> Iterator[str]:
        """Yield a message for each group that is rebuilding, and for each required group whose data
        is missing or outdated.
        """
        replicas = self._manager.replicas
        missing = {
            group
            for group in self._required()
            if group not in replicas or replicas[group].applied[0] == 0
        }
        missing.update(group for group, replica in replicas.items() if replica.consensus.rebuilding)
        for group in sorted(missing):
            yield f"group {group} has not received its data yet"
        # Leaders stop replicating to a full disk, so its replicas cannot catch up.
        if not self._manager.disk_full:
            for group in sorted(self._lag.behind - missing):
                yield f"group {group} has not caught up with its leader yet"

    def _required(self) -> set[GroupId]:
        """Return the groups whose data this node must have to be ready."""
        replicas = self._manager.replicas
        if not self._has_served:
            return self._placed_groups() | replicas.keys()
        # Rebalancing can move partitions to all nodes concurrently, which must not make them all
        # unready. A node that has served therefore needs only the groups in which it votes.
        return {group for group, replica in replicas.items() if replica.consensus.is_voter()}

    def _placed_groups(self) -> set[GroupId]:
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


def plaintext_alarm(manager: ReplicaManager) -> str | None:
    catalog = manager.directory.catalog
    if manager.config.tls_plain != "accepted" or catalog is None or not catalog.accounts.enabled:
        return None
    return "accepts plaintext although auth is enabled: restart it without --tls-plain"


class Absences:
    """Tracks how long each cluster member has been disconnected from this node. Time before this
    node started is not counted.
    """

    def __init__(self, now: float) -> None:
        self._seen_at: dict[NodeId, float] = {}
        self._started_at = now

    def update(self, connected: Collection[NodeId], now: float) -> None:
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
