"""Mutants of the handling of disk space. See ``consensus.py`` for the conventions."""

import pytest

from kvorum_server.multigroup import reclaim


def discard_needed_replica(patch: pytest.MonkeyPatch) -> None:
    """A reclaim discards the state of every full follower, even if it is current."""
    patch.setattr(reclaim, "is_stranded", lambda replica: replica.disk_full and replica.group > 0)


def keep_stranded_replica(patch: pytest.MonkeyPatch) -> None:
    """A full follower keeps its outdated state, so it never receives the deletes."""
    patch.setattr(reclaim, "is_stranded", lambda replica: False)
