"""List the changes of a key range in an archive, newest first. The functions block."""

from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterator, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field

from kvorum._archive.change_stacks import ChangeStacks
from kvorum._archive.lookup import Index, time_text
from kvorum._archive.objects import READ_AHEAD, Archive, ArchiveSegment
from kvorum._archive.store import Damaged
from kvorum_proto.archive_pb2 import SegmentHeader
from kvorum_proto.command_pb2 import HistoryEvent
from kvorum_proto.wire.rules import CLOCK_SKEW_US_MAX

BATCH_BYTES = 256 << 10
"""A `Batch` ends when its changes reach this size."""

GroupChanges = list[tuple[int, HistoryEvent]]
"""Changes with their groups."""


@dataclass(slots=True)
class Batch:
    """The next changes, with warnings about parts of the period that the archive lacks."""

    changes: GroupChanges = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


class ChangeSearch:
    """Finds the changes of the keys that `matches` accepts.

    The times `since_us` and `until_us` only select segments, so the caller must filter the changes.
    A damaged segment causes a warning, or raises `Damaged` if its number is in `required`.

    The search holds up to `READ_AHEAD` segments without their bodies, one batch, and one change per
    partition. The other changes that it has found wait in `ChangeStacks`.
    """

    def __init__(
        self,
        index: Index,
        matches: Callable[[bytes], bool],
        since_us: int | None,
        until_us: int | None,
        required: Container[int] = (),
    ) -> None:
        self._index = index
        self._archive = index.archive
        self._matches = matches
        self._since_us = since_us
        self._until_us = until_us
        self._required = required
        self._names = _UserNames(index.archive)
        self._pending: dict[int, deque[tuple[SegmentHeader, ChangeStacks]]] = defaultdict(deque)
        """By partition, the segments with changes that follow its head, newest first."""
        self._heads: dict[int, HistoryEvent] = {}
        """By partition, the newest change that was found but not yielded yet."""

    def batches(self) -> Iterator[Batch]:
        """Yield the changes. Those of different partitions are ordered by time."""
        numbers = self._index.numbers
        try:
            # The times increase only within a run, so each run is searched separately. Damaged
            # segments at the end of a run have no readable `run_start`, and count as a part of it.
            while last := self._archive.first_readable(reversed(numbers)):
                start = bisect_left(numbers, last.header.run_start)
                yield from self._read(self._select(numbers[start:]))
                yield from self._pop_after(-1)  # all remaining changes of the run
                numbers = numbers[:start]
            # No segment of the remaining runs is readable, so these reads only report the damage.
            yield from self._read(numbers[::-1])
        finally:
            for segments in self._pending.values():
                for _, stacks in segments:
                    stacks.close()

    def _read(self, selected: Sequence[int]) -> Iterator[Batch]:
        for offset in range(0, len(selected), READ_AHEAD):
            numbers = selected[offset : offset + READ_AHEAD]
            # The reads end before the first yield, so that an abandoned search leaves no thread.
            reads = deque(self._archive.read_ahead(numbers))
            for number in numbers:
                yield from self._search(number, reads.popleft())
            yield Batch()  # lets the caller cancel a search that finds nothing

    def _select(self, run: Sequence[int]) -> range:
        """Return the segments of `run` that may have changes of the period, newest first."""
        first, last = run[0], run[-1]
        if self._since_us is not None:
            since_us = self._since_us - CLOCK_SKEW_US_MAX
            reached = self._index.first(lambda header: header.time_us >= since_us, run)
            # A segment also has changes from just after its `time_us`, so the range starts one
            # segment earlier. The damaged segments that `Index.first` has skipped may be in the
            # period too, so the range extends back to an undamaged one.
            earlier = [n for n in reversed(run) if reached is None or n < reached.number]
            before = self._archive.first_readable(earlier)
            first = before.header.number if before else first
        if self._until_us is not None:
            until_us = self._until_us + CLOCK_SKEW_US_MAX
            reached = self._index.first(lambda header: header.time_us >= until_us, run)
            last = reached.number if reached else last
        return range(last, first - 1, -1)

    def _search(self, number: int, read: Future[ArchiveSegment]) -> Iterator[Batch]:
        try:
            header = read.result().header
            self._add(read.result())
        except Damaged as damage:
            if number in self._required:
                raise
            yield Batch(warnings=[f"changes may be missing from the list: {damage}"])
            return
        if warning := self._missing_before(header):
            yield Batch(warnings=[warning])
        # The partitions are cut one after the other, so older segments may have later changes.
        yield from self._pop_after(header.time_us + CLOCK_SKEW_US_MAX)

    def _add(self, segment: ArchiveSegment) -> None:
        """Make the matching changes of `segment` pending. If it is damaged, add none of them."""
        with ExitStack() as cleanup:
            stacks = cleanup.enter_context(closing(ChangeStacks()))
            for group, page in self._archive.pages(segment):
                for change in page.changes:
                    if self._matches(change.item.key):
                        stacks.push(group, change)
            if stacks.tops:
                cleanup.pop_all()
        for group in list(stacks.tops):
            self._pending[group].append((segment.header, stacks))
            if group not in self._heads:
                self._advance(group)

    def _advance(self, group: int) -> None:
        """Make the next pending change of `group` its head."""
        header, stacks = self._pending[group][0]
        change = self._heads[group] = stacks.pop(group)
        if group not in stacks.tops:
            self._pending[group].popleft()
        if not stacks.tops:
            stacks.close()
        if change.author.user:
            change.author.name = self._names.of(change.author.user, header)

    def _missing_before(self, header: SegmentHeader) -> str:
        """Return a warning if changes of the period precede `header`, but are not archived."""
        if self._since_us is not None and self._since_us >= header.since_us:
            return ""
        location = self._archive.location
        since = time_text(header.since_us)
        if header.number == self._index.numbers[0]:
            # Without `since_us`, reaching the start of the archive needs no warning, unless the
            # whole period is earlier.
            ends_earlier = self._until_us and self._until_us < header.since_us
            if self._since_us is None and not ends_earlier:
                return ""
            return f"{location} starts at {since}"
        if header.previous:  # the segment continues its predecessor, so no change is missing
            return ""
        before = self._archive.first_readable([header.number - 1])
        if before is None:
            return ""  # `_search` reports a damaged segment
        if self._until_us is not None and self._until_us <= before.header.time_us:
            return ""
        return f"{location} lacks changes between {time_text(before.header.time_us)} and {since}"

    def _pop_after(self, time_us: int) -> Iterator[Batch]:
        """Remove and yield the pending changes that are later than `time_us`."""
        batch = Batch()
        size = 0
        while self._heads:
            group = max(sorted(self._heads), key=lambda candidate: self._heads[candidate].time_us)
            if self._heads[group].time_us <= time_us:
                break
            change = self._heads.pop(group)
            if self._pending[group]:
                self._advance(group)
            batch.changes.append((group, change))
            size += change.ByteSize()
            if size >= BATCH_BYTES:
                yield batch
                batch = Batch()
                size = 0
        if batch.changes:
            yield batch


class _UserNames:
    """Finds the names of user numbers in the catalogs of an archive. Numbers are not reused."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._names: dict[int, str] = {}
        self._read_digests: set[bytes] = set()

    def of(self, user: int, header: SegmentHeader) -> str:
        """Return the name of `user`, who wrote in the segment `header`."""
        self._read_catalog(header, user)
        # The user may have been removed during the segment.
        if user not in self._names:
            before = self._archive.first_readable([header.number - 1])
            if before is not None:
                self._read_catalog(before.header, user)
        return self._names.setdefault(user, f"#{user}")

    def _read_catalog(self, header: SegmentHeader, user: int) -> None:
        if user in self._names or header.catalog_digest in self._read_digests:
            return
        self._read_digests.add(header.catalog_digest)
        with suppress(Damaged):
            catalog = self._archive.catalog(header)
            self._names.update((account.number, account.name) for account in catalog.users.users)
