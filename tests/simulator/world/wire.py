"""Delivers network frames to nodes and clients, and simulates corrupt frames.

TCP and TLS detect almost all corruption, but a faulty proxy can still produce it. The real codec
decodes the corrupt bytes here and must return a value or raise a decoding error. An error breaks
the stream, as in production. A value is dropped, because a frame that parses with different
contents is outside the crash fault model.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from kvorum_proto import kv_pb2
from kvorum_server.peers.codec import MalformedFrame, decode_frame, encode_frame
from tests.simulator.clients.bare_client import SimulatedClient
from tests.simulator.world.frames import ClientBytes, Frame, PeerFrame
from tests.simulator.world.node import Node
from tests.simulator.world.peer_links import PeerLinks
from tests.simulator.world.streams import StreamFrame
from tests.simulator.world.trace import Trace

CLIENT_ENDPOINTS = 100
"""The first client endpoint. Node endpoints start at 1."""


@dataclass(frozen=True, slots=True)
class Wire:
    """Delivers the frames of a cluster. `nodes` and `clients` are the cluster's own lists."""

    trace: Trace
    generator: random.Random
    nodes: Sequence[Node]
    clients: Sequence[SimulatedClient]
    peer_links: PeerLinks
    count: Callable[[str], None]

    def deliver(self, source: int, target: int, frame: Frame) -> None:
        """Deliver a frame to its target."""
        if isinstance(frame, PeerFrame):
            self.peer_links.deliver(target, frame)
        else:
            self.trace.digest(frame.data if isinstance(frame, StreamFrame) else frame)
            self._deliver_bytes(source, target, frame)

    def _deliver_bytes(self, source: int, target: int, frame: ClientBytes) -> None:
        if target >= CLIENT_ENDPOINTS:
            self.clients[target - CLIENT_ENDPOINTS].receive(source, frame)
        else:
            self.nodes[target - 1].receive_from_client(source, frame)

    def damaged(self, source: int, target: int, frame: Frame) -> None:
        """Corrupt some bytes of a frame and handle its arrival."""
        data = self._garble(_bytes_of(frame))
        try:
            if isinstance(frame, PeerFrame):
                decode_frame(data)
            elif isinstance(frame, StreamFrame) and frame.watches:
                kv_pb2.WatchedFrame.FromString(data)
                kv_pb2.WatchFrame.FromString(data)
            elif target >= CLIENT_ENDPOINTS:
                kv_pb2.ServerFrame.FromString(data)
            else:
                kv_pb2.ClientFrame.FromString(data)
        except DecodeError, MalformedFrame:
            self.count("streams broken by damaged bytes")
            self._break(source, target, frame, data)
        else:
            self.count("damaged frames dropped")

    def _break(self, source: int, target: int, frame: Frame, data: bytes) -> None:
        if isinstance(frame, PeerFrame):
            self.peer_links.damage(target, frame, data)
        elif isinstance(frame, StreamFrame):
            reset = StreamFrame(frame.stream, 0, 0, reset=True)
            self._deliver_bytes(source, target, reset)
            self._deliver_bytes(target, source, reset)
        else:
            clients = self.nodes[min(source, target) - 1].clients
            if clients is not None:
                clients.disconnect(max(source, target))

    def _garble(self, data: bytes) -> bytes:
        generator = self.generator
        if not data or generator.random() < 0.3:
            return data[: generator.randrange(len(data) + 1)]
        garbled = bytearray(data)
        for _ in range(generator.choice((1, 1, 3, 10))):
            garbled[generator.randrange(len(garbled))] ^= 1 << generator.randrange(8)
        return bytes(garbled)


def _bytes_of(frame: Frame) -> bytes:
    match frame:
        case PeerFrame(payload=payload):
            return payload if isinstance(payload, bytes) else encode_frame(payload)
        case StreamFrame():
            return frame.data
        case _:
            return frame
