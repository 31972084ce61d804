"""An independent implementation of the quorum rules for the checkers.

It imports nothing from ``kvorum_server.consensus.quorum``, so that a bug there cannot hide itself.
The rules follow the papers on joint consensus and Flexible Paxos.
"""

from kvorum_server.types import Configuration, ReplicaId


def quorums_intersect(before: Configuration, after: Configuration) -> bool:
    """Return whether each configuration's election quorums intersect the other's write quorums.

    >>> three, four = Configuration.initial((1, 2, 3)), Configuration.initial((1, 2, 3, 4))
    >>> quorums_intersect(three, four)
    True
    >>> swapped = Configuration((1, 2, 4), (), (), (), next_replica=5)
    >>> joint = Configuration((1, 2, 4), (1, 2, 3), (), (), next_replica=5)
    >>> quorums_intersect(three, swapped), quorums_intersect(three, joint)
    (False, True)
    """
    return all(
        any(
            _write_quorum(writing, half) + _election_quorum(electing, other) > len({*half, *other})
            for half in (writing.voters, writing.outgoing)
            for other in (electing.voters, electing.outgoing)
            if half and other
        )
        for writing, electing in ((before, after), (after, before))
    )


def _write_quorum(configuration: Configuration, half: tuple[ReplicaId, ...]) -> int:
    """Return the write quorum size for one half of a configuration."""
    return min(configuration.write_quorum or len(half) // 2 + 1, len(half))


def _election_quorum(configuration: Configuration, half: tuple[ReplicaId, ...]) -> int:
    """Return the election quorum size for one half of a configuration."""
    if configuration.write_quorum:
        return len(half) - _write_quorum(configuration, half) + 1
    return len(half) // 2 + 1


def is_quorum(configuration: Configuration, holders: set[ReplicaId]) -> bool:
    """Return whether `holders` are a write quorum, in both halves of a joint configuration."""
    return all(
        len(holders.intersection(half)) >= _write_quorum(configuration, half)
        for half in (configuration.voters, configuration.outgoing)
        if half
    )
