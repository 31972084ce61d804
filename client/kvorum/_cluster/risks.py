"""Derive future problems from a cluster's status. No I/O.

`problems.py` finds the problems that already affect the cluster.
"""

from collections.abc import Iterator

from kvorum._cluster.archives import archives_of
from kvorum._cluster.problems import COMPACTION_WARNING
from kvorum._core.routing import CATALOG_GROUP
from kvorum._types.status import ClusterStatus, GroupStatus, NodeStatus, Problem
from kvorum_proto.net.certificate_expiry import describe_remaining, is_renewal_due
from kvorum_proto.text.amounts import human_size

FILES_MIN = 4096
"""The lowest open-file limit of a node that does not cause a warning.

A node needs a file descriptor for each client, peer, log segment and table file.
"""
QUOTA_PART_MAX = 0.8
FILES_PART_MAX = 0.8
SYNC_PART_MAX = 0.1
"""The longest log fsync that does not cause a warning, as a fraction of the election timeout.

Slow fsyncs can cause leader changes.
"""
DEFAULT_LOCK_TTL_MS = 10_000
CLOCK_SKEW_SECONDS_MAX = 5.0
UNDO_PART_MIN = 0.5
"""The shortest span of undo history that does not cause a warning, as a fraction of the server
option `undo_age_ms`."""
BACKUP_DAYS_MAX = 7
DAY_SECONDS = 86_400


def risks_of(cluster: ClusterStatus, now: float) -> tuple[Problem, ...]:
    """Find conditions that may cause problems later, such as expiring certificates.

    Args:
        cluster: The result of `AsyncClient.cluster_status`, ideally with `activity=True`.
        now: The current Unix time.

    Returns:
        The risks found.

    Example::

        import time

        for risk in risks_of(await kv.cluster_status(activity=True), time.time()):
            print(risk.severity, risk.text, risk.remedy)
    """
    nodes = list(cluster.nodes)
    return (
        *(problem for node in nodes for problem in _of_node(node)),
        *(problem for node in nodes for problem in _of_certificates(node, now)),
        *_of_security(nodes),
        *_of_etcd_tags(nodes),
        *_of_storage_quotas(nodes),
        *_of_clocks(nodes),
        *_of_undo(nodes),
        *_of_backups(cluster, now),
    )


risks_of.__module__ = "kvorum"


def _of_node(node: NodeStatus) -> Iterator[Problem]:
    sync_ms = max((interval.slow_sync_ms for interval in node.activity), default=0.0)
    if sync_ms > SYNC_PART_MAX * node.election_timeout_ms:
        yield Problem(
            "warning",
            f"the disk of {node.name} took {sync_ms:,.0f} ms to make writes durable; after "
            f"{node.election_timeout_ms:,} ms of silence a leader is replaced",
            "put its log on a dedicated disk, or raise election_ticks_min and election_ticks_max",
        )
    if node.election_timeout_ms >= DEFAULT_LOCK_TTL_MS:
        yield Problem(
            "note",
            f"the election timeout of {node.name} is at least {node.election_timeout_ms / 1000:g} "
            f"s, so locks with the default ttl of {DEFAULT_LOCK_TTL_MS // 1000} s are lost if a "
            "leader hangs",
            "lower election_ticks_min and election_ticks_max, which count ticks of tick_ms, or use "
            "longer TTLs",
        )
    if node.open_files > FILES_PART_MAX * node.open_files_max:
        yield Problem(
            "critical",
            f"{node.name} has {node.open_files:,} files and connections open; its limit is "
            f"{node.open_files_max:,}",
            "raise LimitNOFILE or 'ulimit -n', and restart the node",
        )
    elif node.open_files_max < FILES_MIN:
        yield Problem(
            "warning",
            f"{node.name} may have only {node.open_files_max:,} files and connections open",
            f"raise LimitNOFILE or 'ulimit -n' to {FILES_MIN:,} or more",
        )
    # A node on loopback is for development, where the interpreted default is fast enough.
    if node.listens_beyond_loopback and not node.compiled:
        yield Problem(
            "note",
            f"the core of {node.name} is interpreted and uses more CPU time",
            "install the wheel that 'make wheels' builds, and restart the node: see 'Compilation' "
            "in docs/guide/install.md",
        )
    if node.clock_steps:
        yield Problem(
            "note",
            f"the clock of {node.name} was set {node.clock_steps} times while it ran",
            "synchronize it with chrony or ntpd; logs, backups and certificates depend on it",
        )


def _of_certificates(node: NodeStatus, now: float) -> Iterator[Problem]:
    for subject, begins, ends, remedy in (
        (
            f"the certificate of {node.name}",
            node.certificate_begins,
            node.certificate_ends,
            f"'kvorum cert node {node.name} --force' creates a new one; the node loads it without "
            "a restart",
        ),
        (
            f"the CA of {node.name}",
            node.ca_begins,
            node.ca_ends,
            "add a new CA to the trusted CAs of all nodes and clients, then reissue their "
            "certificates: see 'A new CA' in docs/operate/security.md",
        ),
    ):
        if not ends or not is_renewal_due(begins, ends, now):
            continue
        if ends > now:
            yield Problem(
                "warning", f"{subject} expires in {describe_remaining(ends - now)}", remedy
            )
        else:
            text = f"{subject} has expired: clients and peers that verify it cannot connect"
            yield Problem("critical", text, remedy)


def _of_security(nodes: list[NodeStatus]) -> Iterator[Problem]:
    has_tls = any(node.certificate_ends for node in nodes)
    remedy = "see 'Turning TLS on in a running cluster' in docs/operate/security.md"
    for node in nodes:
        if node.auth_enabled and not node.certificate_ends:
            text = (
                f"auth is enabled, but {node.name} has no TLS: it accepts any connection as a "
                "peer, and tokens are not encrypted"
            )
            yield Problem("critical", text, remedy)
        # With auth enabled the node raises an alarm, which `problems_of` reports.
        elif has_tls and node.accepts_plaintext and not node.auth_enabled:
            text = f"{node.name} accepts plaintext connections, which need no certificate"
            yield Problem("warning", text, f"restart it with TLS and without tls_plain; {remedy}")
        elif node.listens_beyond_loopback and not node.certificate_ends:
            text = f"{node.name} listens beyond loopback without TLS, so its traffic is unencrypted"
            yield Problem("warning", text, remedy)
    is_exposed = any(node.listens_beyond_loopback for node in nodes)
    if is_exposed and not any(node.auth_enabled for node in nodes):
        yield Problem(
            "warning",
            "auth is disabled, so every client that can connect may read and change all keys and "
            "remove nodes",
            "see 'Enabling auth' in docs/operate/security.md",
        )
    if any(node.auth_enabled and node.administrators == 1 for node in nodes):
        yield Problem(
            "note",
            "the cluster has a single administrator; if that user's credentials are lost, a node "
            "must be stopped to regain access",
            "give a second user a role with the capability 'users'",
        )


def _of_etcd_tags(nodes: list[NodeStatus]) -> Iterator[Problem]:
    tags = {node.name: node.etcd_tag for node in nodes if node.etcd_tag is not None}
    if len(set(tags.values())) > 1:
        listed = ", ".join(f"{name} has {tag!r}" for name, tag in tags.items())
        yield Problem(
            "critical",
            f"etcd's clients see different keys on each node, because etcd_tag differs: {listed}",
            "restart the nodes with the same etcd_tag",
        )


def _of_storage_quotas(nodes: list[NodeStatus]) -> Iterator[Problem]:
    for node in nodes:
        used = node.storage_used_bytes
        quota = node.storage_quota_bytes
        # A node that exceeds its quota reports that as an alarm.
        if quota and used > QUOTA_PART_MAX * quota and not node.storage_quota_exceeded:
            yield Problem(
                "warning",
                f"{node.name} uses {used / quota:.0%} of its storage quota of {quota:,} bytes; "
                "at 100% it rejects writes",
                "raise storage_quota_bytes, or delete keys and run 'kvorum compact --keep N "
                f"--reclaim'; {COMPACTION_WARNING}",
            )
    if len({node.storage_quota_bytes for node in nodes}) > 1:
        listed = ", ".join(f"{node.name} has {node.storage_quota_bytes:,}" for node in nodes)
        yield Problem(
            "warning",
            "a leader change can change whether writes are accepted, because storage_quota_bytes "
            f"differs: {listed}",
            "restart the nodes with the same storage_quota_bytes",
        )


def _of_clocks(nodes: list[NodeStatus]) -> Iterator[Problem]:
    if not nodes:
        return
    first = min(nodes, key=lambda node: node.wall_time)
    last = max(nodes, key=lambda node: node.wall_time)
    skew_seconds = last.wall_time - first.wall_time
    if skew_seconds > CLOCK_SKEW_SECONDS_MAX:
        yield Problem(
            "warning",
            f"the clocks of {first.name} and {last.name} are {skew_seconds:,.0f} s apart",
            "synchronize them with chrony or ntpd; logs, backups and certificates depend on them",
        )


def _of_undo(nodes: list[NodeStatus]) -> Iterator[Problem]:
    """Yield a warning about the partition whose undo budget shortens the history most."""
    short = [
        (node, replica)
        for node in nodes
        for replica in node.groups
        # Only the leader's budget applies.
        if replica.role == "leader"
        and replica.undo_reach_seconds < UNDO_PART_MIN * replica.undo_age_seconds
    ]
    if not short:
        return
    node, group = min(short, key=lambda pair: pair[1].undo_reach_seconds)
    age = describe_remaining(group.undo_age_seconds)
    size_bytes = sum(map(_undo_bytes_needed, node.groups))  # the groups share one budget
    yield Problem(
        "warning",
        f"undo reaches back only {describe_remaining(group.undo_reach_seconds)} instead of {age}, "
        f"because the history of partition {group.group} fills its budget of "
        f"{human_size(group.undo_budget_bytes)} on {node.name}",
        f"{age} of this traffic need a budget of about {human_size(size_bytes)} per node: raise "
        "undo_bytes_max (see 'History for undo' in docs/operate/sizing.md), or lower "
        "undo_age_ms and keep older states with 'kvorum backup follow'",
    )


def _undo_bytes_needed(group: GroupStatus) -> int:
    """Estimate the size of a history that reaches back the whole `undo_age_seconds`."""
    if group.undo_reach_seconds >= group.undo_age_seconds:
        return group.history_bytes
    reached_bytes = max(group.history_bytes, group.undo_budget_bytes)
    return round(reached_bytes * group.undo_age_seconds / max(1.0, group.undo_reach_seconds))


def _of_backups(cluster: ClusterStatus, now: float) -> Iterator[Problem]:
    if archives_of(cluster):
        return  # `problems_of` reports an outdated archive
    saved: dict[int, float] = {}
    for node in cluster.nodes:
        for replica in node.groups:
            if replica.group != CATALOG_GROUP:
                saved[replica.group] = max(saved.get(replica.group, 0.0), replica.backup_at)
    if not saved:
        return
    oldest = min(saved.values())
    if now - oldest <= BACKUP_DAYS_MAX * DAY_SECONDS:
        return
    text = "no node has a record of a complete backup"
    if oldest:  # 0 if a partition was never backed up
        text = f"the last complete backup is {(now - oldest) / DAY_SECONDS:.0f} days old"
    remedy = "run 'kvorum backup follow ARCHIVE' as a service, with the archive off the nodes"
    yield Problem("warning", text, remedy)
