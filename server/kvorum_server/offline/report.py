"""The report of ``kvorum-server verify``, with text and JSON output.

A *finding* is corruption, which makes the exit code 1. A *note* is harmless but worth knowing, such
as a partly written record at the end of the write-ahead log.

The text has no colours, so that it can be pasted into tickets and emails.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field

FINDINGS_MAX = 100
"""A corrupt disk can produce many findings, so a report lists this many and counts the rest."""

REMEDY = "To repair this node, see docs/operate/repair.md."


@dataclass(frozen=True, slots=True)
class Finding:
    """One instance of corruption. ``offset`` is in bytes, or None if it does not apply."""

    file: str
    offset: int | None
    message: str

    def line(self) -> str:
        """Return this finding as one line of text.

        >>> Finding("log/0000000000000001.wal", 640, "a write cannot be read").line()
        'log/0000000000000001.wal at byte 640: a write cannot be read'
        """
        place = "" if self.offset is None else f" at byte {self.offset}"
        return f"{self.file}{place}: {self.message}"


class Findings:
    def __init__(self) -> None:
        self.kept: list[Finding] = []
        self.count = 0

    def add(self, file: str, offset: int | None, message: str) -> None:
        self.count += 1
        if len(self.kept) < FINDINGS_MAX:
            self.kept.append(Finding(file, offset, message))


@dataclass(slots=True)
class ReplicaReport:
    """The part of the ``verify`` report that describes one replica.

    ``commit``, ``applied``, ``checkpoint``, ``log_first`` and ``log_last`` are log indexes.
    ``applied`` is None if the state is lost or could not be read. ``vote`` is a replica id, or 0.
    ``outgoing`` has the old voters during a membership change. ``rows`` has the row count of each
    table. ``skipped`` has the indexes that ``recover --skip-entry`` has marked.
    """

    group: int
    replica: int
    space: int
    term: int
    vote: int
    commit: int
    applied: int | None
    checkpoint: int
    log_first: int
    log_last: int
    voters: list[int]
    outgoing: list[int]
    learners: list[int]
    skipped: list[int]
    state_lost: bool
    rows: dict[str, int] = field(default_factory=dict)


@dataclass(slots=True)
class DirectoryReport:
    """The result of ``kvorum-server verify`` for one data directory.

    ``boot`` counts the node's starts. ``segments`` excludes the spare ones. ``writes`` and
    ``entries`` are totals for the log, and ``records`` has the number of records of each type.
    """

    directory: str
    identity: str = ""
    boot: int = 0
    cluster_id: str = ""
    segments: int = 0
    spare_segments: int = 0
    writes: int = 0
    entries: int = 0
    records: dict[str, int] = field(default_factory=dict)
    groups: list[ReplicaReport] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    findings: Findings = field(default_factory=Findings)

    @property
    def is_clean(self) -> bool:
        return not self.findings.count

    def as_json(self) -> str:
        """Return the report as JSON. ``damage`` also counts the findings that are not listed."""
        values = {
            "directory": self.directory,
            "clean": self.is_clean,
            "identity": self.identity,
            "boot": self.boot,
            "cluster_id": self.cluster_id,
            "segments": self.segments,
            "spare_segments": self.spare_segments,
            "writes": self.writes,
            "entries": self.entries,
            "records": self.records,
            "groups": [asdict(group) for group in self.groups],
            "notes": self.notes,
            "damage": self.findings.count,
            "findings": [asdict(finding) for finding in self.findings.kept],
        }
        return json.dumps(values, indent=2)

    def as_text(self) -> str:
        records = ", ".join(f"{count} {name}" for name, count in sorted(self.records.items()))
        cluster = f"cluster {self.cluster_id}" if self.cluster_id else "no cluster yet"
        lines = [
            f"node      {self.identity}, started {self.boot} times, of {cluster}",
            f"log       {self.segments} segments and {self.spare_segments} spare ones, "
            f"{self.writes} writes, {self.entries} entries",
            f"records   {records or 'none'}",
        ]
        if self.groups:
            lines += ["", *_table(self.groups)]
        if self.notes:
            lines += ["", *(f"note: {note}" for note in self.notes)]
        if self.is_clean:
            return "\n".join([*lines, "", "no damage found"])
        lines += ["", *(f"damage: {finding.line()}" for finding in self.findings.kept)]
        rest = self.findings.count - len(self.findings.kept)
        if rest:
            lines.append(f"damage: and {rest} more")
        return "\n".join([*lines, "", REMEDY, f"damaged: {self.findings.count} findings"])


def _table(groups: Sequence[ReplicaReport]) -> list[str]:
    head = ("GROUP", "REPLICA", "TERM", "VOTE", "COMMIT", "APPLIED", "LOG", "MEMBERS", "ROWS")
    rows = [
        (
            str(group.group),
            str(group.replica),
            str(group.term),
            str(group.vote or "-"),
            str(group.commit),
            _applied(group),
            f"{group.log_first}-{group.log_last}" if group.log_last >= group.log_first else "empty",
            _members(group),
            ", ".join(f"{count} {table}" for table, count in group.rows.items()) or "none",
        )
        for group in groups
    ]
    widths = [max(map(len, column)) for column in zip(head, *rows, strict=True)]
    return [_aligned(row, widths) for row in (head, *rows)]


def _applied(group: ReplicaReport) -> str:
    if group.state_lost:
        return "lost"
    return "?" if group.applied is None else str(group.applied)


def _members(group: ReplicaReport) -> str:
    """Format the voters and learners of a group.

    >>> _members(ReplicaReport(1, 1, 1, 1, 0, 0, 0, 0, 1, 0, [1, 4], [1, 2], [5], [], False))
    '1 4, outgoing 1 2, learners 5'
    """
    parts = [" ".join(map(str, group.voters))]
    for name, replicas in (("outgoing", group.outgoing), ("learners", group.learners)):
        if replicas:
            parts.append(f"{name} {' '.join(map(str, replicas))}")
    return ", ".join(parts)


def _aligned(cells: Iterable[str], widths: Sequence[int]) -> str:
    return "  ".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=True)).rstrip()
