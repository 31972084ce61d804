"""The DNS server: UDP and TCP on one port, with responses from ``answers.py``.

Each query is answered immediately from the node's view of the cluster. Queries are
unauthenticated, so the server limits the query rate (``rate_limit.py``), the number of TCP
connections, their idle time, and the data buffered for clients that do not read.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import cast

from kvorum_server.config.initial_cluster import split_address
from kvorum_server.config.options import Config
from kvorum_server.discovery.answers import QUERY_BYTES_MAX, DnsResponder
from kvorum_server.discovery.rate_limit import Counts, RateDecision, RateLimit
from kvorum_server.discovery.records import ZoneView
from kvorum_server.transport.listener import PortInUse
from kvorum_server.transport.open_files import FileBudget
from kvorum_server.transport.rejections import Limit, Rejections

ZONE = Config().dns_zone
FORMER_ZONE = "kvorum.test"
"""The default zone up to release 0.2.0, which the resolver Unbound blocks. This zone is still
served for old clients, unless another zone is configured.
"""
SILENCE_SECONDS_MAX = 5.0
LENGTH_BYTES = 2
"""Over TCP, each message has a length prefix of this size."""


class NameServer:
    """Publishes the members that `view` returns, on the address in ``dns_listen``."""

    def __init__(
        self,
        config: Config,
        view: Callable[[], ZoneView | None],
        counts: Counts | None = None,
        rejections: Rejections | None = None,
    ) -> None:
        self._connections_max = FileBudget.of(config).dns
        self.rejections = rejections or Rejections()
        self._config = config
        self._view = view
        zones = (config.dns_zone, FORMER_ZONE) if config.dns_zone == ZONE else (config.dns_zone,)
        self._answers = DnsResponder(*zones)
        total_max, network_max = config.dns_answers_max, config.dns_network_answers_max
        self._over_udp = RateLimit(total_max=total_max, network_max=network_max)
        self._over_tcp = RateLimit(total_max=total_max, network_max=network_max)
        self._clock = asyncio.get_running_loop().time
        self._datagrams: asyncio.DatagramTransport | None = None
        self._server: asyncio.Server | None = None
        self.connections: set[TcpConnection] = set()
        self.counts = counts or Counts()

    async def start(self) -> None:
        """Start serving if ``dns_listen`` is set. Raise PortInUse if binding fails."""
        if not self._config.dns_listen:
            return
        host, port = split_address(self._config.dns_listen)
        loop = asyncio.get_running_loop()
        try:
            self._datagrams, _ = await loop.create_datagram_endpoint(
                lambda: Datagrams(self), local_addr=(host, port)
            )
            self._server = await loop.create_server(lambda: TcpConnection(self), host, port)
        except OSError as error:
            self.close()
            raise PortInUse(
                f"cannot answer DNS on {self._config.dns_listen}: "
                f"{(error.strerror or str(error)).lower()}; choose another --dns-listen"
            ) from None

    def close(self) -> None:
        """Stop serving. Idempotent."""
        if self._datagrams is not None:
            self._datagrams.close()
        if self._server is not None:
            self._server.close()
        for connection in list(self.connections):
            connection.close()

    @property
    def is_full(self) -> bool:
        return len(self.connections) >= self._connections_max

    def answer_datagram(self, query: bytes, source: str) -> bytes | None:
        """Return the response to a UDP query, or None to drop it."""
        match self._over_udp.admit(source, self._clock()):
            case RateDecision.ANSWER:
                return self._or_none(lambda: self._answers.answer(query, self._view()))
            case RateDecision.POINT_TO_TCP:
                self.counts.limited += 1
                return self._or_none(lambda: self._answers.point_to_tcp(query))
            case RateDecision.DROP:
                self.counts.limited += 1
                return None

    def answer_over_tcp(self, query: bytes, source: str) -> bytes | None:
        """Return the response to a TCP query, or None to close the connection."""
        if self._over_tcp.admit(source, self._clock()) is not RateDecision.ANSWER:
            self.counts.limited += 1
            return None
        return self._or_none(lambda: self._answers.answer(query, self._view(), over_tcp=True))

    def _or_none(self, answer: Callable[[], bytes]) -> bytes | None:
        """Return ``answer()``, or None if it raises. Any error but MalformedQuery is a bug."""
        try:
            response = answer()
        except Exception:  # noqa: BLE001 - untrusted input must not stop the node
            self.counts.malformed += 1
            return None
        self.counts.answered += 1
        return response


class Datagrams(asyncio.DatagramProtocol):
    def __init__(self, server: NameServer) -> None:
        self._server = server
        self._transport: asyncio.DatagramTransport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, address: tuple[str, int]) -> None:
        answer = self._server.answer_datagram(data, address[0])
        if answer is not None:
            with contextlib.suppress(OSError):  # the sender's address may be invalid
                self._transport.sendto(answer, address)


class TcpConnection(asyncio.Protocol):
    def __init__(self, server: NameServer) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._received = bytearray()
        self._source = ""
        self._transport: asyncio.Transport
        self._idle_timer: asyncio.TimerHandle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._idle_timer = self._loop.call_later(SILENCE_SECONDS_MAX, self.close)
        peer = transport.get_extra_info("peername")  # None if already disconnected
        if peer:
            self._source = peer[0]
        if not peer:
            self.close()
        elif self._server.is_full:
            self._server.rejections.add(Limit.DNS_CONNECTIONS)
            self.close()
        self._server.connections.add(self)

    def data_received(self, data: bytes) -> None:
        """Buffer `data`, which may hold part of a query or several queries."""
        self._received += data
        self._answer_next()

    def _answer_next(self) -> None:
        """Answer the next buffered query, or resume reading if there is no complete one."""
        if self._transport.is_closing():
            return
        length = int.from_bytes(self._received[:LENGTH_BYTES], "big")
        if length > QUERY_BYTES_MAX:
            self._server.counts.malformed += 1
            self.close()
            return
        end = LENGTH_BYTES + length
        if len(self._received) < end:
            self._transport.resume_reading()
            return
        query = bytes(self._received[LENGTH_BYTES:end])
        del self._received[:end]
        answer = self._server.answer_over_tcp(query, self._source)
        if answer is None:
            self._transport.close()  # unlike `self.close`, this sends the earlier responses
            return
        self._transport.write(len(answer).to_bytes(LENGTH_BYTES, "big") + answer)
        self._idle_timer.cancel()
        self._idle_timer = self._loop.call_later(SILENCE_SECONDS_MAX, self.close)
        # Answer one query per event loop iteration, and read no more until the buffer is used up.
        self._transport.pause_reading()
        self._loop.call_soon(self._answer_next)

    def pause_writing(self) -> None:
        """Close the connection, because the client is not reading its responses."""
        self.close()

    def close(self) -> None:
        """Close the connection, and discard unsent responses. Idempotent."""
        self._transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        self._idle_timer.cancel()
        self._server.connections.discard(self)
