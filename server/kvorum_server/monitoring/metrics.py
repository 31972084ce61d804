"""The Prometheus ``/metrics`` page, built from the node's instruments and status.

``make fix`` copies the help texts to ``docs/operate/monitoring.md``, and formats quoted words
as code.
"""

import platform
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import get_args

from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from kvorum_proto.cluster_pb2 import ArchiveStatus, GroupStatus, StatusResponse
from kvorum_proto.command_pb2 import ErrorCode
from kvorum_server.api.backend.sdk import JobState
from kvorum_server.api.etcd.api import EtcdApi, streaming_of
from kvorum_server.api.etcd.errors import EtcdError
from kvorum_server.monitoring.instruments import Histogram, Instruments
from kvorum_server.monitoring.probes import Check
from kvorum_server.monitoring.queue_survey import OMISSION_REASONS, Survey
from kvorum_server.transport.http2.call import CallCounts
from kvorum_server.transport.rejections import Limit
from kvorum_server.transport.status import Status
from kvorum_server.types import CATALOG_GROUP

CALL_TYPES = {
    (False, False): "unary",
    (False, True): "server_stream",
    (True, True): "bidi_stream",
}
CODE_NAMES = {status: status.name.title().replace("_", "") for status in Status} | {
    Status.OK: "OK",
    Status.CANCELLED: "Canceled",
}
"""The names of the status codes as Go spells them, which etcd uses in the label ``grpc_code``."""


class Metrics(Collector):
    """The Prometheus collector for a node's metrics. It reads all values at scrape time."""

    def __init__(
        self,
        instruments: Instruments,
        status: Callable[[], StatusResponse],
        checks: Callable[[], Sequence[Check]],
        etcd: EtcdApi | None = None,
    ) -> None:
        self._etcd = etcd
        self._instruments = instruments
        self._status = status
        self._checks = checks
        self._registry = CollectorRegistry()
        for collector in (ProcessCollector, PlatformCollector, GCCollector):
            collector(registry=self._registry)
        self._registry.register(self)

    def page(self, accept: str, survey: Survey | None = None) -> tuple[bytes, str]:
        """Return the body and media type of the page, in the format that the ``Accept`` header
        requests. `survey` has the queues that the scraper may see.
        """
        encode, media_type = choose_encoder(accept)
        return encode(_Scrape(self._registry, survey or Survey())), media_type

    def describe(self) -> list[Metric]:
        """Return an empty list. Without this method, the Prometheus registry would call
        :meth:`collect` during registration, which is too early.
        """
        return []

    def collect(self) -> Iterator[Metric]:
        status = self._status()
        yield from _request_metrics(self._instruments)
        yield from _timing_metrics(self._instruments, status)
        yield from _node_metrics(status, self._checks())
        yield from _group_metrics(status.groups)
        yield from _partition_metrics(status)
        yield from _history_metrics(status)
        yield from _archive_metrics(status)
        yield _spare_voters(status)
        yield from _limit_metrics(status)
        yield from _peer_metrics(status)
        yield from _consensus_metrics(self._instruments)
        if self._etcd is not None:
            yield from _etcd_metrics(self._etcd, self._instruments, status)


class _Scrape(Collector):
    """The metrics of the node, and those that depend on the scraper."""

    def __init__(self, registry: CollectorRegistry, survey: Survey) -> None:
        self._registry = registry
        self._survey = survey

    def collect(self) -> Iterator[Metric]:
        yield from self._registry.collect()
        yield from _queue_metrics(self._survey)


def _request_metrics(instruments: Instruments) -> Iterator[Metric]:
    outcomes = CounterMetricFamily(
        "kvorum_requests",
        "Requests, by 'operation' and 'outcome' (ok or refused). Only the leader counts writes.",
        labels=("operation", "outcome"),
    )
    for (operation, outcome), count in instruments.outcomes.items():
        outcomes.add_metric((operation, outcome), count)
    yield outcomes
    yield _histogram(
        "kvorum_request_duration_seconds",
        "Time from the arrival of a request to its response, by 'operation'.",
        instruments.requests,
        "operation",
    )
    refusals = CounterMetricFamily(
        "kvorum_refusals", "Rejected requests, by error 'code'.", labels=("code",)
    )
    # Every code has a series from the start, or rate() would miss its first rejections.
    for name, code in ErrorCode.items():
        if code:  # 0 is not an error
            refusals.add_metric((name.lower(),), instruments.refusals[code])
    yield refusals
    rejected = CounterMetricFamily(
        "kvorum_connections_rejected",
        "Incoming connections that were rejected or closed, by the 'limit' that was reached.",
        labels=("limit",),
    )
    for limit in Limit:
        rejected.add_metric((limit.name.lower(),), instruments.rejected_connections.counts[limit])
    yield rejected


def _timing_metrics(instruments: Instruments, status: StatusResponse) -> Iterator[Metric]:
    for name, text, histogram in (
        (
            "turn",
            "Time to process one batch of events, which blocks the event loop. Above 100 ms, the "
            "node lacks CPU or requests are very large.",
            instruments.turns,
        ),
        (
            "commit",
            "Time from append to commit, on the leader. If it is much longer than a sync, the "
            "network or the followers are slow.",
            instruments.commits,
        ),
        (
            "log_sync",
            "Time to sync the log, for which every write waits. A suitable disk needs less than "
            "10 ms.",
            instruments.syncs,
        ),
    ):
        yield _histogram(f"kvorum_{name}_duration_seconds", text, {"": histogram})
    yield GaugeMetricFamily(
        "kvorum_loop_lag_seconds",
        "Largest delay of the event loop in the last ten seconds. High values mean that the "
        "node lacks CPU, swaps or was paused.",
        status.loop_lag_ms / 1000,
    )


def _free_space(status: StatusResponse) -> Iterator[Metric]:
    yield _gauge(
        "kvorum_disk_free_bytes",
        "Free space on the disk of the log or of the state, whichever has less. Below "
        "disk_reserve_bytes, writes are rejected.",
        status.disk_free_bytes,
    )
    by_directory = GaugeMetricFamily(
        "kvorum_directory_free_bytes",
        "Free space, by 'directory' (log or state).",
        labels=("directory",),
    )
    by_directory.add_metric(("log",), status.log_free_bytes)
    by_directory.add_metric(("state",), status.state_free_bytes)
    yield by_directory


def _storage_quota(status: StatusResponse) -> Iterator[Metric]:
    yield _gauge(
        "kvorum_storage_quota_bytes", "The storage quota; 0 = no quota.", status.storage_quota_bytes
    )
    yield _gauge(
        "kvorum_storage_used_bytes",
        "Size of the database files that count against the storage quota.",
        status.storage_used_bytes,
    )
    yield _gauge(
        "kvorum_storage_quota_exceeded",
        "Whether the storage quota rejects writes (1) or not (0).",
        status.storage_quota_exceeded,
    )


def _node_metrics(status: StatusResponse, checks: Sequence[Check]) -> Iterator[Metric]:
    about = {
        "name": status.name,
        "version": status.version,
        "cluster": status.cluster_id.hex(),
        "protocol": status.protocol,
        "python": platform.python_version(),
        "compiled": str(status.compiled).lower(),
    }
    yield InfoMetricFamily(
        "kvorum_node",
        "Name, version and cluster of this node, and whether its build is 'compiled'.",
        about,
    )
    check_gauge = GaugeMetricFamily(
        "kvorum_check", "Whether a 'check' of /readyz passes (1) or fails (0).", labels=("check",)
    )
    for check in checks:
        check_gauge.add_metric((check.name,), not check.failure)
    yield check_gauge
    yield from _certificates(status)
    yield _gauge("kvorum_feature_level", "Feature level of the cluster.", status.level)
    yield _gauge(
        "kvorum_log_bytes",
        "Size of the write-ahead log on disk. Unbounded growth means that checkpoints do not "
        "complete.",
        status.log_bytes,
    )
    yield _gauge(
        "kvorum_state_bytes", "Size of the state on disk, including history.", status.state_bytes
    )
    yield from _storage_quota(status)
    yield from _free_space(status)
    yield _gauge(
        "kvorum_write_pressure",
        "Backlog of unflushed rows, from 0 to 1. At 1, the disk cannot keep up and writes "
        "are rejected.",
        status.write_pressure,
    )
    yield _gauge(
        "kvorum_requests_in_flight",
        "Requests in progress. Near pending_commands_max, clients must back off.",
        status.in_flight,
    )
    yield _gauge(
        "kvorum_client_streams",
        "Open client streams, limited by client_connections_max.",
        status.client_streams,
    )
    yield _gauge("kvorum_watches", "Active watches, limited by watches_max.", status.watches)
    queries = CounterMetricFamily(
        "kvorum_dns_questions",
        "DNS queries, by 'outcome': answered, limited (by the rate limit) or malformed.",
        labels=("outcome",),
    )
    queries.add_metric(("answered",), status.dns_answered)
    queries.add_metric(("limited",), status.dns_limited)
    queries.add_metric(("malformed",), status.dns_malformed)
    yield queries


def _group_metrics(groups: Sequence[GroupStatus]) -> Iterator[Metric]:
    for name, text, value in (
        ("leads", "Whether this node leads the group.", lambda group: group.role == "leader"),
        (
            "has_leader",
            "Whether this node knows a leader. If no replica does, the group accepts no writes.",
            lambda group: bool(group.leader),
        ),
        ("term", "Current term; it increases with each election.", lambda group: group.term),
        ("commit_index", "Highest log index known to be committed.", lambda group: group.commit),
        (
            "applied_index",
            "Highest applied log index. If it is far behind the commit index, the node is "
            "overloaded.",
            lambda group: group.applied,
        ),
        ("log_bytes", "Size of the untruncated log in memory.", lambda group: group.log_bytes),
        ("revision", "Current revision of the group.", lambda group: group.revision),
        (
            "sessions",
            "Open client sessions. Far more sessions than clients suggests that applications do "
            "not close their clients.",
            lambda group: group.sessions,
        ),
        (
            "leases",
            "Active leases and keys with a TTL.",
            lambda group: group.leases,
        ),
        (
            "transactions",
            "Transactions in doubt, which have locked keys and are not finished. A busy cluster "
            "always has some.",
            lambda group: group.transactions,
        ),
        (
            "oldest_transaction_age_seconds",
            "Age of the oldest transaction in doubt. Above transaction_ms_max, the partition "
            "that decides it has no leader or is unreachable.",
            lambda group: group.oldest_transaction_ms / 1000,
        ),
        (
            "expiry_lag_seconds",
            "Time since the earliest deadline of an undeleted lease or key; 0 on a follower.",
            lambda group: group.expiry_lag_ms / 1000,
        ),
        (
            "states_differ",
            "Whether a comparison found that replicas differ.",
            lambda group: group.differs,
        ),
    ):
        family = GaugeMetricFamily(f"kvorum_group_{name}", text, labels=("group",))
        for group in groups:
            family.add_metric((str(group.group),), float(value(group)))
        yield family


def _partition_metrics(status: StatusResponse) -> Iterator[Metric]:
    partitions = GaugeMetricFamily("kvorum_partitions", "Number of partitions in the cluster.")
    if status.cluster_id:
        partitions.add_metric((), len({part.group for part in status.table.partitions}))
    yield partitions
    backups = GaugeMetricFamily(
        "kvorum_group_backup_timestamp_seconds",
        "Unix time of the partition's last backup; 0 if there was none.",
        labels=("group",),
    )
    for group in status.groups:
        if group.group != CATALOG_GROUP:
            backups.add_metric((str(group.group),), group.backup_at)
    yield backups


def _history_metrics(status: StatusResponse) -> Iterator[Metric]:
    gauges: tuple[tuple[str, str, Callable[[GroupStatus], float]], ...] = (
        ("history_bytes", "Uncompressed size of the history.", lambda group: group.history_bytes),
        (
            "undo_budget_bytes",
            "The partition's share of the node's undo budget.",
            lambda group: group.undo_budget_bytes,
        ),
        (
            "undo_age_seconds",
            "The option undo_age_ms; 0 if undo is disabled.",
            lambda group: group.undo_age_seconds,
        ),
        (
            "undo_reach_seconds",
            "Age of the history that fits the undo budget.",
            lambda group: group.undo_reach_seconds,
        ),
    )
    for name, text, value in gauges:
        family = GaugeMetricFamily(f"kvorum_group_{name}", text, labels=("group",))
        for group in status.groups:
            if group.group != CATALOG_GROUP:
                family.add_metric((str(group.group),), float(value(group)))
        yield family


def _archive_metrics(status: StatusResponse) -> Iterator[Metric]:
    gauges: tuple[tuple[str, str, Callable[[ArchiveStatus], float]], ...] = (
        (
            "lag_seconds",
            "Age of the newest state in the continuous backup, by 'archive'.",
            lambda archive: archive.lag_seconds,
        ),
        (
            "interval_seconds",
            "Expected time between updates of the continuous backup.",
            lambda archive: archive.interval_seconds,
        ),
        (
            "damaged",
            "1 if 'backup follow' has found a missing or corrupt object within the retention.",
            lambda archive: bool(archive.damage),
        ),
        (
            "gap_timestamp_seconds",
            "Unix time at which the last gap within the retention ended; 0 if there is none.",
            lambda archive: archive.gap_end,
        ),
    )
    for name, text, value in gauges:
        family = GaugeMetricFamily(f"kvorum_archive_{name}", text, labels=("archive",))
        for archive in status.archives:
            family.add_metric((archive.location,), float(value(archive)))
        yield family


def _queue_metrics(survey: Survey) -> Iterator[Metric]:
    jobs = GaugeMetricFamily(
        "kvorum_queue_jobs",
        "Jobs, by 'queue' and 'state': waiting, running, delayed, blocked or failed.",
        labels=("queue", "state"),
    )
    consumers = GaugeMetricFamily(
        "kvorum_queue_consumers",
        "Consumers that are waiting for a job; 0 if all workers are busy or none is running.",
        labels=("queue",),
    )
    ages = GaugeMetricFamily(
        "kvorum_queue_oldest_job_age_seconds",
        "The longest time for which a job has been waiting, running, due or blocked; 0 if none.",
        labels=("queue",),
    )
    paused = GaugeMetricFamily(
        "kvorum_queue_paused", "1 if the queue is paused, else 0.", labels=("queue",)
    )
    halted = GaugeMetricFamily(
        "kvorum_queue_halted_groups",
        "Groups of jobs that do not continue until their failed job is retried or removed.",
        labels=("queue",),
    )
    for queue in survey.queues:
        # Doubling the backslashes keeps the labels of different names distinct.
        name = queue.name.replace(b"\\", b"\\\\").decode(errors="backslashreplace")
        for state in get_args(JobState):
            jobs.add_metric((name, state), getattr(queue.counts, state))
        consumers.add_metric((name,), queue.counts.consumers)
        ages.add_metric((name,), queue.age or 0)
        paused.add_metric((name,), int(queue.counts.paused))
        halted.add_metric((name,), queue.counts.halted)
    omitted = GaugeMetricFamily(
        "kvorum_queues_omitted",
        "Queues that this scrape lacks, by 'reason': permission, limit or error.",
        labels=("reason",),
    )
    for reason in OMISSION_REASONS:
        omitted.add_metric((reason,), survey.omitted[reason])
    yield from (jobs, consumers, ages, paused, halted, omitted)


def _limit_metrics(status: StatusResponse) -> Iterator[Metric]:
    capacity = GaugeMetricFamily(
        "kvorum_limit_capacity",
        "Maximum of each 'limit' on a shared resource, such as leases or watches.",
        labels=("limit",),
    )
    used = GaugeMetricFamily(
        "kvorum_limit_used",
        "Use of each 'limit' on this node, or in the fullest partition that it leads.",
        labels=("limit",),
    )
    for limit in status.limits:
        if limit.HasField("used"):
            capacity.add_metric((limit.name,), limit.limit)
            used.add_metric((limit.name,), limit.used)
    yield capacity
    yield used


def _spare_voters(status: StatusResponse) -> Metric:
    spare = GaugeMetricFamily(
        "kvorum_group_spare_voters",
        "On the leader: number of further voters that can fail without losing the quorum.",
        labels=("group",),
    )
    for group in status.groups:
        if group.role == "leader":
            spare.add_metric((str(group.group),), group.spare_voters)
    return spare


def _peer_metrics(status: StatusResponse) -> Iterator[Metric]:
    # A replacement node may have the same name as the member that is leaving.
    names = {member.identity: member.name for member in status.members if not member.leaving}
    lag = GaugeMetricFamily(
        "kvorum_replication_lag_entries",
        "On the leader: entries that a 'peer' has not yet written to disk. If it only grows, "
        "the peer is down or too slow.",
        labels=("group", "peer"),
    )
    for group in status.groups:
        if group.role == "leader":
            for replica in group.replicas:
                if replica.identity != status.identity:
                    peer = names.get(replica.identity, f"{replica.identity:016x}")
                    missing = group.log_last - replica.matched
                    lag.add_metric((str(group.group), peer), max(0, missing))
    yield lag
    connected = GaugeMetricFamily(
        "kvorum_peer_connected", "Whether this node is connected to a 'peer'.", labels=("peer",)
    )
    round_trip = GaugeMetricFamily(
        "kvorum_peer_round_trip_seconds",
        "Network round-trip time to a 'peer'. Not available on macOS.",
        labels=("peer",),
    )
    for member in status.members:
        # A member that has not joined yet has the identity 0.
        if member.identity in names and member.identity not in (0, status.identity):
            connected.add_metric((member.name,), member.connected)
            if member.round_trip_ms:
                round_trip.add_metric((member.name,), member.round_trip_ms / 1000)
    yield connected
    yield round_trip


def _consensus_metrics(instruments: Instruments) -> Iterator[Metric]:
    yield CounterMetricFamily(
        "kvorum_campaigns",
        "Elections in which this node was a candidate. If it grows on only one node, that "
        "node does not receive the leader's messages.",
        instruments.campaigns,
    )
    yield CounterMetricFamily(
        "kvorum_leader_changes",
        "Leader changes in this node's groups. More than one per group and hour is too many, "
        "except during restarts.",
        instruments.leader_changes.total(),
    )
    yield CounterMetricFamily(
        "kvorum_snapshots_installed",
        "Snapshots installed because this node's log was too far behind or its state was lost.",
        instruments.transitions["snapshot installed"],
    )


def _certificates(status: StatusResponse) -> Iterator[Metric]:
    expiry = GaugeMetricFamily(
        "kvorum_certificate_expiry_timestamp_seconds",
        "Unix time at which a TLS 'certificate' (node or ca) expires.",
        labels=("certificate",),
    )
    lifetime = GaugeMetricFamily(
        "kvorum_certificate_lifetime_seconds",
        "Length of the validity period of the node's certificate and of its CA.",
        labels=("certificate",),
    )
    for certificate, not_before, not_after in (
        ("node", status.certificate_begins, status.certificate_ends),
        ("ca", status.ca_begins, status.ca_ends),
    ):
        if not_after:
            expiry.add_metric((certificate,), not_after)
            lifetime.add_metric((certificate,), not_after - not_before)
    yield expiry
    yield lifetime


def _etcd_metrics(
    api: EtcdApi, instruments: Instruments, status: StatusResponse
) -> Iterator[Metric]:
    """Yield the metrics under etcd's names, or none if this node cannot serve etcd's API."""
    try:
        group = api.keyspace().group
    except EtcdError:
        return
    is_leader = any(
        replica.group == group and replica.role == "leader" for replica in status.groups
    )
    size_bytes = status.storage_used_bytes + api.unflushed_bytes
    for name, text, value in (
        ("server_has_leader", "Whether this node is in contact with a leader.", api.has_leader),
        ("server_is_leader", "Whether this node leads the partition of etcd's keys.", is_leader),
        ("mvcc_db_total_size_in_bytes", "Size of the database.", size_bytes),
    ):
        yield _gauge(f"etcd_{name}", text, value)
    if status.storage_quota_bytes:  # etcd's alerts divide by the quota
        yield GaugeMetricFamily(
            "etcd_server_quota_backend_bytes", "The storage quota.", status.storage_quota_bytes
        )
    yield CounterMetricFamily(
        "etcd_server_leader_changes_seen",
        "Leader changes in the partition of etcd's keys.",
        instruments.leader_changes[group],
    )
    text = "Duration of a write-ahead log sync."
    yield _histogram("etcd_disk_wal_fsync_duration_seconds", text, {"": instruments.syncs})
    yield from _call_metrics(api.call_counts)


def _call_metrics(calls: Mapping[str, CallCounts]) -> Iterator[Metric]:
    names = ("grpc_service", "grpc_method", "grpc_type")
    started = CounterMetricFamily(
        "grpc_server_started", "Started calls of etcd's API.", labels=names
    )
    handled = CounterMetricFamily(
        "grpc_server_handled", "Completed calls of etcd's API.", labels=(*names, "grpc_code")
    )
    for method, counts in calls.items():
        labels = (*method.split("/"), CALL_TYPES[streaming_of(method)])
        started.add_metric(labels, counts.started)
        for status, name in CODE_NAMES.items():
            # OK always has a series. Other codes get one when they first occur.
            if counts.ended[status.value] or status is Status.OK:
                handled.add_metric((*labels, name), counts.ended[status.value])
    yield started
    yield handled
    yield CounterMetricFamily(
        "etcd_network_client_grpc_received_bytes",
        "Size of the gRPC requests of etcd's API.",
        sum(counts.received_bytes for counts in calls.values()),
    )
    yield CounterMetricFamily(
        "etcd_network_client_grpc_sent_bytes",
        "Size of the gRPC responses of etcd's API.",
        sum(counts.sent_bytes for counts in calls.values()),
    )


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(name, text, value)


def _histogram(
    name: str, text: str, histograms: Mapping[str, Histogram], label: str = ""
) -> Metric:
    """Return a metric with one series per entry of `histograms`, whose keys are the values of
    `label`.
    """
    family = HistogramMetricFamily(name, text, labels=(label,) if label else ())
    for value, histogram in histograms.items():
        family.add_metric(
            (value,) if label else (), list(histogram.buckets()), histogram.total_seconds
        )
    return family
