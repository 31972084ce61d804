"""The product's ``Http2Server``, ``Backends`` and ``EtcdApi`` in one node, on a virtual loop.

The loop pauses and dies with the node. The backend reaches other nodes through the node's own
network endpoint, so partitions affect forwarded calls too. The listener and TLS are not simulated.
"""

import asyncio
import random
from collections.abc import Callable

from kvorum_server.api.backend.backends import Backends
from kvorum_server.api.etcd.api import EtcdApi
from kvorum_server.api.native.logins import Logins
from kvorum_server.api.native.reclaim_service import ReclaimService
from kvorum_server.api.store.service import StoreService
from kvorum_server.node.node_core import NodeCore
from kvorum_server.node.routes import UNARY_CALLS_PER_CONNECTION
from kvorum_server.storage.time_slice import stopped_clock
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.connection import Connection
from kvorum_server.transport.http2.budgets import ReplyBudget
from kvorum_server.transport.http2.server import Http2Server
from kvorum_server.transport.http2.task_call import Tasks
from kvorum_server.transport.pacing import Pacer
from kvorum_server.transport.tls_policy import TlsPolicy
from kvorum_server.transport.unauthenticated import UnauthenticatedConnections
from tests.simulator.clients.process import Process, ProcessStream
from tests.simulator.world.client_links import StreamKey
from tests.simulator.world.frames import ClientBytes
from tests.simulator.world.streams import Stream, StreamFrame, send_reset
from tests.simulator.world.transport import SimulatedTransport
from tests.simulator.world.world import World

STREAMS_PER_INCARNATION = 10**6
STREAMS_PER_NODE = 10**12
"""The size of the range of stream numbers that is reserved for each node.

Nodes both open and accept streams. Separate ranges keep the numbers of the two kinds distinct.
"""

TIGHT_BUDGETS = ((64 << 20, 1), (64 << 20, 300), (16 << 10, 2000))
"""Pairs of limits on unsent reply bytes: (per node, per connection).

They are so small that even the short replies of a simulation reach them.
"""


class GrpcServer:
    """The gRPC server of node `number`. `incarnation` distinguishes the node's processes."""

    def __init__(self, core: NodeCore, world: World, *, number: int, incarnation: int) -> None:
        self._core = core
        self._world = world
        self._generator = generator = random.Random(
            f"{world.seed} gRPC {number} life {incarnation}"
        )
        self.process = Process(
            number,
            self._serve,
            scheduler=world.scheduler,
            network=world.network,
            nodes=world.endpoints,
            trace=world.trace,
            generator=generator,
            think_mean=1,
            first_stream=number * STREAMS_PER_NODE + incarnation * STREAMS_PER_INCARNATION,
        )
        if budget := generator.choice((None, *TIGHT_BUDGETS)):
            core.clients.replies = ReplyBudget(bytes_max=budget[0], connection_bytes_max=budget[1])
        self._unauthenticated = UnauthenticatedConnections(files_max=1 << 16)
        self._transports: dict[StreamKey, SimulatedTransport] = {}
        self._stopping = asyncio.Event()
        self.process.loop.run_inside(self._create_services)
        self.process.start()

    def _create_services(self) -> None:
        core = self._core
        guard = CallGuard(core.manager.access, lambda **_: None)
        self._tasks = Tasks(self.process.loop.report_error)
        self._backends = Backends(core, guard=guard, dial=self._dial, randomness=self._generator)
        store = StoreService(self._backends, self._tasks)
        etcd = EtcdApi(
            core,
            self._backends,
            guard=guard,
            logins=Logins(core.manager.access, lambda **_: None),
            tasks=self._tasks,
            status=None,  # Only maintenance calls use it.
            reclaims=ReclaimService(core),
        )
        self._http2 = Http2Server(
            {**store.grpc_methods, **etcd.grpc_methods},
            authorize=guard.authorize,
            accounts_version=guard.accounts_version,
            http=asyncio.Protocol,
            streams_max=core.config.client_watches_max + UNARY_CALLS_PER_CONNECTION,
            replies=core.clients.replies,
            pacer=Pacer(stopped_clock),
        )

    # --- Lifecycle ---

    async def _serve(self, process: Process) -> None:
        await self._stopping.wait()
        self._http2.begin_shutdown()
        self._backends.begin_shutdown()

    def begin_shutdown(self) -> None:
        """Send GOAWAY and end the watches, as after SIGTERM."""
        self._stopping.set()

    def kill(self) -> None:
        """Stop the loop and reset all connections."""
        self.process.kill()
        for transport in self._transports.values():
            transport.stream.close()

    def resources_in_use(self) -> dict[str, int]:
        """Return the current usage of each resource, such as reply bytes, omitting zeros."""
        limits, replies = self._backends._shared.limits, self._http2.replies
        counts = {
            "request bytes": self._http2.requests.used_bytes,
            "reply bytes": replies.unsent_bytes,
            "backlogged connections": replies.backlogged_connections,
            "calls": limits._calls.requests,
            "local reads": sum(
                len(one.reads.pending) for one in self._backends._clients._clients.values()
            ),
            "watches": limits.watches._shares.requests,
            "users with watches": len(limits.watches._by_user),
            "subscriptions": len(self._core.watches._subscribers),
            "tasks": len(self._tasks._running),
        }
        return {name: count for name, count in counts.items() if count}

    @property
    def connections(self) -> int:
        """The number of connections that the server knows."""
        return len(self._http2._protocols)

    # --- Connections ---

    async def _dial(self, address: str, method: str, *, token: str) -> ProcessStream:
        return self.process.connect(address, method)

    def receive(self, source: int, frame: ClientBytes) -> bool:
        """Handle a frame. Return False if it belongs to neither the server nor the backend."""
        if not isinstance(frame, StreamFrame):
            return False
        stream_key = (source, frame.stream)
        if frame.stream // STREAMS_PER_NODE == self.process.endpoint:
            self.process.receive(source, frame)
        elif stream_key in self._transports and self._transports[stream_key].stream.is_open:
            self._transports[stream_key].stream.receive(frame)
        elif not frame.is_http2:
            return False
        elif frame.number == 1 and not frame.accepted_at and stream_key not in self._transports:
            self._accept(stream_key).stream.receive(frame)
        else:
            send_reset(frame, lambda response: self._send(source, response))
        return True

    def _send(self, client: int, frame: StreamFrame) -> None:
        self._world.network.send(self.process.endpoint, client, frame)

    def _accept(self, stream_key: StreamKey) -> SimulatedTransport:
        client, number = stream_key

        def open_stream(deliver: Callable[[bytes], None], broken: Callable[[str], None]) -> Stream:
            return Stream(
                number=number,
                scheduler=self._world.scheduler,
                transmit=lambda frame: self._send(client, frame),
                deliver=deliver,
                broken=broken,
                accepted_at=self._world.scheduler.now,
                is_http2=True,
            )

        def serve() -> None:
            connection = Connection(
                (f"10.0.{client >> 8}.{client & 255}", number),
                unauthenticated=self._unauthenticated,
                tls_policy=TlsPolicy(),
                drop=transport.abort,
            )
            protocol = self._http2.serve(connection, transport, b"")
            protocol.lost.add_done_callback(lambda _: connection.ended())

        loop = self.process.loop
        transport = self._transports[stream_key] = SimulatedTransport(
            loop, self._generator, open_stream
        )
        loop.call_soon(serve)
        return transport
