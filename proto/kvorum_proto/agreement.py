"""The consensus options of a cluster: the protocol, the write quorum and the number of replicas.

The CLI and the nodes share this module so that they use the same defaults and checks.
``docs/reference/consensus.md`` explains how to choose.
"""

PROTOCOLS = ("raft", "paxos")
PROTOCOL_DEFAULT = "raft"
FLEXIBLE_QUORUM_PROTOCOLS = frozenset({"paxos"})
VOTERS_MAX = 7
"""The maximum number of voters per group. More slow down every write and add little safety."""
REPLICAS_DEFAULT_HELP = f"one per node, up to {VOTERS_MAX}; up to 3 with several partitions"


def default_replicas(*, nodes: int, partitions: int) -> int:
    """Return the number of replicas of each partition of a new cluster.

    >>> [default_replicas(nodes=nodes, partitions=1) for nodes in (1, 5, 9)]
    [1, 5, 7]
    >>> [default_replicas(nodes=nodes, partitions=16) for nodes in (1, 5, 9)]
    [1, 3, 3]
    """
    return min(nodes, VOTERS_MAX if partitions == 1 else 3)


def write_quorum_problem(write_quorum: int, *, replicas: int, protocol: str) -> str | None:
    """Return why `write_quorum` is invalid, or None if it is valid. 0 means a majority.

    The write quorum is the number of a partition's replicas that must store a write durably before
    it is acknowledged. Only Multi-Paxos supports values other than a majority; its election quorum
    then has to intersect every write quorum.

    >>> write_quorum_problem(2, replicas=5, protocol="paxos") is None
    True
    >>> write_quorum_problem(2, replicas=5, protocol="raft")
    'a write quorum of 2 needs --consensus paxos: raft always uses a majority'
    """
    if not write_quorum:
        return None
    subject = f"a write quorum of {write_quorum}"
    if protocol not in FLEXIBLE_QUORUM_PROTOCOLS:
        others = " or ".join(sorted(FLEXIBLE_QUORUM_PROTOCOLS))
        return f"{subject} needs --consensus {others}: {protocol} always uses a majority"
    if write_quorum > replicas:
        return f"{subject} is more than the {replicas} replicas of a partition; lower it"
    if write_quorum == 1 and replicas > 1:
        return f"{subject} loses acknowledged writes if one node is lost; use at least 2"
    return None
