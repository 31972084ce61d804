"""All quorum calculations.

In a joint configuration (Raft paper, section 6), a decision needs a quorum of the incoming voters
*and* a quorum of the outgoing voters. Elections, commits, read rounds and check-quorum all use this
module, so none of them can omit the outgoing voters. Learners never count. An empty set of voters
has no quorum, so a replica without a configuration cannot decide anything.
"""

import enum
from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import combinations

from kvorum_server.types import Configuration, ReplicaId


class ElectionOutcome(enum.Enum):
    OPEN = "open"
    WON = "won"
    LOST = "lost"


def majority(voters: int) -> int:
    """Return the smallest integer that is more than half of `voters`.

    >>> [majority(voters) for voters in (1, 2, 3, 4, 5)]
    [1, 2, 2, 3, 3]
    """
    return voters // 2 + 1


def write_quorum(configuration: Configuration, voters: int) -> int:
    """Return how many of `voters` are needed to commit an entry.

    A leader needs the same number of heartbeat responses to confirm that it is still the leader
    (ReadIndex and check-quorum).
    """
    # A `write_quorum` of 0 means that the operator has not configured one.
    return min(configuration.write_quorum, voters) or majority(voters)


def election_quorum(configuration: Configuration, voters: int) -> int:
    """Return how many of `voters` are needed to elect a leader.

    By default, this is a majority. With Multi-Paxos, an operator can configure a write quorum of W
    voters. An election then needs N - W + 1 of the N voters, so that it overlaps every write quorum
    (Howard, Malkhi and Spiegelman, "Flexible Paxos", 2016).

    >>> five = Configuration.initial((11, 22, 33, 44, 55), write_quorum=2)
    >>> write_quorum(five, 5), election_quorum(five, 5)
    (2, 4)
    """
    if not configuration.write_quorum:
        # With an even number of voters, half of them would overlap every write quorum. That is not
        # enough in Raft: two candidates can campaign in the same term, and only one may win.
        return majority(voters)
    return max(1, voters - write_quorum(configuration, voters) + 1)  # an empty set has no quorum


def halves(configuration: Configuration) -> tuple[tuple[ReplicaId, ...], ...]:
    """Return the sets of voters that must each reach a quorum."""
    if configuration.is_joint:
        return (configuration.voters, configuration.outgoing)
    return (configuration.voters,)


def has_quorum(configuration: Configuration, replicas: Collection[ReplicaId]) -> bool:
    """Return whether `replicas` contain a write quorum.

    >>> joint = Configuration((3, 4, 5), (1, 2, 3), learners=(), members=(), next_replica=6)
    >>> has_quorum(joint, {3, 4, 5}), has_quorum(joint, {2, 3, 4})
    (False, True)
    """
    for half in halves(configuration):
        if _count(half, replicas) < write_quorum(configuration, len(half)):
            return False
    return True


def can_elect(configuration: Configuration, replicas: Collection[ReplicaId]) -> bool:
    """Return whether `replicas` contain an election quorum."""
    return all(
        _count(half, replicas) >= election_quorum(configuration, len(half))
        for half in halves(configuration)
    )


def can_serve(configuration: Configuration, replicas: Collection[ReplicaId]) -> bool:
    return can_elect(configuration, replicas) and has_quorum(configuration, replicas)


def spare_voters(configuration: Configuration, replicas: Collection[ReplicaId]) -> int:
    """Return how many of `replicas` can fail, whichever they are, so that the rest can still serve.

    The result is negative if `replicas` cannot serve.
    """
    return min(
        _count(half, replicas)
        - max(write_quorum(configuration, len(half)), election_quorum(configuration, len(half)))
        for half in halves(configuration)
    )


def survives(
    configuration: Configuration,
    replicas: Collection[ReplicaId],
    broken_links: Collection[frozenset[ReplicaId]],
    failures: int,
) -> bool:
    """Return whether, whichever `failures` of the voters in `replicas` fail, some remaining voter
    still reaches enough others to serve. `broken_links` are the pairs that cannot communicate.

    >>> three = Configuration.initial((11, 22, 33))
    >>> five = Configuration.initial((11, 22, 33, 44, 55))
    >>> broken = [frozenset((1, 2))]
    >>> survives(three, three.voters, broken, 1), survives(five, five.voters, broken, 2)
    (False, True)
    """
    voters = configuration.all_voters().intersection(replicas)
    reached = {
        voter: {other for other in voters if frozenset((voter, other)) not in broken_links}
        for voter in voters
    }
    for left in combinations(voters, len(voters) - failures):
        if not any(can_serve(configuration, reached[voter].intersection(left)) for voter in left):
            return False
    return True


def keeps_serving(
    before: Configuration, after: Configuration, replicas: Collection[ReplicaId]
) -> bool:
    """Return whether the live `replicas` can commit after the change from `before` to `after`, and
    can still elect a leader if they could before.

    >>> from dataclasses import replace
    >>> five = Configuration.initial((11, 22, 33, 44, 55), write_quorum=2)
    >>> four, three = (replace(five, voters=five.voters[:left]) for left in (4, 3))
    >>> keeps_serving(five, four, {1, 2, 3}), keeps_serving(five, three, {1, 2, 3, 4})
    (True, True)
    >>> keeps_serving(five, four, {1, 2, 4, 5}), keeps_serving(five, four, {1, 5})
    (True, False)
    """
    # With a small write quorum, a leader can keep committing although too few replicas are alive to
    # elect another. Allow changes in that situation, because removing the dead replicas is the way
    # to repair the group.
    loses_elections = can_elect(before, replicas) and not can_elect(after, replicas)
    return has_quorum(after, replicas) and not loses_elections


def has_majority(configuration: Configuration, replicas: Collection[ReplicaId]) -> bool:
    return all(_count(half, replicas) >= majority(len(half)) for half in halves(configuration))


def _count(half: tuple[ReplicaId, ...], replicas: Collection[ReplicaId]) -> int:
    return sum(voter in replicas for voter in half)


def quorum_index(configuration: Configuration, matched: dict[ReplicaId, int]) -> int:
    """Return the highest index stored on a quorum, given each replica's `matched` index.

    >>> quorum_index(Configuration.initial((11, 22, 33)), {1: 7, 2: 5, 3: 2})
    5
    """
    index = _half_index(configuration, configuration.voters, matched)
    if configuration.is_joint:
        return min(index, _half_index(configuration, configuration.outgoing, matched))
    return index


def _half_index(
    configuration: Configuration, half: tuple[ReplicaId, ...], matched: dict[ReplicaId, int]
) -> int:
    if not half:
        return 0
    held = [matched.get(voter, 0) for voter in half]
    held.sort()
    return held[len(half) - write_quorum(configuration, len(half))]


@dataclass(slots=True)
class Tally:
    """The responses in one election or pre-vote. Only a replica's first response counts."""

    granted: set[ReplicaId] = field(default_factory=set)
    rejected: set[ReplicaId] = field(default_factory=set)

    def record(self, replica: ReplicaId, granted: bool) -> None:
        if replica not in self.granted and replica not in self.rejected:
            (self.granted if granted else self.rejected).add(replica)
        assert not self.granted & self.rejected, "a replica both granted and rejected the vote"

    def outcome(self, configuration: Configuration) -> ElectionOutcome:
        if can_elect(configuration, self.granted):
            return ElectionOutcome.WON
        possible = configuration.all_voters() - self.rejected
        return ElectionOutcome.OPEN if can_elect(configuration, possible) else ElectionOutcome.LOST
