"""The server side of one HTTP/2 connection, without I/O.

The asyncio protocol in ``server.py`` passes in received bytes and timer ticks. It writes the result
of :meth:`Http2Connection.data_to_send` to the socket.

The library libnghttp2, called the *engine* here, does framing, HPACK and flow control. This module
creates a ``Call`` for each request that the library parses. It also enforces deadlines, keepalive
and graceful shutdown. Times are monotonic seconds.
"""

from collections.abc import Callable
from typing import Final

from kvorum_server.transport.http2.authority import AuthorityRepair
from kvorum_server.transport.http2.budgets import ReplyBudget, RequestBudget
from kvorum_server.transport.http2.call import CALL_BYTES, STREAMING, Call, CallContext
from kvorum_server.transport.http2.engine import (
    ENHANCE_YOUR_CALM,
    NO_ERROR,
    REFUSED_STREAM,
    ConnectionClosed,
    DataReceived,
    EngineError,
    PingAcknowledged,
    RequestReceived,
    SettingsReceived,
    StreamClosed,
    TrailersReceived,
    WindowUpdated,
    start_engine,
)
from kvorum_server.transport.http2.messages import BadRequest
from kvorum_server.transport.http2.outbox import PROGRESS_BYTES_MIN, Outbox
from kvorum_server.transport.pacing import Lane
from kvorum_server.transport.status import Status

type Route = Callable[[Call, tuple[tuple[bytes, bytes], ...]], None]
"""Attaches a handler to a new call, given its headers, or rejects the call. May raise BadRequest.
"""

TICK_SECONDS: Final = 0.25
STALL_TICKS: Final = 4
"""Ticks between checks for replies that the client does not read."""
STALL_CHECKS_MAX: Final = 5
"""The number of checks, one per second, after which an unread response is reset if the node is
short of memory for responses.
"""
PENALTY_TICKS: Final = 240
"""How long ``Outbox.is_penalized`` stays set after an unread response was reset."""
PING_TICKS: Final = 40
"""Ticks of silence before the client is pinged. Ticks do not advance while the node is paused."""
SILENCE_TICKS_MAX: Final = 120
"""Ticks without received data or a drained write buffer, after which the connection is closed."""
INCOMPLETE_SECONDS_MAX: Final = 20.0
"""How long a client may pause in the middle of a request."""

SLICE_BYTES: Final = 8 << 10
"""The bytes parsed in one step. Small steps bound memory, because headers can expand 4,000-fold."""
WRITE_BYTES_MAX: Final = 128 << 10
SHUTDOWN_PING: Final = b"shutdown"


class Http2Connection:
    """One connection. `wake` is called when :meth:`data_to_send` has bytes for the socket."""

    def __init__(
        self,
        route: Route,
        wake: Callable[[], None],
        *,
        streams_max: int,
        requests: RequestBudget,
        replies: ReplyBudget,
        lane: Lane,
    ) -> None:
        self._route = route
        self._engine = start_engine(streams_max)
        self._authority_repair = AuthorityRepair()
        self._replies = replies
        self.outbox = Outbox(self._engine, replies, wake)
        self._context = CallContext(self._engine, self.outbox, requests, lane)
        self.unparsed = b""
        """The received bytes that did not fit into the time slice (see ``transport/pacing.py``)."""
        self._calls: dict[int, Call] = {}
        self.is_closed = False
        """Whether the socket must be closed after writing the remaining output."""
        self.is_broken = False
        """Whether the socket must be closed immediately, without sending the remaining output."""
        self._ticks = self._silent_ticks = 0
        self._sent_bytes = 0
        """The response body bytes sent since the last check for stalls."""
        self._stuck_checks = self._penalty_ends_at_tick = 0
        self._is_transport_full = False
        # The notice is the first GOAWAY of a shutdown, and `_has_sent_goaway` refers to the final
        # one.
        self._needs_shutdown_ping = self._has_sent_notice = self._has_sent_goaway = False

    # --- Input ---

    def receive(self, data: bytes) -> None:
        """Add bytes from the client to ``unparsed``."""
        if self._authority_repair.is_needed:
            data = self._authority_repair.filter(data)
        self.unparsed += data

    def parse(self, now: float) -> None:
        """Process ``unparsed`` and start its calls, until the time slice is used up."""
        self._context.now = now
        self._silent_ticks = 0
        data, self.unparsed = self.unparsed, b""
        started: list[Call] = []
        for offset in range(0, len(data), SLICE_BYTES):
            if self.is_closed:
                break
            if offset and self._context.lane.pacer.must_yield:
                self.unparsed = data[offset:]
                break
            try:
                self._engine.receive_data(data[offset : offset + SLICE_BYTES])
            except EngineError:
                self._break()
                break
            self._handle_events(started)
        for call in started:
            # Most requests arrive whole, and never count against the request budget.
            if not call.has_request:
                call.account()
        self.outbox.request_flush()

    def _handle_events(self, started: list[Call]) -> None:
        calls = self._calls
        for event in self._engine.events():
            if isinstance(event, StreamClosed):
                closed = calls.pop(event.stream_id, None)
                if closed is not None:
                    closed.closed()
                    self.outbox.forget(closed.stream_id)
            elif isinstance(event, DataReceived):
                calls[event.stream_id].receive(event.data, event.end_stream)
            elif isinstance(event, RequestReceived):
                started.append(self._start(event))
            elif isinstance(event, WindowUpdated):
                self.outbox.window_opened(event.stream_id, event.increment)
            elif isinstance(event, TrailersReceived):
                calls[event.stream_id].receive(b"", is_last=True)
            elif isinstance(event, SettingsReceived):
                self.outbox.windows_changed()
            elif isinstance(event, PingAcknowledged):
                if event.opaque_data == SHUTDOWN_PING and self._has_sent_notice:
                    self.stop_accepting_calls()
            elif isinstance(event, ConnectionClosed):
                self.is_closed = True

    def _start(self, request: RequestReceived) -> Call:
        call = Call(self._context, request.stream_id)
        self._calls[call.stream_id] = call
        call.is_half_closed = request.end_stream
        if self._has_sent_goaway:
            # The engine accepts streams until it has written the GOAWAY, although that frame
            # already declares them unprocessed. The client retries them, so they must not run.
            call.reset(REFUSED_STREAM)
            return call
        try:
            self._route(call, request.headers)
        except BadRequest as error:
            call.fail(error)
        if call.is_half_closed:
            call.receive(b"", is_last=True)
        return call

    # --- Output ---

    def data_to_send(self) -> bytes:
        """Return the next bytes to write to the socket. If the result has at least WRITE_BYTES_MAX
        bytes, more may be pending, so call this again.
        """
        if self.is_broken:
            return b""
        try:
            data = self._drain_engine()
            if len(data) < WRITE_BYTES_MAX and not self.is_closed and self._queue_follow_ups():
                data += self._drain_engine()
        except EngineError:
            self._break()
            return b""
        return data

    def _drain_engine(self) -> bytes:
        queued = self._engine.queued_body_size()
        data = self._engine.data_to_send(WRITE_BYTES_MAX)
        if data:
            self._sent_bytes += queued - self._engine.queued_body_size()
            self._handle_events([])  # sending can close streams
        return data

    def _queue_follow_ups(self) -> bool:
        """Queue the PING that follows a GOAWAY, and the RST_STREAMs that follow responses to
        incomplete requests. Return whether anything may have been queued.

        Call :meth:`_drain_engine` first, or these frames would overtake the ones they must follow.
        """
        if not (self._needs_shutdown_ping or self._context.half_open):
            return False
        if self._needs_shutdown_ping:
            self._needs_shutdown_ping = False
            self._engine.ping(SHUTDOWN_PING)
        half_open, self._context.half_open = self._context.half_open, []
        for call in half_open:
            # A client that is still sending is told to stop once it has the whole response.
            if call.stream_id in self._calls and self.outbox.is_sent(call.stream_id):
                call.reset(NO_ERROR)
        return True

    def flushed(self, buffered_bytes: int) -> None:
        """Recount the unsent bytes after a write, and resume the calls that now have capacity.

        `buffered_bytes` is the size of the transport's write buffer.
        """
        outbox = self.outbox
        self._is_transport_full = buffered_bytes > 0
        # A finished call uses memory until its stream closes, even if its response has no body.
        overhead = CALL_BYTES * self._context.unsent_responses
        outbox.flushed(self._engine.queued_body_size() + buffered_bytes + overhead)
        if not outbox.unsent_bytes:
            self._stuck_checks = 0
        for stream_id in outbox.take_writable():
            handler = self._calls[stream_id].handler
            if handler is not None:
                handler.writable()

    def transport_drained(self) -> None:
        """Restart the timeouts, because a drained write buffer shows that the client reads."""
        self._silent_ticks = self._stuck_checks = 0

    # --- Time ---

    def tick(self, now: float) -> None:
        """Enforce the timeouts. The server calls this every TICK_SECONDS, and then flushes."""
        if self.is_closed:
            return
        self._context.now = now
        self._ticks += 1
        self._silent_ticks += 1
        if self._silent_ticks >= SILENCE_TICKS_MAX:
            self._break()
            return
        if self._silent_ticks == PING_TICKS:
            self._queue(self._engine.ping)
        if self._ticks % STALL_TICKS == 0:
            self._end_overdue_calls(now)
            self._end_stalled_calls()

    def _end_overdue_calls(self, now: float) -> None:
        # `_queue_follow_ups` empties `half_open`, but cannot reset a call whose response is still
        # unsent. List those calls again for another attempt.
        self._context.half_open.clear()
        for call in self._calls.values():
            if call.is_over:
                if not call.is_half_closed:
                    self._context.half_open.append(call)
            elif call.deadline <= now:
                message = "the deadline of the call has expired"
                call.fail(BadRequest(Status.DEADLINE_EXCEEDED, message, "DEADLINE_EXCEEDED"))
            elif now - call.received_at > INCOMPLETE_SECONDS_MAX and call.is_incomplete:
                message = f"the rest of the request did not arrive in {INCOMPLETE_SECONDS_MAX:g} s"
                call.fail(BadRequest(Status.DEADLINE_EXCEEDED, message, "DEADLINE_EXCEEDED"))

    def _end_stalled_calls(self) -> None:
        """If the node's memory for replies is exhausted, reset the calls that were not read for
        more than STALL_CHECKS_MAX checks, and close the connection if it has stalled too.
        """
        outbox = self.outbox
        stalled = outbox.find_stalled(self._calls, STALL_CHECKS_MAX)
        # The connection has stalled if it has unsent data but sends almost none of it, in several
        # consecutive runs of this method.
        if outbox.unsent_bytes > 0 and self._sent_bytes < PROGRESS_BYTES_MIN:
            self._stuck_checks += 1
        else:
            self._stuck_checks = 0
        self._sent_bytes = 0
        if self._replies.is_full:
            for stream_id in stalled:
                self._calls[stream_id].reset(ENHANCE_YOUR_CALM)
                self._penalty_ends_at_tick = self._ticks + PENALTY_TICKS
            if stalled and not self._is_transport_full:
                # The socket still accepts data, so only those streams were stuck.
                self._stuck_checks = 0
            elif self._stuck_checks > STALL_CHECKS_MAX + 1:
                # This is one check later than for the streams, whose reset may be enough.
                self._break()
        outbox.is_penalized = self._ticks < self._penalty_ends_at_tick

    # --- Shutdown ---

    def begin_shutdown(self) -> None:
        """Send a GOAWAY that asks the client to start no more calls, and then a PING. The PING's
        acknowledgement proves that all of the client's calls have arrived.
        """
        if not (self.is_closed or self._has_sent_notice):
            self._has_sent_notice = self._needs_shutdown_ping = True
            self._queue(self._engine.send_shutdown_notice)

    def stop_accepting_calls(self) -> None:
        """Send the final GOAWAY. Later calls are not served, so the client may retry them."""
        if not (self.is_closed or self._has_sent_goaway):
            self._has_sent_goaway = True
            self._queue(self._engine.send_goaway)

    def _queue(self, send_frame: Callable[[], None]) -> None:
        try:
            send_frame()
        except EngineError:  # the engine is already terminating the connection
            return
        self.outbox.request_flush()

    @property
    def is_drained(self) -> bool:
        """Whether the connection is closed, or has sent its final GOAWAY and has only bidirectional
        streams, which may stay open indefinitely.
        """
        if self.is_closed:
            return True
        calls = self._calls.values()
        return self._has_sent_goaway and all(call.kind == STREAMING for call in calls)

    def _break(self) -> None:
        self.is_closed = self.is_broken = True

    def lost(self) -> None:
        """Cancel all calls and release their memory, because the transport is closed."""
        self._break()
        calls, self._calls = self._calls, {}
        for call in calls.values():
            call.closed()
        self.outbox.flushed(0)  # removes the unsent bytes from the node's budget
