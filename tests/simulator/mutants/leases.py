"""Mutants of log time and lease expiry. See ``consensus.py`` for the conventions."""

from weakref import WeakKeyDictionary

import pytest

from kvorum_proto.command_pb2 import LeaseExpire, Result, Submission
from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.leader import Leader
from kvorum_server.kv.commands.operations import Operations
from kvorum_server.kv.machine import KvMachine
from kvorum_server.kv.versions.scan import Budget
from kvorum_server.multigroup import membership, raised_limits
from kvorum_server.replica.upkeep import Upkeep

END_OF_TIME = 1 << 62


def resume_log_time_from_node_clock(patch: pytest.MonkeyPatch) -> None:
    """A new leader wrongly advances the timestamps of log entries to its machine's clock."""
    original = ConsensusCore.become_leader

    def become_leader(self: ConsensusCore) -> None:
        original(self)
        assert isinstance(self.state, Leader)
        self.state.log_time = max(self.state.log_time, self.now_ms)

    patch.setattr(ConsensusCore, "become_leader", become_leader)


def resume_log_time_from_any_leader(patch: pytest.MonkeyPatch) -> None:
    """A new leader wrongly sets the log's clock to the highest time that any past leader sent."""
    original = ConsensusCore.record_log_time

    def record_log_time(self: ConsensusCore, log_time: int) -> None:
        original(self, max(log_time, self._leader_log_time[1]))

    def become_leader(self: ConsensusCore) -> None:
        self._leader_log_time = (self.log.last_term, self._leader_log_time[1])
        elect(self)

    elect = ConsensusCore.become_leader
    patch.setattr(ConsensusCore, "record_log_time", record_log_time)
    patch.setattr(ConsensusCore, "become_leader", become_leader)


def resume_log_time_from_last_entry(patch: pytest.MonkeyPatch) -> None:
    """A new leader wrongly resets the log's clock to the last entry's time, losing idle time."""
    patch.setattr(ConsensusCore, "record_log_time", lambda self, log_time: None)


def expire_renewed_lease(patch: pytest.MonkeyPatch) -> None:
    """A lease expires even though it was renewed before the expiry entry."""
    original = Operations.lease_expire

    def lease_expire(self: Operations, expire: LeaseExpire, result: Result, budget: Budget) -> None:
        stamp, self._leases.stamp = self._leases.stamp, END_OF_TIME
        original(self, expire, result, budget)
        self._leases.stamp = stamp

    patch.setattr(Operations, "lease_expire", lease_expire)


def propose_each_expiry_once(patch: pytest.MonkeyPatch) -> None:
    """A leader proposes each expiry only once, so a lost proposal leaves the lease forever."""
    original = Upkeep.submit
    proposed: WeakKeyDictionary[Upkeep, set[int]] = WeakKeyDictionary()

    def submit(self: Upkeep, submission: Submission) -> None:
        known = proposed.setdefault(self, set())
        leases = [one for one in submission.lease_expire.leases if one not in known]
        known.update(leases)
        if leases:
            submission = Submission(lease_expire=LeaseExpire(leases=leases))
        if leases or not submission.HasField("lease_expire"):
            original(self, submission)

    patch.setattr(Upkeep, "submit", submit)


def switch_limits_with_the_catalog(patch: pytest.MonkeyPatch) -> None:
    """Each replica raises its lease limits when its node's catalog does, at a different entry."""
    original = raised_limits.follow_limits

    def follow_limits(catalog, replicas):
        for replica in replicas:
            if isinstance(replica.machine, KvMachine):
                replica.machine._leases.set_limits(catalog.config)
        return original(catalog, replicas)

    patch.setattr(membership, "follow_limits", follow_limits)
