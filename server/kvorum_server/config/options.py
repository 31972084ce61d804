"""All options of a node, in one immutable value that is parsed and validated at startup.

A field's name includes its unit. Its `Option` generates ``kvorum-server --help`` and the tables in
``docs/operate/configuration.md``. ``loading.py`` loads the values.

Most limits are defined here, not in the code that enforces them, so that the simulator can shrink
them (a batch of one command, a 4 KiB segment) to exercise rare paths.
"""

import dataclasses
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Any

from kvorum_proto.agreement import PROTOCOL_DEFAULT, PROTOCOLS, REPLICAS_DEFAULT_HELP
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.net.certificate_names import parse_san_patterns
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.initial_cluster import (
    InitialCluster,
    check_name,
    discovery_name,
    parse_addresses,
    split_address,
)

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB

UINT32_MAX = (1 << 32) - 1
UINT64_MAX = (1 << 64) - 1


class Group(Enum):
    """A heading in ``--help`` and in the manual. ``--help`` omits the advanced options."""

    CLUSTER = "Identity and cluster"
    PROBES = "Probes and metrics"
    TLS = "TLS"
    AUDIT = "Audit"
    DNS = "DNS"
    TIME = "Time"
    REQUESTS = "Requests"
    SESSIONS = "Sessions"
    LEASES = "Leases"
    TRANSACTIONS = "Transactions"
    LOG = "Log, checkpoints, snapshots"
    REPLICATION = "Replication"
    STATE = "State"
    PROCESS = "Process"
    ADVANCED = "Advanced"


@dataclass(frozen=True, slots=True)
class Option:
    """How a field of `Config` is documented and validated."""

    group: Group
    default: object
    help: str
    minimum: int | None = None
    choices: tuple[str, ...] = ()
    check: Callable[[str], object] | None = None
    """Raises `ConfigError` for an invalid text."""
    is_list: bool = False
    """Whether the text has comma-separated items, which a TOML file may also give as an array."""


def _option(group: Group, default: Any, *arguments: Any, **keywords: Any) -> Any:
    return field(default=default, metadata={Option: Option(group, default, *arguments, **keywords)})


_ZONE = re.compile(r"([A-Za-z0-9_-]{1,63}\.){0,16}[A-Za-z0-9_-]{1,63}\.?")
_ZONE_LENGTH_MAX = 150
"""This leaves space for subdomains within the DNS limit of 253 characters per name."""


def _check_zone(text: str) -> None:
    if len(text) > _ZONE_LENGTH_MAX or not _ZONE.fullmatch(text):
        raise ConfigError(
            f"the option dns_zone must be a DNS zone name of at most {_ZONE_LENGTH_MAX} "
            "characters, such as kvorum.internal"
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """All options of one node.

    >>> Config(name="n1", initial_cluster="n1=127.0.0.1:7400").tick_ms
    25
    """

    name: str = _option(
        Group.CLUSTER, "n1", "Name of this node, unique in the cluster.", check=check_name
    )
    data: Path = _option(
        Group.CLUSTER, Path("kvorum-data"), "Directory in which this node stores all its data."
    )
    listen: str = _option(
        Group.CLUSTER,
        "127.0.0.1:7400",
        "host:port to listen on for clients and peers.",
        check=split_address,
    )
    advertise: str = _option(
        Group.CLUSTER,
        "",
        "host:port at which others reach this node. If it changes, the member updates its address "
        "in the cluster. Empty = the address recorded in the cluster.",
        check=split_address,
    )
    initial_cluster: str = _option(
        Group.CLUSTER,
        "",
        "Nodes of a new cluster and their peer addresses, as name=host:port,... The first node "
        "bootstraps the cluster.",
        check=InitialCluster.parse,
        is_list=True,
    )
    join: str = _option(
        Group.CLUSTER,
        "",
        "host:port,... of members of a running cluster to join. Add the node first with kvorum "
        "member add. An existing member also tries these addresses when it cannot reach most of "
        "its peers.",
        check=parse_addresses,
        is_list=True,
    )
    discovery_srv: str = _option(
        Group.CLUSTER,
        "",
        "DNS name of the SRV records that list the cluster's nodes, such as "
        "_kvorum._tcp.example.org. Replaces initial_cluster and join. Use srv://HOST:PORT/NAME to "
        "query a specific DNS server.",
        check=discovery_name,
    )
    discovery_nodes: int = _option(
        Group.CLUSTER,
        3,
        "Number of nodes that discovery_srv must list before a new cluster is bootstrapped.",
        1,
    )
    zone: str = _option(
        Group.CLUSTER,
        "",
        "Failure domain of this node, such as a rack or a data centre. Replicas of a partition "
        "are spread across zones.",
    )
    weight: int = _option(
        Group.CLUSTER, 1, "Relative share of replicas placed on this node; 2 = twice as many.", 1
    )
    partitions: int = _option(
        Group.CLUSTER, 1, "Number of partitions of a new cluster; cannot be changed later.", 1
    )
    replicas: int = _option(
        Group.CLUSTER,
        0,
        f"Number of replicas of each partition of a new cluster; 0 = {REPLICAS_DEFAULT_HELP}.",
        0,
    )
    consensus: str = _option(
        Group.CLUSTER,
        "",
        "Consensus protocol of a new cluster: raft (the default) or paxos (Multi-Paxos); "
        "cannot be changed later.",
        choices=PROTOCOLS,
    )
    write_quorum: int = _option(
        Group.CLUSTER,
        0,
        "For a new paxos cluster: number of replicas that must store a write before it is "
        "acknowledged; 0 = a majority.",
        0,
    )
    initial_level: int = _option(
        Group.CLUSTER,
        0,
        "Highest feature level of a new cluster or of 'kvorum up', so that the previous release "
        "can still run it; 0 = the highest level that all initial nodes support.",
        0,
    )
    initial_admin: str = _option(
        Group.CLUSTER,
        "",
        "Name of the administrator of a new cluster, which then starts with auth enabled. "
        "Requires TLS; empty = auth starts disabled.",
    )

    peer_transport: str = _option(
        Group.CLUSTER,
        "frames",
        "Transport for connections to peers: frames, or grpc if the network passes only HTTP/2, "
        "as some service meshes do. A cluster can mix both.",
        choices=("frames", "grpc"),
    )
    http_listen: str = _option(
        Group.PROBES,
        "",
        "Additional host:port that serves only /livez, /readyz and /metrics; empty = disabled.",
        check=split_address,
    )
    queue_metrics_users: str = _option(
        Group.PROBES,
        "",
        "Users (NAME,...) whose /metrics include the names and counts of all queues. Other users "
        "get only the queues that they may read.",
        is_list=True,
    )

    http_hosts: str = _option(
        Group.PROBES,
        "",
        "Additional host names (NAME,...) at which clients may use the dashboard and the HTTP "
        "API, such as the name of a proxy. The nodes' own names are always allowed.",
        is_list=True,
    )
    dashboard_editing: str = _option(
        Group.PROBES,
        "off",
        "Whether this node's dashboard can create, change and delete keys, within the permissions "
        "of the logged-in user: off or on.",
        choices=("off", "on"),
    )

    etcd_tag: str = _option(
        Group.PROBES,
        "",
        "Hash tag under which etcd's API stores its keys, as {TAG}KEY, so that they are all in one "
        "partition. Required for that API in a cluster with several partitions, and must be the "
        "same on all nodes; empty = etcd's and kvorum's clients share the same keys.",
    )
    etcd_api_version: str = _option(
        Group.PROBES,
        "3.6.5",
        "The etcd version (MAJOR.MINOR.PATCH) that etcd's API reports, for programs that require "
        "a certain one. It does not change the behavior of the API.",
    )

    tls_certificate: str = _option(
        Group.TLS,
        "",
        "PEM file with this node's certificate, followed by any intermediate certificates. "
        "Enables TLS for client and peer connections; empty = plain TCP.",
    )
    tls_key: str = _option(
        Group.TLS, "", "PEM file with the certificate's unencrypted private key."
    )
    tls_ca: str = _option(
        Group.TLS, "", "PEM file with the CAs used to verify node and client certificates."
    )
    tls_client_certificates: str = _option(
        Group.TLS,
        "required",
        "Whether clients must present a certificate: required or optional. Nodes must always "
        "present one.",
        choices=("required", "optional"),
    )
    tls_user_san: str = _option(
        Group.TLS,
        "",
        "Comma-separated patterns that extract the user name from a client certificate's subject "
        "alternative name; * matches the name, as in URI:spiffe://example.org/* or "
        "DNS:*.example.org. If no pattern matches, the common name is used.",
        is_list=True,
    )
    tls_plain: str = _option(
        Group.TLS,
        "refused",
        "How to treat plaintext connections: refused, or accepted during a rolling migration to "
        "TLS.",
        choices=("refused", "accepted"),
    )
    insecure: bool = _option(
        Group.TLS,
        False,
        "Allow a node without TLS to listen beyond loopback. Any client that reaches it can read "
        "and change all keys.",
    )

    token_lifetime_ms: int = _option(
        Group.TLS,
        3_600_000,
        "Lifetime of the token that a password login at this node returns.",
        5000,
    )

    audit_log: str = _option(
        Group.AUDIT,
        "",
        "File that receives one JSON line for each login, denied request and administrative "
        "action; empty = no audit log.",
    )
    audit_prefixes: str = _option(
        Group.AUDIT,
        "",
        "Key prefixes (PREFIX,...) whose writes are also recorded in the audit log.",
        is_list=True,
    )

    dns_listen: str = _option(
        Group.DNS,
        "",
        "host:port on which to serve DNS queries about the cluster, over UDP and TCP; empty = "
        "disabled.",
        check=split_address,
    )
    dns_zone: str = _option(
        Group.DNS,
        "kvorum.internal",
        "DNS zone that contains the cluster's names.",
        check=_check_zone,
    )
    dns_answers_max: int = _option(
        Group.DNS, 500, "Maximum DNS responses per second; further queries are dropped.", 1
    )
    dns_network_answers_max: int = _option(
        Group.DNS,
        100,
        "Maximum DNS responses per second to one client network (IPv4 /24 or IPv6 /56); further "
        "queries are redirected to TCP or dropped.",
        1,
    )
    dns_connections_max: int = _option(
        Group.DNS, 64, "Maximum concurrent DNS connections over TCP.", 0
    )

    tick_ms: int = _option(
        Group.TIME,
        25,
        "Length of a tick, the unit of election timeouts and heartbeat intervals.",
        1,
    )
    heartbeat_ticks: int = _option(Group.TIME, 4, "Interval between a leader's heartbeats.", 1)
    election_ticks_min: int = _option(Group.TIME, 20, "Minimum election timeout.", 2)
    election_ticks_max: int = _option(Group.TIME, 40, "Maximum election timeout.", 3)
    reconnect_wait_ms_max: int = _option(
        Group.ADVANCED,
        30,
        "Maximum random delay before a follower that lost its connection to the leader "
        "starts an election.",
        0,
    )

    key_bytes_max: int = _option(Group.REQUESTS, 8 * KIB, "Maximum size of a key.", 1)
    value_bytes_max: int = _option(
        Group.REQUESTS, 1536 * KIB, "Maximum size of a value, and of a request to etcd's API.", 1
    )
    request_bytes_max: int = _option(
        Group.REQUESTS,
        2 * MIB,
        "Maximum size of a single request. Values above 7 MiB act as 7 MiB.",
        1,
    )
    transaction_operations_max: int = _option(
        Group.REQUESTS,
        128,
        "Maximum length of each list of a txn: compares, success and failure operations. For a "
        "nested txn, subtract the length of the longest list of each enclosing txn. All lists "
        "together may hold eight times this number.",
        1,
    )
    transaction_depth_max: int = _option(
        Group.REQUESTS,
        32,
        "Maximum nesting depth of a txn. Values above 32 do not raise the limit of the SDK.",
        1,
    )
    range_keys_max: int = _option(
        Group.REQUESTS,
        1000,
        "Maximum keys of a range delete that returns previous values, or of a transaction's scans. "
        "Other deletes run in steps of this size, up to 1000.",
        1,
    )
    scan_page_keys_max: int = _option(
        Group.REQUESTS, 1000, "Maximum items in one page of a scan.", 1
    )
    scan_page_bytes_max: int = _option(
        Group.REQUESTS, 1 * MIB, "Maximum size of one page of a scan.", 1
    )
    scan_slice_rows: int = _option(
        Group.ADVANCED,
        4096,
        "Maximum rows that a scan or count reads at a time; a KiB counts as one more row.",
        1,
    )
    entry_commands_max: int = _option(
        Group.ADVANCED, 1024, "Maximum commands in one log entry (at most 1024).", 1
    )
    entry_bytes_max: int = _option(
        Group.ADVANCED,
        1 * MIB,
        "Maximum size of a log entry; a larger command gets its own entry.",
        1,
    )
    apply_commands_max: int = _option(
        Group.ADVANCED, 4096, "Maximum commands applied, and single keys read, in one turn.", 1
    )
    inbox_events_max: int = _option(
        Group.REQUESTS,
        8192,
        "Maximum events queued for the next turn; further requests get BUSY.",
        1,
    )
    pending_commands_max: int = _option(
        Group.REQUESTS,
        16384,
        "Maximum requests in flight on a node, and commands in flight in a group. Above half of "
        "this limit, each connection is held to its fair share; above the limit, requests get "
        "BUSY.",
        1,
    )
    client_connections_max: int = _option(
        Group.REQUESTS,
        0,
        "Maximum client streams on one node, counted after the handshake, and separately the "
        "maximum gRPC Scan calls, watches over HTTP and other HTTP API calls; 0 = 2048 calls, and "
        "2048 to 32768 streams, depending on the limit on open files.",
        0,
    )
    user_connections_max: int = _option(
        Group.REQUESTS,
        0,
        "Like client_connections_max, but for one user on one node; 0 = only "
        "client_connections_max applies.",
        0,
    )
    client_outbox_bytes_max: int = _option(
        Group.REQUESTS,
        32 * MIB,
        "Maximum size of the replies queued for one slow client before its stream is closed.",
        1,
    )
    replies_bytes_max: int = _option(
        Group.REQUESTS,
        256 * MIB,
        "Maximum size of the replies queued on a node's client streams; further requests get BUSY. "
        "The HTTP APIs and etcd's API together can buffer about as much again.",
        1,
    )
    turn_reply_bytes_max: int = _option(
        Group.ADVANCED,
        4 * MIB,
        "Maximum size of the query results produced in one turn; remaining queries wait "
        "for the next turn.",
        1,
    )

    client_watches_max: int = _option(
        Group.REQUESTS, 10_000, "Maximum watches on one client stream or gRPC connection.", 1
    )
    watches_max: int = _option(
        Group.REQUESTS, 100_000, "Maximum watches on one node; further watches get BUSY.", 1
    )
    user_watches_max: int = _option(
        Group.REQUESTS,
        0,
        "Maximum watches of one user on one node; 0 = only watches_max applies.",
        0,
    )
    watch_progress_interval_ms: int = _option(
        Group.REQUESTS,
        10_000,
        "Interval between progress notifications for a client's watches, and the longest silence "
        "of a gRPC Watch call.",
        1,
    )
    watch_silence_ms_max: int = _option(
        Group.REQUESTS,
        5000,
        "Time without contact to the leader after which a replica ends its watches, so that "
        "clients resume them on another node. At least 16 heartbeat intervals are used.",
        1,
    )

    session_idle_ms: int = _option(
        Group.SESSIONS, 600_000, "Log time after which an unused session expires.", 1
    )
    session_window: int = _option(
        Group.SESSIONS, 4096, "Maximum unacknowledged sequence numbers of a session.", 1
    )
    session_bytes_max: int = _option(
        Group.SESSIONS, 8 * MIB, "Maximum size of the stored results of one session.", 1
    )
    sessions_max: int = _option(Group.SESSIONS, 100_000, "Maximum sessions in a group.", 1)
    user_sessions_max: int = _option(
        Group.SESSIONS,
        0,
        "Maximum sessions of one user in a partition; 0 = only sessions_max applies.",
        0,
    )
    request_id_retention_ms: int = _option(
        Group.SESSIONS,
        300_000,
        "Log time for which a group retains a request id and its result.",
        1,
    )
    request_ids_bytes_max: int = _option(
        Group.SESSIONS,
        64 * MIB,
        "Maximum size of the request ids and results that a group retains; further "
        "requests with an id are rejected.",
        1,
    )

    lease_ttl_ms_min: int = _option(
        Group.LEASES, 1000, "Minimum time to live of a lease or key.", 1
    )
    lease_ttl_ms_max: int = _option(
        Group.LEASES,
        9_000_000_000_000,
        "Maximum time to live of a lease or key; the default is about 285 years.",
        1,
    )
    leases_max: int = _option(Group.LEASES, 100_000, "Maximum leases in a group.", 1)
    user_leases_max: int = _option(
        Group.LEASES,
        0,
        "Maximum leases and keys with a TTL of one user in a partition; 0 = no limit.",
        0,
    )
    lease_keys_max: int = _option(Group.LEASES, 10_000, "Maximum keys attached to one lease.", 1)
    lease_keep_alives_max: int = _option(
        Group.LEASES, 1000, "Maximum leases renewed by one keep-alive.", 1
    )

    transaction_keys_max: int = _option(
        Group.TRANSACTIONS,
        1000,
        "Maximum keys and ranges that a transaction reads or writes in one partition.",
        1,
    )
    transaction_ms_max: int = _option(
        Group.TRANSACTIONS, 60_000, "Maximum commit timeout that a transaction may request.", 1
    )
    transaction_patience_ms: int = _option(
        Group.TRANSACTIONS,
        500,
        "Time for which a committing transaction may lock keys before their partition tries to "
        "determine the outcome without the client.",
        1,
    )
    transaction_outcome_retention_ms: int = _option(
        Group.TRANSACTIONS,
        600_000,
        "Log time for which the outcome of a transaction can be queried.",
        1,
    )
    transactions_max: int = _option(
        Group.TRANSACTIONS,
        10_000,
        "Maximum unfinished transactions in a group: those that hold locks there or were "
        "decided there.",
        1,
    )

    log_bytes_max: int = _option(
        Group.LOG,
        64 * MIB,
        "Maximum size of the in-memory log, shared by all partitions of a node; above it, the "
        "node takes a checkpoint and compacts the log.",
        1,
    )
    log_inflight_bytes_max: int = _option(
        Group.LOG,
        16 * MIB,
        "Maximum size of a leader's uncommitted log entries, and of the requests in flight on a "
        "node; shared among connections like pending_commands_max.",
        1,
    )
    log_tail_entries: int = _option(
        Group.ADVANCED, 1000, "Entries kept for slow followers when the log is compacted.", 0
    )
    log_retention_bytes: int = _option(
        Group.LOG,
        GIB,
        "Disk space for compacted log entries that a lagging follower needs; a follower that "
        "misses more gets a snapshot.",
        0,
    )
    segment_bytes: int = _option(Group.LOG, 16 * MIB, "Size of a write-ahead-log segment.", 4 * KIB)
    claim_idle_ms: int = _option(
        Group.ADVANCED,
        50,
        "Idle time after which the write-ahead log writes a record that only marks earlier "
        "records as durable.",
        1,
    )
    checkpoint_bytes: int = _option(
        Group.LOG, 32 * MIB, "Log bytes written between checkpoints.", 1
    )
    checkpoint_entries: int = _option(
        Group.ADVANCED, 100_000, "Log entries written between checkpoints.", 1
    )
    checkpoint_age_ms: int = _option(
        Group.ADVANCED, 300_000, "Maximum time between checkpoints while there are writes.", 1
    )
    snapshot_chunk_bytes: int = _option(Group.LOG, 256 * KIB, "Size of a snapshot chunk.", 1)
    snapshot_window: int = _option(
        Group.LOG, 4, "Maximum snapshot chunks, or messages of compacted entries, in flight.", 1
    )
    snapshot_bytes_per_second: int = _option(
        Group.LOG,
        64 * MIB,
        "Total rate at which a node sends snapshots to new replicas; exceeded if a replica could "
        "not catch up otherwise. A higher rate moves partitions sooner; a lower rate leaves more "
        "capacity for clients.",
        1,
    )
    snapshot_timeout_ticks: int = _option(
        Group.LOG,
        400,
        "Time without progress after which a snapshot transfer fails. A snapshot gets "
        "one more tick for every 4 MiB that it has transferred.",
        1,
    )
    backup_streams_max: int = _option(
        Group.LOG,
        64,
        "Maximum partitions that a node streams to backups concurrently; further requests get "
        "BUSY. A backup streams all partitions of the cluster at the same time.",
        0,
    )
    backup_slice_rows: int = _option(
        Group.ADVANCED, 500, "Rows that a backup reads before it yields to other work.", 1
    )

    append_bytes_max: int = _option(
        Group.REPLICATION, 1 * MIB, "Maximum size of one append message.", 1
    )
    learner_lag_entries_max: int = _option(
        Group.ADVANCED, 100, "Maximum lag at which a learner can be promoted to voter.", 0
    )
    moving_groups_max: int = _option(
        Group.REPLICATION,
        4,
        "Maximum partitions that move between nodes concurrently, in a cluster with "
        "several partitions.",
        1,
    )
    node_absence_ms_max: int = _option(
        Group.REPLICATION,
        600_000,
        "In a cluster with several partitions: time after which the replicas of an unreachable "
        "node move to other nodes, if there are enough; 0 = never. The node receives replicas "
        "again when it returns.",
        0,
    )
    preferred_leader_wait_ms: int = _option(
        Group.REPLICATION,
        5000,
        "Time for which the preferred leader of a partition or the catalog must be healthy before "
        "leadership is transferred to it.",
        0,
    )
    append_inflight_max: int = _option(
        Group.ADVANCED, 64, "Maximum append messages in flight to one follower.", 1
    )
    peer_outbox_bytes_max: int = _option(
        Group.REPLICATION,
        64 * MIB,
        "Maximum bytes queued for one peer; further messages are dropped and resent later.",
        1,
    )

    history_revisions_max: int = _option(
        Group.STATE,
        1_000_000,
        "Number of revisions beyond which history is kept only for undo; 0 = no limit by count.",
        0,
    )
    history_age_ms: int = _option(
        Group.STATE, 3_600_000, "Age after which revisions are kept only for undo; 0 = never.", 0
    )
    undo_age_ms: int = _option(
        Group.STATE,
        7 * 86_400_000,
        "Age up to which revisions are kept for undo, within undo_bytes_max. If you set a nonzero "
        "history_revisions_max, the default is 0. Otherwise, if you set a nonzero history_age_ms, "
        "the default is that age.",
        0,
    )
    undo_bytes_max: int = _option(
        Group.STATE,
        512 * MIB,
        "Size of a node's history up to which revisions are kept for undo; less if the disk or the "
        "quota is small or nearly full.",
        0,
    )
    compaction_slice_rows: int = _option(
        Group.ADVANCED,
        1000,
        "Events that compaction deletes at a time; 4 KiB count as one more event.",
        1,
    )
    disk_reserve_bytes: int = _option(
        Group.STATE, 256 * MIB, "Free disk space below which writes are rejected.", 0
    )
    storage_quota_bytes: int = _option(
        Group.STATE,
        0,
        "Size of a node's database files at which the partitions that it leads reject writes that "
        "add data; 0 = no quota.",
        0,
    )
    state_hash_interval_ms: int = _option(
        Group.STATE,
        600_000,
        "Log time between consistency checks of the replicas' states; 0 = never.",
        0,
    )
    state_hash_slice_rows: int = _option(
        Group.ADVANCED, 1000, "Rows that a consistency check reads in one tick.", 1
    )
    memtable_bytes: int = _option(
        Group.STATE, 32 * MIB, "Size of the RocksDB write buffer.", 64 * KIB
    )
    row_cache_bytes: int = _option(
        Group.STATE,
        64 * MIB,
        "Size of the cache of current rows, shared by all partitions of a node.",
        0,
    )
    block_cache_bytes: int = _option(Group.STATE, 64 * MIB, "Size of the RocksDB block cache.", 0)

    switch_interval_us: int = _option(
        Group.ADVANCED,
        100,
        "Python's thread switch interval, which bounds how long a completed fsync waits "
        "for the event loop.",
        1,
    )
    shutdown_grace_ms: int = _option(
        Group.PROCESS,
        4000,
        "Maximum duration of a graceful shutdown after SIGTERM. Running gRPC calls get up to three "
        "quarters of it.",
        1,
    )
    log_level: str = _option(
        Group.PROCESS,
        "info",
        "Minimum log level: debug, info, warning or error.",
        choices=("debug", "info", "warning", "error"),
    )
    log_format: str = _option(
        Group.PROCESS, "console", "Log format: console or json.", choices=("console", "json")
    )
    slow_request_ms: int = _option(
        Group.PROCESS,
        1000,
        "Requests that take longer are logged with the duration of each phase; 0 = never.",
        0,
    )

    def __post_init__(self) -> None:
        for name, option in OPTIONS.items():
            value = getattr(self, name)
            if option.minimum is not None and value < option.minimum:
                raise ConfigError(f"{name} is {value}; it must be at least {option.minimum}")
        if self.election_ticks_min <= self.heartbeat_ticks * 2:
            raise ConfigError(
                f"election_ticks_min is {self.election_ticks_min}; it must be more than twice "
                f"heartbeat_ticks ({self.heartbeat_ticks}), or one late heartbeat would start an "
                "election"
            )
        if self.election_ticks_max <= self.election_ticks_min:
            raise ConfigError(
                f"election_ticks_max is {self.election_ticks_max}; it must be greater than "
                f"election_ticks_min ({self.election_ticks_min})"
            )
        if self.lease_ttl_ms_max < self.lease_ttl_ms_min:
            raise ConfigError(
                f"lease_ttl_ms_max is {self.lease_ttl_ms_max}; it must not be less than "
                f"lease_ttl_ms_min ({self.lease_ttl_ms_min})"
            )
        if self.initial_level > FEATURE_LEVEL:
            raise ConfigError(
                f"initial_level is {self.initial_level}; this release supports feature levels up "
                f"to {FEATURE_LEVEL}"
            )
        _check_tls(self)
        if "{" in self.etcd_tag or "}" in self.etcd_tag:
            raise ConfigError(f"etcd_tag is {self.etcd_tag!r}; give the tag without braces")
        if not re.fullmatch(r"[0-9]+\.[0-9]+\.[0-9]+", self.etcd_api_version):
            raise ConfigError(
                f"etcd_api_version is {self.etcd_api_version!r}; give three numbers, such as 3.6.5"
            )
        if self.entry_commands_max > 1024:
            raise ConfigError(
                f"entry_commands_max is {self.entry_commands_max}; it must be at most 1024, "
                "because session ids cannot encode a larger value"
            )

    @property
    def protocol(self) -> str:
        """The consensus protocol of a cluster that this node bootstraps."""
        return self.consensus or PROTOCOL_DEFAULT

    @property
    def client_calls_max(self) -> int:
        """The value of ``client_connections_max`` for gRPC and HTTP calls. Calls use no file
        descriptors of their own, so their default does not depend on the limit on open files.
        """
        return self.client_connections_max or 2048

    @property
    def accepts_plaintext(self) -> bool:
        return not self.tls_certificate or self.tls_plain == "accepted"

    @property
    def audited_prefixes(self) -> tuple[bytes, ...]:
        written = self.audit_prefixes.split(",")
        # Spaces around a comma are stripped. The unstripped form is kept too, because keys may
        # contain spaces and the audit log must not miss them.
        forms = [form for prefix in written for form in (prefix.strip(), prefix)]
        prefixes = dict.fromkeys(form for form in forms if form)
        return tuple(prefix.encode() for prefix in prefixes)

    @property
    def election_timeout_ms(self) -> int:
        return self.election_ticks_min * self.tick_ms

    @property
    def slow_sync_ticks(self) -> int:
        """A disk counts as slow if a sync takes at least this many ticks."""
        return max(3, self.election_ticks_min // 2)

    @property
    def normal_staleness_ms(self) -> int:
        """The staleness bound that a healthy follower can prove (see ``consensus/freshness.py``).

        The proof takes three heartbeats. An idle leader sends them at half the rate, so the proof
        can take six heartbeat intervals. Two more are added as a margin.
        """
        return 8 * self.heartbeat_ticks * self.tick_ms

    @property
    def watch_lag_ms_max(self) -> int:
        """The staleness up to which a follower is current enough for watches."""
        return max(self.watch_silence_ms_max // 2, self.normal_staleness_ms)


OPTIONS: Mapping[str, Option] = {
    one.name: one.metadata[Option] for one in dataclasses.fields(Config)
}


def _check_tls(config: Config) -> None:
    files = {
        "tls_certificate": config.tls_certificate,
        "tls_key": config.tls_key,
        "tls_ca": config.tls_ca,
    }
    missing = [name for name, path in files.items() if not path]
    if len(missing) == len(files):
        for name, default in (
            ("tls_client_certificates", "required"),
            ("tls_plain", "refused"),
            ("tls_user_san", ""),
        ):
            if getattr(config, name) != default:
                raise ConfigError(f"the option {name} requires TLS: also set {', '.join(files)}")
    elif missing:
        raise ConfigError(f"TLS needs {', '.join(files)}: also set {' and '.join(missing)}")
    try:
        parse_san_patterns(config.tls_user_san)
    except ValueError as error:
        raise ConfigError(f"tls_user_san: {error}") from None
