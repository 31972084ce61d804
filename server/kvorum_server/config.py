"""Every number and switch of a node, in one frozen value, parsed and validated once at start.

A field's unit stands last in its name. ``metadata["help"]`` is the text of ``kvorum-server
--help`` and of ``docs/operate/configuration.md``; a test compares them. The same names serve as
flags (``--tick-ms``), environment variables (``KVORUM_TICK_MS``) and TOML keys (``tick_ms``); flags
win over the environment, which wins over the file.

Limits are here and not in the code that obeys them, so that the simulator can shrink them (a
batch of one command, a segment of 4 KiB) and make rare paths common.
"""

import dataclasses
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kvorum_proto.agreement import PROTOCOL_DEFAULT
from kvorum_proto.net.certificate_names import parse_san_patterns
from kvorum_server.types import FEATURE_LEVEL

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB

UINT32_MAX = (1 << 32) - 1
UINT64_MAX = (1 << 64) - 1


class ConfigError(ValueError):
    """An option is missing, unknown or has an impossible value; the message names it and the
    remedy.
    """


def _option(default: Any, help: str, minimum: int | None = None) -> Any:
    return field(default=default, metadata={"help": help, "minimum": minimum})


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """All options of one node.

    >>> Config(name="n1", initial_cluster="n1=127.0.0.1:7400").tick_ms
    25
    """

    # Identity and place
    name: str = _option("n1", "Name of this node, unique in the cluster.")
    data: Path = _option(Path("kvorum-data"), "Directory that this node keeps everything in.")
    listen: str = _option("127.0.0.1:7400", "host:port where clients and peers connect.")
    advertise: str = _option(
        "",
        "host:port where others reach this node; a member that has moved corrects it in the "
        "cluster. None: as the cluster knows it.",
    )
    initial_cluster: str = _option(
        "",
        "The nodes of a new cluster, name=host:port,... with the addresses under which they reach "
        "each other; the first named one starts it.",
    )
    join: str = _option(
        "",
        "host:port,... of members of a running cluster that this node joins; it must be expected "
        "there (kvorum member add). A member looks there for the others when it has lost most.",
    )
    discovery_srv: str = _option(
        "",
        "In place of initial_cluster and join: the DNS name of SRV records that name the nodes of "
        "the cluster, such as _kvorum._tcp.example.org; srv://HOST:PORT/NAME asks that DNS server.",
    )
    discovery_nodes: int = _option(
        3, "With discovery_srv a new cluster begins when the records name so many nodes.", 1
    )
    zone: str = _option(
        "",
        "Failure domain of this node, such as a rack or a data centre; replicas of a partition are "
        "in different ones.",
    )
    weight: int = _option(1, "How much this node holds beside others: 2 = twice as much.", 1)
    partitions: int = _option(1, "Partitions of a new cluster; fixed for its life.", 1)
    replicas: int = _option(3, "Replicas of each partition of a new cluster.", 1)
    consensus: str = _option(
        "", "How a new cluster agrees, for its life: raft, unless paxos (Multi-Paxos) is asked for."
    )
    write_quorum: int = _option(
        0,
        "With paxos: replicas of a partition that have a write when it is acknowledged, in a new "
        "cluster; 0 = more than half.",
        0,
    )
    initial_level: int = _option(
        0,
        "Highest feature level at which a new cluster starts, so that an older release can still "
        "run it; 0 = the highest that all initial nodes support.",
        0,
    )

    peer_transport: str = _option(
        "frames",
        "How this node reaches the others: frames, or grpc where only HTTP/2 gets through, such as "
        "a mesh. Both kinds work together.",
    )
    http_listen: str = _option(
        "",
        "host:port where this node answers /livez, /readyz and /metrics and nothing else, beside "
        "its own port; none: nowhere.",
    )

    http_hosts: str = _option(
        "",
        "Names, NAME,..., under which browsers may reach the dashboard beside those of the nodes: "
        "that of a proxy, for instance.",
    )

    # TLS
    tls_certificate: str = _option(
        "",
        "PEM file with the certificate of this node, followed by those that link it to its CA. The "
        "port then speaks TLS, and so do the streams between nodes; none: plain TCP.",
    )
    tls_key: str = _option("", "PEM file with the key of that certificate, without a password.")
    tls_ca: str = _option(
        "", "PEM file with the CAs whose certificates this node takes, from nodes and clients."
    )
    tls_client_certificates: str = _option(
        "required",
        "Whether clients need a certificate, too: required, or optional. Nodes always do.",
    )
    tls_user_san: str = _option(
        "",
        "Patterns that take the user name from a client certificate's subject alternative name, "
        "separated by commas; * is the name, as in URI:spiffe://example.org/* or "
        "DNS:*.example.org. If none matches, the common name is used.",
    )
    tls_plain: str = _option(
        "refused",
        "What becomes of who does not speak TLS: refused, or accepted while a running cluster "
        "changes to TLS node by node.",
    )

    # Audit
    audit_log: str = _option(
        "",
        "File that gets a line of JSON for each login, refusal and act of an administrator; none: "
        "nothing is noted.",
    )
    audit_prefixes: str = _option(
        "", "Prefixes of keys, PREFIX,..., whose writes stand there as well."
    )

    # DNS
    dns_listen: str = _option(
        "",
        "host:port where this node answers questions of DNS about the cluster, over UDP and TCP; "
        "none: nowhere.",
    )
    dns_zone: str = _option("kvorum.internal", "The DNS zone that the names of the cluster lie in.")
    dns_answers_max: int = _option(
        500, "Questions of DNS that are answered in a second; more are dropped.", 1
    )
    dns_network_answers_max: int = _option(
        100,
        "The same for one network of askers, 24 bits of IPv4 or 56 of IPv6; more are sent to TCP "
        "or dropped.",
        1,
    )
    dns_connections_max: int = _option(64, "Askers over TCP at once.", 0)

    # Time
    tick_ms: int = _option(
        25, "Length of a tick; elections and heartbeats are counted in ticks.", 1
    )
    heartbeat_ticks: int = _option(4, "A leader sends a heartbeat every so many ticks.", 1)
    election_ticks_min: int = _option(20, "Shortest election timeout.", 2)
    election_ticks_max: int = _option(40, "Longest election timeout.", 3)
    reconnect_wait_ms_max: int = _option(
        30, "A follower that lost its connection to the leader waits a random time up to this.", 0
    )

    # Requests
    key_bytes_max: int = _option(8 * KIB, "Longest key.", 1)
    value_bytes_max: int = _option(1 * MIB, "Longest value.", 1)
    request_bytes_max: int = _option(2 * MIB, "Largest single request.", 1)
    transaction_operations_max: int = _option(128, "Operations and compares in one txn.", 1)
    transaction_depth_max: int = _option(4, "Nesting of txn in txn.", 1)
    range_keys_max: int = _option(1000, "Keys that one delete-range command may touch.", 1)
    scan_page_keys_max: int = _option(1000, "Items in one answer to a scan.", 1)
    scan_page_bytes_max: int = _option(1 * MIB, "Bytes in one answer to a scan.", 1)
    scan_slice_rows: int = _option(4096, "Rows that a scan or count reads in one turn.", 1)
    entry_commands_max: int = _option(1024, "Commands in one log entry (at most 1024).", 1)
    entry_bytes_max: int = _option(
        1 * MIB, "Bytes in one log entry; a larger command goes alone.", 1
    )
    apply_commands_max: int = _option(
        4096, "Commands applied, and single keys read, in one turn.", 1
    )
    inbox_events_max: int = _option(8192, "Events waiting for a turn; beyond, clients get BUSY.", 1)
    pending_commands_max: int = _option(
        16384,
        "Requests in flight on a node, and commands in a group; above half of it a connection gets "
        "no more than its share, beyond it BUSY.",
        1,
    )
    client_connections_max: int = _option(
        1024, "Client streams on one node, from their hello on.", 1
    )
    user_connections_max: int = _option(
        0, "Client streams of one user on one node; 0 = only client_connections_max applies.", 0
    )
    client_outbox_bytes_max: int = _option(
        32 * MIB, "Replies waiting for one slow client before its stream is closed.", 1
    )
    replies_bytes_max: int = _option(
        256 * MIB, "Replies waiting for all clients of a node; beyond, requests get BUSY.", 1
    )
    turn_reply_bytes_max: int = _option(
        4 * MIB, "Bytes that queries are answered with in one turn; the rest waits for the next.", 1
    )

    # Watches
    client_watches_max: int = _option(10_000, "Watches on one stream of a client.", 1)
    watches_max: int = _option(100_000, "Watches on one node; beyond, new ones get BUSY.", 1)
    user_watches_max: int = _option(
        0, "Watches of one user on one node; 0 = only watches_max applies.", 0
    )
    watch_progress_interval_ms: int = _option(
        10_000, "Time after which a client is told again how far its watches have come.", 1
    )
    watch_silence_ms_max: int = _option(
        5000,
        "A replica that is cut off from its leader for so long sends its watches elsewhere.",
        1,
    )

    # Sessions
    session_idle_ms: int = _option(600_000, "Log time after which an unused session dies.", 1)
    session_window: int = _option(4096, "Sequences of a session beyond its acknowledged ones.", 1)
    session_bytes_max: int = _option(8 * MIB, "Stored results of one session.", 1)
    sessions_max: int = _option(100_000, "Sessions of a group.", 1)
    user_sessions_max: int = _option(
        0, "Sessions of one user in a partition; 0 = only sessions_max applies.", 0
    )
    request_id_retention_ms: int = _option(
        300_000, "Log time for which a group remembers a request id and its answer.", 1
    )
    request_ids_bytes_max: int = _option(
        64 * MIB, "Request ids and answers that a group remembers; beyond, they are refused.", 1
    )

    # Leases
    lease_ttl_ms_min: int = _option(1000, "Shortest time to live of a lease or key.", 1)
    lease_ttl_ms_max: int = _option(
        31_536_000_000, "Longest time to live of a lease or key; a year.", 1
    )
    leases_max: int = _option(
        100_000, "Leases of a group; a key with a time to live of its own has one.", 1
    )
    user_leases_max: int = _option(
        0, "Leases of one user in a partition; 0 = only leases_max applies.", 0
    )
    lease_keys_max: int = _option(10_000, "Keys of one lease.", 1)
    lease_keep_alives_max: int = _option(1000, "Leases that one keep-alive renews.", 1)

    # Transactions across partitions
    transaction_keys_max: int = _option(
        1000, "Keys and ranges that a transaction reads or writes in one partition.", 1
    )
    transaction_ms_max: int = _option(
        60_000, "Longest time that a transaction may ask for to be committed.", 1
    )
    transaction_patience_ms: int = _option(
        500, "Age of a lock at which a partition asks how its transaction ended.", 1
    )
    transaction_outcome_retention_ms: int = _option(
        600_000, "Log time for which the outcome of a transaction can be asked for.", 1
    )
    transactions_max: int = _option(
        10_000, "Transactions that hold locks in a group or were decided there and go on.", 1
    )

    # Log, checkpoints, snapshots
    log_bytes_max: int = _option(
        64 * MIB,
        "Log kept in memory, shared by all partitions of a node; beyond: checkpoint and cut.",
        1,
    )
    log_inflight_bytes_max: int = _option(
        16 * MIB,
        "Log bytes that a leader appends before they are committed, and bytes of requests in "
        "flight on a node, shared like pending_commands_max.",
        1,
    )
    log_tail_entries: int = _option(1000, "Entries that a cut leaves for slow followers.", 0)
    segment_bytes: int = _option(16 * MIB, "Size of a write-ahead-log segment.", 4 * KIB)
    claim_idle_ms: int = _option(50, "Silence after which a bare durable claim is written.", 1)
    checkpoint_bytes: int = _option(32 * MIB, "Log bytes between two checkpoints.", 1)
    checkpoint_entries: int = _option(100_000, "Entries between two checkpoints.", 1)
    checkpoint_age_ms: int = _option(
        300_000, "Time between two checkpoints while there are writes.", 1
    )
    snapshot_chunk_bytes: int = _option(256 * KIB, "Size of a chunk of a snapshot.", 1)
    snapshot_window: int = _option(4, "Chunks of a snapshot on the way at once.", 1)
    snapshot_bytes_per_second: int = _option(
        8 * MIB,
        "Speed at which a node sends snapshots to newcomers, all together, unless they would come "
        "too late. More moves partitions sooner, less leaves more to clients.",
        1,
    )
    snapshot_timeout_ticks: int = _option(
        400, "A snapshot transfer or backup without progress fails.", 1
    )
    backup_streams_max: int = _option(
        64,
        "Partitions that a node serves to backups at once; beyond: BUSY. A backup takes all "
        "partitions of the cluster together.",
        0,
    )
    backup_slice_rows: int = _option(
        500, "Rows that a backup reads before everything else gets its turn.", 1
    )

    # Replication
    append_bytes_max: int = _option(1 * MIB, "Bytes in one append message.", 1)
    learner_lag_entries_max: int = _option(
        100, "A learner this close to the end of the log may become a voter.", 0
    )
    moving_groups_max: int = _option(
        4, "Partitions that change their nodes at the same time, where there are several.", 1
    )
    node_absence_ms_max: int = _option(
        600_000,
        "Where there are several partitions: a node that is away for longer loses its replicas to "
        "others, if there are enough, and gets some again when it is back; 0 = never.",
        0,
    )
    preferred_leader_wait_ms: int = _option(
        5000,
        "Time for which the node that should lead a partition, or the catalog, must be fit before "
        "the lead is handed to it.",
        0,
    )
    append_inflight_max: int = _option(64, "Append messages on the way to one follower.", 1)
    peer_outbox_bytes_max: int = _option(
        64 * MIB, "Bytes waiting for one peer; beyond, messages are dropped (Raft repeats them).", 1
    )

    # State
    history_revisions_max: int = _option(
        1_000_000, "Old revisions kept; older ones are compacted; 0 = never by count.", 0
    )
    history_age_ms: int = _option(
        3_600_000, "Age after which revisions are compacted; 0 = never.", 0
    )
    compaction_slice_rows: int = _option(1000, "Event rows cleared away in one turn.", 1)
    disk_reserve_bytes: int = _option(
        256 * MIB, "Free disk space below which writes are refused.", 0
    )
    state_hash_interval_ms: int = _option(
        600_000, "Log time between two comparisons of the replicas' states; 0 = never.", 0
    )
    state_hash_slice_rows: int = _option(1000, "Rows that a comparison reads in one tick.", 1)
    memtable_bytes: int = _option(32 * MIB, "RocksDB write buffer.", 64 * KIB)
    row_cache_bytes: int = _option(
        64 * MIB, "Cache of current rows, shared by all partitions of a node.", 0
    )
    block_cache_bytes: int = _option(64 * MIB, "RocksDB block cache.", 0)

    # Shell
    switch_interval_us: int = _option(
        100, "Python's thread switch interval: how long a finished fsync may wait for the loop.", 1
    )
    shutdown_grace_ms: int = _option(4000, "Longest graceful shutdown after SIGTERM.", 1)
    log_level: str = _option("info", "debug, info, warning or error.")
    log_format: str = _option("console", "console or json.")
    slow_request_ms: int = _option(
        1000, "A request that takes longer is logged, with where the time went; 0 = never.", 0
    )

    def __post_init__(self) -> None:
        for option in dataclasses.fields(self):
            minimum = option.metadata["minimum"]
            value = getattr(self, option.name)
            if minimum is not None and value < minimum:
                raise ConfigError(f"{option.name} is {value}; it must be at least {minimum}")
        if self.election_ticks_min <= self.heartbeat_ticks * 2:
            raise ConfigError(
                f"election_ticks_min is {self.election_ticks_min}; it must be more than twice "
                f"heartbeat_ticks ({self.heartbeat_ticks}), or a late heartbeat deposes a leader"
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
        if self.entry_commands_max > 1024:
            raise ConfigError(
                f"entry_commands_max is {self.entry_commands_max}; session ids leave room for 1024"
            )

    @property
    def protocol(self) -> str:
        """How a cluster agrees that this node founds."""
        return self.consensus or PROTOCOL_DEFAULT

    @property
    def accepts_plaintext(self) -> bool:
        """Whether the node accepts connections without TLS."""
        return not self.tls_certificate or self.tls_plain == "accepted"

    @property
    def audited_prefixes(self) -> tuple[bytes, ...]:
        """Those of the keys whose writes are noted."""
        written = self.audit_prefixes.split(",")
        # Spaces around a comma separate. The form as written counts too, because keys may have
        # spaces and an audit must not skip any.
        prefixes = dict.fromkeys(form for one in written for form in (one.strip(), one) if form)
        return tuple(prefix.encode() for prefix in prefixes)

    @property
    def election_timeout_ms(self) -> int:
        """The shortest election timeout in milliseconds."""
        return self.election_ticks_min * self.tick_ms


def _check_tls(config: Config) -> None:
    """Raises ConfigError for options that would leave a node half open."""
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
                raise ConfigError(f"{name} is for a node with TLS: give it {', '.join(files)}, too")
    elif missing:
        raise ConfigError(f"TLS needs {', '.join(files)}: give {' and '.join(missing)}, too")
    try:
        parse_san_patterns(config.tls_user_san)
    except ValueError as error:
        raise ConfigError(f"tls_user_san: {error}") from None
