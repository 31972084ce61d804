"""Keeps replicas and leaders where they should be.

With several partitions they are spread evenly over the nodes: the leader of the **catalog** runs
the planner (``placement/planner.py``) every so many ticks, and that of a **partition** hands over
to the *preferred* leader, the first voting seat of the placement. Who leads an only partition
should lead the catalog, too: then an idle cluster sends one row of heartbeats and not two.
"""

from collections.abc import Collection

from kvorum_proto.command_pb2 import Submission
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.config import Config
from kvorum_server.multigroup.leadership import hand_over, reachable
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.placement.planner import Aims, aims_of, next_changes, ring_nodes
from kvorum_server.placement.ring import RingNode
from kvorum_server.replica.replica import Replica
from kvorum_server.types import CATALOG_GROUP, GroupId, NodeId

HAND_OVER_TICKS = 8
"""Between two groups that a node hands over."""

DOUBLINGS_MAX = 6
"""So often the wait doubles for a preferred leader that did not take over."""


class Balancing:
    """The part of one Host; ``peers`` is the Host's own set of connected nodes."""

    def __init__(self, *, config: Config, peers: Collection[NodeId]) -> None:
        self._config = config
        self._peers = peers
        self._ticks = 0
        self._away: dict[NodeId, int] = {}
        """Since which tick members are away, as the leader of the catalog has seen it."""
        self._fit: dict[GroupId, int] = {}
        """Since which tick the node that should lead a group could take over from this one."""
        self._refusals: dict[GroupId, int] = {}
        """How often it was handed the lead and did not take it."""
        self._handed_over = 0
        self._nodes: tuple[RingNode, ...] = ()
        self._aims: Aims = {}
        self._settled: tuple[int, set[NodeId], set[NodeId], set[NodeId]] | None = None
        """What the planner saw when it had nothing to say: it is asked when that has changed."""
        self.waiting_for = ""
        """Why members that shall hold nothing keep what they have; empty when they do not."""

    def tick(self, ticks: int = 1) -> None:
        """So many ticks have passed."""
        self._ticks += ticks

    # --- The leader of the catalog ---

    def plan(
        self, replica: Replica, catalog: CatalogMachine, bootstrap: Bootstrap
    ) -> list[Submission]:
        """What to propose now. Asked every few ticks while this node leads the catalog, of which
        ``replica`` is its own: all nodes answer it, and tell it how their disks are.

        It sees who is connected and for how long others have been away: after
        ``node_absence_ms_max`` their replicas move to other nodes. A new leader counts anew, so
        data may move late and never early.
        """
        roster = catalog.roster
        connected = set(reachable(replica, self._peers).values())
        self._away = {
            member: self._away.get(member, self._ticks)
            for member in roster.members
            if member not in connected
        }
        absence_ticks_max = self._config.node_absence_ms_max // self._config.tick_ms
        lost = {m for m, since in self._away.items() if 0 < absence_ticks_max < self._ticks - since}
        full = replica.consensus.status().full_replicas
        able = connected.difference(map(replica.identity_of, full))
        seen = (catalog.status().applied_index, connected, able, lost)
        if seen == self._settled:
            return []
        nodes = ring_nodes(roster, replicas=bootstrap.replicas, able=able, lost=lost)
        if nodes != self._nodes or self._aims.keys() != roster.placements.keys() - {CATALOG_GROUP}:
            self._nodes = nodes
            self._aims = aims_of(
                roster, nodes, partitions=bootstrap.partitions, replicas=bootstrap.replicas
            )
        names = [
            member.name
            for member in (roster.members[node.identity] for node in nodes)
            if member.leaving_since or member.draining
        ]
        needed = f"partitions need {bootstrap.replicas} other nodes"
        self.waiting_for = f"{' and '.join(names)} cannot be emptied: {needed}" if names else ""
        changes = next_changes(
            roster,
            self._aims,
            nodes,
            connected=connected,
            moves_max=self._config.moving_groups_max,
        )
        self._settled = None if changes else seen
        return [Submission(place_group=change) for change in changes]

    def stop_planning(self) -> None:
        """This node does not lead the catalog: who does counts for itself."""
        self._away.clear()
        self._nodes = ()
        self._settled = None
        self.waiting_for = ""

    # --- The leader of any group ---

    def transfer(self, replica: Replica, catalog: CatalogMachine, successor: NodeId) -> None:
        """Hands the lead of a group to whom it should belong, when it is time for that.

        The successor has to be fit for a while: connected, caught up, with room on its disk, and
        neither draining nor leaving. Otherwise a node that comes and goes would take the lead with
        it each time. A node hands over one group after the other, since each of them takes no
        commands meanwhile. Who could not take over is asked less and less often.
        """
        if not self._is_fit(successor, replica, catalog):
            self._fit.pop(replica.group, None)
            return
        since = self._fit.setdefault(replica.group, self._ticks)
        waited_ms = (self._ticks - since) * self._config.tick_ms
        refusals = self._refusals.get(replica.group, 0)
        if waited_ms < self._config.preferred_leader_wait_ms << refusals:
            return
        if self._ticks - self._handed_over >= HAND_OVER_TICKS:
            self._handed_over = self._ticks
            del self._fit[replica.group]
            self._refusals[replica.group] = min(refusals + 1, DOUBLINGS_MAX)
            hand_over(replica, self._peers, successor)

    def keep(self, group: GroupId) -> None:
        """Nobody else should lead a group, or this node does not lead it."""
        self._fit.pop(group, None)
        self._refusals.pop(group, None)

    def _is_fit(self, successor: NodeId, replica: Replica, catalog: CatalogMachine) -> bool:
        if successor not in self._peers:
            return False
        # A new catalog leader may not have applied the successor's join yet.
        member = catalog.roster.members.get(successor)
        if member is None or member.draining or member.leaving_since:
            return False
        status = replica.consensus.status()
        # By an old copy of the catalog two nodes would hand the lead to each other for ever.
        if catalog.placement(replica.group).version < status.configuration.version:
            return False
        target = status.configuration.replica_of(successor)
        return (
            target in status.configuration.voters
            and target in status.roomy_replicas
            and status.matched[target] + self._config.learner_lag_entries_max >= status.last_index
        )
