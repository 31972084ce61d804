"""Mutants that mishandle the requests behind a long backlog of unapplied entries."""

import sys

import pytest

from kvorum._io.caller import Caller
from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.replica.admission.control import Admission
from kvorum_server.replica.admission.queue import AdmissionQueue
from kvorum_server.replica.requests import Requests


def lead_before_applying(patch: pytest.MonkeyPatch) -> None:
    """The choice of a leader ignores whether the replica has applied its log."""
    patch.setattr(ConsensusCore, "is_behind", property(lambda self: False))


def admit_by_command_count(patch: pytest.MonkeyPatch) -> None:
    """A leader limits only the number of unapplied commands, and renewals wait for all of them."""
    patch.setattr(Admission, "_free_work", lambda self: sys.maxsize)
    patch.setattr(Requests, "is_overdue", lambda self, entry: False)


def ignore_withdrawals(patch: pytest.MonkeyPatch) -> None:
    """A write keeps waiting for admission after its caller has given up."""
    patch.setattr(Admission, "withdraw", lambda self, event, outbox, result=None: None)


def ignore_deadlines(patch: pytest.MonkeyPatch) -> None:
    """A leader admits a write after its deadline, unless the write was withdrawn."""
    patch.setattr(AdmissionQueue, "newly_expired", lambda self, moment: None)


def keep_cancelled_grpc_writes(patch: pytest.MonkeyPatch) -> None:
    """The backend does not withdraw a write when its call is cancelled."""
    patch.setattr(Caller, "withdraw", lambda self, call: None)
