"""What the calls of this library return: frozen values, nothing else.

Keys and values come back as ``bytes`` whatever they were given as. Revisions are those of the group
that serves the key: 0 never names one; with one partition there is one group and one order.
"""

from dataclasses import dataclass
from typing import Literal, TypeAlias, Union

Bytes: TypeAlias = str | bytes
"""What is accepted where the cluster stores bytes: ``str`` is encoded as UTF-8."""


@dataclass(frozen=True, slots=True)
class Item:
    """A key with its value.

    ``create_revision`` and ``mod_revision`` are the revisions of its first and its last write,
    ``version`` counts its writes since creation, ``lease`` is 0 when it has none.
    """

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


@dataclass(frozen=True, slots=True)
class Event:
    """A change that a watch tells: somebody put a key or deleted it, at this revision.

    ``create_revision``, ``version`` and ``lease`` are those of the item as it is after the change;
    a deleted key has none, and an empty value. ``previous`` is what was there before, if the watch
    asked for it and it is not compacted.
    """

    kind: Literal["put", "delete"]
    key: bytes
    value: bytes
    revision: int
    previous: Item | None = None
    create_revision: int = 0
    version: int = 0
    lease: int = 0

    @property
    def item(self) -> Item | None:
        """The item as it is after the change; None when it was deleted."""
        if self.kind == "delete":
            return None
        return Item(
            self.key, self.value, self.create_revision, self.revision, self.version, self.lease
        )


@dataclass(frozen=True, slots=True)
class PutResult:
    """``revision`` is the one that this write made; ``previous`` only when asked for."""

    revision: int
    previous: Item | None = None


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """``deleted`` says whether there was anything to delete."""

    revision: int
    deleted: bool
    previous: Item | None = None


@dataclass(frozen=True, slots=True)
class DeleteRangeResult:
    """How many keys are gone; ``previous`` holds them when asked for.

    ``revision`` is 0 when the range lay in several partitions, each of which counts its own.
    """

    revision: int
    deleted: int
    previous: tuple[Item, ...] = ()


@dataclass(frozen=True, slots=True)
class ScanResult:
    """The answer to a Scan inside a txn. ``more``: the range goes on at ``next_key``."""

    revision: int
    items: tuple[Item, ...]
    count: int
    next_key: bytes = b""

    @property
    def more(self) -> bool:
        """Whether the answer stopped before the end of the range."""
        return bool(self.next_key)


OperationResult: TypeAlias = Union[
    PutResult, DeleteResult, DeleteRangeResult, ScanResult, Item, int, "TxnResult", None
]
"""One operation's answer in a txn: Get gives an Item or None, Increment an int."""


@dataclass(frozen=True, slots=True)
class TxnResult:
    """``succeeded`` says which branch ran; ``results`` has one answer for each of its
    operations.
    """

    succeeded: bool
    revision: int
    results: tuple[OperationResult, ...]


@dataclass(frozen=True, slots=True)
class Participant:
    """Somebody who takes part in an election or a party: the value that was given, as bytes.

    ``token`` tells participants with the same value apart; who came later has a greater one. That
    of a leader is the fencing token of its leadership.
    """

    value: bytes
    token: int


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """A lease as the cluster has it. ``ttl`` and ``remaining`` are seconds.

    ``keys`` names its keys where that was asked for; ``key_count`` says how many there are.
    """

    id: int
    ttl: float
    remaining: float
    key_count: int
    keys: tuple[bytes, ...] = ()
    ending: bool = False
    """Its time is over, or it was revoked, and its last keys are being deleted."""
    private: bool = False
    """Made by a put with ``ttl``: it ends with its only key."""


@dataclass(frozen=True, slots=True)
class BackupSummary:
    """What a backup holds. ``revisions`` has (group, revision) for every group.

    ``checksum`` is that of the whole file, 16 bytes; two backups with the same one are the same.
    """

    cluster_id: bytes
    items: int
    size_bytes: int
    revisions: tuple[tuple[int, int], ...]
    checksum: bytes


@dataclass(frozen=True, slots=True)
class Member:
    """A node of the cluster, as the catalog knows it."""

    identity: int
    name: str
    address: str
    supported_level: int = 0
    learner: bool = False
    """It receives everything and does not vote until it is promoted."""
    leaving: bool = False
    """It was removed or replaced; its groups are letting it go."""
    draining: bool = False
    """It shall hold no partition, and stays a member."""
    zone: str = ""
    """Its failure domain."""
    weight: int = 1
    """How much it holds beside others."""


@dataclass(frozen=True, slots=True)
class ExpectedMember:
    """A node that may join and has not come yet; ``replaces`` names the member whose places it
    takes, empty for nobody's.
    """

    name: str
    address: str
    learner: bool = False
    replaces: str = ""


@dataclass(frozen=True, slots=True)
class GroupMembers:
    """The members that a group shall have, by name, and whether it has exactly these by now."""

    group: int
    voters: tuple[str, ...]
    learners: tuple[str, ...]
    settled: bool


@dataclass(frozen=True, slots=True)
class Membership:
    """Who belongs to the cluster, who may come, and how far the groups have followed."""

    members: tuple[Member, ...]
    expected: tuple[ExpectedMember, ...]
    groups: tuple[GroupMembers, ...]
    level: int = 1
    """The feature level of the cluster: what :meth:`AsyncClient.raise_level` was told last."""

    @property
    def supported_level(self) -> int:
        """The highest feature level that every member supports."""
        return min((member.supported_level for member in self.members), default=self.level)

    @property
    def settled(self) -> bool:
        """Whether every group has the members it shall have, and nobody is leaving any more."""
        leaving = any(member.leaving for member in self.members)
        return not leaving and all(group.settled for group in self.groups)


@dataclass(frozen=True, slots=True)
class User:
    """Somebody who uses the cluster, known by a certificate or a password."""

    name: str
    roles: tuple[str, ...] = ()
    has_password: bool = False


@dataclass(frozen=True, slots=True)
class Grant:
    """A right to a key, or to [key, range_end), where one zero byte stands for the end of all."""

    key: bytes
    range_end: bytes = b""
    read: bool = False
    write: bool = False


@dataclass(frozen=True, slots=True)
class Role:
    """What all may do who have it. ``capabilities`` are of members, backup, users and status."""

    name: str
    grants: tuple[Grant, ...] = ()
    capabilities: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RevokedCertificate:
    """A certificate that nodes reject. ``serial`` is hexadecimal; ``name`` may be empty."""

    serial: str
    name: str = ""


@dataclass(frozen=True, slots=True)
class Accounts:
    """Who may do what, and whether that is ``enabled``: otherwise whoever comes may do all."""

    enabled: bool
    users: tuple[User, ...] = ()
    roles: tuple[Role, ...] = ()
    revoked_certificates: tuple[RevokedCertificate, ...] = ()


@dataclass(frozen=True, slots=True)
class Identity:
    """The user that a client acts as, with the permissions of all its roles.

    If auth is disabled, this is the user that the client will be once auth is enabled. ``user`` and
    ``method`` are empty if the credentials prove no user; ``method`` is otherwise "certificate",
    "password", or "token" for a rescue token.
    """

    auth_enabled: bool
    user: str = ""
    method: str = ""
    roles: tuple[str, ...] = ()
    capabilities: tuple[str, ...] = ()
    grants: tuple[Grant, ...] = ()


@dataclass(frozen=True, slots=True)
class TransactionInfo:
    """A transaction that is not over everywhere.

    Its ``outcome`` is "pending" until the group ``primary`` has decided it. It is aborted if its
    client does not have it committed within ``remaining`` seconds. ``groups`` have locked its keys
    or have yet to hear the outcome; ``locks`` counts the keys and ranges. ``age`` is in seconds.
    """

    id: str
    outcome: Literal["pending", "committed", "aborted"]
    age: float
    primary: int
    groups: tuple[int, ...]
    locks: int
    remaining: float


@dataclass(frozen=True, slots=True)
class Partition:
    """A part of the key space: the keys whose tokens are ``token_first`` to ``token_last``.

    Its group serves them, on the nodes at the addresses ``replicas``; ``leader`` is the address of
    the one that leads it, empty when nobody knows.
    """

    group: int
    token_first: int
    token_last: int
    leader: str
    replicas: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """A replica as the configuration of its group names it, on the node of this identity.

    ``role`` is voter, learner, or outgoing: a voter that leaves when the change under way is done.
    """

    replica: int
    identity: int
    role: str
    matched: int = 0
    """On a leader: the highest index that is durable there."""


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """One replica of one group, as its node sees it. Log time is in milliseconds."""

    group: int
    replica: int
    role: str
    term: int
    leader: str
    commit: int
    applied: int
    log_first: int
    log_last: int
    checkpoint: int
    revision: int
    compacted_revision: int
    log_time_ms: int
    sessions: int
    leases: int
    lag: int
    rebuilding: bool = False
    """Its state is lost and comes back as a snapshot of the leader's."""
    comparison: str = ""
    """On a leader: what the newest comparison of the replicas' states found, in one line."""
    differs: bool = False
    """That comparison found replicas that differ."""
    compared_index: int = 0
    """On a leader: the entry after which a quorum was last found equal; 0 = never."""
    compared_log_time_ms: int = 0
    waiting: str = ""
    """On a leader: what a change of members waits for; empty when none is under way."""
    replicas: tuple[ReplicaStatus, ...] = ()
    """The members of the group, as this replica knows them."""
    write_quorum: int = 0
    """So many voters have a write when it is acknowledged."""
    election_quorum: int = 0
    """So many voters make a leader."""
    transactions: int = 0
    """Those that hold locks here and are not decided yet, as far as this group knows."""
    backup_at: float = 0.0
    """When a client last took a backup of it from this node, in seconds since 1970; 0 = never."""


@dataclass(frozen=True, slots=True)
class StateComparison:
    """Whether the replicas of a group hold the same state; ``finding`` says it in one line.

    Without ``has_quorum`` too few replicas have answered to tell.
    """

    group: int
    leader: str
    differs: bool
    finding: str
    has_quorum: bool = True


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """Another node, as this one sees it. One that is expected has not joined yet."""

    identity: int
    name: str
    address: str
    connected: bool
    learner: bool = False
    leaving: bool = False
    expected: bool = False
    replaces: str = ""
    zone: str = ""
    """Its failure domain."""
    weight: int = 1
    """How much it holds beside others."""
    round_trip_ms: float = 0.0
    """Network time to it and back; 0 = not known."""
    silent_seconds: float = 0.0
    """How long this one has had no connection to it, as far as it knows."""


@dataclass(frozen=True, slots=True)
class Activity:
    """What a node did for clients in an interval that ended ``ended_seconds_ago``.

    Half of its answers took at most ``median_ms``, and 99 of 100 ``slow_ms``.
    """

    ended_seconds_ago: float
    seconds: float
    answered: int
    refused: int
    median_ms: float
    slow_ms: float
    slow_sync_ms: float = 0.0
    """99 of 100 syncs of the write-ahead log took at most so long."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """What a node knows of itself, its groups and its peers; needs no quorum."""

    endpoint: str
    cluster_id: bytes
    identity: int
    name: str
    version: str
    protocol: str
    level: int
    groups: tuple[GroupStatus, ...]
    members: tuple[PeerStatus, ...]
    disk_bytes: int
    disk_free_bytes: int
    resident_bytes: int
    uptime_seconds: float
    loop_lag_ms: float
    alarms: tuple[str, ...]
    partitions: tuple[Partition, ...] = ()
    """The partition table as this node has it: it knows the leaders of the groups that it holds."""
    answered: int = 0
    """Requests of clients that it has answered since it was started."""
    dns_answered: int = 0
    """Questions of DNS that it has answered since it was started."""
    dns_limited: int = 0
    """Those beyond a limit: told to come over TCP, or dropped."""
    dns_malformed: int = 0
    """Datagrams and messages that were no questions."""
    log_bytes: int = 0
    """The write-ahead log on disk."""
    state_bytes: int = 0
    """Keys with their history on disk."""
    client_streams: int = 0
    watches: int = 0
    in_flight: int = 0
    """Requests of clients that wait for their answers."""
    write_pressure: float = 0.0
    """Rows that wait to be written to disk, from 0 to 1: at 1 no more writes are admitted."""
    activity: tuple[Activity, ...] = ()
    """The last minutes, oldest first, if they were asked for."""
    election_timeout_ms: int = 0
    """After which a leader that says nothing is replaced; 0 from nodes of release 0.1, as are all
    that follow."""
    open_files: int = 0
    open_files_max: int = 0
    """Files and connections of the process, and how many it may have."""
    compiled: bool = False
    """Whether the core of the node runs as machine code."""
    wall_time: float = 0.0
    """Its clock, in seconds since 1970."""
    clock_steps: int = 0
    """How often that was set since the node was started."""
    certificate_ends: float = 0.0
    ca_ends: float = 0.0
    """When its certificate for TLS is no longer valid, and that of its CA, in seconds since 1970; 0
    without TLS."""
    certificate_begins: float = 0.0
    ca_begins: float = 0.0
    """When the two became valid. These and the following fields are unset before release 0.3.0."""
    certificate_serial: str = ""
    accepts_plaintext: bool = False
    auth_enabled: bool = False
    administrators: int = 0
    """The number of users with the capability ``users``."""


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """Every node that answered, and why the others did not (endpoint, one line)."""

    nodes: tuple[NodeStatus, ...]
    unreachable: tuple[tuple[str, str], ...]


Severity: TypeAlias = Literal["critical", "warning", "note"]


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that an operator should look into: ``text`` says what, ``remedy`` what to do."""

    severity: Severity
    text: str
    remedy: str
