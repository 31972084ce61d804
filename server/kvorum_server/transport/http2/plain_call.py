"""Serves an HTTP/2 request that is not gRPC, by passing it to the node's HTTP/1.1 server.

Browsers, curl, Prometheus and gRPC proxies all offer both HTTP/2 and HTTP/1.1 in the TLS handshake.
The node must choose HTTP/2 for the sake of gRPC, so it must serve the others over HTTP/2 too.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from kvorum_server.transport.connection import CONNECTION_INFO, Connection
from kvorum_server.transport.http2.call import Call
from kvorum_server.transport.http2.engine import INTERNAL_ERROR
from kvorum_server.transport.http2.messages import Headers, overloaded

END_OF_HEAD = b"\r\n\r\n"
REPLACED_REQUEST_HEADERS = frozenset({b"content-length", b"cookie", b"expect", b"host", b"te"})
HOP_BY_HOP_HEADERS = frozenset({b"connection", b"keep-alive", b"transfer-encoding", b"upgrade"})
TRANSPORT_INFO = frozenset({"peername", "sockname", "sslcontext", "cipher", "peercert"})

RUNNING_MAX = 128
"""The most concurrent requests in the HTTP/1.1 server. Each has a connection object there,
and no file descriptor that another limit would count.
"""
SMALL_REQUEST_BYTES = 64 << 10
"""A long-running request of up to this size, such as a watch, is exempt from the node's memory
limit for requests.
"""


def request_head(headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Convert the `headers` of an HTTP/2 request to an HTTP/1.0 request line and headers. The
    result omits ``Content-Length``.

    The headers must not contain line breaks, which would inject further headers. The HTTP/2 parser
    already rejects such headers.
    """
    fields = list(headers)
    named = dict(fields)
    # Use HTTP/1.0 so that the response body is never chunked and can be forwarded unchanged. The
    # body ends when the HTTP server closes its transport.
    lines = [b"%s %s HTTP/1.0" % (named[b":method"], named.get(b":path", b"*"))]
    lines.append(b"host: " + named.get(b":authority", named.get(b"host", b"")))
    if cookies := [value for name, value in fields if name == b"cookie"]:
        lines.append(b"cookie: " + b"; ".join(cookies))
    for name, value in fields:
        if not name.startswith(b":") and name not in REPLACED_REQUEST_HEADERS:
            lines.append(b"%s: %s" % (name, value))
    return b"\r\n".join(lines)


def response_headers(head: bytes) -> Headers:
    """Convert `head`, the status line and headers of an HTTP/1 response, to HTTP/2 headers."""
    status_line, *lines = head.split(b"\r\n")
    headers = [(b":status", status_line.split(b" ")[1])]
    for line in lines:
        name, _, value = line.partition(b":")
        if name.lower() not in HOP_BY_HOP_HEADERS:
            headers.append((name.lower(), value.strip()))
    return headers


class PlainQueue:
    """Passes requests to the HTTP/1.1 server, at most ``RUNNING_MAX`` at a time."""

    def __init__(self, http: Callable[[], asyncio.Protocol]) -> None:
        self._http = http
        self._running: set[PlainCall] = set()
        self._waiting: dict[PlainCall, bytes] = {}

    def add(self, call: PlainCall, request: bytes) -> None:
        self._waiting[call] = request
        self._start_next()

    def remove(self, call: PlainCall) -> None:
        self._waiting.pop(call, None)
        if call in self._running:
            self._running.remove(call)
            self._start_next()

    def _start_next(self) -> None:
        if self._waiting and len(self._running) < RUNNING_MAX:
            call = next(iter(self._waiting))
            self._running.add(call)
            call.start(self._http(), self._waiting.pop(call))


class PlainCall(asyncio.Transport):
    """One request, which the HTTP/1.1 server sees as the transport of a client connection.

    The whole response is buffered even if the client reads slowly, unless the request handler calls
    :meth:`leave_queue`. The buffered bytes count against the node's limit on unsent replies.
    """

    def __init__(
        self,
        call: Call,
        head: bytes,
        *,
        connection: Connection,
        transport: asyncio.BaseTransport,
        queue: PlainQueue,
    ) -> None:
        super().__init__()
        self._call = call
        self._request_head = head
        self._connection = connection
        self._transport = transport
        self._queue = queue
        self._protocol: asyncio.Protocol | None = None
        self._response_head: bytes | None = b""
        """The incomplete status line and headers, or None after they have been sent."""
        self._is_closing = False
        # Flow control starts only in leave_queue(). If the few running requests could be paused,
        # clients that do not read would block all other requests.
        self._has_flow_control = False
        self._is_paused = False

    def start(self, protocol: asyncio.Protocol, request: bytes) -> None:
        self._protocol = protocol
        protocol.connection_made(self)
        if not self._is_closing:
            protocol.data_received(request)

    def leave_queue(self) -> None:
        """Let a queued request start, because this one, such as a watch, may run for a long time.

        The caller must enforce its own limit on the number of such requests, because
        ``RUNNING_MAX`` no longer counts them.
        """
        self._has_flow_control = True
        self._queue.remove(self)
        # Otherwise the `RequestBudget` would evict a long watch first, as the oldest request.
        if self._call.pinned_bytes <= SMALL_REQUEST_BYTES:
            self._call.pin(-self._call.pinned_bytes)

    # --- CallHandler ---

    def received(self, message: bytes) -> None:
        """Queue the request, whose body is `message`, in HTTP/1 format."""
        length = b"\r\ncontent-length: %d" % len(message)
        self._queue.add(self, self._request_head + length + END_OF_HEAD + message)
        self._call.pin(len(message))

    def half_closed(self) -> None:
        """Not called for a request that is delivered as one message."""

    def writable(self) -> None:
        if self._is_paused and self._protocol is not None:
            self._is_paused = False
            self._protocol.resume_writing()

    def cancelled(self) -> None:
        self._disconnect()

    # --- asyncio.Transport ---

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Forward a part of the HTTP/1.1 server's response as HTTP/2 headers or body data."""
        body = bytes(data)
        if self._response_head is not None:
            head, is_complete, body = (self._response_head + body).partition(END_OF_HEAD)
            if not is_complete:
                self._response_head = head
                return
            self._response_head = None
            # The size of the body is unknown, so check only whether the limits are reached.
            if not self._call.can_respond(0):
                self._call.fail(overloaded("unread responses"))
            self._call.send_headers(response_headers(head))
        self._call.send_body(body)
        if self._has_flow_control and not (self._is_paused or self._call.can_send(0)):
            assert self._protocol is not None
            self._is_paused = True
            self._protocol.pause_writing()
            self._call.wait_for_capacity(0)

    def close(self) -> None:
        """End the response, or reset the stream if the headers have not been sent."""
        if self._response_head is None:
            self._call.finish_with([])
            self._disconnect()
        else:
            self.abort()

    def abort(self) -> None:
        """Reset the stream. The request's handler sees a lost connection."""
        if not self._call.is_over:
            self._call.reset(INTERNAL_ERROR)
        self._disconnect()

    def _disconnect(self) -> None:
        if self._is_closing:
            return
        self._is_closing = True
        if self._protocol is None:
            self._queue.remove(self)
        else:
            # Like any asyncio transport, report the loss only after the current call has returned.
            loop = asyncio.get_running_loop()
            loop.call_soon(self._protocol.connection_lost, None)
            loop.call_soon(self._queue.remove, self)

    def is_closing(self) -> bool:
        return self._is_closing

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return a property of the HTTP/2 transport. Some, such as the socket, are hidden."""
        if name == CONNECTION_INFO:
            return self._connection
        return self._transport.get_extra_info(name, default) if name in TRANSPORT_INFO else default

    def pause_reading(self) -> None:
        """Do nothing, because the whole request has been delivered."""

    def resume_reading(self) -> None:
        """Do nothing, because reading is never paused."""
