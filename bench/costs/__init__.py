"""Measure the CPU time of start-up and bulk work, relative to the tool that a user would pick.

The time is that of the client and of one server, and a ratio above 1 means that kvorum is slower.
Each round starts a new server for each system, and every second round reverses the order. The row
`leader` is the exception: it has the seconds that three new nodes need to elect their first leader.

The bulk rows have --keys keys of --value-bytes bytes. The rows with events and `store-scan` have a
fifth as many, and `queue-clear` and `fixture` a twentieth. etcdctl must be in the folder of --etcd.
"""

import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from bench.costs import bulk, start_up
from bench.costs.trial import ETCD, KVORUM, REDIS, Setup, Trial
from bench.ratios import Row

WORKLOADS: dict[str, tuple[str, Callable[[Trial], None]]] = {
    "completion": (ETCD, start_up.completion),
    "help": (ETCD, start_up.help_text),
    "cli-get": (ETCD, start_up.get),
    "node-start": (ETCD, start_up.node),
    "leader": (ETCD, start_up.first_leader),
    "fixture": (REDIS, start_up.fixture),
    "get-many": (ETCD, bulk.get_many),
    "put-many": (ETCD, bulk.put_many),
    "sdk-scan": (ETCD, bulk.scan),
    "view": (ETCD, bulk.view),
    "import": (ETCD, bulk.import_lines),
    "gateway-list": (ETCD, bulk.gateway_list),
    "sdk-events": (ETCD, bulk.sdk_events),
    "rest-events": (ETCD, bulk.rest_events),
    "store-scan": (ETCD, bulk.store_scan),
    "queue-clear": (REDIS, bulk.queue_clear),
    "revert": (ETCD, bulk.revert),
    "delete-prefix": (ETCD, bulk.delete_prefix),
}
"""The baseline and the workload of each row."""
ROWS = tuple(Row(name, name, 1, baseline) for name, (baseline, _) in WORKLOADS.items())


@dataclass(frozen=True, slots=True)
class Results:
    """The milliseconds of each row, by system and round."""

    milliseconds: dict[str, dict[str, list[float]]]

    def table(self) -> Iterator[str]:
        """Yield the lines of a Markdown table."""
        yield "| workload | baseline | ratio | milliseconds |"
        yield "|---|---|---|---|"
        for name, systems in self.milliseconds.items():
            baseline, _ = WORKLOADS[name]
            ours, theirs = systems[KVORUM], systems[baseline]
            ratios = [one / other for one, other in zip(ours, theirs, strict=True)]
            ratio = f"{median(ratios):.2f} ({min(ratios):.2f}..{max(ratios):.2f})"
            yield f"| {name} | {baseline} | {ratio} | {median(ours):,.1f} / {median(theirs):,.1f} |"


def measure(
    directory: Path, rows: Sequence[Row], rounds: int, setup: Setup, log: Callable[[str], None]
) -> Results:
    """Measure `rows`. Exit with a message if the server of a baseline is not installed."""
    for baseline in {row.setup for row in rows}:
        if shutil.which(program := setup.server_program(baseline)) is None:
            sys.exit(f"{program} is not installed; see docs/develop/benchmarks.md")
    results = Results({})
    for row in rows:
        baseline, workload = WORKLOADS[row.name]
        systems = [KVORUM, baseline]
        measured = results.milliseconds[row.name] = {system: [] for system in systems}
        for _ in range(rounds):
            for system in systems:
                with tempfile.TemporaryDirectory(dir=directory) as home:
                    trial = Trial(system, Path(home), setup)
                    workload(trial)
                measured[system].append(1000 * trial.seconds)
                log(f"{row.name}: {system} {1000 * trial.seconds:,.1f} ms")
            systems.reverse()
    return results
