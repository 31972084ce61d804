"""The client connections of one simulated node, served by the product's ``ClientStream``.

Clients from ``bare_client.py`` send individual frames, which the network may lose and duplicate.
This is worse than any stream and exercises the sessions. Other clients open streams
(``streams.py``), like the real library.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from kvorum_proto.net.certificate_names import Names
from kvorum_server.api.native.client_streams import ClientStream
from kvorum_server.auth.tokens import Identity
from kvorum_server.node.node_core import NodeCore
from kvorum_server.transport.remote_caller import RemoteCaller
from tests.simulator.world.frames import ClientBytes
from tests.simulator.world.scheduler import MILLISECOND, Action, Scheduler
from tests.simulator.world.streams import Stream, StreamFrame, send_reset

UNCONFIRMED_MAX = 3
"""The number of unacknowledged frames to a client above which output waits."""

DELAY_PER_FRAME = 5 * MILLISECOND
"""The network delay that adds a frame to that window, so that the window adds no latency."""

USER = Identity(1, "everybody")
"""The user of all clients and of the operator when auth is enabled."""

StreamKey = tuple[int, int]
"""A client's endpoint and stream number, which is 0 for individual frames."""

SIMULATED = RemoteCaller("127.0.0.1:1", names=Names(user=USER.name))
"""The caller identity of every simulated connection."""


@dataclass(slots=True, eq=False)
class Connection:
    """One client connection. `transport` is None for individual frames."""

    served: ClientStream[Any]
    transport: Stream | None
    is_writing: bool = False
    """Whether a write is already scheduled."""


@dataclass(slots=True)
class ClientLinks:
    """The client connections of one node process."""

    core: NodeCore
    scheduler: Scheduler
    delay: int
    send: Callable[[int, ClientBytes], None]
    when_running: Callable[[Action], None]
    """A function that schedules an action without delay.

    If the node is paused, the action runs when the node resumes.
    """
    _connections: dict[StreamKey, Connection] = field(default_factory=dict)

    # --- Receiving ---

    def receive(self, client: int, frame: ClientBytes) -> None:
        """Handle a frame from a client."""
        if isinstance(frame, bytes):
            self.when_running(lambda: self._receive_bare((client, 0), frame))
            return
        stream_key = (client, frame.stream)
        connection = self._connections.get(stream_key)
        if connection is None:
            if frame.reset:
                return
            if frame.number != 1 or frame.accepted_at:
                send_reset(frame, lambda response: self.send(client, response))
                return
            connection = self._accept(stream_key, frame)
        assert connection.transport is not None
        connection.transport.receive(frame)

    def _receive_bare(self, stream_key: StreamKey, data: bytes) -> None:
        connection = self._connections.get(stream_key)
        if connection is None:
            connection = self._open(stream_key, self.core.sessions.open(SIMULATED), None)
        connection.served.receive(data)

    def _accept(self, stream_key: StreamKey, frame: StreamFrame) -> Connection:
        client, number = stream_key
        transport = Stream(
            number=number,
            scheduler=self.scheduler,
            transmit=lambda sent: self.send(client, sent),
            deliver=lambda data: self.when_running(
                lambda: self._deliver(connection, stream_key, data)
            ),
            broken=lambda _: self._close(stream_key),
            confirmed=lambda: self._write_soon(connection, stream_key),
            watches=frame.watches,
            accepted_at=self.scheduler.now,
        )
        streams = self.core.watches if frame.watches else self.core.sessions
        served = streams.open(SIMULATED)
        connection = self._open(stream_key, served, transport)
        return connection

    def _open(
        self, stream_key: StreamKey, served: ClientStream[Any], transport: Stream | None
    ) -> Connection:
        connection = self._connections[stream_key] = Connection(served, transport)
        served.wake = lambda: self._write_soon(connection, stream_key)
        return connection

    def _deliver(self, connection: Connection, stream_key: StreamKey, data: bytes) -> None:
        # During a pause, the stream may have broken and a late duplicate may have opened another.
        if self._connections.get(stream_key) is connection:
            connection.served.receive(data)

    # --- Sending ---

    def _write_soon(self, connection: Connection, stream_key: StreamKey) -> None:
        if not connection.is_writing:
            connection.is_writing = True
            self.when_running(lambda: self._write(connection, stream_key))

    def _write(self, connection: Connection, stream_key: StreamKey) -> None:
        connection.is_writing = False
        if self._connections.get(stream_key) is not connection:
            return
        served, transport = connection.served, connection.transport
        window = UNCONFIRMED_MAX + self.delay // DELAY_PER_FRAME
        while served.is_due and (transport is None or transport.unconfirmed <= window):
            for data in served.frames():
                if transport is None:
                    self.send(stream_key[0], data)
                else:
                    transport.send(data)
            served.written()
        if served.is_closed and not served.is_due:
            self._hang_up(stream_key)

    # --- Closing ---

    def disconnect(self, client: int) -> None:
        """Close the connection of `client` if it sends individual frames instead of using a stream.

        Streams are left open, because they detect network failures themselves.
        """
        self._close((client, 0))

    def _close(self, stream_key: StreamKey) -> None:
        connection = self._connections.pop(stream_key, None)
        if connection is not None:
            connection.served.end()

    def _hang_up(self, stream_key: StreamKey) -> None:
        transport = self._connections[stream_key].transport
        if transport is not None:
            transport.close()
        self._close(stream_key)

    def hang_up(self) -> None:
        """Close all streams, so that the clients reconnect, possibly to another node."""
        for stream_key in list(self._connections):
            self._hang_up(stream_key)

    def stop(self) -> None:
        """Stop all retransmissions and acknowledgements, because the process has exited."""
        for connection in self._connections.values():
            if connection.transport is not None:
                connection.transport.is_open = False
