"""Mistakes in who belongs to a group, to be planted for the length of a run (see ``mutants.py``).

A change of members is the one moment at which two majorities may exist that share nobody. What
keeps them from deciding differently is small and easily left out: a joint configuration on the
way, learners that do not count, ids that are not used twice. Each function here takes one of these
away. (A change that does not wait for an entry of the leader's own term needs two leaders that both
change; ``tests/scripts/consensus/reconfigure_of_two_leaders.txt`` shows that one.)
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
    """Voters are exchanged in one step: majorities of the old and of the new share nobody."""

    def next_step_at_once(*arguments: Any, **options: Any) -> Step:
        step = next_step(*arguments, **options)
        wanted = step.configuration
        if wanted is None or not wanted.is_joint:
            return step
        stay = {*wanted.voters, *wanted.learners}
        members = tuple(member for member in wanted.members if member.replica in stay)
        return Step(replace(wanted, outgoing=(), members=members))

    patch.setattr(membership, "next_step", next_step_at_once)


def let_go_too_early(patch: pytest.MonkeyPatch) -> None:
    """A partition that moves lets a voter go when nobody replaces it by name: one is missing."""

    def next_step_of_any_size(*arguments: Any, voters_min: int, **options: Any) -> Step:
        return next_step(*arguments, **options)

    patch.setattr(membership, "next_step", next_step_of_any_size)


def learners_count(patch: pytest.MonkeyPatch) -> None:
    """Who has not caught up yet counts for the quorum, and in place of those who have."""

    def halves(configuration: Configuration) -> tuple[tuple[ReplicaId, ...], ...]:
        return tuple((*half, *configuration.learners) for half in original(configuration))

    original = quorum.halves
    patch.setattr(quorum, "halves", halves)


def give_ids_again(patch: pytest.MonkeyPatch) -> None:
    """A newcomer gets an id that nobody has at present: that of a removed replica perhaps."""

    def next_step_with_old_ids(
        configuration: Configuration, *arguments: Any, **options: Any
    ) -> Step:
        free = max(member.replica for member in configuration.members) + 1
        return next_step(replace(configuration, next_replica=free), *arguments, **options)

    patch.setattr(membership, "next_step", next_step_with_old_ids)


def name_who_is_gone(patch: pytest.MonkeyPatch) -> None:
    """A leader waits for a replica of which its node has said that it will never hold it."""

    def next_step_with_the_gone(*arguments: Any, gone: Any, **options: Any) -> Step:
        return next_step(*arguments, **options)

    patch.setattr(membership, "next_step", next_step_with_the_gone)


def count_on_voters_without_a_state(patch: pytest.MonkeyPatch) -> None:
    """Voters leave although those that stay have lost their states, and wait for theirs."""
    patch.setattr(ReplicaHealth, "with_state", lambda self: {self._core.replica, *self._followers})
