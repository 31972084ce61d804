"""The results that describe the members and the partitions of a cluster."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Member:
    """A node that is a member of the cluster.

    Returned by `AsyncClient.members`; users do not construct it.

    Attributes:
        identity: The random number that identifies the node's data directory.
        supported_level: The highest feature level that the node's release supports.
    """

    identity: int
    name: str
    address: str
    supported_level: int = 0
    learner: bool = False
    """The member replicates data but does not vote until it is promoted."""
    leaving: bool = False
    """The member's removal or replacement has started, but has not finished."""
    draining: bool = False
    """The member should hold no partitions; see `AsyncClient.drain_member`."""
    zone: str = ""
    """The member's failure domain."""
    weight: int = 1
    """The member's share of the replicas, relative to other members."""


@dataclass(frozen=True, slots=True)
class ExpectedMember:
    """A node that was added to the cluster but has not joined yet.

    Part of `Membership`; users do not construct it.

    Attributes:
        learner: Whether the node will have no vote until it is promoted.
        replaces: The name of the member that the node replaces; empty if there is none.
    """

    name: str
    address: str
    learner: bool = False
    replaces: str = ""


@dataclass(frozen=True, slots=True)
class GroupMembers:
    """The voters and learners that one group should have.

    Part of `Membership`; users do not construct it.

    Attributes:
        group: The number of the group; 0 is the catalog.
        voters: The names of the target voters.
        learners: The names of the target learners.
        settled: Whether the group has exactly these members now, and as many voters as
            `AsyncClient.set_replicas` requested.
    """

    group: int
    voters: tuple[str, ...]
    learners: tuple[str, ...]
    settled: bool


@dataclass(frozen=True, slots=True)
class Membership:
    """The cluster's members, the nodes that were added but have not joined yet, and the progress of
    membership changes.

    Returned by `AsyncClient.membership`; users do not construct it.
    """

    members: tuple[Member, ...]
    expected: tuple[ExpectedMember, ...]
    groups: tuple[GroupMembers, ...]
    level: int = 1
    """The cluster's feature level; see `AsyncClient.raise_level`."""
    replicas: int = 0
    """The target number of voters of each partition; see `AsyncClient.set_replicas`."""

    @property
    def supported_level(self) -> int:
        """The highest feature level that every member supports."""
        return min((member.supported_level for member in self.members), default=self.level)

    @property
    def settled(self) -> bool:
        """Whether all membership changes are complete: every group has the replicas that it should
        have, and no member is being removed.
        """
        leaving = any(member.leaving for member in self.members)
        return not leaving and all(group.settled for group in self.groups)


@dataclass(frozen=True, slots=True)
class Partition:
    """A part of the key space, replicated by one group.

    Returned by `AsyncClient.partitions`; users do not construct it.

    Attributes:
        group: The number of the group.
        token_first: The lowest token in the partition. A token is the 64-bit hash of a key, or of
            the key's `{tag}` if it has one.
        token_last: The highest token in the partition.
        leader: The leader's address, which may be outdated. If it is unknown, the client's methods
            return the address of a node to try, and `NodeStatus` has an empty string.
        replicas: The addresses of the nodes that hold the partition.
    """

    group: int
    token_first: int
    token_last: int
    leader: str
    replicas: tuple[str, ...]
