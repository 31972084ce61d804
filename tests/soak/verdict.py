"""Compute the findings and the report of a soak run from its recorded evidence."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice, pairwise, zip_longest
from statistics import median

from tests.chaos.checks import check_histories, revision_of
from tests.chaos.records import Record
from tests.simulator.checks.operations import Put, Transaction
from tests.soak.evidence import APIS, WORKLOADS, Event, Evidence, Note

MIB = 1 << 20
SECOND_NS = 1_000_000_000
TRENDS_MINUTES_MIN = 5
"""A shorter run reaches no steady state, so only its correctness is checked."""
WARM_UP = 0.5
"""The fraction of a measurement period that is skipped at its start, to let metrics settle.

The two measurement periods are the first and the last third of the run.
"""
RECOVERY_NS = 10 * SECOND_NS
"""How long errors and slow calls are ignored after a planned disruption, such as a restart.

During this time, partitions move back to their preferred leaders.
"""
P99_SLICES_MAX = 5
TIMELINE_COLUMNS = 12
FINDINGS_PER_CHECK_MAX = 5


@dataclass(frozen=True, slots=True)
class Tolerance:
    """How much a metric may grow during a run: ``max(fraction * initial value, amount)``."""

    fraction: float
    amount: float
    unit: str = ""
    unit_size: float = 1


TOLERANCES = {
    # The heap fragments.
    "memory": Tolerance(0.10, 0, "MiB", MIB),
    # RocksDB compacts in cycles, and its diagnostic logs grow to 2 MiB.
    "disk": Tolerance(0.25, 3 * MIB, "MiB", MIB),
    # RocksDB's files and short-lived clients vary. Connections and watches move between nodes.
    "descriptors": Tolerance(0, 8),
    "leases": Tolerance(0, 8),
    "watches": Tolerance(0, 8),
    # Tail latency depends on the disk and the scheduler.
    "p99": Tolerance(1.0, 5e6, "ms", 1e6),
}
NODES = ("n1", "n2", "n3")
REMAINING_SESSIONS = "remaining sessions"
"""The sessions that outlast all clients by more than the idle timeout.

Under load, the number depends on how many clients have just replaced an idle session.
"""
MEASURED = (
    *((node, metric) for metric in ("memory", "disk", "leases", "watches") for node in NODES),
    ("cluster", "descriptors"),
    ("client", "memory"),
    ("client", "descriptors"),
)

Period = tuple[int, int]


@dataclass(frozen=True, slots=True)
class Verdict:
    """The summary lines of a run and its findings. A run without findings has passed."""

    summary: list[str]
    findings: list[str]

    def report(self) -> str:
        """Return the text that is shown at the end of a run."""
        result = f"FAILED: {len(self.findings)} findings" if self.findings else "PASSED"
        return "\n".join([*self.summary, "", *(f"- {one}" for one in self.findings), result])


def verdict_of(evidence: Evidence) -> Verdict:
    """Run all checks on `evidence`."""
    history = check_histories(evidence.history, [], None)
    notes = evidence.notes
    counts = Counter(note.subject for note in notes if note.kind == "success")
    errors = [note for note in notes if note.kind == "error"]
    summary = [
        f"history: {history.operations:,} operations on {history.generations:,} key sets",
        f"watches: {len(evidence.events):,} events on {len(APIS)} APIs",
        "rounds: " + ", ".join(f"{name} {counts[name]:,}" for name in WORKLOADS),
        f"failed requests and closed connections: {len(errors)}",
        *_error_counts(notes),
    ]
    checks = [
        (f"{note.subject}: {note.text}" for note in notes if note.kind == "violation"),
        history.violations,
        [f"the linearizability of {history.undecided} key sets is undecided"]
        * (history.undecided > 0),
        watch_findings(evidence.history, evidence.events),
        (f"the workload '{name}' never succeeded" for name in WORKLOADS if not counts[name]),
    ]
    findings = [text for check in checks for text in islice(check, FINDINGS_PER_CHECK_MAX)]
    run = next((note for note in notes if note.kind == "run"), None)
    if run is None:
        findings.append("the run ended before its schedule was complete")
    elif run.end_ns - run.begin_ns < TRENDS_MINUTES_MIN * 60 * SECOND_NS:
        summary.append(f"trends: not checked in runs shorter than {TRENDS_MINUTES_MIN} minutes")
    else:
        trends = trends_of(evidence, run)
        summary += [*trends.summary, "", *timeline_of(evidence, run)]
        findings += trends.findings
    return Verdict(summary, findings)


def _error_counts(notes: Sequence[Note]) -> list[str]:
    disruptions = [note for note in notes if note.kind == "disruption"]
    counts = Counter(
        (note.subject, note.text.partition(":")[0], _disruption_of(note, disruptions))
        for note in notes
        if note.kind == "error"
    )
    return [
        f"{count:>7} {subject}: {error} ({disruption or 'unplanned'})"
        for (subject, error, disruption), count in counts.most_common()
    ]


def _disruption_of(entry: Record | Note, disruptions: Sequence[Note]) -> str | None:
    for one in reversed(disruptions):
        if entry.begin_ns <= one.end_ns + RECOVERY_NS and one.begin_ns <= entry.end_ns:
            return one.subject
    return None


# --- Watches ---


def watch_findings(history: Sequence[Record], events: Sequence[Event]) -> Iterator[str]:
    """Yield a message for each watch event that was lost, repeated or reordered.

    Each watcher must have received every acknowledged put. Two more checks find errors in the
    events of other writes: a key's version must not skip or repeat a number, and all watchers must
    have received the same events.
    """
    puts = [put for record in history for put in _acknowledged_puts(record)]
    streams = {
        api: [(e.revision, e.key, e.value, e.version) for e in events if e.api == api]
        for api in APIS
    }
    for api, stream in streams.items():
        received = {event[:3] for event in stream}
        yield from (f"the {api} watch lost the put {put}" for put in puts if put not in received)
        for earlier, later in pairwise(stream):
            if later[0] < earlier[0]:
                yield f"the {api} watch received {later} after {earlier}"
        versions: dict[str, int] = defaultdict(int)
        for revision, key, _, version in stream:
            if not (version == versions[key] + 1 or version == 0 < versions[key]):
                yield (
                    f"the {api} watch lost or repeated an event: {key} went from version "
                    f"{versions[key]} to {version} at revision {revision}"
                )
            versions[key] = version
    for one, other in pairwise(APIS):
        pairs = zip_longest(streams[one], streams[other])
        if difference := next((pair for pair in pairs if pair[0] != pair[1]), None):
            yield f"the {one} watch received {difference[0]}, but the {other} watch {difference[1]}"


def _acknowledged_puts(record: Record) -> list[tuple[int, str, str]]:
    revision, operation = revision_of(record), record.operation
    parts = operation.success if isinstance(operation, Transaction) else (operation,)
    puts = [part for part in parts if revision and isinstance(part, Put)]
    return [(revision, put.key.decode(), put.value.decode()) for put in puts]


# --- Trends ---


def trends_of(evidence: Evidence, run: Note) -> Verdict:
    """Compare the first third of `run` with the last, and find errors outside the disruptions."""
    third = (run.end_ns - run.begin_ns) // 3
    periods = [
        (begin + round(WARM_UP * third), begin + third)
        for begin in (run.begin_ns, run.end_ns - third)
    ]
    disruptions = [note for note in evidence.notes if note.kind == "disruption"]

    def is_undisturbed(entry: Record | Note) -> bool:
        return _disruption_of(entry, disruptions) is None

    values = {key: [_median(evidence, *key, period) for period in periods] for key in MEASURED}
    # A restart moves watches to other nodes permanently.
    watches = zip(*(values.pop((node, "watches")) for node in NODES), strict=True)
    values["cluster", "watches"] = [None if None in counts else sum(counts) for counts in watches]
    for client, api in enumerate(APIS):
        calls = [one for one in evidence.history if one.client == client and is_undisturbed(one)]
        values[api, "p99"] = [_p99(calls, period) for period in periods]
    verdict = _compare(values)
    remaining = {s.process: s.value for s in evidence.samples if s.metric == REMAINING_SESSIONS}
    for node in NODES:
        line = f"{node} {REMAINING_SESSIONS}: {remaining.get(node, 'not measured')}"
        (verdict.summary if remaining.get(node) == 0 else verdict.findings).append(line)
    errors = [note for note in evidence.notes if note.kind == "error" and is_undisturbed(note)]
    verdict.findings.extend(
        f"{note.subject} failed after {(note.end_ns - run.begin_ns) // SECOND_NS} s, outside the "
        f"planned disruptions: {note.text}"
        for note in errors[:FINDINGS_PER_CHECK_MAX]
    )
    return verdict


def timeline_of(evidence: Evidence, run: Note) -> Iterator[str]:
    """Yield the times of the operations, and the medians of every metric in equal periods."""

    def minute(at_ns: int) -> str:
        return f"{(at_ns - run.begin_ns) / SECOND_NS / 60:.1f}"

    yield f"timeline from {run.text}"
    for note in evidence.notes:
        if note.kind == "disruption":
            yield f"minute {minute(note.begin_ns)} to {minute(note.end_ns)}: {note.subject}"
    step = (run.end_ns - run.begin_ns) // TIMELINE_COLUMNS
    periods = list(pairwise(range(run.begin_ns, run.end_ns + 1, step)))
    yield f"{'until minute':<24}" + "".join(f"{minute(end):>8}" for _, end in periods)
    for metric, process in sorted({(one.metric, one.process) for one in evidence.samples}):
        unit, size = (" (MiB)", MIB) if metric in ("allocated", "disk", "memory") else ("", 1)
        values = [_median(evidence, process, metric, period) for period in periods]
        cells = ("-" if value is None else f"{round(value / size, 1):.7g}" for value in values)
        if metric != REMAINING_SESSIONS:
            yield f"{process} {metric}{unit}".ljust(24) + "".join(f" {one:>7}" for one in cells)


def _compare(values: dict[tuple[str, str], list[float | None]]) -> Verdict:
    summary, findings = ["", f"{'':<24}{'first third':>12}{'last third':>12}{'limit':>12}"], []
    for (process, metric), (first, last) in values.items():
        if first is None or last is None:
            findings.append(f"{process} {metric} was not measured in the first or the last third")
            continue
        tolerance = TOLERANCES[metric]
        limit = first + max(tolerance.fraction * first, tolerance.amount)
        name = f"{process} {metric}" + (f" ({tolerance.unit})" if tolerance.unit else "")
        shown = [f"{value / tolerance.unit_size:.1f}" for value in (first, last, limit)]
        summary.append(f"{name:<24}" + "".join(f"{text:>12}" for text in shown))
        if last > limit:
            findings.append("{} grew from {} to {}; the limit is {}".format(name, *shown))
    return Verdict(summary, findings)


def _median(evidence: Evidence, process: str, metric: str, period: Period) -> float | None:
    values = [
        sample.value
        for sample in evidence.samples
        if (sample.process, sample.metric) == (process, metric)
        and period[0] <= sample.at_ns < period[1]
    ]
    return median(values) if values else None


def _p99(calls: Sequence[Record], period: Period) -> float | None:
    """Return the median p99 of consecutive slices of `period`, which ignores a single stall."""
    latencies = [
        call.end_ns - call.begin_ns for call in calls if period[0] <= call.begin_ns < period[1]
    ]
    count = min(P99_SLICES_MAX, len(latencies) // 100)
    if not count:
        return None
    size = len(latencies) // count
    slices = (sorted(latencies[number * size :][:size]) for number in range(count))
    return median(one[size * 99 // 100] for one in slices)
