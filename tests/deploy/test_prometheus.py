"""The Prometheus rules and the Grafana dashboard.

They are checked with promtool, against a node's metrics, and with a real Prometheus that monitors a
cluster while a node fails.
"""

import contextlib
import functools
import io
import json
import re
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import yaml

from kvorum import AsyncClient
from kvorum._cluster.archives import record_archive
from kvorum_proto.cluster_pb2 import StatusResponse
from kvorum_proto.command_pb2 import RecordArchive
from kvorum_server.monitoring.instruments import Instruments
from kvorum_server.monitoring.metrics import Metrics
from tests.deploy.tools import DEPLOY, need, run
from tests.kit.cluster import eventually, forking_nodes, free_ports
from tests.kit.docs import ROOT, anchors
from tests.kit.guarded import PASSWORD, GuardedCluster, guarded_cluster

CONFIG = DEPLOY / "prometheus/prometheus.yml"
RULES = DEPLOY / "prometheus/kvorum.rules.yml"
FIRING_TESTS = DEPLOY / "prometheus/kvorum.rules.test.yml"
HEALTHY_TESTS = DEPLOY / "prometheus/kvorum.rules.healthy.test.yml"
SUSTAINED_FIRING_QUERY = (
    'max without (alertstate) (count_over_time(ALERTS{alertstate="firing"}[3h])) >= bool 90'
)
EVER_FIRED_QUERY = 'count_over_time(ALERTS{alertstate="firing"}[1d])'
MACHINE_DEPENDENT_ALERTS = (
    "KvorumDiskFilling",
    "KvorumSlowSyncs",
    "KvorumStandsStill",
    "KvorumLeaderKeepsChanging",
)
"""Alerts that other load on the test machine's disk or CPUs can trigger."""
CLUSTER_SPECIFIC_LABELS = ("job", "instance", "group", "peer", "version", "archive", "queue")
"""Labels whose values differ between clusters."""
HISTOGRAM_SUFFIXES = ("_bucket", "_count", "_sum")


@functools.cache
def rules() -> list[dict[str, Any]]:
    """Return the rules of all groups."""
    return [
        rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]
    ]


def dashboard() -> dict[str, Any]:
    """Return the parsed Grafana dashboard."""
    found: dict[str, Any] = json.loads((DEPLOY / "grafana/kvorum.json").read_text())
    return found


def dashboard_expressions() -> Iterator[str]:
    """Yield the queries of the dashboard's panels and annotations, with variables expanded."""
    board = dashboard()
    targets = [target for panel in board["panels"] for target in panel.get("targets", ())]
    for source in (*targets, *board["annotations"]["list"]):
        yield source["expr"].replace("$job", "kvorum").replace("$__rate_interval", "1m")


def names_in(expression: str) -> set[str]:
    """Return the metric names in `expression`."""
    without_labels = re.sub(r"\{[^}]*\}|(?:by|on|without)\s*\([^)]*\)", "", expression)
    return set(re.findall(r"\b(?:kvorum|process|python|job)[_:][\w:]*", without_labels))


def known_names() -> set[str]:
    """Return the names of all node metrics and recording rules."""
    page = Metrics(Instruments(), StatusResponse, lambda: ()).page("")[0].decode()
    recorded = {str(rule["record"]) for rule in rules() if "record" in rule}
    return recorded | {
        name + suffix
        for name, kind in re.findall(r"^# TYPE (\S+) (\S+)$", page, re.MULTILINE)
        for suffix in (HISTOGRAM_SUFFIXES if kind == "histogram" else ("",))
    }


def test_rules_and_dashboard_use_only_existing_metrics() -> None:
    queries = [*(str(rule["expr"]) for rule in rules()), *dashboard_expressions()]
    assert all(
        names_in(expression) or "up{" in expression or "ALERTS" in expression
        for expression in queries
    )
    assert set().union(*map(names_in, queries)) - known_names() == set()


def test_each_alert_has_a_description_and_a_valid_manual_link() -> None:
    alerts = [rule for rule in rules() if "alert" in rule]
    assert len(alerts) > 10
    for alert in alerts:
        assert alert["labels"]["severity"] in {"critical", "warning"}
        annotations = alert["annotations"]
        assert annotations.keys() == {"summary", "description", "manual"}
        page, _, heading = annotations["manual"].partition("#")
        assert heading in anchors(ROOT / page), f"{alert['alert']}: {annotations['manual']}"


def test_promtool_accepts_rules_and_configuration() -> None:
    need("promtool")
    assert f"{len(rules())} rules found" in run("promtool", "check", "rules", RULES)
    assert "SUCCESS" in run("promtool", "check", "config", "--syntax-only", CONFIG)


def metrics_read_by(expression: str) -> set[str]:
    """Return the node metrics that `expression` reads, directly or through recording rules."""
    records = {rule["record"]: rule["expr"] for rule in rules() if "record" in rule}
    found: set[str] = set()
    pending = [expression]
    while pending:
        text = pending.pop()
        names = names_in(text) | set(re.findall(r"\bup\b", text))
        pending += [records[name] for name in names - found if name in records]
        found |= names
    return found - records.keys()


@functools.cache
def cases(file: Path) -> list[dict[str, Any]]:
    """Return the test cases of a file for ``promtool test rules``."""
    found: list[dict[str, Any]] = yaml.safe_load(file.read_text())["tests"]
    return found


def parse_series(text: str) -> tuple[str, dict[str, str]]:
    """Return the metric name and the labels of a series in PromQL notation."""
    return text.partition("{")[0], dict(re.findall(r'(\w+)="([^"]*)"', text))


@pytest.mark.parametrize("alert", [rule["alert"] for rule in rules() if "alert" in rule])
def test_alert_has_a_firing_test_and_a_healthy_test(alert: str) -> None:
    uninterrupted = {
        parse_series(sample["labels"])[1]["alertname"]
        for case in cases(FIRING_TESTS)
        for check in case["promql_expr_test"]
        for sample in check["exp_samples"]
        if check["expr"] == SUSTAINED_FIRING_QUERY and sample["value"] == 1
    }
    assert alert in uninterrupted, f"add a case with *for_three_hours to {FIRING_TESTS.name}"
    (expression,) = (rule["expr"] for rule in rules() if rule.get("alert") == alert)
    needed = metrics_read_by(expression)
    assert any(
        needed <= {parse_series(one["series"])[0] for one in case["input_series"]}
        for case in cases(HEALTHY_TESTS)
        for check in case["promql_expr_test"]
        if check["expr"] == EVER_FIRED_QUERY and not check["exp_samples"]
    ), f"a case in {HEALTHY_TESTS.name} needs series of {needed}"


@pytest.mark.timeout(300)
@pytest.mark.parametrize("file", [FIRING_TESTS, HEALTHY_TESTS], ids=["firing", "healthy"])
def test_promtool_tests_pass(file: Path) -> None:
    # Without a complete order, promtool evaluates the groups in random order.
    groups = [group["name"] for group in yaml.safe_load(RULES.read_text())["groups"]]
    assert yaml.safe_load(file.read_text())["group_eval_order"] == groups
    need("promtool")
    # Less frequent garbage collection saves CPU time.
    assert "SUCCESS" in run("env", "GOGC=800", "promtool", "test", "rules", file)


def test_grafana_finds_the_dashboard_and_its_data() -> None:
    board = dashboard()
    assert board["uid"] == "kvorum"
    numbers = [panel["id"] for panel in board["panels"]]
    assert len(set(numbers)) == len(numbers)
    positions = [(panel["gridPos"]["x"], panel["gridPos"]["y"]) for panel in board["panels"]]
    assert len(set(positions)) == len(positions), "panels must not overlap"
    provisioning = DEPLOY / "grafana/provisioning"
    (source,) = yaml.safe_load((provisioning / "datasources/prometheus.yaml").read_text())[
        "datasources"
    ]
    (provider,) = yaml.safe_load((provisioning / "dashboards/kvorum.yaml").read_text())["providers"]
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    assert source["type"] == "prometheus"
    assert source["url"] == "http://prometheus:9090"
    assert "prometheus" in services
    mounted = [volume.split(":")[1] for volume in services["grafana"]["volumes"]]
    assert f"{provider['options']['path']}/kvorum.json" in mounted


class Prometheus:
    """An API client for a running Prometheus."""

    def __init__(self, address: str, session: aiohttp.ClientSession) -> None:
        self._address = address
        self._session = session

    async def request(self, path: str, **parameters: str) -> Any:
        """Return the data of an API response. Raise ClientError if the server is unreachable."""
        url = f"http://{self._address}/api/v1/{path}"
        async with self._session.get(url, params=parameters) as response:
            answer = await response.json()
        assert answer["status"] == "success", f"{parameters}: {answer}"
        return answer["data"]

    async def query(self, expression: str) -> list[Any]:
        """Return the current samples of `expression`."""
        found: list[Any] = (await self.request("query", query=expression))["result"]
        return found

    async def wait_for(self, *names: str, summary: str = "") -> None:
        """Wait until exactly the alerts `names` fire, and the summary of the first of them starts
        with `summary`. A summary can change, because rule groups are evaluated independently.
        """
        firing: list[tuple[str, str]] = []

        async def are_firing() -> bool:
            firing[:] = sorted(
                (alert["labels"]["alertname"], alert["annotations"]["summary"])
                for alert in (await self.request("alerts"))["alerts"]
                if alert["state"] == "firing"
                and alert["labels"]["alertname"] not in MACHINE_DEPENDENT_ALERTS
            )
            if [name for name, _ in firing] != sorted(names):
                return False
            return not names or dict(firing)[names[0]].startswith(summary)

        try:
            await eventually(are_firing, "the alerts fire")
        except AssertionError:
            pytest.fail(f"expected the alerts {names} with {summary!r}, but these fire: {firing}")


def write_fast_config(directory: Path, cluster: GuardedCluster) -> Path:
    """Write the shipped configuration for `cluster`, with durations cut to a second or less."""
    config = yaml.safe_load(CONFIG.read_text())
    config["global"] = {
        "scrape_interval": "500ms",
        "scrape_timeout": "500ms",
        "evaluation_interval": "500ms",
    }
    (job,) = config["scrape_configs"]
    job["static_configs"][0]["targets"] = [node.address for node in cluster.nodes]
    files = cluster.authority.user("status")
    assert job["tls_config"].keys() == {"ca_file", "cert_file", "key_file"}
    job["tls_config"] = {
        "ca_file": files.ca,
        "cert_file": files.certificate,
        "key_file": files.key,
    }
    fast_rules = re.sub(r"for: \w+", "for: 1s", RULES.read_text())
    fast_rules = fast_rules.replace("spare_voters:min[5m]", "spare_voters:min[2s]")
    (directory / RULES.name).write_text(fast_rules)
    path = directory / CONFIG.name
    path.write_text(yaml.safe_dump(config))
    return path


@contextlib.asynccontextmanager
async def watching(cluster: GuardedCluster, directory: Path) -> AsyncIterator[Prometheus]:
    """Run a Prometheus that scrapes all nodes for the duration of the block."""
    config = write_fast_config(directory, cluster)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = ["prometheus", f"--config.file={config}", f"--web.listen-address={address}"]
    with (directory / "prometheus.log").open("wb") as log:
        process = subprocess.Popen(
            [*command, f"--storage.tsdb.path={directory / 'samples'}"], stdout=log, stderr=log
        )
    try:
        async with aiohttp.ClientSession() as session:
            prometheus = Prometheus(address, session)

            async def sees_all() -> bool:
                with contextlib.suppress(aiohttp.ClientError):
                    return len(await prometheus.query("up == 1")) == len(cluster.nodes)
                return False

            await eventually(sees_all, "Prometheus scrapes all nodes")
            yield prometheus
    finally:
        process.terminate()
        process.wait()


async def missing_series(prometheus: Prometheus) -> set[str]:
    """Return the input series of the promtool tests that differ from all scraped series in their
    name, their label names or the value of a label that does not depend on the cluster.
    """
    real = [one["metric"] for one in await prometheus.query('{job="kvorum"}')]

    def is_exported(name: str, labels: dict[str, str]) -> bool:
        fixed = {key: value for key, value in labels.items() if key not in CLUSTER_SPECIFIC_LABELS}
        return any(
            fixed.items() <= one.items()
            and labels.keys() <= one.keys()
            and (name.endswith("_info") or one.keys() - labels.keys() == {"__name__"})
            for one in real
            if one["__name__"] == name
        )

    return {
        one["series"]
        for case in (*cases(FIRING_TESTS), *cases(HEALTHY_TESTS))
        for one in case["input_series"]
        if not is_exported(*parse_series(one["series"]))
    }


async def assert_all_is_measured(prometheus: Prometheus) -> None:
    """Wait until Prometheus has data for every dashboard query.

    Prometheus must also have scraped every series that the promtool tests use as input.
    """
    expressions, missing = set(dashboard_expressions()), set()

    async def is_measured() -> bool:
        nonlocal missing
        for expression in tuple(expressions):
            if "changes(" in expression or await prometheus.query(expression):
                expressions.discard(expression)
        missing = await missing_series(prometheus)
        return not expressions and not missing

    try:
        await eventually(is_measured, "all queries and series have data")
    except AssertionError:
        pytest.fail(f"no node provides data for {expressions | missing}")


@pytest.fixture
def forked() -> Iterator[None]:
    with forking_nodes():
        yield


@pytest.mark.timeout(400)
@pytest.mark.usefixtures("forked")
async def test_alerts_follow_a_backup_a_killed_node_and_a_total_outage(tmp_path: Path) -> None:
    need("prometheus")
    options = ("--queue-metrics-users", "status")
    async with (
        guarded_cluster(tmp_path, options=options) as cluster,
        watching(cluster, tmp_path) as prometheus,
    ):
        leader = await cluster.leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        async with AsyncClient(
            follower.address, tls=cluster.ca, user="root", password=PASSWORD
        ) as kv:
            await kv.put("key", "a follower redirects this put, which counts as a rejection")
        await prometheus.wait_for("KvorumNoBackup")
        async with cluster.certified("root") as kv:
            await kv.queue("mail").put("job", delay=3600)
            await kv.backup(io.BytesIO())
            report = RecordArchive(location="/a", time_us=1, interval_seconds=10)
            await record_archive(kv._caller, report)
            await prometheus.wait_for("KvorumArchiveLags")
            report.time_us, report.interval_seconds = time.time_ns() // 1000, 3600
            await record_archive(kv._caller, report)
        await assert_all_is_measured(prometheus)
        await prometheus.wait_for()

        follower.kill()
        summary = f"{follower.address} is down"
        await prometheus.wait_for("KvorumNodeDown", "KvorumNoSpareNode", summary=summary)
        cluster.start()
        await prometheus.wait_for()

        for node in cluster.nodes:
            node.kill()
        summary = "Groups without a leader in kvorum: "
        await prometheus.wait_for("KvorumNoLeader", *["KvorumNodeDown"] * 3, summary=summary)
