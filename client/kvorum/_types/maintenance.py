"""The results of backups, of reclaiming disk space and of consistency checks."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class BackupSummary:
    """A summary of a completed backup.

    Returned by `AsyncClient.backup`; users do not construct it.

    Attributes:
        cluster_id: The id of the cluster.
        items: The number of saved items.
        size_bytes: The size of the file.
        revisions: A `(group, revision)` pair for every saved partition.
        checksum: The 16-byte checksum of the whole file.
    """

    cluster_id: bytes
    items: int
    size_bytes: int
    revisions: tuple[tuple[int, int], ...]
    checksum: bytes


@dataclass(frozen=True, slots=True)
class ReclaimedSpace:
    """The disk usage of one node before and after it freed the space of compacted history.

    Returned by `AsyncClient.reclaim_space`; users do not construct it.

    Attributes:
        name: The node's name.
        address: The node's address, as `host:port`.
        bytes_before: The size of the node's data and log at the start; 0 if the node was
            unreachable.
        bytes_after: Their size afterwards; 0 if the node was unreachable.
        bytes_held: The part of `bytes_after` that is freed when running backups, snapshots and
            scans end.
        error: Why the node did not finish, and the remedy. Empty on success.
    """

    name: str
    address: str
    bytes_before: int = 0
    bytes_after: int = 0
    bytes_held: int = 0
    error: str = ""


@dataclass(frozen=True, slots=True)
class StateComparison:
    """The result of checking whether all replicas of one group hold the same data.

    Returned by `AsyncClient.compare_states`; users do not construct it.

    Attributes:
        group: The number of the group.
        leader: The name of the leader that ran the comparison.
        differs: Whether any replicas differ.
        finding: One line with the compared log index, the verdict, the hash of the majority's data,
            and the replicas that differ or did not respond. An example is `"entry 7: equal
            (5f3a9c0e12b4d6ab)"`.
        has_quorum: False if too few replicas responded for a conclusive result, or if only the
            restored node had the data at the deadline.
    """

    group: int
    leader: str
    differs: bool
    finding: str
    has_quorum: bool = True
