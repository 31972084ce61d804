"""Decides how many ticks an idle node may sleep through.

Most ticks of an idle node only advance counters, but each wake-up costs CPU time. The node
therefore sleeps until its next deadline and adds the skipped ticks to the counters afterwards.

All conditions for skipping are in this module. Work that is driven by ticks must be listed here, or
it is delayed until the next heartbeat.
"""

from collections.abc import Collection

from kvorum_server.config import Config
from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.follower import Follower
from kvorum_server.consensus.leader import Leader
from kvorum_server.multigroup.group_requests import GroupRequests
from kvorum_server.multigroup.membership import MembershipManager
from kvorum_server.multigroup.replica_registry import ReplicaRegistry
from kvorum_server.multigroup.writes import Writes
from kvorum_server.replica.replica import Replica


class TickSkipper:
    """Decides how many periodic timer ticks an idle node may skip, so that the node wakes up less
    often and uses less CPU time.
    """

    def __init__(
        self,
        config: Config,
        replicas: ReplicaRegistry,
        membership: MembershipManager,
        group_requests: GroupRequests,
        writes: Writes,
    ) -> None:
        self._replicas = replicas
        self._membership = membership
        self._group_requests = group_requests
        self._writes = writes
        self._skipped_max = 2 * config.heartbeat_ticks + 1
        """The maximum number of consecutive timer ticks that a node may sleep through if it leads
        no Raft group. Heartbeats are at most ``2 * heartbeat_ticks`` ticks apart, so a heartbeat
        normally wakes the node first.
        """
        # Checking all replicas for work after every event would be too slow. They are all checked
        # only when a tick runs. Between ticks, only the replicas that handle an event are checked.
        # Once a replica is found to have work, this flag stays False until the next tick.
        self._is_idle = False

    def reset(self) -> None:
        """Mark the node as idle, which allows it to sleep through timer ticks.

        The caller must then pass every replica to :meth:`check`, which marks the node as busy again
        if the replica has work.
        """
        self._is_idle = True

    def stay_awake(self) -> None:
        """Mark the node as busy, so that its next periodic timer tick runs. An idle node skips
        ticks to save CPU time.
        """
        self._is_idle = False

    def check(self, replica: Replica) -> None:
        """Mark the node as busy if `replica` has work to do now or soon. A busy node runs every
        periodic timer tick, whereas an idle node skips ticks to save CPU time.
        """
        self._is_idle = self._is_idle and is_idle(replica, self._skipped_max + 1)

    def check_after_turn(self, active: Collection[Replica]) -> None:
        """Mark the node as busy, so that it skips no ticks, if a log write is in flight or one of
        the turn's `active` replicas has work.
        """
        if self._writes:
            self._is_idle = False
        if self._is_idle:
            for replica in active:
                self.check(replica)

    def check_consensus(self, replica: Replica) -> None:
        """Prevent the node from skipping the next timer tick if `replica` has Raft work in that
        tick, such as an election timeout. Sending heartbeats does not count as work.
        """
        self._is_idle = self._is_idle and _has_no_timer(replica.consensus, 1)

    @property
    def skippable_ticks(self) -> int:
        """The number of upcoming timer ticks that the node may skip because it has nothing to do in
        them. A tick in which the node must send heartbeats is never skipped.
        """
        if not self._is_idle or self._writes or self._group_requests.has_pending:
            return 0
        now, replicas = self._replicas.ticks, self._replicas.by_group.values()
        intervals = [replica.consensus.heartbeat_interval for replica in replicas]
        interval = min(filter(None, intervals), default=0)
        if interval:
            ticks = interval - 1 - now % interval
        else:
            # This node leads no group, so an incoming heartbeat normally ends its sleep early. The
            # sleep must also end before any election timeout. Otherwise the heartbeats of one group
            # could renew the sleep again and again, and so delay the election of another group.
            ticks = self._skipped_max
            for replica in replicas:
                ticks = min(ticks, replica.consensus.times_out_at - now - 1)
        return max(0, min(ticks, self._membership.ticks_until_check - 1))

    def skip(self, ticks: int) -> None:
        """Add `ticks`, the number of timer ticks skipped while the node was idle, to the node's
        tick counters. The skipped ticks are only counted, never run.
        """
        # Each replica copies this counter when it next handles an event.
        self._replicas.ticks += ticks
        self._membership.advance(ticks)


def is_idle(replica: Replica, ticks: int) -> bool:
    """Return whether `replica` has no work in the next `ticks` ticks, except for heartbeats."""
    if replica.consensus.rebuilding or replica.transfers.in_progress or replica.has_backlog:
        return False
    if not _has_no_timer(replica.consensus, ticks) or replica.state_check.needs_ticks:
        return False
    if not replica.is_leader:
        return not replica.requests.reads.waiting
    status = replica.machine.status()
    return not (status.leases or status.transactions or replica.requests.needs_ticks)


def _has_no_timer(consensus: ConsensusCore, ticks: int) -> bool:
    """Return whether the Raft state `consensus` of one replica has no timed work, such as an
    election timeout, in the next `ticks` ticks. Sending heartbeats does not count as work.
    """
    role = consensus.state
    if isinstance(role, Leader):
        return not role.needs_ticks
    return isinstance(role, Follower) and consensus.elapsed + ticks < consensus.timeout
