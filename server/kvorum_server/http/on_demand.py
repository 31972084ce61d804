"""Loads the HTTP/1.1 server on the first HTTP connection.

Importing aiohttp takes as long as the rest of a node's startup. The import runs in a thread, so
only HTTP connections wait for it.
"""

import asyncio
import gc
from collections.abc import Awaitable, Callable
from typing import Protocol, cast

from kvorum_server.initial_cluster import split_address
from kvorum_server.storage.errors import StorageError
from kvorum_server.transport.connection import Connection, FollowedProtocol
from kvorum_server.transport.tls_policy import TlsPolicy
from kvorum_server.transport.unauthenticated import UNAUTHENTICATED_MAX, UnauthenticatedConnections

CONNECTIONS_MAX = 256 + UNAUTHENTICATED_MAX
"""The HTTP connection limit per port, which leaves file descriptors for the log and the state.

Probes count as unauthenticated connections, so they can be evicted.
"""

NO_ADDRESS = ("0.0.0.0", 0)
"""The placeholder address of a client that has already disconnected."""


class Pages(Protocol):
    """The loaded HTTP server; see ``HttpServer``."""

    def protocol(self) -> asyncio.Protocol:
        """Return the protocol for a connection with access to all paths."""
        ...

    def probes(self) -> asyncio.Protocol:
        """Return the protocol for a connection with access only to probes and metrics."""
        ...

    async def close(self) -> None:
        """Close all connections."""
        ...


Choose = Callable[[Pages], asyncio.Protocol]


class HttpOnDemand:
    """Accepts connections from :meth:`start` until :meth:`close`. ``load`` creates the server."""

    def __init__(
        self, load: Callable[[], Awaitable[Pages]], fail: Callable[[BaseException], None]
    ) -> None:
        self._load = load
        self._fail = fail
        self._pages: Pages | None = None
        self._loading: asyncio.Task[None] | None = None
        self._waiting: list[tuple[WaitingProtocol, Choose]] = []
        self._listening: asyncio.Server | None = None

    async def start(self, listen: str) -> None:
        """Listen on the probe address `listen`, unless it is empty.

        Raise StorageError if the address cannot be bound.
        """
        if not listen:
            return
        host, port = split_address(listen)
        strangers = UnauthenticatedConnections(files_max=CONNECTIONS_MAX)
        try:
            self._listening = await asyncio.get_running_loop().create_server(
                lambda: ProbesProtocol(self._protocol(lambda pages: pages.probes()), strangers),
                host,
                port,
            )
        except OSError:
            raise StorageError(
                f"cannot listen on {listen}: the port is in use or the host is not a local "
                "address; choose another --http-listen"
            ) from None

    def protocol(self) -> asyncio.Protocol:
        """Return the protocol for a connection accepted by the node's main listener."""
        return self._protocol(lambda pages: pages.protocol())

    def _protocol(self, choose: Choose) -> asyncio.Protocol:
        if self._pages is not None:
            return choose(self._pages)
        if self._loading is None:
            self._loading = asyncio.create_task(self._fetch())
        waiting = WaitingProtocol()
        self._waiting.append((waiting, choose))
        return waiting

    async def _fetch(self) -> None:
        try:
            self._pages = await self._load()
        except Exception as error:  # noqa: BLE001 - a bug or broken installation stops the node
            self._fail(error)
            return
        gc.freeze()  # exclude the new modules from garbage collection, as at startup
        for waiting, choose in self._waiting:
            waiting.hand_over(choose(self._pages))
        self._waiting.clear()

    async def close(self) -> None:
        """Close all connections."""
        if self._listening is not None:
            self._listening.close()
        for waiting, _ in self._waiting:
            waiting.leave()
        if self._loading is not None:
            self._loading.cancel()
            await asyncio.wait((self._loading,))
        if self._pages is not None:
            await self._pages.close()


class WaitingProtocol(asyncio.Protocol):
    """Holds a connection, with reading paused, until the HTTP server is loaded."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._first: list[bytes] = []
        self._other: asyncio.Protocol | None = None
        self._has_left = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Pause reading."""
        self._transport = cast(asyncio.Transport, transport)
        self._transport.pause_reading()

    def hand_over(self, other: asyncio.Protocol) -> None:
        """Hand the connection and its buffered data over to `other`."""
        if self._transport is None or self._has_left:
            return
        self._other = other
        other.connection_made(self._transport)
        for data in self._first:
            other.data_received(data)
        self._transport.resume_reading()

    def leave(self) -> None:
        """Abort the connection."""
        if self._transport is not None:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        """Forward `data`, or buffer it until the server is loaded."""
        if self._other is None:
            self._first.append(data)
        else:
            self._other.data_received(data)

    def eof_received(self) -> bool | None:
        """Forward the call to the loaded protocol."""
        return None if self._other is None else self._other.eof_received()

    def pause_writing(self) -> None:
        """Forward the call to the loaded protocol."""
        if self._other is not None:
            self._other.pause_writing()

    def resume_writing(self) -> None:
        """Forward the call to the loaded protocol."""
        if self._other is not None:
            self._other.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        """Forward the call to the loaded protocol."""
        self._has_left = True
        if self._other is not None:
            self._other.connection_lost(error)


class ProbesProtocol(FollowedProtocol):
    """A connection on the probe port, subject to the limits for unauthenticated connections."""

    def __init__(self, protocol: asyncio.Protocol, strangers: UnauthenticatedConnections) -> None:
        super().__init__(protocol)
        self._unauthenticated = strangers

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection and start the wrapped protocol."""
        transport = cast(asyncio.Transport, transport)
        self.connection = Connection(
            transport.get_extra_info("peername") or NO_ADDRESS,
            strangers=self._unauthenticated,
            admission=TlsPolicy(),
            drop=transport.abort,
        )
        self.connection.reached(transport)
        self.begin(transport)
