"""Generate the tables of metrics and alerts in docs/operate/monitoring.md for ``make fix``."""

import posixpath
import re
from pathlib import Path

import yaml

from kvorum_proto.cluster_pb2 import StatusResponse
from kvorum_server.monitoring.instruments import Instruments
from kvorum_server.monitoring.metrics import Metrics

ROOT = Path(__file__).resolve().parents[2]
PAGE = "docs/operate/monitoring.md"
METRICS = "server/kvorum_server/monitoring/metrics.py"
RULES = "deploy/prometheus/kvorum.rules.yml"
SECTIONS = {
    "Requests": "request|refusals|connections|streams|limit|watches",
    "Latency": "(sync|commit|turn)_duration|loop_lag",
    "Consensus and replication": "lead|voters|term|campaigns|replication|index|peer|snapshots",
    "State and disk": "group|bytes|storage|pressure|archive",
    "Node": "check|node|certificate|partitions|level|dns",
    "Queues": "queue",
}
"""Each section's title and pattern. A metric is in the first section that matches its name."""


def _markdown(text: str) -> str:
    """Format quoted words and names with underscores as code."""
    return re.sub(r"\B'(.+?)'\B|(\w+_\w+)", r"`\1\2`", text)


def metric_tables() -> str:
    """Return the help texts of the metrics, in one table per section."""
    page = Metrics(Instruments(), StatusResponse, lambda: ()).page("")[0].decode()
    tables = {title: f"### {title}\n\n| Metric | Meaning |\n|---|---|\n" for title in SECTIONS}
    for name, text in sorted(re.findall(r"^# HELP (kvorum_\w+) (.+)$", page, re.MULTILINE)):
        titles = [title for title, pattern in SECTIONS.items() if re.search(pattern, name)]
        assert titles, f"{name} matches no pattern in SECTIONS"
        tables[titles[0]] += f"| `{name}` | {_markdown(text)} |\n"
    return "\n".join(tables.values())


def alert_table() -> str:
    """Return the alerts, critical ones first, each with the first sentence of its description."""
    groups = yaml.safe_load((ROOT / RULES).read_bytes())["groups"]
    alerts = [rule for group in groups for rule in group["rules"] if "alert" in rule]
    table = "| Alert | Condition | For |\n|---|---|---|\n"
    for alert in sorted(alerts, key=lambda alert: alert["labels"]["severity"] != "critical"):
        link = posixpath.relpath(alert["annotations"]["manual"], posixpath.dirname(PAGE))
        name = f"[`{alert['alert']}`]({link.removeprefix(posixpath.basename(PAGE))})"
        if alert["labels"]["severity"] == "critical":
            name += " (critical)"
        condition = re.split(r"(?<=\.) ", alert["annotations"]["description"])[0]
        table += f"| {name} | {_markdown(condition)} | {alert.get('for', '0s')} |\n"
    return table


def updated(page: str) -> str:
    """Return the text of `page` with current tables between its markers."""
    for source, tables in ((METRICS, metric_tables()), (RULES, alert_table())):
        before, start, rest = page.partition(f"<!-- Generated from {source} by `make fix`. -->\n")
        _, end, after = rest.partition("<!-- End of generated text. -->\n")
        assert end, f"a marker of the text from {source} is missing"
        page = f"{before}{start}\n{tables}\n{end}{after}"
    return page
