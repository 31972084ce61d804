"""Mistakes to plant around leases: whose clock counts, and who looks again before a lease ends.

As in ``consensus.py``: each function breaks the product in one place for as long as
its patch lasts, and its docstring says the mistake in one sentence.
"""

from weakref import WeakKeyDictionary

import pytest

from kvorum_proto.command_pb2 import LeaseExpire, Result, Submission
from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.leader import Leader
from kvorum_server.kv.operations import Operations
from kvorum_server.kv.scan import Budget
from kvorum_server.replica.requests import Requests

END_OF_TIME = 1 << 62


def begin_with_the_clock_of_the_node(patch: pytest.MonkeyPatch) -> None:
    """A new leader counts log time on from its own clock, not from the last stamp."""
    original = ConsensusCore.become_leader

    def become_leader(self: ConsensusCore) -> None:
        original(self)
        assert isinstance(self.state, Leader)
        self.state.log_time = max(self.state.log_time, self.now_ms)

    patch.setattr(ConsensusCore, "become_leader", become_leader)


def go_on_from_whatever_was_heard(patch: pytest.MonkeyPatch) -> None:
    """A new leader goes on from the latest time that any leader before it has said."""
    original = ConsensusCore.hear_log_time

    def hear_log_time(self: ConsensusCore, log_time: int) -> None:
        original(self, max(log_time, self._heard_log_time[1]))

    def become_leader(self: ConsensusCore) -> None:
        self._heard_log_time = (self.log.last_term, self._heard_log_time[1])
        elect(self)

    elect = ConsensusCore.become_leader
    patch.setattr(ConsensusCore, "hear_log_time", hear_log_time)
    patch.setattr(ConsensusCore, "become_leader", become_leader)


def go_back_to_the_last_entry(patch: pytest.MonkeyPatch) -> None:
    """Each new leader counts log time on from the last entry, however long ago that was."""
    patch.setattr(ConsensusCore, "hear_log_time", lambda self, log_time: None)


def end_what_was_renewed(patch: pytest.MonkeyPatch) -> None:
    """What a leader found due ends, though it was renewed before the entry that says so."""
    original = Operations.lease_expire

    def lease_expire(self: Operations, expire: LeaseExpire, result: Result, budget: Budget) -> None:
        stamp, self._leases.stamp = self._leases.stamp, END_OF_TIME
        original(self, expire, result, budget)
        self._leases.stamp = stamp

    patch.setattr(Operations, "lease_expire", lease_expire)


def propose_each_end_once(patch: pytest.MonkeyPatch) -> None:
    """A leader says once that a lease is over; when that is lost, the lease lives for ever."""
    original = Requests.submit_own
    said: WeakKeyDictionary[Requests, set[int]] = WeakKeyDictionary()

    def submit_own(self: Requests, submission: Submission) -> None:
        known = said.setdefault(self, set())
        leases = [one for one in submission.lease_expire.leases if one not in known]
        known.update(leases)
        if leases:
            submission = Submission(lease_expire=LeaseExpire(leases=leases))
        if leases or not submission.HasField("lease_expire"):
            original(self, submission)

    patch.setattr(Requests, "submit_own", submit_own)
