"""Mutants that make lease renewals wait behind a long backlog of unapplied entries."""

import sys

import pytest

from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.replica.admission.control import Admission
from kvorum_server.replica.requests import Requests


def lead_before_applying(patch: pytest.MonkeyPatch) -> None:
    """The choice of a leader ignores whether the replica has applied its log."""
    patch.setattr(ConsensusCore, "is_behind", property(lambda self: False))


def admit_by_command_count(patch: pytest.MonkeyPatch) -> None:
    """A leader limits only the number of unapplied commands, and renewals wait for all of them."""
    patch.setattr(Admission, "_free_work", lambda self: sys.maxsize)
    patch.setattr(Requests, "is_overdue", lambda self, entry: False)
