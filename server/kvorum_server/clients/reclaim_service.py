"""Frees the disk space of compacted history, for the RPCs ``Cluster.Reclaim`` and ``Defragment``.

A node normally frees this space gradually. On request, it finishes deleting the compacted history,
takes a checkpoint, and rewrites the storage engine's files in a thread. It keeps serving meanwhile.
The work belongs to the node, so it continues if the client disconnects. A node starts it without a
request if it exceeds its storage quota, or if deleted rows fill much of its files.
"""

import asyncio
from collections.abc import Callable, Mapping

from google.protobuf.message import DecodeError

from kvorum_proto.cluster_pb2 import ReclaimProgress, ReclaimRequest
from kvorum_server.events import CheckpointRequested, CleanupRequested, DiscardRequested, Event
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.multigroup.stranded import is_stranded, stranded_ms
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.rows import MetaRow
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.status import Status
from kvorum_server.types import CATALOG_GROUP

POLL_SECONDS = 0.01
PROGRESS_SECONDS = 0.25
"""The interval between progress messages, which show the client that the node is alive."""

CATCH_UP_SECONDS = 30.0
"""How long a node waits for its replicas to apply a compaction."""

NO_SPACE = (
    "the disk has too little free space to rewrite the database files; add disk space or delete "
    "other files, then try again"
)


class ReclaimService:
    """Frees the disk space that compacted key history still occupies on one node. It deletes the
    old revisions and then rewrites the RocksDB files. Runs on the node's event loop.

    `free_bytes` returns the free disk space, and `log_bytes` the size of the write-ahead log.
    `fail` stops the node after an unexpected exception.
    """

    def __init__(
        self,
        *,
        manager: ReplicaManager,
        engine: RocksEngine,
        post: Callable[[Event], None],
        free_bytes: Callable[[], int],
        log_bytes: Callable[[], int],
        fail: Callable[[BaseException], None],
    ) -> None:
        self._manager = manager
        self._engine = engine
        self._post = post
        self._free_bytes = free_bytes
        self._log_bytes = log_bytes
        self._fail = fail
        self._running = asyncio.Lock()
        self._runs: set[asyncio.Task[str]] = set()
        self._next_run: asyncio.Task[str] | None = None
        self._reclaimed: dict[int, int] | None = None
        """The compacted revision of each local replica, recorded at the start of the latest attempt
        to free disk space. The attribute is None until the first attempt.
        """
        self._pause_until = 0.0

    async def serve(self, request: bytes, context: ServicerContext) -> None:
        """Serve the ``Cluster.Reclaim`` RPC, which frees the disk space used by compacted history.
        Send progress messages to the client until the work is finished.
        """
        try:
            revisions = ReclaimRequest.FromString(request).compacted_revisions
        except DecodeError as error:
            reason = f"the request is not a valid ReclaimRequest message: {error}"
            await context.abort(Status.INVALID_ARGUMENT, reason)
        progress = ReclaimProgress(bytes_before=self._disk_bytes())
        work = asyncio.ensure_future(self.reclaim(revisions))
        try:
            while not progress.done:
                await asyncio.wait((work,), timeout=PROGRESS_SECONDS)
                progress.bytes_now = self._disk_bytes()
                if work.done():
                    held = self._engine.stats().disk_bytes - self._engine.data_size().file_bytes
                    progress.done, progress.error = True, work.result()
                    progress.bytes_held = max(0, held)
                await context.write(progress.SerializeToString())
        finally:
            work.cancel()

    async def reclaim(self, revisions: Mapping[int, int]) -> str:
        """Free the disk space of all compacted history. Return an error message, or "" on success.

        `revisions` maps Raft groups to revisions. First wait until this node has compacted each
        group's history up to the given revision. Return an error if that takes longer than
        CATCH_UP_SECONDS.
        """
        if self._manager.disk_full:
            # The leader may send the compaction only after this node has freed some space.
            await asyncio.shield(self._schedule_run())
            await self._discard_stranded()
        if error := await self._catch_up(revisions):
            return error
        return await asyncio.shield(self._schedule_run())

    async def _discard_stranded(self) -> None:
        """Discard the state of the replicas that stay stranded, if that can free enough space."""
        manager, loop = self._manager, asyncio.get_running_loop()
        # A leader that has failed must be noticed before anything is discarded.
        election_ms = manager.config.election_ticks_max * manager.config.tick_ms
        deadline = loop.time() + (stranded_ms(manager.config) + election_ms) / 1000
        followers = [(one, one.applied) for one in manager.replicas.values() if not one.is_leader]
        while followers and manager.disk_full and (left := deadline - loop.time()) > 0:
            await asyncio.sleep(min(left, POLL_SECONDS))
        free_bytes = self._free_bytes() + self._engine.stats().disk_bytes
        stranded = {
            one.space: one
            for one, applied in followers
            if one.applied == applied and is_stranded(one) and free_bytes >= one.resume_bytes
        }
        self._post(DiscardRequested(tuple(one.group for one in stranded.values())))
        deadline = loop.time() + CATCH_UP_SECONDS
        for space, replica in stranded.items():
            while is_stranded(replica) and self._engine.get(MetaRow.key(space)):
                if loop.time() >= deadline:
                    return
                await asyncio.sleep(POLL_SECONDS)

    def start_if_due(self) -> None:
        """Start freeing disk space if much of it is garbage, or if the storage quota is exceeded.

        For the quota, retry only if more history was compacted or the set of replicas has changed.
        """
        # RocksDB rewrites its files only when new files are added. That takes long on a quiet node,
        # and never happens while writes are rejected.
        if self._runs or asyncio.get_running_loop().time() < self._pause_until:
            return
        manager = self._manager
        spaces = [one.space for one in manager.replicas.values() if one.group != CATALOG_GROUP]
        manager.cleanup.garbage_bytes += self._engine.take_dropped_bytes(spaces)
        if manager.cleanup.is_rewrite_due(self._engine.data_size().file_bytes) or (
            manager.quota.is_exceeded and self._compacted_revisions() != self._reclaimed
        ):
            self._schedule_run()

    async def delete_history(self, revisions: Mapping[int, int]) -> str:
        """Delete the compacted key history from the database, and wait until that is done. Return
        an error message, or "" on success. Unlike :meth:`reclaim`, this does not force RocksDB to
        shrink its files.

        `revisions` maps Raft groups to revisions. First wait until this node has compacted each
        group's history up to the given revision.
        """
        if error := await self._catch_up(revisions):
            return error
        finished = self._manager.cleanup.finished
        while self._manager.cleanup.finished == finished:
            self._post(CleanupRequested())
            await asyncio.sleep(POLL_SECONDS)
        return ""

    def close(self) -> None:
        """Cancel the running and queued tasks that free disk space.

        This does not stop a RocksDB compaction that has already started in a thread. To stop that
        too, the caller must close the storage engine.
        """
        for run in self._runs:
            run.cancel()

    async def _catch_up(self, revisions: Mapping[int, int]) -> str:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CATCH_UP_SECONDS
        while behind := [
            group
            for group, replica in self._manager.replicas.items()
            if not replica.consensus.rebuilding
            and replica.machine.status().compacted_revision < revisions.get(group, 0)
        ]:
            if loop.time() >= deadline:
                return (
                    f"the node's replica of partition {behind[0]} did not apply the compaction "
                    f"within {CATCH_UP_SECONDS:g} s; try again when 'kvorum status' shows no lag"
                )
            await asyncio.sleep(POLL_SECONDS)
        return ""

    def _compacted_revisions(self) -> dict[int, int]:
        replicas = self._manager.replicas.values()
        return {one.space: one.machine.status().compacted_revision for one in replicas}

    def _schedule_run(self) -> "asyncio.Task[str]":
        # A run that has already started may have missed the caller's compaction. All callers that
        # arrive during a run therefore share the next one.
        if self._next_run is None:
            self._next_run = asyncio.create_task(self._run())
            self._runs.add(self._next_run)
            self._next_run.add_done_callback(self._run_ended)
        return self._next_run

    async def _run(self) -> str:
        async with self._running:
            loop = asyncio.get_running_loop()
            started_at = loop.time()
            self._next_run, self._reclaimed = None, self._compacted_revisions()
            is_complete = await self._free_space()
            # Automatic runs take at most half of the time.
            self._pause_until = loop.time() + (loop.time() - started_at)
            return "" if is_complete else NO_SPACE

    async def _free_space(self) -> bool:
        """Delete the compacted history, take a checkpoint and rewrite the database files. Return
        False if the disk has too little free space for that.
        """
        await self.delete_history({})
        self._manager.cleanup.garbage_bytes = 0
        checkpoints = self._manager.checkpoints
        started = checkpoints.started
        self._post(CheckpointRequested())
        while checkpoints.finished <= started:
            # A running flush makes the quick check fail, because its rows count twice.
            if not (
                self._engine.can_flush(self._free_bytes())
                or await asyncio.to_thread(self._engine.flush_if_it_fits)
            ):
                return False
            await asyncio.sleep(POLL_SECONDS)
        return await asyncio.to_thread(self._engine.compact, self._free_bytes)

    def _run_ended(self, run: "asyncio.Task[str]") -> None:
        self._runs.discard(run)
        if not run.cancelled() and (error := run.exception()) is not None:
            self._fail(error)

    def _disk_bytes(self) -> int:
        return self._log_bytes() + self._engine.stats().disk_bytes
