"""The page ``/metrics``: what the node has measured, and what its status says, for Prometheus.

``docs/operate/monitoring.md`` says for each what a sick value means.
"""

import platform
from collections.abc import Callable, Iterator, Mapping, Sequence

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

from kvorum_proto.cluster_pb2 import GroupStatus, StatusResponse
from kvorum_proto.command_pb2 import ErrorCode
from kvorum_server.http.instruments import Histogram, Instruments
from kvorum_server.http.probes import Check


class Metrics(Collector):
    """Everything is read when somebody asks."""

    def __init__(
        self,
        instruments: Instruments,
        status: Callable[[], StatusResponse],
        checks: Callable[[], Sequence[Check]],
    ) -> None:
        self._instruments = instruments
        self._status = status
        self._checks = checks
        self._registry = CollectorRegistry()
        for collector in (ProcessCollector, PlatformCollector, GCCollector):
            collector(registry=self._registry)
        self._registry.register(self)

    def page(self, accept: str) -> tuple[bytes, str]:
        """The page for an ``Accept`` header, and its media type."""
        encode, media_type = choose_encoder(accept)
        return encode(self._registry), media_type

    def describe(self) -> list[Metric]:
        """Nothing: else it would be asked before the node has a status."""
        return []

    def collect(self) -> Iterator[Metric]:
        """Everything but what Python knows of its process."""
        status = self._status()
        yield from _of_requests(self._instruments)
        yield from _of_time(self._instruments, status)
        yield from _of_node(status, self._checks())
        yield from _of_groups(status.groups)
        yield _spare_voters(status)
        yield from _of_peers(status)
        yield from _of_agreement(self._instruments)


def _of_requests(instruments: Instruments) -> Iterator[Metric]:
    outcomes = CounterMetricFamily(
        "kvorum_requests",
        "Requests of clients that this node has answered as their leader, or from its own copy.",
        labels=("operation", "outcome"),
    )
    for (operation, outcome), count in instruments.outcomes.items():
        outcomes.add_metric((operation, outcome), count)
    yield outcomes
    yield _histogram(
        "kvorum_request_duration_seconds",
        "From the arrival of a request to its answer.",
        instruments.requests,
        "operation",
    )
    refusals = CounterMetricFamily(
        "kvorum_refusals", "Requests that were refused, by the code of the error.", labels=("code",)
    )
    # Every code has a series from the start, or rate() would miss its first rejections.
    for name, code in ErrorCode.items():
        if code:
            refusals.add_metric((name.lower(),), instruments.refusals[code])
    yield refusals


def _of_time(instruments: Instruments, status: StatusResponse) -> Iterator[Metric]:
    for name, text, histogram in (
        ("turn", "Turns of the node: while one lasts, nothing else is done.", instruments.turns),
        ("commit", "From appending an entry to its quorum, on the leader.", instruments.commits),
        ("log_sync", "Syncs of the write-ahead log.", instruments.syncs),
    ):
        yield _histogram(f"kvorum_{name}_duration_seconds", text, {"": histogram})
    yield GaugeMetricFamily(
        "kvorum_loop_lag_seconds",
        "Largest delay of the event loop in the last ten seconds.",
        status.loop_lag_ms / 1000,
    )


def _of_node(status: StatusResponse, checks: Sequence[Check]) -> Iterator[Metric]:
    about = {
        "name": status.name,
        "version": status.version,
        "cluster": status.cluster_id.hex(),
        "protocol": status.protocol,
        "python": platform.python_version(),
        "compiled": str(status.compiled).lower(),
    }
    yield InfoMetricFamily("kvorum_node", "What this node is.", about)
    passes = GaugeMetricFamily(
        "kvorum_check", "Whether a check of /readyz passes: 1, or 0.", labels=("check",)
    )
    for check in checks:
        passes.add_metric((check.name,), not check.failure)
    yield passes
    yield from _certificates(status)
    yield _gauge("kvorum_feature_level", "Feature level of the cluster.", status.level)
    yield _gauge("kvorum_log_bytes", "Write-ahead log on disk.", status.log_bytes)
    yield _gauge("kvorum_state_bytes", "State on disk, with its history.", status.state_bytes)
    yield _gauge("kvorum_disk_free_bytes", "Free space there.", status.disk_free_bytes)
    yield _gauge(
        "kvorum_write_pressure",
        "Rows that wait to be written to disk, from 0 to 1: at 1 no more writes are admitted.",
        status.write_pressure,
    )
    yield _gauge("kvorum_requests_in_flight", "Requests that wait.", status.in_flight)
    yield _gauge("kvorum_client_streams", "Streams that clients have.", status.client_streams)
    yield _gauge("kvorum_watches", "Watches on this node.", status.watches)
    questions = CounterMetricFamily(
        "kvorum_dns_questions", "Questions of DNS to this node.", labels=("outcome",)
    )
    questions.add_metric(("answered",), status.dns_answered)
    questions.add_metric(("limited",), status.dns_limited)
    questions.add_metric(("malformed",), status.dns_malformed)
    yield questions


def _of_groups(groups: Sequence[GroupStatus]) -> Iterator[Metric]:
    for name, text, value in (
        ("leads", "Whether this node leads the group.", lambda group: group.role == "leader"),
        ("has_leader", "Whether this node knows a leader.", lambda group: bool(group.leader)),
        ("term", "Term of the group; it rises with each election.", lambda group: group.term),
        ("commit_index", "Newest committed entry known here.", lambda group: group.commit),
        ("applied_index", "Newest entry applied here.", lambda group: group.applied),
        ("log_bytes", "Log in memory, not cut yet.", lambda group: group.log_bytes),
        ("revision", "Revision of the keys.", lambda group: group.revision),
        ("sessions", "Sessions of clients.", lambda group: group.sessions),
        ("leases", "Leases, those of keys with a time to live included.", lambda g: g.leases),
        ("transactions", "Transactions in doubt: they hold locks.", lambda g: g.transactions),
        ("states_differ", "Whether replicas were found to differ.", lambda group: group.differs),
    ):
        family = GaugeMetricFamily(f"kvorum_group_{name}", text, labels=("group",))
        for group in groups:
            family.add_metric((str(group.group),), float(value(group)))
        yield family


def _spare_voters(status: StatusResponse) -> Metric:
    """Only the leader of a group knows who answers."""
    spare = GaugeMetricFamily(
        "kvorum_group_spare_voters",
        "On the leader: how many more voters may fail before the group has no quorum.",
        labels=("group",),
    )
    for group in status.groups:
        if group.role == "leader":
            heard = sum(one.heard for one in group.replicas if one.role == "voter")
            needed = max(group.write_quorum, group.election_quorum)
            spare.add_metric((str(group.group),), heard - needed)
    return spare


def _of_peers(status: StatusResponse) -> Iterator[Metric]:
    # Who replaces a member may have its name.
    names = {member.identity: member.name for member in status.members if not member.leaving}
    lag = GaugeMetricFamily(
        "kvorum_replication_lag_entries",
        "On the leader of a group: entries that a replica does not have on disk.",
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
        "kvorum_peer_connected", "Whether there is a stream to a member.", labels=("peer",)
    )
    round_trip = GaugeMetricFamily(
        "kvorum_peer_round_trip_seconds", "Network time to a peer and back.", labels=("peer",)
    )
    for member in status.members:
        if member.identity in names and member.identity not in (0, status.identity):
            connected.add_metric((member.name,), member.connected)
            if member.round_trip_ms:
                round_trip.add_metric((member.name,), member.round_trip_ms / 1000)
    yield connected
    yield round_trip


def _of_agreement(instruments: Instruments) -> Iterator[Metric]:
    yield CounterMetricFamily(
        "kvorum_campaigns", "Elections in which this node stood.", instruments.campaigns
    )
    yield CounterMetricFamily(
        "kvorum_leader_changes",
        "New leaders of groups that this node has seen.",
        instruments.leader_changes,
    )
    yield CounterMetricFamily(
        "kvorum_snapshots_installed",
        "States that this node got as a whole, because its log was too old or lost.",
        instruments.transitions["snapshot installed"],
    )


def _certificates(status: StatusResponse) -> Iterator[Metric]:
    expiry = GaugeMetricFamily(
        "kvorum_certificate_expiry_timestamp_seconds",
        "When the certificate of this node for TLS is no longer valid, and that of its CA.",
        labels=("certificate",),
    )
    lifetime = GaugeMetricFamily(
        "kvorum_certificate_lifetime_seconds",
        "Length of the validity period of the node's certificate and of its CA.",
        labels=("certificate",),
    )
    for certificate, begins, ends in (
        ("node", status.certificate_begins, status.certificate_ends),
        ("ca", status.ca_begins, status.ca_ends),
    ):
        if ends:
            expiry.add_metric((certificate,), ends)
            lifetime.add_metric((certificate,), ends - begins)
    yield expiry
    yield lifetime


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(name, text, value)


def _histogram(
    name: str, text: str, histograms: Mapping[str, Histogram], label: str = ""
) -> Metric:
    """One histogram for each value of the label; with no label the only one."""
    family = HistogramMetricFamily(name, text, labels=(label,) if label else ())
    for value, histogram in histograms.items():
        family.add_metric(
            (value,) if label else (), list(histogram.buckets()), histogram.total_seconds
        )
    return family
