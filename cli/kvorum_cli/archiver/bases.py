"""Save the full backups on which the segments of an archive build."""

import asyncio
import math
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

from kvorum._archive.errors import ArchiveError
from kvorum._archive.merge import scratch_errors
from kvorum._archive.objects import Archive, Show
from kvorum._archive.store import StoreFailed
from kvorum._cluster.backup import BackupMethods, saving_backup
from kvorum_cli.archiver.change_feed import ChangeFeed
from kvorum_cli.archiver.options import Options
from kvorum_cli.archiver.tail import NewBase
from kvorum_cli.archiver.upkeep import UPKEEP_SECONDS
from kvorum_proto.archive_pb2 import ArchiveBase, SegmentGroup
from kvorum_proto.runtime.threads import in_daemon_thread
from kvorum_proto.text.amounts import human_size


class BaseSaver:
    """Saves one base at a time."""

    def __init__(self, client: BackupMethods, archive: Archive, options: Options) -> None:
        self._client = client
        self._archive = archive
        self._options = options
        self._saving = asyncio.Lock()
        self._delay_seconds = 0.0
        self._attempt_ended = -math.inf

    @property
    def is_saving(self) -> bool:
        return self._saving.locked()

    @contextmanager
    def attempt(self, problem: str) -> Iterator[None]:
        """Raise `ArchiveError` if the previous attempt to solve a `Tail.problem` was too recent.

        Repeated bases are delayed, because each pauses writers and takes space.
        """
        overdue = time.monotonic() - self._attempt_ended - self._delay_seconds
        if overdue < 0:
            wait = f"waiting {self._delay_seconds:g} s between full backups"
            raise ArchiveError(f"{problem}; {wait}")
        if overdue > UPKEEP_SECONDS:  # the first attempt, or the first after a long time
            self._delay_seconds = 0
        else:
            previous = self._delay_seconds or self._options.interval_seconds
            self._delay_seconds = min(UPKEEP_SECONDS, 2 * previous)
        try:
            yield
        finally:
            self._attempt_ended = time.monotonic()

    async def discard(self, base: ArchiveBase) -> None:
        # The store may forbid deletes. A base that no segment names is harmless.
        with suppress(StoreFailed):
            await in_daemon_thread(lambda: self._archive.delete(base.file.name))

    async def save(self, first_segment: int) -> NewBase:
        base = ArchiveBase(first_segment=first_segment, time_us=time.time_ns() // 1000)
        async with self._saving:
            with (
                scratch_errors(None),
                tempfile.TemporaryFile() as file,
                self._options.progress("saving") as show,
            ):
                async with saving_backup(
                    self._client._caller, file, lambda _, size_bytes: show("", size_bytes, None)
                ) as saved:
                    base.revisions.extend(revision for _, revision in saved.revisions)
                    ends = [SegmentGroup(through=revision) for revision in base.revisions]
                    await ChangeFeed(self._client).add_digests(ends)
                    show("uploading", saved.size_bytes, None)
                    await self._upload(base, file, saved.checksum, show)
        size = human_size(saved.size_bytes)
        self._options.report("base", f"saved the full backup {base.file.name}, {size}")
        return NewBase(base, list(base.revisions), ends)

    async def _upload(self, base: ArchiveBase, file: BinaryIO, checksum: bytes, show: Show) -> None:
        """Store and verify `file`, and make it the file of `base`."""
        archive = self._archive
        base.file.CopyFrom(
            await in_daemon_thread(lambda: archive.add("bases", base.first_segment, file, checksum))
        )
        try:
            await in_daemon_thread(lambda: archive.verify(base, show))
        except ArchiveError:
            await self.discard(base)
            raise
