"""Connects raw clients to ``Http2Connection`` in memory and in virtual time."""

from kvorum_server.storage.time_slice import stopped_clock
from kvorum_server.transport.http2.budgets import ReplyBudget, RequestBudget
from kvorum_server.transport.http2.call import PLAIN, STREAMING, UNARY, UNARY_OPEN, Call
from kvorum_server.transport.http2.connection import TICK_SECONDS, Http2Connection
from kvorum_server.transport.http2.messages import parse_timeout
from kvorum_server.transport.pacing import Lane, Pacer
from kvorum_server.transport.status import Status
from tests.kit.http2 import WINDOW_MAX, RawClient

KIB, MIB = 1 << 10, 1 << 20
KINDS = {b"open": UNARY_OPEN, b"stream": STREAMING, b"plain": PLAIN}


class Handler:
    """A call handler that records the messages that it receives. The path is ``/KIND/ACTION``.

    The action ``echo`` returns each message. ``download`` sends the requested number of messages of
    the requested size, and pauses while the call cannot send. Any other action leaves the response
    to the test.
    """

    def __init__(self, call: Call, action: bytes) -> None:
        self.call = call
        self.messages: list[bytes] = []
        self.ends: list[str] = []
        self._action = action

    def received(self, message: bytes) -> None:
        assert not self.ends
        self.messages.append(message)
        if self._action == b"download":
            self.writable()
        elif self._action == b"echo":
            (self.call.send if self.call.kind == STREAMING else self.call.respond)(message)

    def half_closed(self) -> None:
        assert not self.ends
        self.ends.append("half-closed")
        if self._action == b"echo":
            self.call.finish(Status.OK)

    def writable(self) -> None:
        size, count = map(int, self.messages[0].split())
        while len(self.messages) <= count:
            if not self.call.can_send(size):
                self.call.wait_for_capacity(size)
                return
            self.call.send(bytes(size))
            self.messages.append(b"sent")
        self.call.finish(Status.OK)

    def cancelled(self) -> None:
        assert "cancelled" not in self.ends
        self.ends.append("cancelled")


class Node:
    """The clock and the request and reply memory limits that a server's connections share."""

    def __init__(self, *, request_bytes: int = 64 * MIB, reply_bytes: int = 64 * MIB) -> None:
        self.requests = RequestBudget(request_bytes)
        self.replies = ReplyBudget(bytes_max=2 * reply_bytes, connection_bytes_max=8 * MIB)
        self.now = 0.0
        self.links: list[Link] = []

    def connect(
        self, *, window: int = WINDOW_MAX, connection_window: int = WINDOW_MAX, streams: int = 5000
    ) -> Link:
        link = Link(self, window, connection_window, streams)
        self.links.append(link)
        link.exchange()
        return link

    def wait(self, seconds: float) -> None:
        """Advance the time, while all clients keep reading from their sockets."""
        for _ in range(round(seconds / TICK_SECONDS)):
            self.now += TICK_SECONDS
            self.requests.tick()
            for link in self.links:
                link.server.tick(self.now)
                link.exchange()

    def assert_idle(self) -> None:
        """Check that no memory is accounted for."""
        assert self.requests.used_bytes == 0
        assert (self.replies.unsent_bytes, self.replies.backlogged_connections) == (0, 0)


class Link(RawClient):
    """A client and the server side of its connection."""

    def __init__(self, node: Node, window: int, connection_window: int, streams: int) -> None:
        super().__init__(window=window, connection_window=connection_window)
        self._node = node
        self.handlers: dict[int, Handler] = {}
        self.server = Http2Connection(
            self._route,
            lambda: None,
            streams_max=streams,
            requests=node.requests,
            replies=node.replies,
            lane=Lane(Pacer(stopped_clock)),
        )

    def _route(self, call: Call, fields: tuple[tuple[bytes, bytes], ...]) -> None:
        headers = dict(fields)
        kind, _, action = headers.get(b":path", b"")[1:].partition(b"/")
        if b"grpc-timeout" in headers:
            call.deadline = call.received_at + parse_timeout(headers[b"grpc-timeout"])
        call.kind, call.encoding = KINDS.get(kind, UNARY), headers.get(b"grpc-encoding", b"")
        call.handler = self.handlers[call.stream_id] = Handler(call, action)

    def deliver(self, data: bytes) -> None:
        """Let the server process `data`."""
        self.server.receive(data)
        self.server.parse(self._node.now)

    def flush(self) -> bytes:
        """Return the server's output, as its driver would write it."""
        server, chunks = self.server, []
        server.outbox.is_flush_due = True
        while server.outbox.is_flush_due:
            server.outbox.is_flush_due = False
            while chunk := server.data_to_send():
                chunks.append(chunk)
            if server.is_closed:
                server.lost()
                break
            server.flushed(0)
        return b"".join(chunks)

    def exchange(self) -> None:
        """Pass bytes in both directions until neither side has any."""
        while True:
            if self.output:
                self.deliver(self.take_output())
            self.receive(self.flush())
            if not self.output:
                return
