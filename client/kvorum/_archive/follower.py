"""Run ``kvorum backup follow``. All its state can be read from the archive again."""

import asyncio
import math
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import NoReturn, TypeVar

from kvorum._archive.change_feed import ChangeFeed
from kvorum._archive.errors import ArchiveError
from kvorum._archive.lookup import time_text
from kvorum._archive.merge import scratch_errors
from kvorum._archive.objects import Archive, Show, show_nothing
from kvorum._archive.segment_file import SegmentWriter
from kvorum._archive.store import Store, StoreFull
from kvorum._archive.tail import NewBase, Tail, append
from kvorum._archive.upkeep import check_store, oldest_needed, replay_problem
from kvorum._cluster.backup import BackupMethods
from kvorum._errors import (
    Compacted,
    KvorumError,
    PermissionDenied,
    Unauthenticated,
    WrongCluster,
)
from kvorum_proto.amounts import human_size
from kvorum_proto.archive_pb2 import ArchiveBase, SegmentHeader

T = TypeVar("T")

BASE_SECONDS = 86_400
OUTGROWN_BYTES_MIN = 256 << 20
"""A base is also due when its segments exceed both this size and its own."""
UPKEEP_SECONDS = 600
RETRY_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class Options:
    """`report` receives an event's name and text. `progress` opens a progress bar."""

    keep_seconds: float
    interval_seconds: float
    report: Callable[[str, str], None]
    progress: Callable[[str], AbstractContextManager[Show]]


class _BaseBackoff:
    """Limits unplanned bases, because each one pauses writers and takes space."""

    def __init__(self, first_seconds: float) -> None:
        self._first_seconds = first_seconds
        self._delay_seconds = 0.0
        self._ended = -math.inf

    @contextmanager
    def attempt(self, problem: str) -> Iterator[None]:
        """Raise `ArchiveError` if the previous attempt was too recent."""
        overdue = time.monotonic() - self._ended - self._delay_seconds
        if overdue < 0:
            wait = f"waiting {self._delay_seconds:g} s between full backups"
            raise ArchiveError(f"{problem}; {wait}")
        doubled = min(UPKEEP_SECONDS, 2 * (self._delay_seconds or self._first_seconds))
        self._delay_seconds = 0 if overdue > UPKEEP_SECONDS else doubled
        try:
            yield
        finally:
            self._ended = time.monotonic()


class Follower:
    """Appends segments. A second task saves bases and deletes expired objects."""

    def __init__(
        self, client: BackupMethods, archive: Archive, tail: Tail, options: Options
    ) -> None:
        self._client = client
        self._feed = ChangeFeed(client)
        self._archive = archive
        self._tail = tail
        self._options = options
        self._new: NewBase | None = None
        self._oldest = 0
        self._saving = asyncio.Lock()
        self._state = ("", "")
        self._backoff = _BaseBackoff(options.interval_seconds)
        self._is_tail_suspect = False

    @classmethod
    async def connect(cls, client: BackupMethods, store: Store, options: Options) -> "Follower":
        """Check the cluster and the store. Errors are not retried, because they may be typos."""
        archive = Archive(store, (await ChangeFeed(client).connect()).hex())
        follower = cls(client, archive, await _in_thread(lambda: Tail.read(archive)), options)
        try:
            await _in_thread(lambda: check_store(store))
        except StoreFull:
            await follower._free_space()
            await _in_thread(lambda: check_store(store))
        return follower

    async def run(self) -> None:
        """Follow until the task is cancelled, or until the cluster is replaced."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._keep_appending())
                tasks.create_task(self._keep_maintaining())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _keep_appending(self) -> NoReturn:
        interval = self._options.interval_seconds
        while True:
            started = time.monotonic()
            try:
                await self.step()
                pause = started + interval - time.monotonic()
            except WrongCluster:
                raise
            except KvorumError as error:
                self._enter("retrying", f"{error}; retrying")
                # While a store rejects writes, each attempt reads the growing backlog again.
                backoff = max(interval, time.monotonic() - started)
                is_lasting = isinstance(error, ArchiveError | Unauthenticated | PermissionDenied)
                pause = backoff if is_lasting else min(interval, RETRY_SECONDS)
            await asyncio.sleep(pause)

    async def step(self) -> None:
        """Archive the changes up to now, unless another follower is doing so."""
        known = self._tail
        read = Tail.read if self._is_tail_suspect else known.refreshed
        self._is_tail_suspect = False
        self._tail = await _in_thread(lambda: read(self._archive))
        if self._tail.number > known.number and not self._tail.problem:
            return self._enter("standby", "another follower is writing the archive; standing by")
        try:
            await self._append()
        except StoreFull:
            if self._state[0] != "retrying":
                await self._free_space()
            raise
        except Compacted:
            unused = self._new if self._tail.problem else None
            end = time_text(self._tail.last.header.time_us)
            gap = f"the changes after {end} were compacted, so the archive has a gap"
            self._tail, self._new = replace(self._tail, problem=self._tail.problem or gap), None
            if unused:
                await _in_thread(lambda: self._archive.delete(unused.base.file.name))
            await self._append()

    async def _append(self) -> None:
        tail, new = self._tail, self._new
        cut = await self._feed.cut()  # first, so that an outage does not increase the backoff
        if tail.problem and (new is None or new.base.first_segment != tail.number):
            self._new = None
            with self._backoff.attempt(tail.problem):
                self._enter("starting", f"{tail.problem}; saving a full backup")
                new = self._new = await self._save_base()
            cut = await self._feed.cut()
        if header := tail.next_header(cut, new, self._oldest):
            if (appended := await self._write(header)) is None:
                return
            self._tail, self._oldest = appended, 0
            self._new = None if self._new is new else self._new
        await self._feed.record(cut.time_us, self._options.interval_seconds)
        every = f"every {self._options.interval_seconds:g} s"
        self._enter("following", f"saving the changes to {self._archive.location} {every}")

    async def _write(self, header: SegmentHeader) -> Tail | None:
        header.cluster_id = bytes.fromhex(self._archive.cluster)
        is_behind = header.time_us - header.since_us > UPKEEP_SECONDS * 1e6
        if is_behind and self._state[0] != "retrying":
            self._enter("catching_up", f"reading the changes since {time_text(header.since_us)}")
        is_quiet = self._state[0] == "following" or self._saving.locked()
        bar = nullcontext(show_nothing) if is_quiet else self._options.progress("catching up")
        with scratch_errors(None), tempfile.TemporaryFile() as file, bar as show:
            writer = SegmentWriter(file, header)
            for group, one in enumerate(header.groups, 1):
                async for page in self._feed.pages(group, one.after, one.through):
                    writer.page(group, page)
                    show(f"partition {group} of {len(header.groups)}", file.tell(), None)
            checksum = writer.finish()
            return await _in_thread(lambda: append(self._archive, header, file, checksum))

    async def _save_base(self) -> NewBase:
        base = ArchiveBase(first_segment=self._tail.number, time_us=time.time_ns() // 1000)
        archive = self._archive
        async with self._saving:
            with (
                scratch_errors(None),
                tempfile.TemporaryFile() as file,
                self._options.progress("saving") as show,
            ):
                saved = await self._client.backup(file, progress=lambda _, n: show("", n, None))
                show("uploading", saved.size_bytes, None)
                added = await _in_thread(
                    lambda: archive.add("bases", base.first_segment, file, saved.checksum)
                )
                base.file.CopyFrom(added)
                try:
                    await _in_thread(lambda: archive.verify(base, show))
                except ArchiveError:
                    await _in_thread(lambda: archive.delete(added.name))
                    raise
        size = human_size(saved.size_bytes)
        self._options.report("base", f"saved the full backup {base.file.name}, {size}")
        return NewBase(base, [revision for _, revision in saved.revisions])

    async def _keep_maintaining(self) -> NoReturn:
        while True:
            await self._until(lambda: self._state[0] == "following")
            # A full store must not prevent the deletions that would free it.
            for task in (self.expire, self._renew_base_if_due):
                try:
                    await task()
                except KvorumError as error:
                    self._options.report("warning", f"{error}; retrying later")
            await asyncio.sleep(min(UPKEEP_SECONDS, self._options.keep_seconds / 2))

    async def _renew_base_if_due(self) -> None:
        last = self._tail.last.header
        age_seconds = abs(time.time() - last.base.time_us / 1e6)
        is_old = age_seconds >= min(BASE_SECONDS, self._options.keep_seconds)
        is_outgrown = last.bytes_since_base > max(last.base.file.size_bytes, OUTGROWN_BYTES_MIN)
        if (is_old or is_outgrown) and self._new is None:
            await self.renew_base()

    async def renew_base(self) -> None:
        """Save a base for the following segments, and compare it with the earlier ones."""
        new = await self._save_base()
        await self._until(lambda: not self._tail.problem and new.precedes(self._tail.last.header))
        last = self._tail.last.header
        if last.base.first_segment < new.base.first_segment <= self._tail.number:
            self._new = new
            arguments = self._archive, last, new.base, new.revisions
            if problem := await _in_thread(lambda: replay_problem(*arguments)):
                self._options.report("warning", f"{problem}; later times are not affected")

    async def expire(self) -> None:
        """Delete the objects that the last segment marks as expired, and mark the next ones.

        In this order, an interrupted deletion does not look like damage.
        """
        numbers = await _in_thread(self._archive.numbers)
        listed = await _in_thread(lambda: Tail.read(self._archive, numbers))
        # A step misses a deleted segment, and that its own numbers expired during a long pause.
        self._is_tail_suspect = bool(listed.problem) or listed.number > self._tail.number
        await self._delete_before(listed.last.header.oldest_segment, numbers)
        await self._choose_oldest(numbers)

    async def _free_space(self) -> None:
        """Delete expired objects before marking them, because the mark needs space too."""
        if numbers := await _in_thread(self._archive.numbers):
            await self._choose_oldest(numbers)
            await self._delete_before(self._oldest, numbers)

    async def _choose_oldest(self, numbers: list[int]) -> None:
        keep_us = int(self._options.keep_seconds * 1e6)
        self._oldest = await _in_thread(lambda: oldest_needed(self._archive, keep_us, numbers))

    async def _delete_before(self, oldest: int, numbers: list[int]) -> None:
        if deleted := await _in_thread(lambda: self._archive.delete_before(oldest, numbers)):
            self._options.report("expired", f"deleted {deleted} expired objects")

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await asyncio.sleep(self._options.interval_seconds)

    def _enter(self, state: str, text: str) -> None:
        if self._state != (state, text):
            self._state = state, text
            self._options.report(state, text)


async def _in_thread(call: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`, but a hung store does not delay the exit."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as error:  # noqa: BLE001 - raised in the caller
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(future)
