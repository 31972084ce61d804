"""Mutants of membership changes (see ``mutants.py``).

During a membership change, two disjoint majorities may exist. Three safeguards keep them from
conflicting: joint configurations, non-voting learners and unique replica IDs. Each mutant removes a
safeguard.

One known bug has no mutant here: a leader starts a change before it has committed an entry of its
own term. That bug shows only with two competing leaders, so a scripted test covers it:
``tests/scripts/consensus/reconfigure_of_two_leaders.txt``.
"""

from dataclasses import replace
from typing import Any

import pytest

from kvorum_server.consensus import quorum
from kvorum_server.consensus.health import ReplicaHealth
from kvorum_server.multigroup import membership
from kvorum_server.multigroup.reconcile import Step, next_step
from kvorum_server.types import Configuration, ReplicaId


def skip_joint_consensus(patch: pytest.MonkeyPatch) -> None:
    """Voters are replaced in one step, so the old and new majorities can be disjoint."""

    def next_step_without_joint(*arguments: Any, **options: Any) -> Step:
        step = next_step(*arguments, **options)
        wanted = step.configuration
        if wanted is None or not wanted.is_joint:
            return step
        remaining = {*wanted.voters, *wanted.learners}
        members = tuple(member for member in wanted.members if member.replica in remaining)
        return Step(replace(wanted, outgoing=(), members=members))

    patch.setattr(membership, "next_step", next_step_without_joint)


def remove_voter_too_early(patch: pytest.MonkeyPatch) -> None:
    """A moving partition removes a voter that has no replacement, leaving too few voters."""

    def next_step_of_any_size(*arguments: Any, voters_min: int, **options: Any) -> Step:
        return next_step(*arguments, **options)

    patch.setattr(membership, "next_step", next_step_of_any_size)


def learners_count(patch: pytest.MonkeyPatch) -> None:
    """Learners count toward the quorum."""

    def halves(configuration: Configuration) -> tuple[tuple[ReplicaId, ...], ...]:
        return tuple((*half, *configuration.learners) for half in original(configuration))

    original = quorum.halves
    patch.setattr(quorum, "halves", halves)


def reuse_replica_ids(patch: pytest.MonkeyPatch) -> None:
    """A new replica gets an ID that is currently free but may have been used before."""

    def next_step_with_old_ids(
        configuration: Configuration, *arguments: Any, **options: Any
    ) -> Step:
        free = max(member.replica for member in configuration.members) + 1
        return next_step(replace(configuration, next_replica=free), *arguments, **options)

    patch.setattr(membership, "next_step", next_step_with_old_ids)


def wait_for_declined_replica(patch: pytest.MonkeyPatch) -> None:
    """A leader waits for a replica that its node has permanently declined to host."""

    def next_step_ignoring_declined(*arguments: Any, gone: Any, **options: Any) -> Step:
        return next_step(*arguments, **options)

    patch.setattr(membership, "next_step", next_step_ignoring_declined)


def obey_deposed_leader(patch: pytest.MonkeyPatch) -> None:
    """A deposed leader's message with a higher replica ID replaces a node's replica."""
    patch.setattr(membership, "may_replace", lambda present, term: True)


def rely_on_rebuilding_voters(patch: pytest.MonkeyPatch) -> None:
    """Voters are removed while the remaining voters are still rebuilding their states."""
    patch.setattr(ReplicaHealth, "with_state", lambda self: {self._core.replica, *self._followers})
