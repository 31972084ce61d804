"""One call on an HTTP/2 connection: its request messages, its response and its memory.

The *engine* here is the HTTP/2 library (``engine.py``).
"""

from collections.abc import Callable
from typing import Final, Protocol

from kvorum_server.transport.http2.budgets import SMALL_REPLY_BYTES, RequestBudget
from kvorum_server.transport.http2.engine import (
    ENHANCE_YOUR_CALM,
    STREAM_WINDOW_BYTES,
    Engine,
    EngineError,
)
from kvorum_server.transport.http2.messages import (
    MESSAGE_BYTES_MAX,
    OK_TRAILERS,
    PREFIX,
    PREFIX_BYTES,
    RESPONSE_HEADERS,
    BadRequest,
    Headers,
    overloaded,
    too_large,
    trailers_for,
)
from kvorum_server.transport.http2.outbox import Outbox
from kvorum_server.transport.pacing import Lane
from kvorum_server.transport.status import Metadata, Status

NEVER: Final = float("inf")

CALL_BYTES: Final = 1 << 10
"""The approximate memory of one open stream, including its state in libnghttp2."""

UNARY: Final = 0
"""The request is exactly one message, which is delivered when the client half-closes."""
UNARY_OPEN: Final = 1
"""A call whose single request is handled without waiting for the half-close. The client library
keeps its side open until the response.
"""
STREAMING: Final = 2
"""The client sends any number of messages. Each is delivered as soon as it has arrived."""
PLAIN: Final = 3
"""The request is not gRPC. Its whole body is delivered as one message."""


class CallHandler(Protocol):
    """The callbacks that serve one call. They are not invoked after the call has ended."""

    def received(self, message: bytes) -> None:
        """Handle one complete request message."""
        ...

    def half_closed(self) -> None:
        """Handle the end of a streaming request."""
        ...

    def writable(self) -> None:
        """Resume sending after :meth:`Call.wait_for_capacity`."""
        ...

    def cancelled(self) -> None:
        """Stop serving the call, which the client, the server or a disconnect has ended early."""
        ...


class CallCounts:
    def __init__(self) -> None:
        self.started = 0
        self.ended = [0] * len(Status)
        """The number of completed calls, indexed by status code."""
        self.received_bytes = 0
        self.sent_bytes = 0


class CallContext:
    """The state that all calls on one HTTP/2 connection share."""

    def __init__(self, engine: Engine, outbox: Outbox, requests: RequestBudget, lane: Lane) -> None:
        self.lane = lane
        self.engine = engine
        self.outbox = outbox
        self.requests = requests
        self.now = 0.0
        """The monotonic time of the last received data or tick, in seconds."""
        self.request_bytes = 0
        """The memory that the requests on this connection hold."""
        self.unsent_responses = 0
        """The number of finished calls whose stream is still open, usually with unsent data."""
        self.half_open: list[Call] = []
        """The calls that the server has ended before the client finished sending its request."""


class Call:
    """One request and its response, from the request headers until the stream is closed.

    The methods that send do nothing once the call is over, so a handler needs no checks.
    """

    def __init__(self, context: CallContext, stream_id: int) -> None:
        self._context = context
        self.stream_id = stream_id
        self.handler: CallHandler | None = None
        """None before the call is routed and after it has ended."""
        self.recheck: Callable[[Call], None] | None = None
        """Authorizes the call again, and ends it on failure."""
        self.counts: CallCounts | None = None
        self.is_rejected = False
        """Whether authorization has failed, so that the handler discards the request message."""
        self.kind = UNARY
        """UNARY, UNARY_OPEN, STREAMING or PLAIN."""
        self.deadline = NEVER
        """The monotonic time at which the client's ``grpc-timeout`` expires."""
        self.encoding = b""
        """The request's ``grpc-encoding`` header."""
        self.pinned_bytes = 0
        """The memory besides the receive buffer that counts against the ``RequestBudget``, such as
        a request that the handler still holds.
        """
        self.is_over = False
        self.is_half_closed = False
        self.has_request = False
        """Whether a message has been delivered to the handler."""
        self.received_at = context.now
        """When the timeout for the rest of an incomplete request was last restarted."""
        self._buffer: bytearray | None = None
        self._held_bytes = 0
        """The memory that :meth:`account` has last reported."""
        self._is_paused = False
        self._has_sent_headers = False

    @property
    def lane(self) -> Lane:
        return self._context.lane

    # --- Receiving ---

    def receive(self, data: bytes, is_last: bool) -> None:
        """Process the payload of a DATA frame, and deliver the messages that it completes."""
        self.is_half_closed = is_last
        if self._is_paused:
            # The engine enlarges all windows when the client acknowledges the initial SETTINGS.
            self._set_window(0)
        is_surplus = self.has_request and self.kind != STREAMING
        if self.handler is None or is_surplus:
            return
        # The common case needs no buffer.
        if is_last and self._buffer is None and self.kind == UNARY and _is_one_message(data):
            self._pass_to_handler(data[PREFIX_BYTES:])
            return
        self.received_at = self._context.now
        if self._buffer is None:
            self._buffer = bytearray()
        self._buffer.extend(data)
        self._deliver()

    def pause_reading(self) -> None:
        """Stop delivering messages and replenishing the stream's flow control window. The client
        may still use the rest of that window.
        """
        self._is_paused = True
        self._set_window(0)

    def resume_reading(self) -> None:
        self._is_paused = False
        self.received_at = self._context.now
        self._deliver()
        # A buffered message can pause the call again. More window would let the buffer grow.
        if not self._is_paused:
            self._set_window(STREAM_WINDOW_BYTES)

    def _set_window(self, size: int) -> None:
        engine = self._context.engine
        try:
            engine.set_local_window_size(size, stream_id=self.stream_id)
            if engine.want_write:
                self._context.outbox.request_flush()
        except EngineError:  # the stream or the connection is closed
            return

    def _deliver(self) -> None:
        buffer = self._buffer
        if buffer is None:
            return
        try:
            if self.kind == STREAMING:
                self._deliver_stream(buffer)
            else:
                self._deliver_single(buffer)
        except BadRequest as error:
            self.fail(error)
        self.account()

    def _deliver_stream(self, buffer: bytearray) -> None:
        while self.handler is not None and not self._is_paused:
            end = _end_of_message(buffer)
            if end <= len(buffer):
                self._pass_to_handler(self._take_message(buffer, end))
            elif self.is_half_closed:
                if buffer:
                    raise _truncated()
                self._buffer = None
                self.handler.half_closed()
                return
            else:
                return

    def _deliver_single(self, buffer: bytearray) -> None:
        end = len(buffer) if self.kind == PLAIN else _end_of_message(buffer)
        if end > PREFIX_BYTES + MESSAGE_BYTES_MAX:
            raise too_large()
        has_several = end < len(buffer)
        has_none = self.is_half_closed and not buffer
        if self.kind != PLAIN and (has_several or has_none):
            raise BadRequest(
                Status.UNIMPLEMENTED,
                "this gRPC method needs exactly one request message, but the client sent none or "
                "several",
            )
        is_ready_early = self.kind == UNARY_OPEN and end == len(buffer)
        is_complete = self.is_half_closed or is_ready_early
        if not is_complete or self.handler is None:
            return
        if end > len(buffer):
            raise _truncated()
        message = bytes(buffer) if self.kind == PLAIN else self._take_message(buffer, end)
        self._buffer = None
        self._pass_to_handler(message)

    def _pass_to_handler(self, message: bytes) -> None:
        # The caller may have lost its access since the headers, so a late message needs a recheck.
        # Held memory reveals such a message, because `Http2Connection.parse` runs `account` for
        # every call whose message did not arrive together with its headers.
        is_late = self._held_bytes > 0 and not self.has_request
        self.has_request = True
        if self.counts is not None:
            self.counts.received_bytes += len(message)
        if is_late:
            self.account()
            if self.recheck is not None:
                self.recheck(self)
        if self.handler is not None:
            self.handler.received(message)

    def _take_message(self, buffer: bytearray, end: int) -> bytes:
        # The message of a rejected call is discarded, so it is not worth decompressing.
        is_compressed = buffer[0] != 0 and not self.is_rejected
        message = bytes(memoryview(buffer)[PREFIX_BYTES:end])
        del buffer[:end]
        return self._context.requests.inflate(message, self.encoding) if is_compressed else message

    @property
    def is_incomplete(self) -> bool:
        """Whether the call is waiting for the client to send the rest of a request message."""
        if self.is_over or self._is_paused:
            return False
        return bool(self._buffer) if self.kind == STREAMING else not self.has_request

    # --- Memory ---

    def account(self) -> None:
        """Report this call's memory to the ``RequestBudget``, which may evict the call."""
        size = 0
        if not self.is_over:
            # A message that was passed to the call's handler counts here only if the handler adds
            # it with `pin`. Otherwise the handler's own limits apply.
            size = self.pinned_bytes
            if not self.has_request:
                size += CALL_BYTES
            if self._buffer is not None:
                size += len(self._buffer)
        context = self._context
        held = self._held_bytes
        if size == held:
            return
        self._held_bytes = size
        context.request_bytes += size - held
        if size < held:
            # A call that shrinks is making progress, so its age in the budget restarts.
            context.requests.release(self, held)
            held = 0
        if size:
            context.requests.grow(self, size - held, context.now)
            # One connection may use only half of the node's budget.
            if context.request_bytes > context.requests.bytes_max // 2:
                self.evict()

    def pin(self, size: int) -> None:
        """Count `size` more bytes against the ``RequestBudget``, or fewer if `size` is negative."""
        self.pinned_bytes += size
        self.account()

    def evict(self) -> None:
        self.fail(overloaded("incomplete requests"))

    # --- Responding ---

    def can_respond(self, size: int) -> bool:
        """Return whether the connection has capacity for a unary response of `size` bytes."""
        outbox = self._context.outbox
        if outbox.admits(size):
            return True
        return size <= SMALL_REPLY_BYTES and outbox.has_headroom()

    def can_send(self, size: int) -> bool:
        return self._context.outbox.has_capacity(self.stream_id, size)

    def wait_for_capacity(self, size: int) -> None:
        """Call the handler's ``writable`` once a message of `size` bytes may be sent."""
        if not self.is_over:
            self._context.outbox.wait(self.stream_id, size)

    def respond(self, message: bytes) -> None:
        """Send the response of a unary gRPC call, and finish the call with the status OK."""
        if self.is_over:
            return
        engine = self._context.engine
        stream_id = self.stream_id
        if self.counts is not None:
            self.counts.sent_bytes += len(message)
            self.counts.ended[0] += 1  # the status OK
        self._end(len(message))
        try:
            engine.send_response(stream_id, RESPONSE_HEADERS)
            prefix = PREFIX.pack(0, len(message))
            if len(message) <= SMALL_REPLY_BYTES:
                engine.send_data(stream_id, prefix + message)
            else:  # avoid a copy
                engine.send_data(stream_id, prefix)
                engine.send_data(stream_id, message)
            engine.send_trailers(stream_id, OK_TRAILERS)
        except EngineError:  # the client has reset the stream, and the event is still queued
            return

    def send(self, message: bytes, suffix: bytes = b"") -> None:
        """Send one gRPC message on the response stream. Its content is ``message + suffix``.

        A large `message` is not copied, so calls that send the same object share its memory.
        """
        if not self._has_sent_headers:
            self.send_headers(RESPONSE_HEADERS)
        size = len(message) + len(suffix)
        if self.counts is not None:
            self.counts.sent_bytes += size
        prefix = PREFIX.pack(0, size)
        if len(message) <= SMALL_REPLY_BYTES:
            self.send_body(prefix + message + suffix)
        else:
            self.send_body(prefix)
            self.send_body(message)
            self.send_body(suffix)

    def send_headers(self, headers: Headers) -> None:
        if self.is_over:
            return
        self._has_sent_headers = True
        self._context.outbox.request_flush()
        try:
            self._context.engine.send_response(self.stream_id, headers)
        except EngineError:
            return

    def send_body(self, data: bytes) -> None:
        if self.is_over or not data:
            return
        self._context.outbox.added(len(data))
        try:
            self._context.engine.send_data(self.stream_id, data)
        except EngineError:
            return

    def finish(self, status: Status, message: str = "", metadata: Metadata = ()) -> None:
        """End a gRPC call with a status, after the messages that are already queued."""
        self._count_end(status)
        trailers = trailers_for(status, message, metadata)
        self.finish_with(trailers if self._has_sent_headers else RESPONSE_HEADERS + trailers)

    def finish_with(self, headers: Headers) -> None:
        """End the response with `headers`, which are trailers if headers were already sent."""
        if self.is_over:
            return
        engine = self._context.engine
        self._end(0)
        try:
            if not self._has_sent_headers:
                engine.send_response(self.stream_id, headers, end_stream=True)
            elif headers:
                engine.send_trailers(self.stream_id, headers)
            else:
                engine.end_stream(self.stream_id)
        except EngineError:
            return

    def fail(self, error: BadRequest) -> None:
        """End the call with `error`, a protocol or limit violation, and cancel its handler."""
        handler = self.handler
        if self.kind != PLAIN:
            # After a message was delivered, the error must not claim that the call had no effect.
            self.finish(error.status, str(error), () if self.has_request else error.metadata)
        elif not self._has_sent_headers:
            is_too_large = error.metadata == too_large().metadata
            self.finish_with([(b":status", b"413" if is_too_large else b"503")])
        else:
            self.reset(ENHANCE_YOUR_CALM)  # also cancels the handler
            return
        if handler is not None:
            handler.cancelled()

    def reset(self, error_code: int) -> None:
        """Reset the stream, discard its unsent messages, and cancel the handler."""
        self._context.outbox.request_flush()
        try:
            self._context.engine.reset_stream(self.stream_id, error_code)
        except EngineError:
            return
        finally:
            self._cancel()

    def closed(self) -> None:
        """Handle the close of the stream or connection, which cancels a running handler."""
        if not self.is_over:
            self._cancel()
        self._context.unsent_responses -= 1  # `_end` has counted this call

    def start_counting(self, counts: CallCounts | None) -> None:
        if counts is not None:
            self.counts = counts
            counts.started += 1

    def _cancel(self) -> None:
        if not self.is_over:
            self._count_end(Status.CANCELLED)
            handler = self.handler
            self.is_half_closed = True  # the stream is gone, so `_end` must not reset it
            self._end(0)
            if handler is not None:
                handler.cancelled()

    def _count_end(self, status: Status) -> None:
        if self.counts is not None and not self.is_over:
            self.counts.ended[status.value] += 1

    def _end(self, queued_bytes: int) -> None:
        """Detach the handler, release the request, and count the response's last `queued_bytes`."""
        context = self._context
        self.is_over = True
        self.handler = None
        self._buffer = None
        context.unsent_responses += 1
        context.outbox.added(queued_bytes)
        if not self.is_half_closed:
            context.half_open.append(self)
        if self._held_bytes:
            self.account()  # releases the memory, because the call is over
        if self._is_paused:
            self.resume_reading()  # returns the withheld flow control window


def _is_one_message(data: bytes) -> bool:
    """Return whether `data` is exactly one uncompressed message with its prefix."""
    size = len(data) - PREFIX_BYTES
    return size >= 0 and data[:PREFIX_BYTES] == PREFIX.pack(0, size)


def _end_of_message(buffer: bytearray) -> int:
    """Return the offset at which the first message ends, which may be beyond `buffer`."""
    if len(buffer) < PREFIX_BYTES:
        return PREFIX_BYTES
    is_compressed, size = PREFIX.unpack_from(buffer)
    if is_compressed > 1:
        raise BadRequest(Status.INTERNAL, "the request body is not a sequence of gRPC messages")
    if size > MESSAGE_BYTES_MAX:
        raise too_large()
    return PREFIX_BYTES + int(size)


def _truncated() -> BadRequest:
    return BadRequest(Status.INTERNAL, "the request ends in the middle of a message")
