"""A node's listener with only the handlers that a test supplies."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping

from kvorum_proto.net.tls import Tls
from kvorum_proto.wire.stream import MESSAGE_BYTES_MAX
from kvorum_server.node.routes import task_method
from kvorum_server.transport.framed_calls import Handler
from kvorum_server.transport.http2.budgets import ReplyBudget
from kvorum_server.transport.http2.call import STREAMING
from kvorum_server.transport.http2.router import PACKAGE
from kvorum_server.transport.http2.server import Http2Server
from kvorum_server.transport.http2.task_call import Tasks
from kvorum_server.transport.listener import Listener
from kvorum_server.transport.pacing import Pacer
from kvorum_server.transport.tls_policy import TlsPolicy
from kvorum_server.transport.unauthenticated import UnauthenticatedConnections
from tests.kit.access import open_guard
from tests.kit.cluster import free_ports


def new_listener(
    handlers: Mapping[str, Handler],
    failures: list[BaseException],
    *,
    tls: Tls | None = None,
    tls_policy: TlsPolicy | None = None,
) -> Listener:
    """Return a listener that serves `handlers` over frames and as bidirectional gRPC methods."""
    tasks, guard = Tasks(failures.append), open_guard()
    http2 = Http2Server(
        {f"/{PACKAGE}{name}": task_method(one, tasks, STREAMING) for name, one in handlers.items()},
        authorize=guard.authorize,
        accounts_version=guard.accounts_version,
        http=asyncio.Protocol,
        streams_max=100,
        replies=ReplyBudget(bytes_max=64 << 20, connection_bytes_max=8 << 20),
        pacer=Pacer(),
    )
    return Listener(
        handlers,
        http2=http2,
        frame_bytes_max=MESSAGE_BYTES_MAX,
        http=asyncio.Protocol,
        unauthenticated=UnauthenticatedConnections(files_max=1 << 16),
        tls=tls,
        tls_policy=tls_policy,
        fail=failures.append,
    )


@contextlib.asynccontextmanager
async def listening(
    handlers: Mapping[str, Handler],
    *,
    tls: Tls | None = None,
    tls_policy: TlsPolicy | None = None,
) -> AsyncIterator[str]:
    """Serve `handlers` and yield the address; re-raise the first handler exception."""
    failures: list[BaseException] = []
    listener = new_listener(handlers, failures, tls=tls, tls_policy=tls_policy)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    await listener.start(address)
    try:
        yield address
    finally:
        await listener.close()
    if failures:
        raise failures[0]
