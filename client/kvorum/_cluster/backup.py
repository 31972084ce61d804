"""The `backup` method of `AsyncClient`.

The client reads each group's revision linearizably. A node then opens a read-only snapshot of
the group's data at that revision or a later one, so that no acknowledged write is missing.

With several groups, this happens under a `global_read_lock`. All snapshots therefore show the same
moment and contain only whole transactions. Writers wait for these few round trips; readers do not.
The snapshots are copied after the lock is released.

A final backup first freezes the cluster (see `freeze`). The global read lock then waits for the
transactions that were already prepared, and nothing can change afterwards.

If a node fails, the backup must restart, because no other node has a snapshot of the same moment.
"""

import asyncio
import contextlib
import inspect
import io
import os
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Iterable,
    Iterator,
    Sequence,
)
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

from google.protobuf.message import DecodeError

from kvorum._cluster.freeze import FinalBackup, resume
from kvorum._cluster.status import cluster_status, endpoint_of, has_leaders, leader_of
from kvorum._core.results import RANGE
from kvorum._errors import (
    InvalidRequest,
    Locked,
    TransactionAborted,
    Unavailable,
    WrongGroup,
    from_wire,
)
from kvorum._io.caller import Caller
from kvorum._io.channel import failure_of, responses
from kvorum._io.logger import LOGGER
from kvorum._io.tasks import cancel_and_wait, start_task
from kvorum._kv.key_value import KeyValue
from kvorum._operations import RESERVED, TO_THE_END
from kvorum._transactions.global_read_lock import global_read_lock
from kvorum._types import Duration
from kvorum._types.maintenance import BackupSummary
from kvorum._types.status import ClusterStatus
from kvorum_proto.backup_pb2 import BackupGroup, BackupHeader
from kvorum_proto.cluster_pb2 import BackupChunk, BackupRequest, BackupStart
from kvorum_proto.command_pb2 import Query
from kvorum_proto.files.durability import full_sync
from kvorum_proto.files.staged_file import staged_file
from kvorum_proto.runtime.clock import boot_time
from kvorum_proto.runtime.threads import in_daemon_thread
from kvorum_proto.wire.backup_file import BackupWriter, checksum_of
from kvorum_proto.wire.stream import StreamBroken

STEP_SECONDS_MIN = 15.0
"""The minimum timeout for each step of a backup, such as receiving one chunk.

It exceeds the 10 seconds that a node may wait for its replica to reach the requested revision.
"""


class BackupFile(Protocol):
    """The destination of a backup: any object with a binary `write` method."""

    def write(self, data: bytes, /) -> object:
        """Append all of `data`, or raise an exception."""
        ...


RESTARTS_MAX = 2

PAUSE_SECONDS = 0.05
"""The delay between attempts to find the source nodes or to open snapshots on them."""


@dataclass(frozen=True, slots=True)
class _Opened:
    """A snapshot of one group that a node has opened for the backup."""

    endpoint: str
    stream: AsyncIterator[bytes]
    start: BackupStart


async def all_of[T](parts: Iterable[Coroutine[None, None, T]]) -> list[T]:
    """Run `parts` concurrently and return their results. If one fails, cancel the others."""
    tasks = [start_task(part) for part in parts]
    try:
        return await asyncio.gather(*tasks)
    finally:
        await cancel_and_wait(*tasks)


class BackupMethods(KeyValue):
    async def backup(
        self,
        file: BackupFile | str | os.PathLike[str],
        *,
        final: bool = False,
        source: str = "",
        without: Collection[int] = (),
        progress: Callable[[int, int], None] | None = None,
        store: Callable[[], object] | None = None,
        timeout: Duration | None = None,
    ) -> BackupSummary:
        """Write a consistent snapshot of the whole cluster to a file.

        The backup contains every write that was acknowledged before the call. With several
        partitions, writers wait for a few milliseconds while the backup starts.

        If the copy fails, a path is left unchanged. An open file is left incomplete, and a restore
        rejects it. If a node fails during the copy and `source` is omitted, the backup restarts up
        to twice, provided that `file` is a path, a `BytesIO` or a seekable file from `open`.

        Args:
            file: A path, or a file opened for binary writing. A path is created or replaced when
                the backup is complete, and only its owner can read it.
            final: Freeze the cluster first, so that the backup has every write that the cluster
                ever acknowledges. Writes raise `ClusterFrozen` until `resume_writes` is called. If
                the backup fails before its file is complete, it ends its own freeze. Requires the
                capability `members` in addition to `backup`.
            source: The name of the node to read from, such as a follower. A partition is read from
                its leader if `source` is omitted or has no replica of that partition.
            without: The numbers (`Partition.group`) of permanently lost partitions. These
                partitions are saved as empty, and the file is marked as partial.
            progress: Called with the number of items and bytes written so far.
            store: A plain function that is called in a thread when the file is complete, for
                example to upload it. If `store` raises, the nodes do not record the backup's time.
            timeout: The timeout in seconds for each request, not for the whole backup. A node
                always gets at least 15 seconds to send the next chunk of data.

        Returns:
            A summary of the backup.

        Raises:
            Busy: Concurrent backups would read more than `backup_streams_max` partitions from a
                node.
            InvalidRequest: `source` is not a node, or `without` names a partition that does not
                exist or is not lost. With `final`: `without` is given, or writes were resumed
                during the backup.
            OSError: The file cannot be written.

        Example::

            import io

            await kv.put("greeting", "hello")
            file = io.BytesIO()
            summary = await kv.backup(file)
            assert summary.size_bytes == len(file.getvalue())
        """
        if final and without:
            raise InvalidRequest(
                "a final backup cannot exclude a partition, because it must contain every write; "
                "save an ordinary backup, and restore it with --accept-loss"
            )
        caller = self._caller
        freeze = FinalBackup(caller, caller.seconds(timeout)) if final else None
        async with contextlib.AsyncExitStack() as stack:
            # The file is opened first, so that a wrong path does not interrupt the writes.
            async with _writing(file) as opened:
                if freeze is not None:
                    await stack.enter_async_context(freeze.frozen())
                new_backup = partial(
                    _Backup, caller, opened, source, without, progress, timeout, freeze=freeze
                )
                backup, summary = await _run_with_restarts(new_backup, opened)
            if store is not None:
                stored = await in_daemon_thread(store)
                if inspect.isawaitable(stored):  # also for every callback of the blocking client
                    await stored
        await backup.confirm()
        return summary

    async def resume_writes(self, *, timeout: Duration | None = None) -> bool:
        """Accept writes again after a final backup. Requires the capability `members`.

        **Delete the final backup.** It lacks the later writes, although it is still marked as
        final. Leases and keys whose TTL has passed during the freeze expire now.

        Args:
            timeout: The timeout in seconds for each request.

        Returns:
            Whether the cluster was frozen.

        Example::

            assert not await kv.resume_writes()
        """
        return await resume(self._caller, self._caller.seconds(timeout))


@contextlib.asynccontextmanager
async def saving_backup(
    caller: Caller, file: BackupFile, progress: Callable[[int, int], None]
) -> AsyncIterator[BackupSummary]:
    """Write an archive's full backup to `file`, with the remaining time of each key with a TTL. The
    nodes record the backup's time only if the block succeeds.
    """
    backup = _Backup(caller, file, "", (), progress, None, with_remaining=True)
    yield await backup.run()
    await backup.confirm()


async def _run_with_restarts(
    new_backup: Callable[[], _Backup], file: BackupFile
) -> tuple[_Backup, BackupSummary]:
    """Run a backup to `file`. If a node fails, restart the backup if possible, because other nodes
    take over its groups. For example, a node stops if the backup makes it read corrupt data.
    """
    # `seekable` is not enough: a compressing wrapper returns True, but cannot seek backwards.
    plain = io.FileIO | io.BufferedWriter | io.BufferedRandom | io.BytesIO
    if isinstance(file, plain) and file.seekable():
        start = file.tell()
        for _ in range(RESTARTS_MAX):
            backup = new_backup()
            try:
                return backup, await backup.run()
            except Unavailable:
                if not backup.may_restart:
                    raise
            file.seek(start)
            file.truncate()
    backup = new_backup()
    return backup, await backup.run()


@contextlib.asynccontextmanager
async def _writing(file: BackupFile | str | os.PathLike[str]) -> AsyncIterator[BackupFile]:
    if isinstance(file, str | os.PathLike):
        path = _replaceable_path(file)
        with staged_file(path, path.parent, os.replace) as opened:
            yield opened
            # On the event loop, syncing a large file would delay the renewal of leases.
            await asyncio.to_thread(full_sync, opened.fileno())
    elif isinstance(file, io.TextIOBase) or not hasattr(file, "write"):
        raise TypeError(f"file is {file!r}; give a path, or a file opened with mode 'wb'")
    else:
        yield file


def _replaceable_path(file: str | os.PathLike[str]) -> Path:
    path = Path(file).expanduser()
    if path.exists() and not path.is_file():
        raise OSError(f"{path} is not a regular file; choose another path, or pass an open file")
    if not path.parent.is_dir():
        raise FileNotFoundError(f"the directory {path.parent} does not exist; create it first")
    return path.resolve()  # replaces the target of a symbolic link, not the link


async def stream_backup(
    caller: Caller, file: BackupFile, drain: Callable[[], Awaitable[None]]
) -> None:
    """Write a backup to `file`, and await `drain` after each chunk, for flow control."""
    backup = _Backup(caller, file, "", (), None, None, drain)
    await backup.run()
    await backup.confirm()


class _Backup:
    """One attempt to copy every partition's snapshot to a file."""

    def __init__(
        self,
        caller: Caller,
        file: BackupFile,
        source: str,
        without: Collection[int],
        progress: Callable[[int, int], object] | None,
        timeout: Duration | None,
        drain: Callable[[], Awaitable[None]] | None = None,
        *,
        with_remaining: bool = False,
        freeze: FinalBackup | None = None,
    ) -> None:
        self._freeze = freeze
        self._drain = drain
        self._with_remaining = with_remaining
        self._caller = caller
        self._file = file
        self._writer = BackupWriter(file.write)
        self._source = source
        self._without = frozenset(without)
        self._progress = progress
        self._timeout = caller.seconds(timeout)
        self._step_seconds = max(self._timeout, STEP_SECONDS_MIN)
        self._cluster_id = b""
        self._revisions: list[tuple[int, int]] = []
        self._items = 0
        self._unconfirmed: list[_Opened] = []
        self.may_restart = False
        """Whether the copy has begun, and other nodes could serve it."""

    async def run(self) -> BackupSummary:
        table = await self._caller.table("backup", self._timeout)
        if unknown := self._without.difference(table.groups):
            raise InvalidRequest(f"the cluster has no partition {min(unknown)}")
        groups = [group for group in table.groups if group not in self._without]
        if not groups:
            raise InvalidRequest(
                "all partitions are excluded from the backup, so there is nothing to save"
            )
        async with contextlib.AsyncExitStack() as stack:
            snapshots = await self._open_together(groups, stack)
            by_group = {snapshot.start.group.group: snapshot for snapshot in snapshots}
            self._begin(snapshots[0].start.header)
            for group in table.groups:
                if group in by_group:
                    await self._copy(by_group[group])
                else:
                    others = [snapshot.start.group for snapshot in snapshots]
                    self._writer.group(_empty_replacement(group, others))
        if self._freeze is not None:
            await self._freeze.complete()
        checksum = self._writer.finish()
        # A full disk must fail the backup before the nodes record it as complete.
        if isinstance(self._file, io.IOBase):
            self._file.flush()
        self._unconfirmed = [
            snapshot for snapshot in snapshots if snapshot.start.awaits_confirmation
        ]
        return BackupSummary(
            self._cluster_id,
            self._items,
            self._writer.size_bytes,
            tuple(self._revisions),
            checksum,
        )

    async def confirm(self) -> None:
        """Make the nodes record the backup's time. Call this when the file is stored durably,
        because monitoring then reports the backup as complete.
        """
        await all_of(map(self._confirm, self._unconfirmed))

    async def _find(self, groups: Sequence[int]) -> dict[int, str]:
        """Return the source address of each of `groups`, waiting for elections if necessary. Raise
        `Unavailable`, or `InvalidRequest` for an unknown source.
        """
        deadline = boot_time() + self._step_seconds
        while True:
            endpoints = await self._endpoints(groups)
            missing = [group for group in groups if group not in endpoints]
            if not missing:
                return endpoints
            if boot_time() >= deadline:
                raise Unavailable(f"no reachable node leads group {missing[0]}; try again")
            await asyncio.sleep(PAUSE_SECONDS)

    async def _endpoints(self, groups: Sequence[int]) -> dict[int, str]:
        """Return each group's source: the chosen node if it has a replica, or else the leader. Omit
        groups with neither.
        """

        def has_sources(status: ClusterStatus) -> bool:
            has_source = not self._source or any(node.name == self._source for node in status.nodes)
            # Only the responses of all nodes can show that an excluded group has no leader.
            return has_source and has_leaders([*groups, *self._without], status)

        dispatcher = self._caller.dispatcher
        status = await cluster_status(
            self._caller.environment.dial,
            dispatcher.addresses(),
            self._timeout,
            dispatcher.cluster_id,
            until=has_sources,
        )
        preferred = [node for node in status.nodes if node.name == self._source]
        if self._source and not preferred:
            known = {member.name for node in status.nodes for member in node.members}
            if self._source in known:
                raise Unavailable(f"{self._source} does not respond; back up from another node")
            raise InvalidRequest(f"no node of the cluster is named {self._source!r}")
        for group in self._without:
            if leader_of(group, status) is not None:
                raise InvalidRequest(
                    f"group {group} cannot be excluded from the backup, because it has a leader "
                    "and only unavailable groups may be excluded; include it in the backup"
                )
        held = {replica.group for node in preferred for replica in node.groups}
        endpoints = {}
        for group in groups:
            endpoint = endpoint_of(preferred[0]) if group in held else leader_of(group, status)
            if endpoint is not None:
                endpoints[group] = endpoint
        return endpoints

    async def _open_together(
        self, groups: Sequence[int], stack: contextlib.AsyncExitStack
    ) -> list[_Opened]:
        """Open snapshots of `groups` that show the same moment. They are closed with `stack`."""
        deadline = boot_time() + self._step_seconds
        while True:
            endpoints = await self._find(groups)
            async with contextlib.AsyncExitStack() as attempt:
                try:
                    opened = await self._open_all(endpoints, attempt)
                except (Locked, TransactionAborted, Unavailable, WrongGroup) as error:
                    if boot_time() >= deadline:
                        if isinstance(error, WrongGroup):
                            raise Unavailable(
                                "the backup timed out because partitions kept moving between nodes "
                                f"({error}); start it again when the moves have finished"
                            ) from None
                        raise
                    # A partition may have moved or changed its leader, or the global read lock may
                    # have been rejected or lost. Open all snapshots again.
                    await asyncio.sleep(PAUSE_SECONDS)
                    continue
                stack.push_async_exit(attempt.pop_all())
                return opened

    async def _open_all(
        self, endpoints: dict[int, str], stack: contextlib.AsyncExitStack
    ) -> list[_Opened]:
        # The snapshot of a single group is consistent without a lock. A final backup needs the
        # lock to wait for prepared transactions.
        if len(endpoints) == 1 and self._freeze is None:
            ((group, endpoint),) = endpoints.items()
            return [await self._open_fresh(group, endpoint, stack)]
        async with global_read_lock(self._caller, list(endpoints), self._timeout):
            return await all_of(
                self._open_fresh(group, endpoint, stack) for group, endpoint in endpoints.items()
            )

    async def _open_fresh(
        self, group: int, endpoint: str, stack: contextlib.AsyncExitStack
    ) -> _Opened:
        """Open a snapshot of `group` that contains all acknowledged writes."""
        query = Query()  # a linearizable read of which only the revision is used
        query.range.key, query.range.range_end = RESERVED, TO_THE_END
        query.range.limit = 1
        query.range.keys_only = True
        route = self._caller.dispatcher.route(group)
        revision = (await self._caller.query(route, query, RANGE, self._timeout)).revision
        return await self._open(group, revision, endpoint, stack)

    async def _open(
        self, group: int, revision_min: int, endpoint: str, stack: contextlib.AsyncExitStack
    ) -> _Opened:
        """Open a snapshot of `group` at `revision_min` or later, on the node at `endpoint`."""
        request = BackupRequest(
            group=group,
            revision_min=revision_min,
            can_confirm=True,
            with_remaining=self._with_remaining,
        )
        message = request.SerializeToString()
        stream = responses(self._caller.environment.dial, endpoint, "Cluster/Backup", message)
        await stack.enter_async_context(contextlib.aclosing(stream))
        with self._translate_errors(endpoint):
            chunk = await self._next(stream)
        if chunk.HasField("error"):
            raise from_wire(chunk.error)
        # A replica can reach the revision and still lack a lease, whose grant has no revision.
        if self._freeze is not None and chunk.start.group.index < self._freeze.indexes[group]:
            raise Unavailable(f"{endpoint} lags behind its leader; back up from another node")
        return _Opened(endpoint, stream, chunk.start)

    async def _copy(self, opened: _Opened) -> None:
        group = opened.start.group
        self._revisions.append((group.group, group.revision))
        self._writer.group(group)
        with self._translate_errors(opened.endpoint):
            while not (chunk := await self._next(opened.stream)).last:
                await self._write_chunk(chunk, opened.endpoint)
                if self._drain is not None:
                    await self._drain()

    async def _confirm(self, opened: _Opened) -> None:
        endpoint = opened.endpoint
        dial = self._caller.environment.dial
        request = BackupRequest(group=opened.start.group.group, confirmation=True)
        stream = responses(dial, endpoint, "Cluster/Backup", request.SerializeToString())
        try:
            async with contextlib.aclosing(stream):
                await self._next(stream)
        except StreamBroken, StopAsyncIteration, TimeoutError:
            # The file is valid, so the caller must not discard it.
            LOGGER.warning(
                "the backup is complete, but %s did not record its time; monitoring reports the "
                "previous backup until you save another one",
                endpoint,
            )

    @contextlib.contextmanager
    def _translate_errors(self, endpoint: str) -> Iterator[None]:
        try:
            yield
        except StreamBroken as broken:
            text = f"{endpoint} interrupted the backup: {broken}; start it again"
            raise failure_of(broken, text) from None
        except StopAsyncIteration:
            raise Unavailable(f"{endpoint} ended the backup too early; start it again") from None
        except TimeoutError:
            raise Unavailable(
                f"{endpoint} sent nothing for {self._step_seconds:g} seconds; start the backup "
                "again"
            ) from None

    async def _next(self, stream: AsyncIterator[bytes]) -> BackupChunk:
        async with asyncio.timeout(self._step_seconds):
            data = await anext(stream)
        try:
            return BackupChunk.FromString(data)
        except DecodeError:
            raise StreamBroken("the node sent an invalid backup chunk") from None

    def _begin(self, saved: BackupHeader) -> None:
        header = BackupHeader()
        header.CopyFrom(saved)
        header.created_ms = time.time_ns() // 1_000_000
        header.omitted.SetInParent()
        header.omitted.groups.extend(sorted(self._without))
        if self._freeze is not None:
            header.freeze_epoch = self._freeze.epoch
            # The source node's replica of the catalog may lag.
            header.ClearField("users")
            header.MergeFrom(self._freeze.header)
        self._cluster_id = header.cluster_id
        self._writer.begin(header)
        self.may_restart = not self._source and len(self._caller.dispatcher.addresses()) > 1

    async def _write_chunk(self, chunk: BackupChunk, endpoint: str) -> None:
        """Verify and append a chunk of keys or leases from the node at `endpoint`."""
        if checksum_of(chunk.leases or chunk.items) != chunk.checksum:
            raise Unavailable(
                f"the data from {endpoint} was corrupted in transit; start the backup again"
            )
        if chunk.leases:
            self._writer.leases(chunk.count, chunk.leases)
        else:
            self._writer.items(chunk.count, chunk.items)
            self._items += chunk.count
        if self._progress is not None:
            reported = self._progress(self._items, self._writer.size_bytes)
            if inspect.isawaitable(reported):
                await reported


def _empty_replacement(group: int, others: Sequence[BackupGroup]) -> BackupGroup:
    """Return the record of an empty partition in place of the lost `group`. Its unknown revision,
    index, term and log time are the highest in `others`.

    >>> others = [BackupGroup(revision=7, index=1), BackupGroup(revision=3, index=9)]
    >>> beyond = _empty_replacement(2, others)
    >>> beyond.group, beyond.revision, beyond.index
    (2, 7, 9)
    """
    revision = max(other.revision for other in others)
    return BackupGroup(
        group=group,
        revision=revision,
        compacted_revision=revision,
        index=max(other.index for other in others),
        term=max(other.term for other in others),
        log_time=max(other.log_time for other in others),
    )
