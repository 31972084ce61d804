"""Tests for injecting a client's transport and randomness, as the simulator does."""

import random

import pytest

from kvorum._client import AsyncClient
from kvorum._errors import Unavailable
from kvorum._io.environment import Environment
from kvorum_proto.wire.stream import StreamBroken


class DeadStream:
    """A stream whose reads and writes always fail."""

    def __init__(self, address: str, method: str) -> None:
        self.opened = (address, method)
        self.closed = 0

    async def write(self, frame: bytes) -> None:
        raise StreamBroken(f"cannot send {len(frame)} bytes")

    async def read(self) -> bytes:
        raise StreamBroken("nothing received")

    async def close(self) -> None:
        """Count the call."""
        self.closed += 1


async def _attempts(seed: int) -> int:
    """Return the number of connection attempts in 0.2 s, and check that each was closed."""
    streams: list[DeadStream] = []

    def connect(address: str, method: str) -> DeadStream:
        streams.append(DeadStream(address, method))
        return streams[-1]

    class FailingClient(AsyncClient):
        _environment = Environment(connect=connect, randomness=random.Random(seed))

    async with FailingClient("n1:7400") as kv:
        with pytest.raises(Unavailable, match="n1:7400 cannot send"):
            await kv.get("key", timeout=0.2)
    assert {stream.opened for stream in streams} == {("n1:7400", "KV/Session")}
    assert all(stream.closed == 1 for stream in streams)
    return len(streams)


async def test_client_uses_injected_transport() -> None:
    assert await _attempts(1) > 1


def test_randomness_is_independent_of_global_seed() -> None:
    random.seed(1)
    first = Environment().randomness.getrandbits(63)
    random.seed(1)
    assert Environment().randomness.getrandbits(63) != first
