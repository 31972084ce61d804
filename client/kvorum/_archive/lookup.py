"""Find the store and the clusters for an ARCHIVE argument, and the segment for a time."""

import importlib.util
import re
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from copy import deepcopy
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple, NoReturn

from kvorum._archive.errors import ArchiveError, InvalidArchive
from kvorum._archive.objects import IDLE_US, Archive, ArchiveSegment
from kvorum._archive.store import Damaged, DirectoryStore, Store
from kvorum_proto.archive_pb2 import SegmentHeader
from kvorum_proto.files.user_files import expand_home
from kvorum_proto.runtime.extras import install_command
from kvorum_proto.text.times import from_microseconds
from kvorum_proto.wire.rules import CLOCK_SKEW_US_MAX

CLUSTER = re.compile("[0-9a-f]{32}")
RUN = re.compile(r"(?P<folder>(.*/)?[0-9a-f]{32})/run-(?P<start>[0-9]{1,12})/?")
"""A location that selects one run."""
URL = re.compile(r"[A-Za-z][\w+]+:/")
S3_URL = re.compile(r"s3://[A-Za-z0-9][\w.-]*(/[^@?#]*)?", re.ASCII)


class NotCovered(ArchiveError):
    """An archive has no state for a time."""

    def __init__(self, line: str) -> None:
        super().__init__(f"{line}; 'kvorum backup inspect' lists the periods")


def is_archive(location: str) -> bool:
    """Return whether `location` names an archive, and not a backup file."""
    location, _ = split_run(location)
    is_path = location not in ("", "-")
    if URL.match(location):
        return True
    return is_path and expand_home(location).is_dir()


def split_run(location: str) -> tuple[str, int | None]:
    found = RUN.fullmatch(location)
    return (found["folder"], int(found["start"])) if found else (location, None)


def open_store(location: str, *, create: bool = False) -> tuple[Store, list[str]]:
    """Return the store and the names of its folders. With `create`, create a missing directory.

    If `location` is the folder of one cluster, return its parent store and only that folder.
    """
    if RUN.fullmatch(location):
        raise InvalidArchive("a run can only be read at a time; give --to, or omit /run-NUMBER")
    store = _store_at(location, create=create)
    if "segments" not in (names := store.names("")):
        return store, names
    whole = store.location if URL.match(location) else Path(store.location).absolute().as_posix()
    parent, _, name = whole.rpartition("/")
    if not CLUSTER.fullmatch(name):
        raise InvalidArchive(
            f"{location} has the contents of a cluster's folder; name it after the cluster ID, "
            "which 'kvorum backup inspect' prints for a file in bases/",
        )
    return _store_at(f"{parent}/", create=False), [name]


def _store_at(location: str, *, create: bool) -> Store:
    if location not in ("", "-") and not URL.match(location):
        return DirectoryStore(expand_home(location), create=create)
    # The error message omits the location, which may contain credentials.
    if not S3_URL.fullmatch(location):
        raise InvalidArchive(
            "an archive is a directory or s3://BUCKET/PREFIX; put an endpoint in AWS_ENDPOINT_URL, "
            "and credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        )
    if not importlib.util.find_spec("obstore"):
        raise InvalidArchive(f"an archive in S3 requires obstore: {install_command('s3')}")
    from kvorum._archive.s3_store import S3Store  # optional dependency

    return S3Store(location.rstrip("/"))


def open_archives(location: str) -> list[Archive]:
    """Return the archive of each cluster at `location`, which may end with a cluster id."""
    store, names = open_store(location)
    clusters = archived_clusters(store, names)
    if not clusters:
        raise InvalidArchive(
            f"{location} is a directory without an archive; give a backup file, or the ARCHIVE of "
            "'kvorum backup follow'",
        )
    return [Archive(store, cluster) for cluster in sorted(clusters)]


def archived_clusters(store: Store, names: Iterable[str]) -> list[str]:
    return [name for name in names if CLUSTER.fullmatch(name) and "segments" in store.names(name)]


def time_text(time_us: int) -> str:
    """Format a time as ``--to`` accepts it."""
    return from_microseconds(time_us).isoformat()


class _SearchedArchive(Archive):
    """An archive in which a segment stays damaged after one failed read.

    A read error may be temporary. A search skips damaged segments and later reads some of them
    again, so it would otherwise accept a segment that it has never compared.
    """

    def __init__(self, archive: Archive) -> None:
        super().__init__(archive.store, archive.cluster)
        self._damage: dict[int, str] = {}

    def segment(self, number: int) -> ArchiveSegment:
        if number in self._damage:
            raise Damaged(self._damage[number])
        try:
            return super().segment(number)
        except Damaged as damage:
            self._damage[number] = str(damage)
            raise


class _NamedChange(NamedTuple):
    """A change at the target time, or one microsecond later, as `before` selects it."""

    group: int
    dated_later: int
    """The last revision that precedes the change but has a later time, or 0. A new leader whose
    clock is behind causes this order.
    """


def _joined(
    first: SegmentHeader, last: SegmentHeader, named: Iterable[_NamedChange]
) -> SegmentHeader:
    """Return one header for the segments from `first` to `last`."""
    joined = deepcopy(last)
    joined.base.CopyFrom(first.base)
    for bounds, earliest in zip(joined.groups, first.groups, strict=True):
        bounds.floor = earliest.floor
    for change in named:
        bounds = joined.groups[change.group - 1]
        bounds.floor = max(bounds.floor, min(change.dated_later, bounds.cut))
    return joined


class Index:
    """Searches the segments of `archive` that have not expired."""

    def __init__(self, archive: Archive, numbers: list[int] | None = None) -> None:
        archive = _SearchedArchive(archive)
        self.archive: Archive = archive
        """Reads that depend on the result of a search must use this archive."""
        numbers = numbers or archive.numbers()
        newest = archive.first_readable(reversed(numbers))
        # If no segment is readable, `segment` raises `Damaged` with the reason.
        self.newest = (newest or archive.segment(max(numbers, default=1))).header
        """The last undamaged segment."""
        self.numbers = numbers[bisect_left(numbers, self.newest.oldest_segment) :]

    def first(
        self, matches: Callable[[SegmentHeader], bool], numbers: Sequence[int]
    ) -> SegmentHeader | None:
        """Return the first undamaged segment that `matches`.

        The search is a bisection, so all segments after a matching one must match too.
        """

        def is_reached(position: int) -> bool:
            segment = self.archive.first_readable(numbers[position:])
            return segment is None or matches(segment.header)

        position = bisect_left(range(len(numbers)), True, key=is_reached)
        segment = self.archive.first_readable(numbers[position:])
        return segment.header if segment else None

    def latest(self) -> SegmentHeader:
        """Return the last segment. Raise `Damaged` instead of falling back to `newest`."""
        try:
            return self.archive.segment(self.numbers[-1]).header
        except Damaged as damage:
            earlier = time_text(self.newest.time_us)
            raise Damaged(f"{damage}, or restore an earlier state with --to {earlier}") from None

    def at(self, time_us: int, run: int | None = None) -> SegmentHeader:
        """Return the segment that restores `time_us`. `run` selects a run by its first segment.

        Raise `NotCovered`, `Damaged`, or `InvalidArchive` if a run must be chosen.
        """
        runs = [(last, numbers) for last, numbers in self.runs() if run in (None, last.run_start)]
        # Each run has at most one candidate: its first segment that ends at or after the time. If
        # that segment also starts after the time, the run has a gap there.
        firsts = (self._first_reaching(time_us, numbers) for _, numbers in runs)
        reached = [header for header in firsts if header is not None]
        covering = [header for header in reached if header.since_us <= time_us]
        if not covering and run is not None:
            raise NotCovered(f"{self.archive.location}/run-{run} lacks {time_text(time_us)}")
        if not covering:
            self._reject(time_us, reached[0] if reached else None)
        found = covering[0]
        # The time may also have occurred in a gap of another run, or in a gap between two runs.
        may_recur = any(
            self._gap_may_contain(time_us, header, is_later=header.number > found.number)
            for header in reached
            if header is not found
        )
        if not may_recur:
            may_recur = any(
                self._run_start_may_contain(time_us, last, following)
                for (last, _), (following, _) in pairwise(runs)
            )
        may_be_expired = run is None and self._may_be_expired(time_us, found)
        if len(covering) > 1 or may_recur or may_be_expired:
            choices = " or ".join(
                f"{self.archive.location}/run-{header.run_start}" for header in covering
            )
            raise InvalidArchive(
                f"{time_text(time_us)} is ambiguous, because a clock was set back; give {choices} "
                "as the archive (every run except run-1 was saved after a clock was set back)"
            )
        return found

    def with_neighbors(self, header: SegmentHeader, time_us: int) -> SegmentHeader:
        """Return one header for the segment `header` and the adjacent segments near `time_us`."""
        span = self._span(header, time_us)
        named, _ = self._search(span, time_us)
        return _joined(span[0], span[-1], named)

    def with_named_changes(self, header: SegmentHeader, time_us: int) -> SegmentHeader | None:
        """Like `with_neighbors`, but stop at the last segment that the state at `time_us` needs.
        Return None if that time names no change.

        Later saves must not affect the result, because all machines must restore the same state.
        """
        span = self._span(header, time_us)
        named, needed = self._search(span, time_us)
        if not named:
            return None
        for last in span[span.index(header) :]:
            if all(revision <= last.groups[group - 1].cut for group, revision in needed.items()):
                break
        return _joined(span[0], last, named)

    def _search(
        self, span: list[SegmentHeader], time_us: int
    ) -> tuple[list[_NamedChange], dict[int, int]]:
        """Return the changes that `time_us` names, and the last revision of each partition that
        is named, or was written or prepared by that time.
        """
        named = []
        needed = {}
        dated_later: dict[int, int] = {}
        for read in self.archive.read_ahead(range(span[0].number, span[-1].number + 1)):
            with suppress(Damaged):  # the restore may not need this segment
                for group, page in self.archive.pages(read.result()):
                    for change in page.changes:
                        revision = change.item.mod_revision
                        was_prepared = 0 < change.author.started_us <= time_us
                        if was_prepared or change.time_us <= time_us + 1:
                            needed[group] = revision
                        if change.time_us > time_us + 1:
                            dated_later[group] = revision
                        elif change.time_us >= time_us:
                            named.append(_NamedChange(group, dated_later.get(group, 0)))
        return named, needed

    def _span(self, header: SegmentHeader, time_us: int) -> list[SegmentHeader]:
        """Return the segments around `header` that may have a change at `time_us`.

        A segment is dated by the median of the leaders' clocks. A change is dated by its own
        leader's clock, and before it commits.
        """
        span = [header]
        earliest_us = time_us - CLOCK_SKEW_US_MAX
        latest_us = time_us + CLOCK_SKEW_US_MAX
        while span[0].since_us > earliest_us and (other := self._neighbor(span[0], -1)):
            span.insert(0, other)
        while span[-1].time_us < latest_us and (other := self._neighbor(span[-1], 1)):
            span.append(other)
        return span

    def _neighbor(self, header: SegmentHeader, step: int) -> SegmentHeader | None:
        """Return the adjacent segment, unless it is damaged or expired, or either one has a gap."""
        if header.number + step not in self.numbers:
            return None
        segment = self.archive.first_readable([header.number + step])
        if segment is None or segment.header.base.first_segment < self.newest.oldest_segment:
            return None
        has_gap = any(one.since_us == one.time_us for one in (header, segment.header))
        return None if has_gap else segment.header

    def runs(self) -> list[tuple[SegmentHeader, list[int]]]:
        """Return each run's last undamaged segment and its numbers, in the order of writing."""
        numbers = self.numbers
        runs = []
        while last := self.archive.first_readable(reversed(numbers)):
            start = bisect_left(numbers, last.header.run_start)
            runs.append((last.header, numbers[start:]))
            numbers = numbers[:start]
        return runs[::-1]

    def _first_reaching(self, time_us: int, numbers: list[int]) -> SegmentHeader | None:
        """Return the first segment that ends at or after `time_us` and has an unexpired base."""
        oldest = self.newest.oldest_segment
        return self.first(
            lambda header: header.time_us >= time_us and header.base.first_segment >= oldest,
            numbers,
        )

    def _gap_may_contain(self, time_us: int, following: SegmentHeader, *, is_later: bool) -> bool:
        """Return whether `time_us` may have occurred in the gap before the segment `following`.

        `is_later` is whether `following` was saved after the segment that covers `time_us`.
        """
        if _gap_shows(following, time_us):
            return True
        # `_run_start_may_contain` checks the gap between two runs.
        if is_later and following.number == following.run_start:
            return False
        # If `following` does not continue its predecessor, the cluster may have returned to a disk
        # snapshot, which sets the log time back. Only a monotonic clock can then measure the gap.
        if not is_later and not following.previous and not following.is_gap_measured:
            return True
        # A damaged or expired predecessor may have had the time.
        before = self.archive.first_readable([following.number - 1])
        return before is None or before.header.base.first_segment < self.newest.oldest_segment

    def _run_start_may_contain(
        self, time_us: int, last: SegmentHeader, following: SegmentHeader
    ) -> bool:
        """Return whether `time_us` may have occurred between `last` and the run of `following`."""
        first = self.archive.first_readable([following.run_start])
        if first and _gap_shows(first.header, time_us):
            return True
        is_damaged = first is None or last.number + 1 < following.run_start
        return is_damaged and last.time_us < time_us <= following.previous_run_end_us

    def _may_be_expired(self, time_us: int, found: SegmentHeader) -> bool:
        """Return whether `time_us` may be in expired segments of a run before that of `found`."""
        newest = self.newest
        is_old = newest.oldest_segment > 1 and time_us < newest.time_us - newest.keep_us
        return is_old and time_us <= found.previous_run_end_us

    def _reject(self, time_us: int, following: SegmentHeader | None) -> NoReturn:
        oldest = self.newest.oldest_segment
        text = f"{self.archive.location} cannot restore {time_text(time_us)}"
        if following is None:
            end_us = self.latest().time_us
            text += f": it ends at {time_text(end_us)}"
            # An idle cluster gets a segment only every `IDLE_US`.
            if time_us - end_us <= IDLE_US:
                text += ", which is the time to give if nothing has changed since"
            raise NotCovered(text)
        since = time_text(following.since_us)
        if following.number > oldest:
            before = self.archive.segment(following.number - 1).header
            if before.base.first_segment >= oldest:
                raise NotCovered(
                    f"{text}: it has a gap from {time_text(before.time_us)} to {since}"
                )
        raise NotCovered(f"{text}: it starts at {since}")


def _gap_shows(header: SegmentHeader, time_us: int) -> bool:
    return any(period.start_us < time_us < period.end_us for period in header.gap_times)
