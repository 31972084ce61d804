"""The main loop of the archiver.

Each *step* takes a cut of the cluster and appends the changes up to it as one segment to the end of
the archive, the *tail*. An *idle step* finds nothing that needs a segment (see `Tail.needs`).

If the last chain cannot be continued, `Tail.problem` has the reason, and the step first saves a new
base.

All state can be read from the archive again, so an archiver may stop at any time. Several may share
an archive: the store accepts each segment number only once, and the loser reads the new tail.
"""

import asyncio
import io
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from typing import BinaryIO, NoReturn

from kvorum._archive.errors import ArchiveError
from kvorum._archive.lookup import archived_clusters, time_text
from kvorum._archive.merge import scratch_errors
from kvorum._archive.objects import Archive, Show, show_nothing
from kvorum._archive.segment_file import SegmentWriter
from kvorum._archive.store import Damaged, Store, StoreFull
from kvorum._cluster.backup import BackupMethods
from kvorum._errors import (
    Compacted,
    KvorumError,
    PermissionDenied,
    Unauthenticated,
    WrongCluster,
)
from kvorum_cli.archiver.actions import Action, next_action
from kvorum_cli.archiver.bases import BaseSaver
from kvorum_cli.archiver.change_feed import ChangeFeed, Cut
from kvorum_cli.archiver.clocks import interrupted_groups
from kvorum_cli.archiver.options import Options
from kvorum_cli.archiver.reporter import Reporter
from kvorum_cli.archiver.retention import Retention
from kvorum_cli.archiver.segment_times import SegmentTimes
from kvorum_cli.archiver.tail import NewBase, Tail, append
from kvorum_cli.archiver.upkeep import (
    UPKEEP_SECONDS,
    check_store,
    is_base_due,
    replay_problem,
)
from kvorum_proto.archive_pb2 import SegmentGroup, SegmentHeader
from kvorum_proto.command_pb2 import ChangePage
from kvorum_proto.runtime.threads import in_daemon_thread
from kvorum_proto.text.quoting import as_typed

FINISH_SECONDS = 8
"""The time limit for the last segment. Docker sends SIGKILL ten seconds after SIGTERM."""
RETRY_SECONDS = 1.0


class _State(Enum):
    """The values are the names of the reported events."""

    CONNECTED = ""
    STARTING = "starting"
    CATCHING_UP = "catching_up"
    FOLLOWING = "following"
    STANDBY = "standby"
    RETRYING = "retrying"


class _Outcome(Enum):
    """The result of an attempt to write a segment."""

    STORED = auto()
    TAIL_CHANGED = auto()
    NEEDS_IDLE_STEP = auto()
    """The changes have revealed a gap, before which the last idle step must be stored."""


@dataclass(frozen=True, slots=True)
class _Draft:
    """The `header` of the segment from `tail` to `cut`, and the `new` base that it may name."""

    header: SegmentHeader
    tail: Tail
    cut: Cut
    new: NewBase | None


class Archiver:
    """Appends segments. A second task saves bases and deletes expired objects."""

    def __init__(
        self, client: BackupMethods, archive: Archive, tail: Tail, options: Options
    ) -> None:
        self._feed = ChangeFeed(client)
        self._reporter = Reporter(self._feed, archive.store.location, options.interval_seconds)
        self._archive = archive
        self._options = options
        self._bases = BaseSaver(client, archive, options)
        self._retention = Retention(archive, self._reporter, options)
        self._state = _State.CONNECTED
        self._state_text = ""
        self._tail = tail
        self._new: NewBase | None = None
        """The base that the next segments should name."""
        self._is_tail_suspect = False
        """Whether the next step must list the archive, instead of checking only its end."""
        self._is_chain_verified = False
        """Whether the chain that existed at this archiver's start needs no further check."""
        self._damage_by_base: dict[str, str] = {}
        """The damage that was found in a chain, by the file name of the chain's base."""
        self._earlier_cut: Cut | None = None
        """The argument `earlier` of the functions in `clocks`."""
        self._idle: _Draft | None = None
        """The latest idle step after the last segment, stored only if a gap follows."""
        self._unconfirmed: _Draft | None = None
        """An upload that may have succeeded although it was not acknowledged."""

    @classmethod
    async def connect(cls, client: BackupMethods, store: Store, options: Options) -> Archiver:
        """Check the cluster and the store. Errors are not retried, as a typo may cause them."""
        archive = Archive(store, (await ChangeFeed(client).connect()).hex())
        tail = await in_daemon_thread(lambda: Tail.read(archive))
        archiver = cls(client, archive, tail, options)
        try:
            await in_daemon_thread(lambda: check_store(store))
        except StoreFull:
            await archiver._retention.free_space(tail.last.header)
            await in_daemon_thread(lambda: check_store(store))
        if archiver._tail.number == 1:  # no segment exists yet
            await archiver._check_new_archive()
        return archiver

    async def _check_new_archive(self) -> None:
        """Report damage if the store is empty although the cluster was archived to it before."""
        if not await self._reporter.is_known():
            return
        # Segments in any cluster's folder mean that the archive was not lost: another archiver has
        # just started it, or `recover --force-new-cluster` has changed this cluster's id.
        store = self._archive.store
        if await in_daemon_thread(lambda: archived_clusters(store, store.names(""))):
            return
        damage = f"the earlier backups in {store.location} were lost"
        self._reporter.add_damage(damage)
        dismiss = f"kvorum backup unfollow {as_typed(store.location)}"
        remedy = f"check the mount or the bucket, or run '{dismiss}' if you removed them"
        self._options.report("warning", f"{damage}; {remedy}")

    async def run(self) -> None:
        """Follow until the task is cancelled, or until the cluster is replaced."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._keep_appending())
                tasks.create_task(self._keep_maintaining())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def finish(self) -> None:
        """Save the remaining changes after `run` was cancelled.

        Warn if that fails or takes more than `FINISH_SECONDS`.
        """
        try:
            async with asyncio.timeout(FINISH_SECONDS):
                await self._append_last()
        except (KvorumError, TimeoutError) as error:
            reason = str(error) or f"the attempt took more than {FINISH_SECONDS} s"
            self._options.report("warning", f"the last changes may not be saved: {reason}")

    async def _append_last(self) -> None:
        # Retry if another archiver, or the cancelled step's upload, takes the segment's number.
        while True:
            await self._refresh_tail()
            cut = await self._feed.cut()
            await self._check_history(cut)
            if self._tail.problem:  # there is no time for a base
                raise ArchiveError(self._tail.problem)
            if await self._save_segment(cut, even_if_idle=True):
                return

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
                self._enter(_State.RETRYING, f"{error}; retrying")
                # While a store rejects writes, each attempt reads the growing backlog again.
                backoff = max(interval, time.monotonic() - started)
                is_lasting = isinstance(error, ArchiveError | Unauthenticated | PermissionDenied)
                pause = backoff if is_lasting else min(interval, RETRY_SECONDS)
            await asyncio.sleep(pause)

    async def step(self) -> None:
        """Archive the changes up to now, unless another archiver is doing so."""
        has_other_archiver = await self._refresh_tail()
        if has_other_archiver and not self._tail.problem:
            return self._enter(
                _State.STANDBY, "another follower is writing the archive; standing by"
            )
        await self._check_chain()
        try:
            await self._append()
        except WrongCluster:
            # The archiver exits now, and its successor cannot know how long the cluster was idle.
            if self._idle:
                with suppress(KvorumError):
                    await self._save_idle()
            raise
        except StoreFull:
            if self._state is not _State.RETRYING:  # once per outage, not for each retry
                await self._retention.free_space(self._tail.last.header)
            raise
        except Compacted:
            # Only a base that is saved after the compaction can continue the archive. If the tail
            # had a problem already, `_new` was saved for that problem, but is now too old too.
            unused = self._new if self._tail.problem else None
            self._new = None
            if not self._tail.problem:
                end = time_text(self._last_header().time_us)
                gap = f"the changes after {end} were compacted, so the archive has a gap"
                self._tail = replace(self._tail, problem=gap)
            if unused:
                await self._bases.discard(unused.base)
            await self._append()

    async def _refresh_tail(self) -> bool:
        """Read the current tail. Return whether another archiver has appended."""
        known = self._tail
        read = Tail.read if self._is_tail_suspect else known.refreshed
        self._is_tail_suspect = False
        self._tail = await in_daemon_thread(lambda: read(self._archive))
        if known.last.header.number and not self._tail.last.header.number:
            self._reporter.add_damage(f"the segments of {self._archive.location} were lost")
        if self._unconfirmed and self._unconfirmed.header == self._tail.last.header:
            # The new segment is this process's own, whose upload was not acknowledged.
            self._note_stored(self._unconfirmed)
            return False
        if self._tail.last.checksum != known.last.checksum:
            # These were measured from a segment that is no longer the last one.
            self._earlier_cut = None
            self._idle = None
        return self._tail.number > known.number

    def _last_header(self) -> SegmentHeader:
        return self._idle.header if self._idle else self._tail.last.header

    async def _check_chain(self) -> None:
        """Give the tail a problem if its chain was damaged when this archiver started."""
        if self._tail.problem:
            self._is_chain_verified = True  # a new chain starts anyway
            return
        last = self._tail.last.header
        if not self._is_chain_verified:
            try:
                await in_daemon_thread(lambda: self._archive.verify_chain(last))
            except Damaged as damage:
                self._damage_by_base[last.base.file.name] = str(damage)
                with suppress(KvorumError):  # the new base must follow in any case
                    await self._catch_up_on_previous_base(last)
            self._is_chain_verified = True
        # The damage remains if another archiver extends the chain before this one replaces it.
        if known_damage := self._damage_by_base.get(last.base.file.name):
            self._tail = self._tail.damaged(known_damage)

    async def _catch_up_on_previous_base(self, last: SegmentHeader) -> None:
        """If only the base of `last` is damaged, save the changes since `last`.

        The previous base can restore them, so the gap before the new base becomes shorter.
        """
        archive = self._archive
        if base := await in_daemon_thread(lambda: archive.previous_base(last.base)):
            chain = SegmentHeader(number=last.number, base=base)
            await in_daemon_thread(lambda: archive.verify_chain(chain))
            cut = await self._feed.cut()
            await self._check_history(cut)
            if not self._tail.problem:
                await self._save_segment(cut, even_if_idle=True)

    async def _check_history(self, cut: Cut) -> None:
        """Check that the cluster still has the changes of the new base and of the tail.

        Otherwise drop the new base, or give the tail a problem.
        """
        if self._new and not await self._feed.continues(self._new.ends):
            self._new = None
        tail = self._tail
        if tail.problem:
            return
        try:
            ends = await in_daemon_thread(lambda: tail.ends(self._archive))
        except Damaged as damage:
            self._tail = tail.damaged(str(damage))
            return
        # An idle step stores no segment, but it shows for how long the partitions have been idle.
        last = self._last_header()
        if loss := await self._find_loss(last, ends, cut):
            gap = f"the archive has a gap after {time_text(last.time_us)}"
            self._tail = replace(tail, problem=f"{loss}, so {gap}")

    async def _find_loss(self, last: SegmentHeader, ends: Sequence[SegmentGroup], cut: Cut) -> str:
        """Return why the cluster's history may not continue the segment `last`, or ""."""
        lost = "the cluster has lost archived changes, as after a return to a disk snapshot"
        if not await self._feed.continues(ends):
            return lost
        for group in interrupted_groups(last, ends, cut):
            end = ends[group - 1]
            if end.through <= 1:  # the partition had no changes
                continue
            change = await self._feed.first_change(group, end.through)
            if change is None:
                return (
                    f"partition {group} was interrupted and has compacted its last archived "
                    "change, which could hide a return to a disk snapshot"
                )
            # Release 0.5 left no digest of a change in the base. If the change with this revision
            # is later than `last`, another history has reused the revision.
            if not end.change_digest and change.time_us > last.time_us:
                return lost
        return ""

    async def _append(self) -> None:
        cut = await self._feed.cut()  # first, so that an outage does not increase the backoff
        await self._check_history(cut)
        tail = self._tail
        if tail.is_damaged:
            self._reporter.add_damage(tail.problem)
            # The next regular report follows the new base, which may take long or fail.
            if self._reporter.has_damage and tail.last.header.number:
                await self._reporter.send(tail.last.header.time_us, self._retention.keep_us)
        while True:
            match next_action(self._tail, self._new, has_idle_step=self._idle is not None):
                case Action.SAVE_IDLE_STEP:
                    if not await self._save_idle():
                        return
                    # Storing has replaced the tail, but its problem remains.
                    self._tail = replace(self._tail, problem=tail.problem)
                case Action.SAVE_BASE:
                    self._new = None
                    with self._bases.attempt(tail.problem):
                        self._enter(_State.STARTING, f"{tail.problem}; saving a full backup")
                        self._new = await self._bases.save(self._tail.number)
                    cut = await self._feed.cut()  # the segment must not end before its base
                case Action.SAVE_CHANGES:
                    break
        if await self._save_segment(cut):
            every = f"every {self._options.interval_seconds:g} s"
            self._enter(_State.FOLLOWING, f"saving the changes to {self._archive.location} {every}")

    async def _save_segment(self, cut: Cut, *, even_if_idle: bool = False) -> bool:
        """Complete the archive up to `cut`. Return False if another archiver was first.

        Unless `even_if_idle` is set, an idle step is not stored, but kept as `_idle`.
        """
        await self._retention.update_keep(self._tail.last.header)
        header = self._tail.next_header(cut, self._new, self._retention.oldest, self._earlier_cut)
        header.cluster_id = bytes.fromhex(self._archive.cluster)
        header.keep_us = self._retention.keep_us
        draft = _Draft(header, self._tail, cut, self._new)
        if even_if_idle or self._tail.needs(header):
            outcome = await self._write(draft)
            if outcome is _Outcome.NEEDS_IDLE_STEP and await self._save_idle():
                return await self._save_segment(cut, even_if_idle=even_if_idle)
            if outcome is not _Outcome.STORED:
                return False
        else:
            self._idle = draft
            self._earlier_cut = self._earlier_cut or cut
        await self._reporter.send(cut.time_us, self._retention.keep_us)
        return True

    async def _save_idle(self) -> bool:
        idle = self._idle
        assert idle is not None, "no idle step follows the last segment"
        file = io.BytesIO()
        return await self._store(idle, file, SegmentWriter(file, idle.header).finish())

    async def _store(self, draft: _Draft, file: BinaryIO, checksum: bytes) -> bool:
        """Append the segment in `file`. Return False if the archive has another tail by now."""
        draft.tail.assert_next(draft.header)
        is_intact = partial(draft.tail.is_intact, self._archive)
        # A segment that continues the tail is useless if the tail has been lost or replaced.
        if draft.header.previous and not await in_daemon_thread(is_intact):
            self._is_tail_suspect = True
            return False
        self._unconfirmed = draft
        tail = await in_daemon_thread(partial(append, self._archive, draft.header, file, checksum))
        if tail is None:
            return False
        self._tail = tail
        self._note_stored(draft)
        return True

    def _note_stored(self, draft: _Draft) -> None:
        self._earlier_cut = draft.cut
        self._retention.oldest = 0
        self._idle = None
        self._unconfirmed = None
        if self._new is draft.new:  # otherwise `renew_base` finished during the write
            self._new = None
        header = draft.header
        last_us = draft.tail.last.header.time_us
        if 0 < last_us < header.since_us:  # `last_us` is 0 in a new archive
            self._reporter.add_gap(last_us, header.since_us)
        # A gap without a problem of the tail can only come from a clock.
        if header.since_us != last_us and not draft.tail.problem:
            times = f"{time_text(last_us)} and {time_text(header.time_us)}"
            self._options.report("warning", f"a clock was set between the saves at {times}")

    async def _write(self, draft: _Draft) -> _Outcome:
        """Read the changes of `draft`, and store it."""
        header = draft.header
        is_behind = header.time_us - header.since_us > UPKEEP_SECONDS * 1e6
        if is_behind and self._state is not _State.RETRYING:
            self._enter(
                _State.CATCHING_UP, f"reading the changes since {time_text(header.since_us)}"
            )
        # Routine steps need no progress bar, and a new base may be showing its own.
        is_quiet = self._state is _State.FOLLOWING or self._bases.is_saving
        bar = nullcontext(show_nothing) if is_quiet else self._options.progress("catching up")
        with scratch_errors(None), tempfile.TemporaryFile() as file, bar as show:
            times = SegmentTimes(draft.tail.last.header, header, draft.cut, self._earlier_cut)
            checksum = await self._copy_changes(file, header, times.add, show)
            if self._idle and times.has_gap and not draft.tail.problem:
                return _Outcome.NEEDS_IDLE_STEP
            if times.update_header():
                # The changes have revealed a gap. The header is the first block, and the checksums
                # of all later blocks depend on it, so the whole file is written again.
                file.truncate(file.seek(0))
                checksum = await self._copy_changes(file, header, lambda *_: None, show)
            if not await self._feed.continues(header.groups):
                raise ArchiveError("the cluster lost changes while they were being read")
            is_stored = await self._store(draft, file, checksum)
            return _Outcome.STORED if is_stored else _Outcome.TAIL_CHANGED

    async def _copy_changes(
        self,
        file: BinaryIO,
        header: SegmentHeader,
        observe: Callable[[int, ChangePage], None],
        show: Show,
    ) -> bytes:
        """Write a segment, pass each page to `observe`, and return the checksum."""
        writer = SegmentWriter(file, header)
        for group, bounds in enumerate(header.groups, 1):
            async for page in self._feed.pages(group, bounds.after, bounds.through):
                observe(group, page)
                writer.page(group, page)
                show(f"partition {group} of {len(header.groups)}", file.tell(), None)
        return writer.finish()

    async def _keep_maintaining(self) -> NoReturn:
        while True:
            await self._until(lambda: self._state is _State.FOLLOWING)
            # A full store must not prevent the deletions that would free it.
            for task in (self.expire, self._renew_base_if_due):
                try:
                    await task()
                except KvorumError as error:
                    self._options.report("warning", f"{error}; retrying later")
            # With a very short retention, objects expire sooner than `UPKEEP_SECONDS`.
            await asyncio.sleep(min(UPKEEP_SECONDS, self._retention.keep_us / 1e6 / 2))

    async def _renew_base_if_due(self) -> None:
        now_us = time.time_ns() // 1000
        if self._new is None and is_base_due(
            self._tail.last.header, now_us, self._retention.keep_us
        ):
            await self.renew_base()

    async def renew_base(self) -> None:
        """Save a base for the following segments, and compare it with a replay of the archive."""
        new = await self._bases.save(self._tail.number)
        # The comparison replays the segments up to the base's revisions, so it must wait for them.
        while self._tail.problem or not new.precedes(self._tail.last.header):
            await asyncio.sleep(self._options.interval_seconds)
            if not await self._feed.continues(new.ends):
                return  # the archive may never reach the revisions of this base
        last = self._tail.last.header
        if self._tail.accepts(new):
            self._new = new
            compare = partial(replay_problem, self._archive, last, new.base, new.revisions)
            if problem := await in_daemon_thread(compare):
                self._reporter.add_damage(problem)
                self._options.report("warning", f"{problem}; later times are not affected")

    async def expire(self) -> None:
        """Delete the objects that the last segment marks as expired, and choose the next ones.

        The next segment marks the chosen objects, and a later call deletes them. An object is thus
        marked before it is deleted, so an interrupted deletion does not look like damage.
        """
        numbers = await in_daemon_thread(self._archive.numbers)
        listed = await in_daemon_thread(lambda: Tail.read(self._archive, numbers))
        # A step checks only the end of the archive. It would notice neither a deleted segment in
        # the middle, nor that the number after its tail has expired during a long pause.
        self._is_tail_suspect = bool(listed.problem) or listed.number > self._tail.number
        await self._retention.delete_before(listed.last.header.oldest_segment, numbers)
        await self._retention.choose_oldest(self._tail.last.header, numbers)

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await asyncio.sleep(self._options.interval_seconds)

    def _enter(self, state: _State, text: str) -> None:
        if (self._state, self._state_text) != (state, text):
            self._state, self._state_text = state, text
            self._options.report(state.value, text)
