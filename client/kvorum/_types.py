"""The immutable result types of this library.

Keys and values are always returned as `bytes`. Each partition counts its own revisions, and 0 is
never a valid revision.
"""

import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Literal, TypeAlias, TypeVar, Union

from kvorum._errors import DecodeError
from kvorum._interrupts import is_interrupt

T = TypeVar("T")

Bytes: TypeAlias = str | bytes
"""A key, value or name. A `str` is encoded as UTF-8."""

MaybeNone: TypeAlias = Any
"""Marks a result that is None only if the caller chooses so. As in typeshed, type checkers treat
`int | MaybeNone` as an `int`, and allow a check for None without requiring it.
"""

Duration: TypeAlias = float | timedelta
"""A length of time: a number of seconds, or a `timedelta`."""

Time: TypeAlias = datetime | timedelta | str
"""A moment in the past: a `datetime`, an age, or a string such as `"10m ago"` or ISO 8601. A time
without a zone is local.
"""


def decode_value(key: bytes, value: bytes, decode: Callable[[bytes], T]) -> T:
    """Return `decode(value)`. If that fails, raise a `DecodeError` that names `key`."""
    try:
        return decode(value)
    except Exception as error:
        if is_interrupt(error):
            raise
        reason = " ".join(str(error).split())
        raise DecodeError(
            f"cannot decode the value of {key!r}: {type(error).__name__}: {reason}", key
        ) from error


@dataclass(frozen=True, slots=True)
class Item:
    """A key with its value and metadata.

    Returned by reads; users do not construct it.

    Attributes:
        key: The key.
        value: The value.
        create_revision: The revision that created the key.
        mod_revision: The revision of the last write to the key.
        version: The number of writes since the key was created.
        lease: The id of the key's lease, or 0 if it has none.
    """

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0

    @property
    def text(self) -> str:
        """The value as UTF-8 text. Raises `DecodeError` if it is not valid UTF-8."""
        return decode_value(self.key, self.value, bytes.decode)

    def json(self) -> Any:
        """Parse the value as JSON.

        Returns:
            The parsed value.

        Raises:
            DecodeError: The value is not valid JSON.

        Example::

            await kv.put("limits", '{"users": 5}')
            assert (await kv.get("limits")).json() == {"users": 5}
        """
        return decode_value(self.key, self.value, json.loads)


@dataclass(frozen=True, slots=True)
class Event:
    """A put or delete reported by a watch or by `AsyncClient.history`.

    Returned by these; users do not construct it.

    Attributes:
        kind: `"put"` or `"delete"`.
        key: The key that changed.
        value: The new value; empty for a delete.
        revision: The revision of the change.
        previous: The item before the change, if it was requested and is not compacted.
        create_revision: The revision that created the key; 0 for a delete.
        version: The key's version after the change; 0 for a delete.
        lease: The id of the key's lease; 0 if it has none or was deleted.
        time: The leader's time of the change. None if it is unknown, and always in a watch.
        user: The name of the user who made the change; empty if anonymous or unknown.
        expired: Whether the key was deleted because its lease expired. False in a watch.
    """

    kind: Literal["put", "delete"]
    key: bytes
    value: bytes
    revision: int
    previous: Item | None = None
    create_revision: int = 0
    version: int = 0
    lease: int = 0
    time: datetime | None = None
    user: str = ""
    expired: bool = False

    @property
    def text(self) -> str:
        """The value as UTF-8 text. Raises `DecodeError` if it is not valid UTF-8."""
        return decode_value(self.key, self.value, bytes.decode)

    def json(self) -> Any:
        """Parse the value as JSON.

        Returns:
            The parsed value.

        Raises:
            DecodeError: The value is not valid JSON, or the event is a delete.

        Example::

            async with kv.watch("size") as watch:
                await kv.put("size", "3")
                assert (await watch.next()).json() == 3
        """
        return decode_value(self.key, self.value, json.loads)

    @property
    def item(self) -> Item | None:
        """The item after the change, or None for a delete."""
        if self.kind == "delete":
            return None
        return Item(
            self.key, self.value, self.create_revision, self.revision, self.version, self.lease
        )


@dataclass(frozen=True, slots=True)
class LevelEntry:
    """A key, or the common prefix of several keys, in a listing of one level of keys.

    Returned by `AsyncClient.list_level`; users do not construct it.

    Attributes:
        key: The whole key, or the common prefix up to and including the delimiter.
        item: The key's item, or None for a common prefix.
    """

    key: bytes
    item: Item | None

    @property
    def is_prefix(self) -> bool:
        """Whether this entry of a key listing is a prefix shared by several keys, like a
        subdirectory, rather than a single key.
        """
        return self.item is None


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of a put.

    Returned by `AsyncClient.put`; users do not construct it.

    Attributes:
        revision: The revision of the write.
        previous: The replaced item, if it was requested and the key existed.
    """

    revision: int
    previous: Item | None = None


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of deleting one key.

    Returned by `AsyncClient.delete`; users do not construct it.

    Attributes:
        revision: The partition's revision after the delete.
        deleted: Whether the key existed.
        previous: The deleted item, if it was requested.
    """

    revision: int
    deleted: bool
    previous: Item | None = None


@dataclass(frozen=True, slots=True)
class DeleteRangeResult:
    """The result of deleting a range.

    Returned by `AsyncClient.delete_range`; users do not construct it.

    Attributes:
        revision: The partition's revision after the delete; 0 if the range spans partitions.
        deleted: The number of deleted keys.
        previous: The deleted items, if they were requested.
    """

    revision: int
    deleted: int
    previous: tuple[Item, ...] = ()


@dataclass(frozen=True, slots=True)
class ScanResult:
    """The result of a `Scan` (range read) operation inside an `AsyncClient.txn` request.

    Part of `TxnResult`; users do not construct it.

    Attributes:
        revision: The revision that was read.
        items: The items found.
        count: The number of keys found.
        next_key: The key at which a truncated scan continues; otherwise empty.
    """

    revision: int
    items: tuple[Item, ...]
    count: int
    next_key: bytes = b""

    @property
    def more(self) -> bool:
        """Whether the scan was truncated before the end of the range."""
        return bool(self.next_key)


OperationResult: TypeAlias = Union[
    PutResult, DeleteResult, DeleteRangeResult, ScanResult, Item, int, "TxnResult", None
]
"""The result of one txn operation. `Get` gives an `Item` or None; `Increment` gives an int."""


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of `AsyncClient.txn`, an atomic if/then/else request like etcd's Txn.

    Returned by `AsyncClient.txn`; users do not construct it.

    Attributes:
        succeeded: True if the `then` branch ran, False if `otherwise` ran.
        revision: The partition's revision after the txn.
        results: One result for each operation of the branch that ran.
    """

    succeeded: bool
    revision: int
    results: tuple[OperationResult, ...]


@dataclass(frozen=True, slots=True)
class Participant:
    """A client that holds a lock, leads an election or is a member of a `Party`.

    Returned by locks, elections and parties; users do not construct it.

    Attributes:
        value: The value that the participant supplied.
        token: Distinguishes participants with the same value; later ones have greater tokens. For a
            lock holder or a leader, this is the fencing token.
    """

    value: bytes
    token: int


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """The state of a lease.

    Returned by `AsyncClient.lease_info`; users do not construct it.

    Attributes:
        id: The id of the lease.
        ttl: The time to live in seconds.
        remaining: The seconds until the lease expires.
        key_count: The number of attached keys.
        keys: The attached keys; empty in the result of `AsyncClient.leases`.
    """

    id: int
    ttl: float
    remaining: float
    key_count: int
    keys: tuple[bytes, ...] = ()
    ending: bool = False
    """The lease has expired or was revoked, and its last keys are being deleted."""
    private: bool = False
    """The lease was created by a put with `ttl`, and ends together with its only key."""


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
class Member:
    """A node that is a member of the cluster.

    Returned by `AsyncClient.members`; users do not construct it.
    """

    identity: int
    name: str
    address: str
    supported_level: int = 0
    learner: bool = False
    """The member replicates data but does not vote until it is promoted."""
    leaving: bool = False
    """Whether the removal of this member from the cluster has started but not yet finished.
    Replacing a member also removes it.
    """
    draining: bool = False
    """The member's partitions are moved to other nodes, but it remains a member."""
    zone: str = ""
    """The member's failure domain."""
    weight: int = 1
    """The member's share of the replicas, relative to other members."""


@dataclass(frozen=True, slots=True)
class ExpectedMember:
    """A node that was added to the cluster but has not joined yet.

    Part of `Membership`; users do not construct it.

    Attributes:
        replaces: The name of the member that it replaces; empty if there is none.
    """

    name: str
    address: str
    learner: bool = False
    replaces: str = ""


@dataclass(frozen=True, slots=True)
class GroupMembers:
    """The voters and learners that one consensus group should have.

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
        """The highest feature level that every member supports. A feature level is a cluster-wide
        version number that enables newer features.
        """
        return min((member.supported_level for member in self.members), default=self.level)

    @property
    def settled(self) -> bool:
        """Whether all membership changes are complete: every group has the replicas that it should
        have, and no member is being removed.
        """
        leaving = any(member.leaving for member in self.members)
        return not leaving and all(group.settled for group in self.groups)


@dataclass(frozen=True, slots=True)
class User:
    """A user account, authenticated by a certificate or a password.

    Returned as part of `Accounts`; do not construct it directly.
    """

    name: str
    roles: tuple[str, ...] = ()
    has_password: bool = False


@dataclass(frozen=True, slots=True)
class Grant:
    """A permission for one key or for the range `[key, range_end)`.

    Part of `Role`; users do not construct it.

    Attributes:
        key: The key, or the first key of the range.
        range_end: Empty for a single key. One zero byte means the end of the key space.
        read: Whether reading is allowed.
        write: Whether writing is allowed.
    """

    key: bytes
    range_end: bytes = b""
    read: bool = False
    write: bool = False


@dataclass(frozen=True, slots=True)
class Role:
    """A named set of permissions.

    Part of `Accounts`; users do not construct it.

    Attributes:
        name: The name of the role.
        grants: The permissions for keys.
        capabilities: Any of `"members"`, `"backup"`, `"users"` and `"status"`.
    """

    name: str
    grants: tuple[Grant, ...] = ()
    capabilities: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RevokedCertificate:
    """A certificate that nodes reject.

    Part of `Accounts`; users do not construct it.

    Attributes:
        serial: The serial number in hexadecimal.
        name: A label; may be empty.
    """

    serial: str
    name: str = ""


@dataclass(frozen=True, slots=True)
class Accounts:
    """The users, roles and revoked certificates of a cluster.

    Returned by `AsyncClient.accounts`; users do not construct it.

    Attributes:
        enabled: Whether auth is enabled. If it is not, every client has full access.
    """

    enabled: bool
    users: tuple[User, ...] = ()
    roles: tuple[Role, ...] = ()
    revoked_certificates: tuple[RevokedCertificate, ...] = ()


@dataclass(frozen=True, slots=True)
class Identity:
    """The user account that a client is authenticated as, with the permissions of all its roles.

    If auth is disabled, this describes the account that the client's credentials belong to.
    Returned by `AsyncClient.whoami`; do not construct it directly.

    Attributes:
        user: The name of the user; empty if the credentials identify no user.
        method: `"certificate"`, `"password"` or `"token"`; empty if there is no user. `"token"`
            means an emergency access token created with `kvorum-server token`.
    """

    auth_enabled: bool
    user: str = ""
    method: str = ""
    roles: tuple[str, ...] = ()
    capabilities: tuple[str, ...] = ()
    grants: tuple[Grant, ...] = ()


@dataclass(frozen=True, slots=True)
class TransactionInfo:
    """A transaction that has not finished in every partition.

    Returned by `AsyncClient.transactions`; users do not construct it.

    Attributes:
        id: The id of the transaction.
        outcome: `"pending"` until the primary has decided.
        age: The age in seconds.
        primary: The group that decides the outcome.
        groups: The groups that hold its locks or have not yet received the outcome.
        locks: The number of locked keys and ranges.
        remaining: The seconds until it is aborted, unless its client commits it.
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
    """A part of the key space, replicated by one consensus group.

    Returned by `AsyncClient.partitions`; users do not construct it.

    Attributes:
        group: The number of the group.
        token_first: The lowest token in the partition. A token is the 64-bit hash of a key, or of
            the key's `{tag}` if it has one.
        token_last: The highest token in the partition.
        leader: The leader's address; empty if it is unknown.
        replicas: The addresses of the nodes that hold the partition.
    """

    group: int
    token_first: int
    token_last: int
    leader: str
    replicas: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ArchiveStatus:
    """The state of one archive of `kvorum backup follow`.

    Part of `NodeStatus`; users do not construct it.

    Attributes:
        location: The absolute path or the URL. Empty below feature level 8, and for a follower of
            release 0.5. Such a follower reports neither damage nor gaps.
        lag_seconds: The age of the newest saved state.
        interval_seconds: The follower's `--interval`.
        damage: The last missing or corrupt object that a follower found within the retention.
        gap_start: The Unix time at which the last gap within the retention starts; 0 without a gap.
        gap_end: The Unix time at which that gap ends.
    """

    location: str
    lag_seconds: float
    interval_seconds: float
    damage: str = ""
    gap_start: float = 0.0
    gap_end: float = 0.0


@dataclass(frozen=True, slots=True)
class LimitUsage:
    """A limit and its use.

    Returned by `AsyncClient.limits`; users do not construct it.

    Attributes:
        name: The server option, or `"connections"` for a node's share of its file descriptors.
        limit: The value, in the unit of the option.
        used: The use, or None if it is unknown or the limit is not a shared capacity.
        node: The name of the reporting node.
        group: The partition, 0 if the node leads none, or None for a limit of the node.
    """

    name: str
    limit: int
    used: int | None
    node: str
    group: int | None


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """One voter or learner in the configuration of a Raft group.

    Part of `GroupStatus`; users do not construct it.

    Attributes:
        replica: The id of the replica within its group.
        identity: The identity of the replica's node.
        role: `"voter"`, `"learner"`, or `"outgoing"` for a voter that leaves when the current
            membership change completes.
    """

    replica: int
    identity: int
    role: str
    matched: int = 0
    """The highest log index that is durable on the replica. Reported by leaders only."""


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """The state of one replica of one Raft group, as reported by its node.

    Part of `NodeStatus`; users do not construct it.
    """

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
    """The number of committed log entries that this replica has received but not applied yet. See
    also `NodeStatus.lags`.
    """
    rebuilding: bool = False
    """The replica lost its state and is restoring it from the leader's snapshot."""
    comparison: str = ""
    """A one-line summary of the latest consistency check, which compares the data of the group's
    replicas. Only leaders report it.
    """
    differs: bool = False
    """Whether the latest consistency check found replicas of this group whose data differs."""
    compared_index: int = 0
    """The latest log index at which a consistency check found identical data on a quorum of the
    replicas, or 0 if there is none. Only leaders report it.
    """
    compared_log_time_ms: int = 0
    waiting: str = ""
    """What a membership change is waiting for; empty if none is in progress. Leaders only."""
    replicas: tuple[ReplicaStatus, ...] = ()
    """The members of the group, according to this replica."""
    write_quorum: int = 0
    """The number of voters that must store a write before it is acknowledged."""
    election_quorum: int = 0
    """The number of votes that elect a leader."""
    transactions: int = 0
    """The number of undecided transactions that hold locks in this group."""
    backup_at: float = 0.0
    """The Unix time of the group's last backup; 0 if there was none. Below feature level 5, a node
    knows only the backups that it served.
    """
    spare_voters: int | None = None
    """How many more voters can fail without stopping writes. Leaders only, from release 0.4 on."""
    history_since: float = 0.0
    """The Unix time of the oldest readable revision; 0 if unknown."""
    history_bytes: int = 0
    """The uncompressed size of the history. This and the next fields are 0 before release 0.6."""
    undo_budget_bytes: int = 0
    """The partition's share of the node's budget for the history."""
    undo_age_seconds: float = 0.0
    """The node's option `undo_age_ms`; 0 if the node keeps no history for undo."""
    undo_reach_seconds: float = 0.0
    """The part of `undo_age_seconds` that fits the budget."""


@dataclass(frozen=True, slots=True)
class ReclaimedSpace:
    """The disk usage of one node before and after it freed the space of compacted history.

    Returned by `AsyncClient.reclaim_space`; users do not construct it.

    Attributes:
        name: The node's name.
        address: The node's address, as `host:port`.
        bytes_before: The size of the node's data and log before; 0 if the node was unreachable.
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
    """The result of checking whether all replicas of one Raft group hold the same data.

    Returned by `AsyncClient.compare_states`; users do not construct it.

    Attributes:
        group: The number of the group.
        leader: The name of the leader that ran the comparison.
        differs: Whether any replicas differ.
        finding: A one-line description of the result.
        has_quorum: False if too few replicas responded for a conclusive result.
    """

    group: int
    leader: str
    differs: bool
    finding: str
    has_quorum: bool = True


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """The status of another node, as seen by the node that reports it. The other node is a cluster
    member, or was added but has not joined yet.

    Part of `NodeStatus`; users do not construct it.
    """

    identity: int
    name: str
    address: str
    connected: bool
    learner: bool = False
    leaving: bool = False
    expected: bool = False
    replaces: str = ""
    zone: str = ""
    """The peer's failure domain."""
    weight: int = 1
    """The peer's share of the replicas, relative to other members."""
    round_trip_ms: float = 0.0
    """The network round-trip time to the peer; 0 if it is unknown."""
    silent_seconds: float = 0.0
    """How long the reporting node has had no connection to the peer."""


@dataclass(frozen=True, slots=True)
class Activity:
    """A node's request statistics for one interval.

    Part of `NodeStatus`; users do not construct it.

    Attributes:
        ended_seconds_ago: The time since the interval ended.
        seconds: The length of the interval.
        answered: The number of responses.
        refused: The number of rejected requests.
        median_ms: The median request latency.
        slow_ms: The 99th percentile of request latency.
    """

    ended_seconds_ago: float
    seconds: float
    answered: int
    refused: int
    median_ms: float
    slow_ms: float
    slow_sync_ms: float = 0.0
    """The 99th percentile of the write-ahead log's sync latency."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """A node's report on itself, its Raft groups and the other nodes.

    Returned by `AsyncClient.status`; users do not construct it.
    """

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
    """The partitions, as known to this node. A partition's leader is reported only if the node has
    a replica of that partition.
    """
    answered: int = 0
    """The number of client requests served since the node started."""
    dns_answered: int = 0
    """The number of DNS queries served since the node started."""
    dns_limited: int = 0
    """The number of DNS queries that exceeded a limit and were dropped or redirected to TCP."""
    dns_malformed: int = 0
    """The number of DNS messages that were not valid queries."""
    log_bytes: int = 0
    """The size of the write-ahead log on disk."""
    state_bytes: int = 0
    """The disk space that this node uses for keys and values, including their history."""
    client_streams: int = 0
    watches: int = 0
    in_flight: int = 0
    """The number of client requests in progress."""
    write_pressure: float = 0.0
    """The backlog of rows to write to disk, as a fraction of the allowed backlog. At 1 the node
    admits no writes.
    """
    activity: tuple[Activity, ...] = ()
    """The node's request counts and latencies in the last few minutes, one item per interval,
    oldest first. Empty unless requested.
    """
    election_timeout_ms: int = 0
    """The time after which an unresponsive leader is replaced. Release 0.1 leaves this and all
    following fields unset.
    """
    open_files: int = 0
    open_files_max: int = 0
    """The process's limit for `open_files`, which counts files and connections."""
    compiled: bool = False
    """Whether the server's performance-critical modules are compiled with mypyc."""
    wall_time: float = 0.0
    """The node's clock, as Unix time."""
    clock_steps: int = 0
    """The number of times that the clock was stepped since the node started."""
    certificate_ends: float = 0.0
    """The Unix time at which the node's TLS certificate expires; 0 without TLS."""
    ca_ends: float = 0.0
    """The Unix time at which the certificate of the node's CA expires; 0 without TLS."""
    # Nodes before release 0.3.0 leave all of the remaining fields unset.
    certificate_begins: float = 0.0
    """The Unix time at which the node's TLS certificate became valid; 0 without TLS, and before
    release 0.3.0.
    """
    ca_begins: float = 0.0
    """The Unix time at which the certificate of the node's CA became valid; 0 without TLS, and
    before release 0.3.0.
    """
    certificate_serial: str = ""
    accepts_plaintext: bool = False
    auth_enabled: bool = False
    administrators: int = 0
    """The number of users who may manage users and roles (the capability `users`)."""
    etcd_tag: str | None = None
    """The hash tag under which the node's etcd API stores its keys, as `{TAG}KEY`, so that they are
    all in one partition. Empty if no tag is configured. None if the node's release has no etcd API.
    """
    storage_quota_bytes: int = 0
    """The node's option `storage_quota_bytes`; 0 if it has no storage quota."""
    storage_used_bytes: int = 0
    """The size of the database files that count against the quota; 0 before release 0.3.0."""
    storage_quota_exceeded: bool = False
    """Whether the partitions that the node leads reject writes that add data."""
    limits: tuple[LimitUsage, ...] = ()
    """The limits and their use; empty before release 0.5."""
    archive_lag_seconds: float | None = None
    """The age of the newest state that `kvorum backup follow` saved; None without an archive."""
    archive_interval_seconds: float = 0.0
    """The `--interval` of that command. Of several archives, both fields describe the one that has
    missed the most intervals.
    """
    archives: tuple[ArchiveStatus, ...] = ()
    """Each archive; empty before release 0.6."""

    def lags(self, nodes: Iterable["NodeStatus"]) -> dict[int, int]:
        """Return the number of committed log entries that this node has not applied, by group.

        `GroupStatus.lag` counts only the entries that the node has received, so it can be 0 for a
        node that is far behind. This method also counts the entries that only the leader reports.

        Args:
            nodes: The statuses of the cluster's nodes, such as `ClusterStatus.nodes`.

        Returns:
            The lag for each group in which this node is not the leader.

        Example::

            nodes = (await kv.cluster_status()).nodes
            largest = {node.name: max(node.lags(nodes).values(), default=0) for node in nodes}
        """
        followed = {one.group: one for one in self.groups if one.role != "leader"}
        lags = {group: one.lag for group, one in followed.items()}
        for leader in (one for node in nodes for one in node.groups if one.role == "leader"):
            own = followed.get(leader.group)
            for replica in leader.replicas:
                if own is not None and replica.identity == self.identity:
                    # Either number can be too low: a new leader starts with `matched` at 0, and
                    # this node's status can be older than the leader's.
                    missing = leader.commit - max(replica.matched, own.commit)
                    lags[own.group] = max(lags[own.group], own.lag + missing)
        return lags


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The status of all nodes of a cluster.

    Returned by `AsyncClient.cluster_status`; users do not construct it.

    Attributes:
        nodes: The nodes that responded.
        unreachable: An `(endpoint, reason)` pair for each other node.
    """

    nodes: tuple[NodeStatus, ...]
    unreachable: tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class FaultTolerance:
    """How many more node failures a cluster survives.

    Returned by `fault_tolerance_of`; users do not construct it.

    Attributes:
        failures: The number of nodes that can fail, whichever they are, without stopping writes or
            losing data. None if a partition or the catalog is already unavailable.
        text: The same as a sentence.
    """

    failures: int | None
    text: str


Severity: TypeAlias = Literal["critical", "warning", "note"]


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem found in the cluster's status that needs an operator's attention.

    Returned by `problems_of` and `risks_of`; users do not construct it.

    Attributes:
        severity: `"critical"`, `"warning"` or `"note"`.
        text: A description of the problem.
        remedy: The suggested action; may be empty.
    """

    severity: Severity
    text: str
    remedy: str
