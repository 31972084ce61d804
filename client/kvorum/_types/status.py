"""The status that nodes report, and the findings that are derived from it."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from kvorum._types.membership import Partition


@dataclass(frozen=True, slots=True)
class ArchiveStatus:
    """The state of one archive of `kvorum backup follow`.

    Part of `NodeStatus`; users do not construct it.

    Attributes:
        location: The absolute path or the URL. If it is empty, neither damage nor gaps are
            reported.
        lag_seconds: The age of the newest saved state.
        interval_seconds: The `--interval` of `kvorum backup follow`.
        damage: The last missing or corrupt object that was found within the archive's retention
            period; empty if there is none.
        gap_start: The Unix time at which the last gap within the retention period starts; 0 without
            a gap. A gap is a period that the archive cannot restore.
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
        used: The amount in use. None if it is unknown, or if the limit is not a capacity that
            clients share, as with a timeout or a page size.
        node: The name of the reporting node.
        group: For a cluster limit, the partition that this report describes, or 0 if the node leads
            none. None for a limit of the node itself.
    """

    name: str
    limit: int
    used: int | None
    node: str
    group: int | None


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """One voter or learner in the configuration of a group.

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
    """The state of one replica of one group, as reported by its node.

    Part of `NodeStatus`; users do not construct it.

    Attributes:
        group: The number of the group; 0 is the catalog.
        replica: The id of the replica within its group.
        role: `"leader"`, `"follower"`, `"candidate"` or `"learner"`.
        leader: The name of the leader's node; empty if this replica has no contact with a leader.
        commit: The highest log index that this replica knows to be committed.
        applied: The index of the last applied log entry.
        log_first: The index of the first entry that is still in the log.
        log_last: The index of the last entry in the log.
        checkpoint: The log index up to which the replica's state is saved on disk, so that the log
            can be truncated.
        compacted_revision: The revision below which the history has been discarded.
        log_time_ms: The log time: the group's own clock, by which leases and sessions expire. It is
            not a Unix time.
        sessions: The number of client sessions, with which the group detects retried writes.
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
    """The latest log index at which a consistency check found identical data on a majority of the
    voters, or 0 if there is none. A replica updates this field only while it leads.
    """
    compared_log_time_ms: int = 0
    """The value of `log_time_ms` at `compared_index`."""
    waiting: str = ""
    """The reason why a membership change is blocked, or an empty string. Leaders only."""
    replicas: tuple[ReplicaStatus, ...] = ()
    """The members of the group, according to this replica."""
    write_quorum: int = 0
    """The number of voters that must store a write before it is acknowledged."""
    election_quorum: int = 0
    """The number of votes that elect a leader."""
    transactions: int = 0
    """The number of transactions that hold locks in this group."""
    backup_at: float = 0.0
    """The Unix time of the group's last backup; 0 if there was none."""
    spare_voters: int | None = None
    """How many more voters can fail without stopping writes. Leaders only."""
    history_since: float = 0.0
    """The Unix time of the oldest readable revision; 0 if unknown."""
    history_bytes: int = 0
    """The uncompressed size of the history."""
    undo_budget_bytes: int = 0
    """The partition's share of the disk space that the node may use for history that it keeps only
    for undo.
    """
    undo_age_seconds: float = 0.0
    """How far back undo should reach: the node's option `undo_age_ms`, in seconds. It is 0 if the
    node keeps no history for undo.
    """
    undo_reach_seconds: float = 0.0
    """An estimate of how far back undo can reach. It is less than `undo_age_seconds` if the history
    of that period would exceed `undo_budget_bytes`.
    """
    awaits_copy: bool = False
    """Whether the group was restored on one node, and no second voter has its data yet."""


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """A node's view of a member, or of a node that was added but has not joined yet.

    Part of `NodeStatus`; users do not construct it.

    Attributes:
        identity: As in `Member`; 0 if the peer has not joined yet.
        connected: Whether the reporting node has a connection to the peer, or is the peer.
        learner: Whether the peer has no vote until it is promoted.
        leaving: Whether the peer is being removed or replaced.
        expected: Whether the peer was added but has not joined yet.
        replaces: The name of the member that an expected peer replaces; otherwise empty.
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
    """A node's report on itself, its groups and the other nodes.

    Returned by `AsyncClient.status`; users do not construct it. A field has its default value if
    the node's release is too old to report it.

    Attributes:
        endpoint: The address at which the client reached the node.
        cluster_id: The id of the cluster; empty if the node is not part of one yet.
        identity: The random number that identifies the node's data directory.
        version: The node's release of kvorum.
        protocol: `"raft"` or `"paxos"`.
        level: The cluster's feature level, as known to this node.
        groups: The node's replicas.
        members: All members, including this node, and the added nodes that have not joined yet.
        disk_bytes: The sum of `log_bytes` and `state_bytes`.
        resident_bytes: The resident memory of the process: current on Linux, the peak elsewhere.
        loop_lag_ms: The longest delay of the node's event loop in the last ten seconds.
        alarms: One message for each condition that needs an operator's attention.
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
    """The free space on the disk of the log or of the state, whichever has less."""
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
    """The number of open client streams."""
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
    """The minimum time after which an unresponsive leader is replaced."""
    open_files: int = 0
    open_files_max: int = 0
    """The process's limit for `open_files`, which counts files and connections."""
    compiled: bool = False
    """Whether the server's performance-critical modules are compiled with mypyc."""
    wall_time: float = 0.0
    """The node's clock, as Unix time."""
    clock_steps: int = 0
    """How often the system clock has jumped by about 0.5 seconds or more since the node started."""
    certificate_ends: float = 0.0
    """The Unix time at which the node's TLS certificate expires; 0 without TLS."""
    ca_ends: float = 0.0
    """The Unix time at which the certificate of the node's CA expires; 0 without TLS."""
    certificate_begins: float = 0.0
    """The Unix time at which the node's TLS certificate became valid; 0 without TLS."""
    ca_begins: float = 0.0
    """The Unix time at which the certificate of the node's CA became valid; 0 without TLS."""
    certificate_serial: str = ""
    """The serial number of the node's TLS certificate, in hexadecimal."""
    accepts_plaintext: bool = False
    """Whether the node accepts connections without TLS."""
    auth_enabled: bool = False
    administrators: int = 0
    """The number of users who may manage users and roles (the capability `users`)."""
    etcd_tag: str | None = None
    """The hash tag under which the node's etcd API stores its keys, as `{TAG}KEY`, so that they are
    all in one partition. Empty if no tag is configured. None if the node does not report it.
    """
    storage_quota_bytes: int = 0
    """The node's option `storage_quota_bytes`; 0 if it has no storage quota."""
    storage_used_bytes: int = 0
    """The size of the database files that count against the quota."""
    storage_quota_exceeded: bool = False
    """Whether the partitions that the node leads reject writes that add data."""
    limits: tuple[LimitUsage, ...] = ()
    """The limits and their use."""
    archive_lag_seconds: float | None = None
    """The age of the newest state that `kvorum backup follow` saved; None without an archive. With
    several archives, this field describes the one that has missed the most intervals.
    """
    archive_interval_seconds: float = 0.0
    """The `--interval` of the archive that `archive_lag_seconds` describes."""
    archives: tuple[ArchiveStatus, ...] = ()
    """The state of each archive."""
    log_free_bytes: int = 0
    """The free space on the disk of the write-ahead log."""
    state_free_bytes: int = 0
    """The free space on the disk of the state."""
    listens_beyond_loopback: bool = False
    """Whether the node's `listen` address accepts connections from other machines."""

    def lags(self, nodes: Iterable[NodeStatus]) -> dict[int, int]:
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
        followed = {status.group: status for status in self.groups if status.role != "leader"}
        lags = {group: status.lag for group, status in followed.items()}
        leaders = [status for node in nodes for status in node.groups if status.role == "leader"]
        for leader in leaders:
            own = followed.get(leader.group)
            if own is None:
                continue
            for replica in leader.replicas:
                if replica.identity == self.identity:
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
        text: A sentence that states the number, or names the unavailable groups.
    """

    failures: int | None
    text: str


type Severity = Literal["critical", "warning", "note"]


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
