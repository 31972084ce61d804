"""Verify every unexpired object of an archive, and list the restorable times."""

from dataclasses import dataclass, field

from kvorum._archive.lookup import Index
from kvorum._archive.objects import Archive, ArchiveSegment, Show, segment_name
from kvorum._archive.store import Damaged
from kvorum_proto.archive_pb2 import ArchiveBase


@dataclass(slots=True)
class Report:
    """The contents of one cluster's archive. The counts omit damaged and expired objects."""

    periods: list[tuple[int, int]] = field(default_factory=list)
    """The first and the last time of each restorable period, in Unix microseconds."""
    problems: list[str] = field(default_factory=list)
    bases: int = 0
    segments: int = 0
    changes: int = 0
    size_bytes: int = 0


def inspect_archive(archive: Archive, show: Show) -> Report:
    try:
        index = Index(archive)
    except Damaged as damage:
        return Report(problems=[str(damage)])
    archive = index.archive
    report = Report()
    oldest = index.newest.oldest_segment
    expected = oldest
    previous: ArchiveSegment | None = None
    chain_start = oldest  # the first segment since which none was missing or damaged
    # The last base that was seen, and the last intact one, each as its `first_segment`.
    seen_base = oldest - 1
    good_base = 0
    for number, read in zip(index.numbers, archive.read_ahead(index.numbers), strict=True):
        if number > expected:
            problem = f"{archive.location}/{segment_name(expected)} is missing"
            if number > expected + 1:
                problem += f", and so are the next {number - expected - 1}"
            report.problems.append(problem)
            previous = None
        expected = number + 1
        try:
            segment = read.result()
            report.changes += sum(len(page.changes) for _, page in archive.pages(segment))
            if previous and segment.header.previous:
                archive.check_link(previous, segment)
            else:
                chain_start = number
        except Damaged as damage:
            report.problems.append(str(damage))
            previous = None
            continue
        previous = segment
        header = segment.header
        report.segments += 1
        report.size_bytes += segment.size_bytes
        show(f"segment {report.segments} of {len(index.numbers)}", report.size_bytes, None)
        if header.base.first_segment > seen_base:
            seen_base = header.base.first_segment
            if _verify(archive, header.base, report, show):
                good_base = seen_base
        # A restore needs an intact base and every segment since. It can use an earlier base.
        if good_base >= chain_start:
            since_us = header.since_us
            if report.periods and report.periods[-1][1] == since_us:
                since_us, _ = report.periods.pop()
            report.periods.append((since_us, header.time_us))
    return report


def _verify(archive: Archive, base: ArchiveBase, report: Report, show: Show) -> bool:
    try:
        archive.verify(base, lambda name, done, _: show(name, report.size_bytes + done, None))
    except Damaged as damage:
        report.problems.append(str(damage))
        return False
    report.bases += 1
    report.size_bytes += base.file.size_bytes
    return True
