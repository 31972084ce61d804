"""Passes requests to free disk space to ``multigroup/reclaim.py``. They come from
``Cluster.Reclaim``, and from etcd's ``Defragment`` and ``Compact`` with the flag ``physical``.

The work belongs to the node, so it continues if the client disconnects.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Protocol

from google.protobuf.message import DecodeError

from kvorum_proto.cluster_pb2 import ReclaimProgress, ReclaimRequest
from kvorum_server.storage.engine import Engine
from kvorum_server.storage.wal import WriteAheadLog
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.status import Status

PROGRESS_SECONDS = 0.25
"""The interval between progress messages, which show the client that the node is alive."""


class ReclaimingNode(Protocol):
    """The part of ``NodeCore`` that the service uses."""

    engine: Engine
    wal: WriteAheadLog

    def reclaim(
        self, revisions: dict[int, int], done: Callable[[str], None], *, rewrites: bool
    ) -> None:
        """See ``NodeCore.reclaim``."""
        ...


class ReclaimService:
    def __init__(self, node: ReclaimingNode) -> None:
        self._node = node
        self._engine = node.engine

    async def serve(self, request: bytes, context: ServicerContext) -> None:
        """Serve ``Cluster.Reclaim``, with progress messages until the work is finished."""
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
                    # Running backups, snapshots and scans keep the replaced files open.
                    held = self._engine.stats().disk_bytes - self._engine.data_size().file_bytes
                    progress.done = True
                    progress.error = work.result()
                    progress.bytes_held = max(0, held)
                await context.write(progress.SerializeToString())
        finally:
            work.cancel()

    async def reclaim(self, revisions: Mapping[int, int], *, rewrites: bool = True) -> str:
        """Wait until this node has deleted its compacted history. Return an error message, or "" on
        success. ``events.ReclaimRequested`` describes the arguments.
        """
        result: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._node.reclaim(dict(revisions), result.set_result, rewrites=rewrites)
        return await asyncio.shield(result)

    def _disk_bytes(self) -> int:
        return self._node.wal.disk_bytes + self._engine.stats().disk_bytes
