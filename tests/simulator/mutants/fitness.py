"""Mutants that stop a cluster with a healthy quorum. See ``consensus.py`` for the conventions."""

import pytest

from kvorum_server.multigroup.fitness import Fitness
from kvorum_server.multigroup.stalls import RecentStalls
from kvorum_server.replica.base import ReplicaBase


def keep_leading_across_cut_link(patch: pytest.MonkeyPatch) -> None:
    """A leader with a broken link keeps leading, even with stale accounts."""
    original = Fitness.hand_over
    patch.setattr(
        Fitness, "hand_over", lambda self, *rest: original(self, *rest) if self.own.is_slow else []
    )


def keep_leading_with_slow_disk(patch: pytest.MonkeyPatch) -> None:
    """A leader keeps leading as long as its slow syncs complete."""
    original = Fitness.hand_over
    patch.setattr(
        Fitness, "hand_over", lambda self, *rest: [] if self.own.is_slow else original(self, *rest)
    )


def return_to_unfit_leader(patch: pytest.MonkeyPatch) -> None:
    """Leadership returns to a preferred node whose fault persists."""
    patch.setattr(Fitness, "may_lead", lambda self, peer: True)


def ignore_tick_length(patch: pytest.MonkeyPatch) -> None:
    """A follower's catalog is current only if it was confirmed within a second."""
    original = ReplicaBase.is_current
    patch.setattr(
        ReplicaBase, "is_current", lambda self, bound: original(self, bound if self.group else 1000)
    )


def judge_by_the_last_sync(patch: pytest.MonkeyPatch) -> None:
    """A disk that stalls most of the time counts as fit after each fast sync."""
    patch.setattr(RecentStalls, "effective_ticks", lambda self, now, sync_ticks: sync_ticks)
