"""A node's listener with only the handlers that a test supplies."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping

from kvorum_proto.net.tls import Tls
from kvorum_proto.wire.stream import MESSAGE_BYTES_MAX
from kvorum_server.transport.framed_calls import Handler
from kvorum_server.transport.listener import Listener
from kvorum_server.transport.socket_directory import SocketDirectory
from kvorum_server.transport.tls_policy import TlsPolicy
from tests.kit.cluster import free_ports


@contextlib.asynccontextmanager
async def listening(
    handlers: Mapping[str, Handler],
    *,
    tls: Tls | None = None,
    admission: TlsPolicy | None = None,
) -> AsyncIterator[str]:
    """Serve `handlers` and yield the address; re-raise the first handler exception."""
    failures: list[BaseException] = []
    (port,) = free_ports(1)
    sockets = SocketDirectory()
    listener = Listener(
        handlers,
        sockets=sockets,
        frame_bytes_max=MESSAGE_BYTES_MAX,
        http=asyncio.Protocol,
        tls=tls,
        admission=admission,
        fail=failures.append,
    )
    address = f"127.0.0.1:{port}"
    await listener.start(address)
    try:
        yield address
    finally:
        await listener.close()
        sockets.close()
    if failures:
        raise failures[0]
