"""Serves the ``Cluster.Backup`` RPC, which streams a point-in-time copy of one partition's leases
and key-value items.

The data comes from a read-only snapshot of the storage engine. The snapshot is consistent, because
a node writes each batch of changes atomically with the applied log index, and takes the snapshot
between two batches. The partition keeps serving during a backup. Apart from the reads, the only
cost is that the old rows in the snapshot cannot be freed.

Rows are read on the event loop in small chunks, and other work runs in between. A chunk is read
only after the previous chunk has been sent, so a slow client delays only its own backup. A client
that stops reading is disconnected after ``UNREAD_SECONDS_MAX``, so that the old rows can be
freed. At most ``backup_streams_max`` backups run concurrently.

The client can pass a revision from a linearizable read, and the node waits until it has applied
that revision. A follower can therefore serve a backup that is not stale. If the node rejects the
request, the first chunk contains the error.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator

from google.protobuf.message import DecodeError

from kvorum_proto.backup_pb2 import BackupHeader
from kvorum_proto.cluster_pb2 import BackupChunk, BackupRequest, BackupStart
from kvorum_proto.command_pb2 import BUSY, INVALID_REQUEST, UNAVAILABLE, WRONG_GROUP, Error
from kvorum_proto.wire.backup_file import checksum_of
from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.config.options import Config
from kvorum_server.kv.versions.group_view import GroupView, Slice, slices
from kvorum_server.storage.time_slice import SLICE_SECONDS, TimeSlice
from kvorum_server.transport.call_guard import status_of
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.framed_calls import UNREAD_SECONDS_MAX
from kvorum_server.transport.status import Aborted, Status

BUSY_RETRY_MS = 10_000


class BackupService:
    """The backup streams of one node.

    The constructor takes these callbacks:

    - `header` returns the backup header that describes the cluster, or None if the node has not
      joined a cluster.
    - `view` returns a read-only snapshot of a partition, or None if this node has no usable replica
      of that partition. `view` is never called during a turn.
    - `complete` is called with the partition's number when the client confirms that it has saved
      the backup. If no confirmation is expected, `complete` is called when all data has been sent.
    - `fail` stops the node after an unexpected exception.
    - `recheck` returns an error if the caller's access was revoked.
    """

    def __init__(
        self,
        *,
        config: Config,
        header: Callable[[], BackupHeader | None],
        view: Callable[[int], GroupView | None],
        complete: Callable[[int], None],
        fail: Callable[[BaseException], None],
        recheck: Callable[[ServicerContext], Error | None] = lambda _: None,
    ) -> None:
        self._config = config
        self._header = header
        self._view = view
        self._complete = complete
        self._fail = fail
        self._recheck = recheck
        self._streams = 0

    async def serve(self, request: bytes, context: ServicerContext) -> None:
        """Stream the backup of one partition, or record the client's confirmation of one."""
        try:
            parsed = BackupRequest.FromString(request)
        except DecodeError as error:
            await context.abort(
                Status.INVALID_ARGUMENT,
                f"the request is not a valid BackupRequest message: {error}",
            )
        self._streams += 1
        try:
            await self._stream(parsed, context)
        except Aborted:
            raise
        except StreamBroken:
            return
        except TimeoutError:
            await context.abort(
                Status.RESOURCE_EXHAUSTED,
                "the backup was cancelled because the client has read nothing for "
                f"{UNREAD_SECONDS_MAX:g} seconds",
            )
        except Exception as error:  # noqa: BLE001 - a bug or hardware fault stops the node
            self._fail(error)
        finally:
            self._streams -= 1

    async def _stream(self, parsed: BackupRequest, context: ServicerContext) -> None:
        if parsed.confirmation:
            header = self._header()
            if header is not None and 0 < parsed.group <= header.partitions:
                self._complete(parsed.group)
            await self._write(context, BackupChunk(last=True))
            return
        if not parsed.can_confirm:
            reason = (
                "this client is too old to save a backup; upgrade it to the release of the nodes"
            )
            await self._write(
                context, BackupChunk(error=Error(code=INVALID_REQUEST, message=reason))
            )
            return
        opened = await self._open(parsed)
        if isinstance(opened, Error):
            await self._write(context, BackupChunk(error=opened))
            return
        header, view = opened
        with contextlib.closing(view):
            start = BackupStart(header=header, group=view.saved, awaits_confirmation=True)
            await self._write(context, BackupChunk(start=start))
            leases = view.leases(with_owners=True, with_remaining=parsed.with_remaining)
            for part in self._slices(view, leases):
                digest = checksum_of(part.payload)
                chunk = BackupChunk(leases=part.payload, count=part.count, checksum=digest)
                await self._write(context, chunk)
            for part in self._slices(view, view.items()):
                digest = checksum_of(part.payload)
                chunk = BackupChunk(items=part.payload, count=part.count, checksum=digest)
                await self._write(context, chunk)
        await self._write(context, BackupChunk(last=True))

    def _slices(self, view: GroupView, encoded: Iterator[bytes]) -> Iterator[Slice]:
        config = self._config
        return slices(
            encoded,
            rows_max=config.backup_slice_rows,
            bytes_max=config.snapshot_chunk_bytes,
            # All streams read in the same iteration of the event loop, so they share one time
            # slice.
            new_time_slice=lambda: TimeSlice(view.clock, SLICE_SECONDS / self._streams),
        )

    async def _open(self, parsed: BackupRequest) -> tuple[BackupHeader, GroupView] | Error:
        """Return the header and a view, once this node has reached the requested revision."""
        if self._streams > self._config.backup_streams_max:
            return Error(
                code=BUSY,
                message=f"this node has reached its limit of {self._config.backup_streams_max} "
                "concurrent backups; wait for one to end or ask another node",
                retry_after_ms=BUSY_RETRY_MS,
            )
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._config.snapshot_timeout_ticks * self._config.tick_ms / 1000
        while True:
            header = self._header()
            view = self._view(parsed.group)
            if header is None:
                return Error(
                    code=UNAVAILABLE,
                    message="the cluster is not complete yet; start its other initial nodes",
                )
            if view is None:
                return Error(
                    code=WRONG_GROUP,
                    message=f"this node holds no data of group {parsed.group} to back up; ask "
                    "another node",
                )
            # During a sweep, the view would show only a part of an atomic delete.
            if view.saved.revision >= parsed.revision_min and not view.is_sweeping:
                return header, view
            view.close()
            # A sweep delays every replica, so another node would not respond sooner.
            if loop.time() >= deadline and not view.is_sweeping:
                return Error(
                    code=UNAVAILABLE,
                    message=f"this node is at revision {view.saved.revision} and has not reached "
                    f"revision {parsed.revision_min}, which the backup requires; ask another node",
                )
            await asyncio.sleep(self._config.tick_ms / 1000)

    async def _write(self, context: ServicerContext, chunk: BackupChunk) -> None:
        """Send `chunk`. Raise TimeoutError if the client has stopped reading."""
        if error := self._recheck(context):
            await context.abort(status_of(error), error.message)
        async with asyncio.timeout(UNREAD_SECONDS_MAX):
            await context.write(chunk.SerializeToString())
        # The write waits only for a slow client. A fast one would block the event loop until the
        # end of the backup.
        await asyncio.sleep(0)
