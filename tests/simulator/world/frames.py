"""The frame types of the simulated network."""

from dataclasses import dataclass

from kvorum_server.types import Envelope
from tests.simulator.world.streams import StreamFrame

ClientBytes = bytes | StreamFrame
"""A frame between a client and a node."""


@dataclass(frozen=True, slots=True)
class PeerFrame:
    """A frame between nodes. The payload is bytes, or envelopes if the codec is skipped."""

    link: int
    payload: bytes | tuple[Envelope, ...]


Frame = ClientBytes | PeerFrame
