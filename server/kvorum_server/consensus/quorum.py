"""Quorums: the one place that knows how many is enough.

While a configuration is joint (Raft paper, section 6) a decision needs a quorum of the incoming
*and* of the outgoing voters, each counted by itself: an election, a commit, a read round and the
leader's own check that it still has followers all ask here, so none of them can forget the second
half. Learners never count. An empty set of voters has no quorum at all: a replica that knows of no
configuration decides nothing.
"""

import enum
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from kvorum_server.types import Configuration, ReplicaId


class ElectionOutcome(enum.Enum):
    """How an election stands."""

    OPEN = "open"
    WON = "won"
    LOST = "lost"


def majority(voters: int) -> int:
    """The smallest number that is more than half of ``voters``.

    >>> [majority(voters) for voters in (1, 2, 3, 4, 5)]
    [1, 2, 2, 3, 3]
    """
    return voters // 2 + 1


def write_quorum(configuration: Configuration, voters: int) -> int:
    """How many of so many voters make an entry durable.

    Read rounds and the leader's check that it still has followers need as many.
    """
    return min(configuration.write_quorum, voters) or majority(voters)


def election_quorum(configuration: Configuration, voters: int) -> int:
    """How many of so many voters make a leader: as many as leave no write quorum without one.

    Where majorities write, majorities elect, also among an even number: a term of Raft belongs to
    nobody, so two elections must overlap.

    What keeps a committed entry from being lost is that those who made it durable share a replica
    with those who elect the next leader. Two majorities do. Multi-Paxos needs no more than that, so
    there an operator may choose the write quorum W; of N voters N - W + 1 then make an election
    quorum (Howard, Malkhi and Spiegelman, "Flexible Paxos", 2016). Both numbers hold in each half
    of a joint configuration, so they may change with the number of voters.

    >>> five = Configuration.initial((11, 22, 33, 44, 55), write_quorum=2)
    >>> write_quorum(five, 5), election_quorum(five, 5)
    (2, 4)
    """
    if not configuration.write_quorum:
        return majority(voters)
    return max(1, voters - write_quorum(configuration, voters) + 1)


def halves(configuration: Configuration) -> tuple[tuple[ReplicaId, ...], ...]:
    """The sets of voters that must agree, each by its own quorum: one, or two while joint."""
    if configuration.is_joint:
        return (configuration.voters, configuration.outgoing)
    return (configuration.voters,)


def has_quorum(configuration: Configuration, replicas: Collection[ReplicaId]) -> bool:
    """Whether ``replicas`` hold a write quorum in every half.

    >>> joint = Configuration((3, 4, 5), (1, 2, 3), learners=(), members=(), next_replica=6)
    >>> has_quorum(joint, {3, 4, 5}), has_quorum(joint, {2, 3, 4})
    (False, True)
    """
    return all(
        _count(half, replicas) >= write_quorum(configuration, len(half))
        for half in halves(configuration)
    )


def can_elect(configuration: Configuration, replicas: Collection[ReplicaId]) -> bool:
    """Whether ``replicas`` hold an election quorum in every half."""
    return all(
        _count(half, replicas) >= election_quorum(configuration, len(half))
        for half in halves(configuration)
    )


def can_serve(configuration: Configuration, replicas: Collection[ReplicaId]) -> bool:
    """Whether ``replicas``, and no others, could elect a leader and commit under it."""
    return can_elect(configuration, replicas) and has_quorum(configuration, replicas)


def keeps_serving(
    before: Configuration, after: Configuration, replicas: Collection[ReplicaId]
) -> bool:
    """Whether a group with ``replicas``, and no others, loses nothing by a change of its members.

    It has to be able to commit, and to elect a leader if it could before. With a small write quorum
    a leader may write on although too few are left to elect another one. Then the change that ends
    this must not wait for those who may never come back.

    >>> from dataclasses import replace
    >>> five = Configuration.initial((11, 22, 33, 44, 55), write_quorum=2)
    >>> four, three = (replace(five, voters=five.voters[:left]) for left in (4, 3))
    >>> keeps_serving(five, four, {1, 2, 3}), keeps_serving(five, three, {1, 2, 3, 4})
    (True, True)
    >>> keeps_serving(five, four, {1, 2, 4, 5}), keeps_serving(five, four, {1, 5})
    (True, False)
    """
    return has_quorum(after, replicas) and (
        can_elect(after, replicas) or not can_elect(before, replicas)
    )


def has_majority(configuration: Configuration, replicas: Collection[ReplicaId]) -> bool:
    """Whether ``replicas`` are more than half of every half: there is no second set like it."""
    return all(_count(half, replicas) >= majority(len(half)) for half in halves(configuration))


def _count(half: tuple[ReplicaId, ...], replicas: Collection[ReplicaId]) -> int:
    return sum(voter in replicas for voter in half)


def quorum_index(configuration: Configuration, matched: Mapping[ReplicaId, int]) -> int:
    """The highest index that a quorum holds, when replica ``r`` holds everything up to
    ``matched[r]``.

    >>> quorum_index(Configuration.initial((11, 22, 33)), {1: 7, 2: 5, 3: 2})
    5
    """
    return min(
        _half_index(half, write_quorum(configuration, len(half)), matched)
        for half in halves(configuration)
    )


def _half_index(half: tuple[ReplicaId, ...], quorum: int, matched: Mapping[ReplicaId, int]) -> int:
    if not half:
        return 0
    held = sorted(matched.get(voter, 0) for voter in half)
    return held[len(half) - quorum]


@dataclass(slots=True)
class Tally:
    """The answers to one election or pre-vote; the first answer of a replica counts."""

    granted: set[ReplicaId] = field(default_factory=set)
    refused: set[ReplicaId] = field(default_factory=set)

    def record(self, replica: ReplicaId, granted: bool) -> None:
        """Takes in an answer; a repeated one changes nothing."""
        if replica not in self.granted and replica not in self.refused:
            (self.granted if granted else self.refused).add(replica)
        assert not self.granted & self.refused, "a replica has answered both yes and no"

    def outcome(self, configuration: Configuration) -> ElectionOutcome:
        """WON with a quorum of grants; LOST once refusals leave no quorum to hope for."""
        if can_elect(configuration, self.granted):
            return ElectionOutcome.WON
        hopeful = configuration.all_voters() - self.refused
        return ElectionOutcome.OPEN if can_elect(configuration, hopeful) else ElectionOutcome.LOST
