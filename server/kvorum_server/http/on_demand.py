"""HTTP/1.1 without aiohttp until somebody speaks it: that takes as long to load as all the rest of
a node, and few nodes are asked by HTTP before they serve.

It is loaded in a thread with the first connection, which waits for it; other connections and the
node itself do not.
"""

import asyncio
import gc
from collections.abc import Awaitable, Callable
from typing import Protocol, cast

from kvorum_server.initial_cluster import split_address
from kvorum_server.storage.errors import StorageError
from kvorum_server.transport.connection import Connection, FollowedProtocol
from kvorum_server.transport.tls_policy import TlsPolicy
from kvorum_server.transport.unauthenticated import STRANGERS_MAX, UnauthenticatedConnections

CONNECTIONS_MAX = 256 + STRANGERS_MAX
"""On each port: files are for the log and the state. Who only looks whether the node lives stays a
stranger, and leaves room for others."""

NOBODY = ("0.0.0.0", 0)
"""The address of who has left already."""


class Pages(Protocol):
    """Who answers, see ``HttpServer``."""

    def protocol(self) -> asyncio.Protocol:
        """That of a new connection which may see everything."""
        ...

    def probes(self) -> asyncio.Protocol:
        """That of one which may see the probes alone."""
        ...

    async def close(self) -> None:
        """Ends all connections."""
        ...


Choose = Callable[[Pages], asyncio.Protocol]


class HttpOnDemand:
    """Takes connections from :meth:`start` to :meth:`close`, for what ``load`` gives."""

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
        """Listens on the port for probes alone, if there is one, and loads for who will ask there.

        Raises StorageError when that cannot be had.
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
                f"cannot listen on {listen}: the port is in use or the host is not of this "
                "machine; choose another --http-listen"
            ) from None

    def protocol(self) -> asyncio.Protocol:
        """That of a connection which the node's own listener has taken."""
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
        except Exception as error:  # noqa: BLE001 - a bug or a broken installation: stops the node
            self._fail(error)
            return
        gc.freeze()  # what was loaded stays, as does what the node has begun with
        for waiting, choose in self._waiting:
            waiting.go_on(choose(self._pages))
        self._waiting.clear()

    async def close(self) -> None:
        """Ends all connections."""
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
    """A connection whose answers are being loaded: keeps its first words, and reads no more."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._first: list[bytes] = []
        self._other: asyncio.Protocol | None = None
        self._has_left = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """It begins to wait."""
        self._transport = cast(asyncio.Transport, transport)
        self._transport.pause_reading()

    def go_on(self, other: asyncio.Protocol) -> None:
        """Who answers is here, and goes on with the connection."""
        if self._transport is None or self._has_left:
            return
        self._other = other
        other.connection_made(self._transport)
        for data in self._first:
            other.data_received(data)
        self._transport.resume_reading()

    def leave(self) -> None:
        """The node stops."""
        if self._transport is not None:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        """Passed on, or kept until that can be."""
        if self._other is None:
            self._first.append(data)
        else:
            self._other.data_received(data)

    def eof_received(self) -> bool | None:
        """Passed on."""
        return None if self._other is None else self._other.eof_received()

    def pause_writing(self) -> None:
        """Passed on."""
        if self._other is not None:
            self._other.pause_writing()

    def resume_writing(self) -> None:
        """Passed on."""
        if self._other is not None:
            self._other.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        """Passed on."""
        self._has_left = True
        if self._other is not None:
            self._other.connection_lost(error)


class ProbesProtocol(FollowedProtocol):
    """A connection on the port for probes alone, where strangers have as little time and room."""

    def __init__(self, protocol: asyncio.Protocol, strangers: UnauthenticatedConnections) -> None:
        super().__init__(protocol)
        self._strangers = strangers

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Somebody has connected."""
        transport = cast(asyncio.Transport, transport)
        self.connection = Connection(
            transport.get_extra_info("peername") or NOBODY,
            strangers=self._strangers,
            admission=TlsPolicy(),
            drop=transport.abort,
        )
        self.connection.reached(transport)
        self.begin(transport)
