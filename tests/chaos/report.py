"""Write the report of a run: a summary, metrics and the list of injected faults.

The report directory holds ``report.md``, the nodes' logs, and the client
histories (see ``records``), which can be checked again. The report starts with the verdict and the
command that reproduces the run.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median

from tests.chaos.campaign import Evidence
from tests.chaos.faults import family_of
from tests.chaos.injector import InjectedFault
from tests.chaos.records import Record

REPORT = "report.md"
EXPLANATION_LINES_MAX = 40
ATTRIBUTION_NS = 2_000_000_000
"""An outage that begins within this time after a fault is attributed to the fault."""


def write(evidence: Evidence, directory: Path) -> Path:
    """Write the report and return the path of its Markdown file."""
    path = directory / REPORT
    path.write_text("\n".join(text(evidence)) + "\n")
    return path


def verdict(evidence: Evidence) -> str:
    """Return a one-sentence summary of the result."""
    result = evidence.result
    if not evidence.passed:
        return f"{len(evidence.violations)} violations; the first: {evidence.violations[0][:150]}"
    return (
        f"{result.generations - result.undecided} key sets linearizable, "
        f"{result.undecided} undecided; 0 of {result.ledger_writes:,} acknowledged writes "
        f"lost; 0 stale reads; recovered {evidence.recovery_seconds:.1f} s after the last fault"
    )


def outcome_name(record: Record) -> str:
    """Return "acknowledged", "failed" or "unknown"."""
    return "unknown" if record.unknown else "failed" if record.error else "acknowledged"


def seconds_of(evidence: Evidence) -> float:
    """Return the time from the start of the load to the end of the recovery."""
    return (evidence.recovered_ns - evidence.begin_ns) / 1e9


def text(evidence: Evidence) -> Iterator[str]:
    """Yield the lines of the report."""
    run = evidence.run
    yield f"# kvorum under chaos, seed {run.seed}"
    yield ""
    yield f"**{'Passed' if evidence.passed else 'FAILED'}.** {verdict(evidence)}."
    yield ""
    yield "To inject the same faults at the same times (process scheduling will differ), run:"
    yield ""
    yield f"    make chaos ARGS='{command_line(evidence)}'"
    yield ""
    if evidence.violations:
        yield "## Violations"
        yield ""
        for violation in evidence.violations:
            lines = violation.splitlines()
            yield f"* {lines[0]}"
            yield from (f"      {line}" for line in lines[1:EXPLANATION_LINES_MAX])
        yield ""
    yield from _metrics(evidence)
    yield from _faults(evidence)
    yield from _errors(evidence.records)
    yield f"Nodes ran with `{' '.join(run.settings.arguments())}`."


def command_line(evidence: Evidence) -> str:
    """Return the options that reproduce the schedule."""
    run = evidence.run
    agreement = " ".join(run.settings.agreement())
    return f"--seed {run.seed} --seconds {run.seconds:g} --nodes {run.settings.nodes} {agreement}"


def _metrics(evidence: Evidence) -> Iterator[str]:
    result = evidence.result
    total = Counter(map(outcome_name, evidence.records))
    memory = max(evidence.resident_bytes_max.values(), default=0)
    yield "## Metrics"
    yield ""
    yield "| metric | value |"
    yield "|---|---|"
    for name, value in (
        ("duration", f"{seconds_of(evidence):.0f} s"),
        ("operations acknowledged", f"{total['acknowledged']:,}"),
        ("operations failed, without effect", f"{total['failed']:,}"),
        ("operations with unknown outcome", f"{total['unknown']:,}"),
        ("key sets checked for linearizability", f"{result.generations}"),
        ("key sets undecided at the step limit", f"{result.undecided}"),
        ("acknowledged writes to write-once keys", f"{result.ledger_writes:,}"),
        ("lost writes", f"{result.lost_writes}"),
        ("stale reads", f"{result.stale_reads}"),
        ("responses of etcd's API checked", f"{evidence.etcd_responses:,}"),
        ("leaders elected", f"{len(evidence.leaderships)}"),
        ("recovery after the last fault", f"{evidence.recovery_seconds:.2f} s"),
        ("peak memory of a node", f"{memory >> 20} MiB"),
    ):
        yield f"| {name} | {value} |"
    yield ""


def _faults(evidence: Evidence) -> Iterator[str]:
    """Yield one table with a row per fault family and one with a row per fault."""
    ends = sorted(record.end_ns for record in evidence.records if not record.error)
    outages = {fault: longest_outage_ms(ends, fault) for fault in evidence.injected}
    yield "## Faults"
    yield ""
    yield "An outage is the longest interval in which no client had an operation acknowledged."
    yield "It is attributed to a fault if it began during the fault or within two seconds after it."
    yield ""
    yield "| kind | faults | median outage | longest outage |"
    yield "|---|---|---|---|"
    families = Counter(family_of(fault.scheduled.fault) for fault in evidence.injected)
    for family, count in sorted(families.items()):
        of_family = [ms for b, ms in outages.items() if family_of(b.scheduled.fault) == family]
        yield f"| {family} | {count} | {median(of_family):,.0f} ms | {max(of_family):,.0f} ms |"
    yield ""
    yield "| start | duration | fault | outage |"
    yield "|---|---|---|---|"
    for fault in evidence.injected:
        at = (fault.begin_ns - evidence.begin_ns) / 1e9
        duration = (fault.end_ns - fault.begin_ns) / 1e9
        yield f"| {at:.1f} s | {duration:.1f} s | {fault} | {outages[fault]:,.0f} ms |"
    yield ""


def longest_outage_ms(ends: Sequence[int], fault: InjectedFault) -> float:
    """Return the longest gap between acknowledgements that began during or soon after `fault`.

    `ends` must be sorted. A gap that outlasts the fault is counted to its end.
    """
    until = fault.end_ns + ATTRIBUTION_NS
    gaps = (
        later - max(earlier, fault.begin_ns)
        for earlier, later in pairwise(ends)
        if later > fault.begin_ns and earlier < until
    )
    return max(gaps, default=0) / 1e6


def _errors(records: Sequence[Record]) -> Iterator[str]:
    """Yield a table of the errors that clients received."""
    kinds = Counter(record.error.partition(":")[0] for record in records if record.error)
    if not kinds:
        return
    yield "## Client errors"
    yield ""
    yield "| error | count |"
    yield "|---|---|"
    for kind, times in kinds.most_common():
        yield f"| {kind} | {times:,} |"
    yield ""
