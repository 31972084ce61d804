"""Merge a base and its segments into an ordinary backup.

`kvorum_proto/archive.proto` defines the revisions `floor`, `start`, `cut` and `through`.
"""

import sqlite3
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import BinaryIO

from kvorum._archive.changes import KeyFilter, Record, SelectedChanges
from kvorum._archive.errors import ArchiveIOError
from kvorum._archive.leases import Leases, Origin
from kvorum._archive.objects import Archive, Show, show_nothing
from kvorum._archive.store import Damaged
from kvorum_proto.archive_pb2 import ArchiveBase, SegmentGroup, SegmentHeader
from kvorum_proto.backup_pb2 import BackupGroup, BackupHeader, BackupUsers
from kvorum_proto.wire.backup_file import (
    BackupReader,
    BackupWriter,
    ItemsBlock,
    LeasesBlock,
    encode_item,
)

BLOCK_BYTES = 1 << 20

Blocks = list[tuple[int, int]]
"""The number of items and of bytes in each block."""
ChooseUsers = Callable[[BackupUsers, BackupUsers], BackupUsers]
"""Receives the users at the restored time and at the next save, and returns those of the backup."""


class _DamagedBase(Damaged):
    """The base is unusable, but the segments are intact."""


@dataclass(frozen=True, slots=True)
class Merge:
    """The state at `time_us`, which the segment `target` covers. `scratch` is a directory for
    temporary files.
    """

    archive: Archive
    target: SegmentHeader
    time_us: int
    scratch: Path | None = None
    show: Show = show_nothing
    history_of: KeyFilter | None = None
    """See `SelectedChanges`."""
    span: SegmentHeader | None = None
    """One header for `target` and adjacent segments. If set, it is the source of the keys."""
    choose_users: ChooseUsers | None = None

    @property
    def _source(self) -> SegmentHeader:
        return self.span or self.target

    def write(self, file: BinaryIO, warn: Callable[[str], None]) -> int:
        """Write the backup. Return how many revisions it lacks below those that it states.

        `warn` reports omitted changes, uncertain TTLs and a damaged base.
        """
        base = self._source.base
        while True:
            try:
                with scratch_errors(self.scratch):
                    dropped = self._write(base, BackupWriter(file.write), warn)
                    file.flush()
                    return dropped
            except _DamagedBase as damage:
                if (previous := self.archive.previous_base(base)) is None:
                    raise
                warn(f"{damage}; trying the previous full backup")
                base = previous
                file.truncate(file.seek(0))

    def _write(self, base: ArchiveBase, writer: BackupWriter, warn: Callable[[str], None]) -> int:
        # If `time_us` is the end of the segment, the revisions up to `start` are known to precede
        # that time, so they are restored even if a wrong clock has dated them later.
        is_end = self.time_us == self._source.time_us
        bounds = [
            SegmentGroup(
                floor=stored.start if is_end else stored.floor,
                start=stored.start,
                cut=stored.cut,
                through=stored.through,
            )
            for stored in self._source.groups
        ]
        with (
            closing(
                SelectedChanges(bounds, self.time_us, self.scratch, self.history_of)
            ) as changes,
            tempfile.TemporaryFile(dir=self.scratch) as spool,
        ):
            catalogs = self._collect(base, changes)
            log_times = self._log_times(changes)
            # In a backup, a partition's leases precede its items. The needed leases are known
            # only after the items of all partitions have been read, so the items are spooled first.
            groups = []
            try:
                with self.archive.base(base) as reader:
                    writer.begin(self._header(reader.header, catalogs))
                    for saved, records in _groups(reader, changes, base, self.show):
                        blocks = _spool(saved.group, records, changes.leases, spool)
                        groups.append((self._position(saved, log_times), blocks))
            except Damaged as damage:
                raise _DamagedBase(str(damage)) from None
            for warning in changes.leases.finish(self.target.groups):
                warn(warning)
            # Only a time from the history includes the writes that were still in flight.
            if self.span and (omitted := changes.count_omitted()):
                warn(
                    f"the state omits {omitted:,} of the changes up to that time, which committed "
                    "during the last usable save; if 'kvorum backup follow' is running, retry "
                    "after its next save"
                )
            self._write_groups(writer, groups, changes.leases, spool)
            writer.finish()
            return changes.count_dropped_revisions()

    def _collect(self, base: ArchiveBase, changes: SelectedChanges) -> list[SegmentHeader]:
        """Fill `changes`, and return the last two headers with a catalog.

        `_header` needs two, because it may ignore the users of the last one.
        """
        catalogs: list[SegmentHeader] = []
        done = 0
        # The first changes may be in the base already. Applying them again has no effect.
        for segment in self.archive.chain(base.first_segment, self._source.number):
            for group, page in self.archive.pages(segment):
                changes.add(group, page)
            if segment.header.HasField("catalog") and segment.header.number <= self.target.number:
                catalogs = [*catalogs[-1:], segment.header]
            done += segment.size_bytes
            self.show("changes", done, max(done, self.target.bytes_since_base))
        changes.finish()
        return catalogs

    def _log_times(self, changes: SelectedChanges) -> dict[int, int]:
        """Return a lower bound of each partition's log time at `time_us`."""
        # A restart or a disk snapshot sets the log time back to that of the last entry, and new
        # leases count from there. The last log time before `time_us` therefore replaces even a
        # higher one of the previous segment, and is capped by the log times that follow.
        reached = self._previous_log_times() | changes.log_times
        log_times = {}
        for group, end in enumerate(self.target.groups, 1):
            next_log_time = changes.next_log_times.get(group, end.log_time)
            from_before = min(reached.get(group, 0), next_log_time)
            from_after = changes.later_log_times.get(group, 0)
            log_times[group] = min(max(from_before, from_after), end.log_time)
        return log_times

    def _previous(self) -> SegmentHeader | None:
        """Return the segment that `target` continues, if that is readable."""
        if not self.target.previous:
            return None
        segment = self.archive.first_readable([self.target.number - 1])
        return segment.header if segment else None

    def _previous_log_times(self) -> dict[int, int]:
        if (previous := self._previous()) is None:
            return {}
        return {group: bounds.log_time for group, bounds in enumerate(previous.groups, 1)}

    def _header(self, header: BackupHeader, catalogs: Sequence[SegmentHeader]) -> BackupHeader:
        header.created_ms = self.time_us // 1000
        header.freeze_epoch = 0  # the cluster may have accepted writes again after a final base
        last_saved = None
        for segment in catalogs:
            header.level = max(header.level, segment.catalog.level)
            header.settings.update(segment.catalog.settings)
            # Changes of users are not dated. Those in the target segment may be later than
            # `time_us`, and may be the mistake to undo, so they count only at the segment's end.
            if segment.number < self.target.number or self.time_us == segment.time_us:
                last_saved = segment.catalog
        # The base may have been saved after `time_us`, so its users are the last resort.
        if last_saved is None and (previous := self._previous()) is not None:
            with suppress(Damaged):  # the segments before the base may have expired
                last_saved = self.archive.catalog(previous)
        if last_saved is not None:
            header.ClearField("users")
            if last_saved.HasField("users"):
                header.users.CopyFrom(last_saved.users)
        if self.choose_users:
            saved = catalogs[-1].catalog.users if catalogs else header.users
            users = self.choose_users(header.users, saved)
            if users != header.users:
                header.users.CopyFrom(users)
        return header

    def _position(self, saved: BackupGroup, log_times: dict[int, int]) -> BackupGroup:
        """Set the log time, index and revision of `saved` to those of the restored state.

        The partitions had reached `log_times` by `time_us`.
        """
        end = self.target.groups[saved.group - 1]
        # TTLs depend on the log time, which stops while the cluster is down. The base is not a
        # lower bound, because it may have been saved after `time_us`.
        earliest = log_times[saved.group]
        ms_until_end = (self.target.time_us - self.time_us) // 1000
        saved.log_time = max(earliest, end.log_time - ms_until_end)
        # Below level 9, session ids follow log indexes, so a restore must skip the used ones.
        # Segments do not record the index, so estimate one entry for each revision.
        through = self._source.groups[saved.group - 1].through
        saved.index += max(0, through - saved.revision)
        saved.revision = through
        return saved

    def _write_groups(
        self,
        writer: BackupWriter,
        groups: Iterable[tuple[BackupGroup, Blocks]],
        leases: Leases,
        spool: BinaryIO,
    ) -> None:
        total = spool.tell()
        spool.seek(0)
        for saved, blocks in groups:
            writer.group(saved)
            for count, payload in _blocks(leases.encoded(saved.group, saved.log_time)):
                writer.leases(count, payload)
            for count, size in blocks:
                writer.items(count, spool.read(size))
                self.show(f"partition {saved.group}", spool.tell(), total)


def _spool(group: int, records: Iterable[Record], leases: Leases, spool: BinaryIO) -> Blocks:
    """Append the items of `records` to `spool`, and note their leases."""

    def items() -> Iterator[bytes]:
        for key, lease, item in records:
            if lease:
                leases.use(group, lease, key)
            yield item

    return [(count, spool.write(payload)) for count, payload in _blocks(items())]


def replayed_items(
    archive: Archive, last: SegmentHeader, revisions: Sequence[int]
) -> Iterator[bytes]:
    """Yield the encoded items at exactly `revisions`, from the base of `last` and its segments."""
    bounds = [
        SegmentGroup(floor=revision, cut=revision, through=revision) for revision in revisions
    ]
    # With these bounds, the revisions alone select the changes, so the time 0 has no effect.
    with scratch_errors(None), closing(SelectedChanges(bounds, 0, None)) as changes:
        Merge(archive, last, last.time_us)._collect(last.base, changes)  # fills `changes`
        with archive.base(last.base) as reader:
            for _, records in _groups(reader, changes, last.base, show_nothing):
                yield from (item for _, _, item in records)


@contextmanager
def scratch_errors(scratch: Path | None) -> Iterator[None]:
    """Report an I/O error of the temporary files in `scratch`, or in the default directory."""
    try:
        yield
    except (OSError, sqlite3.OperationalError) as error:
        places = " and ".join(str(place) for place in (scratch, tempfile.gettempdir()) if place)
        raise ArchiveIOError(f"{error}; check the free space in {places}, or set TMPDIR") from None


def _groups(
    reader: BackupReader, changes: SelectedChanges, base: ArchiveBase, show: Show
) -> Iterator[tuple[BackupGroup, Iterator[Record]]]:
    """Yield each group of a base, with its records after `changes`."""

    def records(group: int, log_time: int, blocks: Iterable[object]) -> Iterator[Record]:
        for block in blocks:
            if isinstance(block, LeasesBlock):
                changes.leases.describe(group, block.leases(), Origin.BASE, log_time)
            elif isinstance(block, ItemsBlock):
                for item in block.items():
                    if item.lease:
                        changes.leases.add_version(item.key, item.mod_revision, item.lease)
                    yield item.key, item.lease, encode_item(*item)
            show("full backup", reader.offset, base.file.size_bytes)

    # The last of the reader's `counts` belongs to the group of the block that it has just read.
    for group, blocks in groupby(reader.blocks(), lambda _: reader.counts[-1].group):
        saved = next(blocks)
        assert isinstance(saved, BackupGroup), "the reader checks the order"
        old = records(group, saved.log_time, blocks)  # noqa: B031 - consumed in order
        merged = _overlay(old, changes.records(group))
        yield saved, ((key, lease, item) for key, lease, item in merged if item)  # without deletes


def _overlay(old: Iterator[Record], new: Iterator[Record]) -> Iterator[Record]:
    """Merge two sequences in key order. For a key that is in both, yield the `new` record."""
    pending = next(old, None)
    for record in new:
        while pending is not None and pending[0] <= record[0]:
            if pending[0] != record[0]:
                yield pending
            pending = next(old, None)
        yield record
    if pending is not None:
        yield pending
        yield from old


def _blocks(records: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
    count = 0
    payload = bytearray()
    for record in records:
        count += 1
        payload += record
        if len(payload) >= BLOCK_BYTES:
            yield count, bytes(payload)
            count = 0
            payload = bytearray()
    if count:
        yield count, bytes(payload)
