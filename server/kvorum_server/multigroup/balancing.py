"""Spreads replicas and leaders evenly across the nodes.

With several partitions, the catalog's leader plans moves (see ``placement/planner.py``), and each
partition's leader transfers leadership to the preferred leader.

With one partition, its leader should also lead the catalog, so that only one node of an idle
cluster sends heartbeats.
"""

import math
from collections.abc import Collection

from kvorum_proto.command_pb2 import Submission
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.config.options import Config
from kvorum_server.multigroup.fitness import Fitness
from kvorum_server.multigroup.leadership import hand_over, reachable
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.placement.planner import Targets, next_changes, ring_nodes, target_nodes
from kvorum_server.placement.ring import RingNode
from kvorum_server.replica.replica import Replica
from kvorum_server.types import CATALOG_GROUP, GroupId, NodeId

HAND_OVER_TICKS = 8
"""The minimum interval between two transfers that a node starts for balancing. Transfers are spaced
out because a group rejects commands during its transfer.
"""

DOUBLINGS_MAX = 6
"""The number of times that failed transfers can double ``preferred_leader_wait_ms``."""


class Balancing:
    """The balancing state of one node. `peers` is the set of connected nodes."""

    def __init__(self, *, config: Config, peers: Collection[NodeId], fitness: Fitness) -> None:
        self._fitness = fitness
        self._config = config
        self._peers = peers
        self._ticks = 0
        self._absent_since: dict[NodeId, int] = {}
        """On the catalog's leader: the tick since which each member has been unreachable."""
        self._healthy_since: dict[GroupId, int] = {}
        """The tick since which each group's successor has been healthy (see :meth:`transfer`)."""
        self._failed_transfers: dict[GroupId, int] = {}
        self._handed_over = 0
        """The tick of the last transfer."""
        self._nodes: tuple[RingNode, ...] = ()
        self._replicas = 0
        self._targets: Targets = {}
        """The result of ``target_nodes``, cached for ``_nodes`` and ``_replicas``."""
        self._last_balanced_state: tuple[int, set[NodeId], set[NodeId], set[NodeId]] | None = None
        """The inputs of ``plan`` when it last found nothing to move."""
        self.waiting_for = ""
        """Why replicas cannot be moved or added; empty if nothing is blocked."""

    def tick(self, ticks: int = 1) -> None:
        self._ticks += ticks

    # --- Catalog leader ---

    def plan(
        self, replica: Replica, catalog: CatalogMachine, bootstrap: Bootstrap
    ) -> list[Submission]:
        """Return the rebalancing commands to propose. Called every few ticks with the catalog's
        leader as `replica`.
        """
        roster = catalog.roster
        connected = set(reachable(replica, self._fitness.working_peers).values())
        self._absent_since = {
            member: self._absent_since.get(member, self._ticks)
            for member in roster.members
            if member not in connected
        }
        # Replicas move off a node that has been absent for `node_absence_ms_max`. A new catalog
        # leader measures each absence from zero again, so data may move late but never early.
        absence_ticks_max = math.ceil(self._config.node_absence_ms_max / self._config.tick_ms)
        lost = {
            member
            for member, since in self._absent_since.items()
            if 0 < absence_ticks_max < self._ticks - since  # a limit of 0 means never
        }
        full = replica.consensus.status().full_replicas
        able = connected.difference(map(replica.identity_of, full))
        state = (catalog.status().applied_index, connected, able, lost)
        if state == self._last_balanced_state:
            return []
        replicas = catalog.replicas
        nodes = ring_nodes(roster, replicas=replicas, able=able, lost=lost)
        groups = roster.placements.keys() - {CATALOG_GROUP}
        if (nodes, replicas) != (self._nodes, self._replicas) or self._targets.keys() != groups:
            self._nodes = nodes
            self._replicas = replicas
            self._targets = target_nodes(
                roster, nodes, partitions=bootstrap.partitions, replicas=replicas
            )
        # `ring_nodes` includes a leaving or draining member only if too few other nodes remain.
        names = [
            member.name
            for member in (roster.members[node.identity] for node in nodes)
            if member.leaving_since or member.draining
        ]
        needed = f"the partitions need {replicas} other nodes"
        self.waiting_for = f"{' and '.join(names)} cannot be drained: {needed}" if names else ""
        unable = [member.name for member in roster.eligible() if member.identity not in able]
        if (
            unable
            and not names
            and any(len(target) < replicas for target in self._targets.values())
        ):
            self.waiting_for = f"{' and '.join(unable)} must be reachable and have free disk space"
        changes = next_changes(
            roster,
            self._targets,
            nodes,
            replicas=replicas,
            connected=connected,
            moves_max=self._config.moving_groups_max,
        )
        self._last_balanced_state = None if changes else state
        return [Submission(place_group=change) for change in changes]

    def stop_planning(self) -> None:
        """Discard the planning state, because this node does not lead the catalog."""
        self._absent_since.clear()
        self._nodes = ()
        self._last_balanced_state = None
        self.waiting_for = ""

    # --- Leader of any group ---

    def transfer(self, replica: Replica, catalog: CatalogMachine, successor: NodeId) -> None:
        """Transfer the leadership of `replica` to the node `successor`, if that node has been
        healthy for at least ``preferred_leader_wait_ms``.

        A healthy node is connected, passes ``Fitness.may_lead``, has stored and applied the log,
        has free space, and is neither draining nor leaving. The wait keeps a flapping node from
        taking over each time it returns, and doubles after each failed transfer.
        """
        if not self._is_healthy(successor, replica, catalog):
            self._healthy_since.pop(replica.group, None)
            return
        since = self._healthy_since.setdefault(replica.group, self._ticks)
        waited_ms = (self._ticks - since) * self._config.tick_ms
        failures = self._failed_transfers.get(replica.group, 0)
        if waited_ms < self._config.preferred_leader_wait_ms << failures:
            return
        if self._ticks - self._handed_over >= HAND_OVER_TICKS:
            self._handed_over = self._ticks
            del self._healthy_since[replica.group]
            # Count a failure in advance. After a success, `keep` resets the count.
            self._failed_transfers[replica.group] = min(failures + 1, DOUBLINGS_MAX)
            hand_over(replica, self._peers, successor)

    def keep(self, group: GroupId) -> None:
        """Cancel any planned transfer of `group`, and forget its failed transfers."""
        self._healthy_since.pop(group, None)
        self._failed_transfers.pop(group, None)

    def _is_healthy(self, successor: NodeId, replica: Replica, catalog: CatalogMachine) -> bool:
        if successor not in self._peers or not self._fitness.may_lead(successor):
            return False
        # A new catalog leader may not have applied the successor's join yet.
        member = catalog.roster.members.get(successor)
        if member is None or member.draining or member.leaving_since:
            return False
        status = replica.consensus.status()
        # With a stale catalog, two nodes could transfer leadership back and forth forever.
        if catalog.placement(replica.group).version < status.configuration.version:
            return False
        target = status.configuration.replica_of(successor)
        return (
            target in status.configuration.voters
            and target in status.replicas_with_space
            and target not in status.behind_replicas
            and status.matched[target] + self._config.learner_lag_entries_max >= status.last_index
        )
