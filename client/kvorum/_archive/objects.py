"""Name, read and verify the objects that belong to one cluster."""

import re
import secrets
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import BinaryIO

from kvorum._archive.segment_file import SegmentReader
from kvorum._archive.store import Damaged, Store, StoreFailed
from kvorum_proto.archive_pb2 import ArchiveBase, ArchiveObject, SegmentHeader
from kvorum_proto.backup_pb2 import BackupHeader
from kvorum_proto.command_pb2 import ChangePage
from kvorum_proto.wire.backup_file import BackupError, BackupReader

IDLE_US = 300_000_000
"""An idle cluster gets a segment this often, which shows that nothing has changed."""
READ_AHEAD = 8
SUFFIXES = {"bases": "kvb", "bodies": "kvs"}

Show = Callable[[str, int, int | None], None]
"""Receives an activity, the bytes done and their total if it is known."""


def show_nothing(_activity: str, _done: int, _total: int | None) -> None:
    """Discard the progress."""


@dataclass(frozen=True, slots=True)
class ArchiveSegment:
    """A verified segment. A large one stores its changes in a separate object, the *body*."""

    header: SegmentHeader
    checksum: bytes
    size_bytes: int
    """Includes the body."""
    pages: list[tuple[int, bytes]]
    """Each encoded `ChangePage` with its group. `Archive.pages` also reads those in the body."""


class Archive:
    """The folder of the cluster with the hexadecimal id `cluster`.

    Reading a missing or corrupt object raises `Damaged`.
    """

    def __init__(self, store: Store, cluster: str) -> None:
        self.store = store
        self.cluster = cluster
        self.location = f"{store.location}/{cluster}"

    def exists(self, name: str) -> bool:
        return self.store.exists(f"{self.cluster}/{name}")

    def numbers(self) -> list[int]:
        names = self.store.objects(f"{self.cluster}/segments")
        return sorted(int(name[:-4]) for name in names if re.fullmatch(r"[0-9]{12}\.kvs", name))

    def add_segment(self, number: int, file: BinaryIO) -> bool:
        """Store a segment. Return False if another archiver was first."""
        return self.store.create(f"{self.cluster}/{segment_name(number)}", file)

    def add(self, folder: str, number: int, file: BinaryIO, checksum: bytes) -> ArchiveObject:
        """Store a base or a body, which expires with the segment `number`."""
        name = f"{folder}/{number:012}-{secrets.token_hex(8)}.{SUFFIXES[folder]}"
        added = ArchiveObject(name=name, checksum=checksum, size_bytes=file.tell())
        # The name is unique, so it is taken only if this upload was retried. However, obstore
        # reports every HTTP 409 as a taken name, even if nothing was stored.
        if not self.store.create(f"{self.cluster}/{name}", file) and not self.exists(name):
            raise StoreFailed(self.location, f"the upload of {name} was rejected with a conflict")
        return added

    def delete(self, name: str) -> None:
        self.store.delete(f"{self.cluster}/{name}")

    def delete_before(self, oldest: int, numbers: Iterable[int]) -> int:
        """Delete the objects that precede the segment `oldest`, and return how many."""
        names = [segment_name(number) for number in numbers if number < oldest]
        for folder, suffix in SUFFIXES.items():
            for name in self.store.objects(f"{self.cluster}/{folder}"):
                found = re.fullmatch(rf"([0-9]{{12}})-[0-9a-f]{{16}}\.{suffix}", name)
                if found and int(found[1]) < oldest:
                    names.append(f"{folder}/{name}")
        for name in names:
            self.delete(name)
        return len(names)

    def segment(self, number: int) -> ArchiveSegment:
        """Read a segment, without its body."""
        with self._open(segment_name(number)) as (file, name):
            reader = SegmentReader(file, name)
            pages = list(reader.pages())
        header = reader.header
        if (header.cluster_id.hex(), header.number) != (self.cluster, number):
            raise Damaged(
                f"{name} is misnamed: it is segment {header.number} of the cluster "
                f"{header.cluster_id.hex()}"
            )
        return ArchiveSegment(
            header, reader.checksum, reader.offset + header.body.size_bytes, pages
        )

    def first_readable(self, numbers: Iterable[int]) -> ArchiveSegment | None:
        for number in numbers:
            with suppress(Damaged):
                return self.segment(number)
        return None

    def catalog(self, header: SegmentHeader) -> BackupHeader:
        """Return the level, the settings and the users at the end of the segment `header`."""

        def has_same_catalog(number: int) -> bool:
            other = self.segment(number).header
            return (other.catalog_digest, other.base) == (header.catalog_digest, header.base)

        # A segment stores the catalog only if the catalog or the base has changed, so find the
        # first segment that has the same ones as `header`.
        numbers = range(header.base.first_segment, header.number + 1)
        position = bisect_left(numbers, True, key=has_same_catalog)
        return self.segment(numbers[position]).header.catalog

    def read_ahead(self, numbers: Iterable[int]) -> Iterator[Future[ArchiveSegment]]:
        """Yield a future for each segment in order. Up to `READ_AHEAD` are read concurrently."""
        reads: deque[Future[ArchiveSegment]] = deque()
        with ThreadPoolExecutor(READ_AHEAD) as pool:
            for number in numbers:
                reads.append(pool.submit(self.segment, number))
                if len(reads) == READ_AHEAD:
                    yield reads.popleft()
            yield from reads

    def chain(self, first: int, last: int) -> Iterator[ArchiveSegment]:
        """Yield the segments from `first` to `last`, which must continue each other."""
        previous = None
        for read in self.read_ahead(range(first, last + 1)):
            segment = read.result()
            if previous is not None:
                self.check_link(previous, segment)
            yield segment
            previous = segment

    def check_link(self, previous: ArchiveSegment, segment: ArchiveSegment) -> None:
        if segment.header.previous != previous.checksum:
            name = f"{self.location}/{segment_name(segment.header.number)}"
            raise Damaged(f"{name} does not continue the preceding segment; two archives are mixed")

    def pages(self, segment: ArchiveSegment) -> Iterator[tuple[int, ChangePage]]:
        """Yield the changes of `segment` by partition, and verify that no revision is missing."""
        groups = dict(enumerate(segment.header.groups, 1))
        counts = dict.fromkeys(groups, 0)
        last = {group: bounds.after for group, bounds in groups.items()}
        for group, payload in self._payloads(segment):
            page = ChangePage.FromString(payload)
            # A revision can span pages, so the last one of the previous page is not counted again.
            revisions = {last[group], *(change.item.mod_revision for change in page.changes)}
            counts[group] += len(revisions) - 1
            last[group] = max(revisions)
            yield group, page
        for group, bounds in groups.items():
            if (last[group], counts[group]) != (bounds.through, bounds.through - bounds.after):
                name = f"{self.location}/{segment_name(segment.header.number)}"
                raise Damaged(f"{name} lacks revisions of partition {group}")

    def _payloads(self, segment: ArchiveSegment) -> Iterator[tuple[int, bytes]]:
        yield from segment.pages
        body = segment.header.body
        if body.name:
            with self._open(body.name) as (file, name):
                reader = SegmentReader(file, name)
                yield from reader.pages()
            _check_identity(name, reader.checksum, body)

    @contextmanager
    def base(self, base: ArchiveBase) -> Iterator[BackupReader]:
        """Open a base. The caller must read all its blocks, so that the checksum is verified."""
        with self._open(base.file.name) as (file, name):
            reader = BackupReader(file, name)
            if reader.header.cluster_id.hex() != self.cluster:
                raise Damaged(f"{name} is a backup of another cluster")
            yield reader
        _check_identity(name, reader.stated_checksum, base.file)

    def verify(self, base: ArchiveBase, show: Show = show_nothing) -> None:
        """Read all blocks of `base`, which verifies their checksums."""
        with self.base(base) as reader:
            for _ in reader.blocks():
                show("verifying", reader.offset, base.file.size_bytes)

    def verify_chain(self, last: SegmentHeader) -> None:
        """Read the base and all segments that a restore of `last` needs."""
        self.verify(last.base)
        for segment in self.chain(last.base.first_segment, last.number):
            for _ in self.pages(segment):
                pass  # reading verifies them

    def previous_base(self, base: ArchiveBase) -> ArchiveBase | None:
        """Return the base before `base`, unless a gap or an unreadable segment separates them."""
        before = self.first_readable([base.first_segment - 1])
        if before is None or not self.segment(base.first_segment).header.previous:
            return None
        return before.header.base

    @contextmanager
    def _open(self, name: str) -> Iterator[tuple[BinaryIO, str]]:
        try:
            with self.store.open(f"{self.cluster}/{name}") as file:
                yield file, f"{self.location}/{name}"
        except BackupError as error:
            raise Damaged(str(error)) from None


def revision_max(header: SegmentHeader) -> int:
    """Return the highest revision in the segment `header` and all earlier ones."""
    return max([header.earlier_revision_max, *(bounds.through for bounds in header.groups)])


def segment_name(number: int) -> str:
    return f"segments/{number:012}.kvs"


def _check_identity(name: str, checksum: bytes, expected: ArchiveObject) -> None:
    if checksum != expected.checksum:
        raise Damaged(f"{name} was replaced: its checksum is not the one that the archive records")
