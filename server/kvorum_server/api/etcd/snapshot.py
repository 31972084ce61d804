"""etcd's ``Snapshot`` call, which streams a kvorum backup with the footer that etcdctl expects."""

import asyncio
import hashlib
from typing import Final

from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto.wire.backup_file import SHA256_BYTES, etcd_padding
from kvorum_server.api.backend.sdk import stream_backup
from kvorum_server.api.etcd.context import Context, minor_version
from kvorum_server.api.etcd.errors import EtcdError, kvorum_failure
from kvorum_server.transport.framed_calls import UNREAD_SECONDS_MAX
from kvorum_server.transport.status import Status

BLOB_BYTES: Final = 32 << 10


async def serve_snapshot(context: Context) -> None:
    await context.exchange.read()
    stream = SnapshotStream(context)
    await stream_backup(context.client.caller, stream, stream.drain)
    await stream.finish()


class SnapshotStream:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._unsent = bytearray()
        self._hash = hashlib.sha256()
        self._size_bytes = 0

    def write(self, data: bytes, /) -> None:
        self._unsent += data
        self._hash.update(data)
        self._size_bytes += len(data)

    async def drain(self) -> None:
        """Send the buffered bytes, as fast as the client reads."""
        while self._unsent:
            # The total size is unknown in advance. Some clients stop reading when `remaining_bytes`
            # is 0, so it always includes the final hash.
            remaining_bytes = max(len(self._unsent) - BLOB_BYTES, 0) + SHA256_BYTES
            await self._send(bytes(self._unsent[:BLOB_BYTES]), remaining_bytes)
            del self._unsent[:BLOB_BYTES]

    async def finish(self) -> None:
        self.write(etcd_padding(self._size_bytes))
        await self.drain()
        await self._send(self._hash.digest(), 0)

    async def _send(self, blob: bytes, remaining_bytes: int) -> None:
        exchange = self._context.exchange
        config = self._context.backend.config
        try:
            async with asyncio.timeout(UNREAD_SECONDS_MAX):
                await exchange.wait_for_capacity(len(blob))
        except TimeoutError:
            reason = f"the snapshot was not read for {UNREAD_SECONDS_MAX:g} seconds; start it again"
            raise EtcdError(kvorum_failure(Status.RESOURCE_EXHAUSTED, reason)) from None
        response = etcd.SnapshotResponse(
            header=self._context.header(),
            remaining_bytes=remaining_bytes,
            blob=blob,
            version=minor_version(config.etcd_api_version),
        )
        exchange.post(response.SerializeToString())
