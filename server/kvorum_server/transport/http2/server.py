"""Connects HTTP/2 connections to asyncio transports, and shuts them down gracefully."""

import asyncio
import contextlib
import math
from collections.abc import Callable, Mapping

from kvorum_server.transport.call_guard import Authorize
from kvorum_server.transport.connection import Connection, has_hung_up
from kvorum_server.transport.http2.budgets import ReplyBudget, RequestBudget
from kvorum_server.transport.http2.call import Call
from kvorum_server.transport.http2.connection import (
    TICK_SECONDS,
    WRITE_BYTES_MAX,
    Http2Connection,
)
from kvorum_server.transport.http2.plain_call import PlainCall, PlainQueue, request_head
from kvorum_server.transport.http2.router import HeaderFields, Method, Router
from kvorum_server.transport.pacing import Lane, Pacer

RECENT_SECONDS = 0.02
"""Input that follows earlier input within this time cannot have waited longer in the socket. A
busy connection therefore skips the system call of ``has_hung_up``.
"""
LINGER_SECONDS = 1.0
"""How long to wait for the client to close. Closing first could discard the last responses."""
SHUTDOWN_PING_SECONDS = 0.5
"""How long a client may take to acknowledge the PING of ``Http2Connection.begin_shutdown``."""


class Http2Server:
    """Manages all HTTP/2 connections of a node.

    `methods` maps paths such as ``/kvorum.v1.Store/Get`` to gRPC methods. The callback `http`
    creates the asyncio protocol that serves all other requests.

    The callback `authorize` checks whether a client may call a method. ``Router`` caches most
    successful checks until the callback `accounts_version` returns a different value.
    """

    def __init__(
        self,
        methods: Mapping[str, Method],
        *,
        authorize: Authorize,
        accounts_version: Callable[[], object],
        http: Callable[[], asyncio.Protocol],
        streams_max: int,
        replies: ReplyBudget,
        pacer: Pacer,
    ) -> None:
        self.methods = {path.encode(): method for path, method in methods.items()}
        self.authorize = authorize
        self.accounts_version = accounts_version
        self.plain_queue = PlainQueue(http)
        self.streams_max = streams_max
        self.requests = RequestBudget()
        self.replies = replies
        self.pacer = pacer
        self._protocols: dict[Http2Protocol, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopping = False

    def serve(
        self, connection: Connection, transport: asyncio.Transport, first: bytes
    ) -> Http2Protocol:
        """Start serving `transport`. `first` holds the bytes that were already received."""
        # A timeout for the first request is useless here, because gRPC clients keep unused
        # connections and would just reconnect. Pings detect dead clients instead.
        connection.cancel_timeout()
        protocol = Http2Protocol(self, connection, transport)
        transport.set_protocol(protocol)
        transport.set_write_buffer_limits(high=WRITE_BYTES_MAX)
        if self._is_stopping:
            # Abort before the SETTINGS frame is sent. The client then counts the connection attempt
            # as failed, and tries another node.
            transport.abort()
            return protocol
        self._protocols[protocol] = None
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick)
        protocol.data_received(first)
        return protocol

    def forget(self, protocol: Http2Protocol) -> None:
        self._protocols.pop(protocol, None)
        if not self._protocols and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(TICK_SECONDS, self._tick)
        self.requests.tick()
        for protocol in list(self._protocols):
            protocol.http2.tick(loop.time())
            protocol.flush()

    def enforce_reply_budget(self) -> None:
        while self.replies.is_exceeded:
            max(self._protocols, key=lambda protocol: protocol.http2.outbox.unsent_bytes).abort()

    def begin_shutdown(self) -> None:
        """Send GOAWAY on every connection and reject new ones. Running calls continue."""
        if self._is_stopping:
            return
        self._is_stopping = True
        for protocol in self._protocols:
            protocol.http2.begin_shutdown()
        asyncio.get_running_loop().call_later(SHUTDOWN_PING_SECONDS, self._stop_accepting_calls)

    def _stop_accepting_calls(self) -> None:
        for protocol in self._protocols:
            protocol.http2.stop_accepting_calls()

    @property
    def is_drained(self) -> bool:
        """Whether a graceful shutdown can stop waiting. See ``Http2Connection.is_drained``."""
        return all(protocol.http2.is_drained for protocol in self._protocols)

    async def wait_closed(self, seconds: float) -> None:
        """Wait at most `seconds` for clients to receive their last responses and disconnect."""
        if self._protocols:
            await asyncio.wait([protocol.lost for protocol in self._protocols], timeout=seconds)


class Http2Protocol(asyncio.Protocol):
    """The asyncio protocol of one HTTP/2 connection. It combines the output of many calls into few
    writes.
    """

    def __init__(
        self, server: Http2Server, connection: Connection, transport: asyncio.Transport
    ) -> None:
        def open_plain(call: Call, fields: HeaderFields) -> PlainCall:
            head = request_head(fields)
            queue = server.plain_queue
            return PlainCall(call, head, connection=connection, transport=transport, queue=queue)

        self._loop = asyncio.get_running_loop()
        self._server = server
        self._router = Router(connection, server.methods, server.authorize, open_plain)
        self._lane = Lane(server.pacer)
        self.http2 = Http2Connection(
            self._router.route,
            self._flush_soon,
            streams_max=server.streams_max,
            requests=server.requests,
            replies=server.replies,
            lane=self._lane,
        )
        self._transport = transport
        self._is_full = False
        """Whether the transport's write buffer is full."""
        self._is_parse_queued = False
        """Whether received bytes wait in the lane. The transport is not read during that time."""
        self._received_at = -math.inf
        self._linger: asyncio.TimerHandle | None = None
        self.lost: asyncio.Future[None] = self._loop.create_future()

    def data_received(self, data: bytes) -> None:
        previous, self._received_at = self._received_at, self._loop.time()
        if self._received_at - previous > RECENT_SECONDS and has_hung_up(self._transport):
            self.abort()
            return
        self.http2.receive(data)
        if self._is_parse_queued:
            return
        pacer = self._lane.pacer
        if pacer.must_queue:
            self._queue_parse()
        else:
            pacer.run_now(self._parse)

    def _queue_parse(self) -> None:
        if not self._transport.is_closing():
            self._is_parse_queued = True
            self._transport.pause_reading()
            self._lane.queue(self._parse_queued)

    def _parse_queued(self) -> None:
        self._is_parse_queued = False
        try:
            self._parse()
        except Exception:
            self.abort()  # as asyncio does if `data_received` fails
            raise
        self._resume_reading()

    def _parse(self) -> None:
        """Start any new calls, and send the responses that are already available."""
        self.http2.outbox.is_flush_due = True  # the flush below makes a scheduled one unnecessary
        was_full = self._is_full
        self._router.set_accounts_version(self._server.accounts_version())
        self.http2.parse(self._loop.time())
        self.flush()
        if self.http2.unparsed:
            self._queue_parse()
        elif was_full and not self._transport.is_closing():
            # Stop reading while the write buffer is full, because every request, even a ping, adds
            # to the output. `resume_writing` allows another read whenever the buffer drains, so
            # cancellations and pings are still read during a long download.
            self._transport.pause_reading()

    def _resume_reading(self) -> None:
        if not (self._is_full or self._is_parse_queued or self._transport.is_closing()):
            self._transport.resume_reading()

    def _flush_soon(self) -> None:
        self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Write pending output until none is left or the write buffer is full."""
        http2 = self.http2
        transport = self._transport
        http2.outbox.is_flush_due = False
        if self._linger is not None or transport.is_closing():
            return
        while not self._is_full and (data := http2.data_to_send()):
            transport.write(data)
            if len(data) < WRITE_BYTES_MAX or transport.is_closing():
                break
        if http2.is_broken:
            self.abort()
        elif http2.is_closed:
            self._close_gracefully()
        else:
            http2.flushed(transport.get_write_buffer_size())
            self._server.enforce_reply_budget()

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self.http2.transport_drained()
        self._resume_reading()
        self._flush_soon()

    def _close_gracefully(self) -> None:
        self.http2.lost()
        self._linger = self._loop.call_later(LINGER_SECONDS, self.abort)
        if self._transport.can_write_eof():
            with contextlib.suppress(OSError):  # the client has already disconnected
                self._transport.write_eof()
        else:
            self._transport.close()

    def abort(self) -> None:
        self.http2.lost()
        self._transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        """Cancel all calls, and break the reference cycles that would keep the buffers."""
        if self._linger is not None:
            self._linger.cancel()
        self.http2.lost()
        self.http2.outbox.detach()
        self._router.clear_cache()
        self._server.forget(self)
        if not self.lost.done():
            self.lost.set_result(None)

    async def close(self) -> None:
        self.abort()
        await asyncio.shield(self.lost)
