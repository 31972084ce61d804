"""An asyncio transport over a simulated stream (``streams.py``), for protocols that read bytes.

Like TCP, it does not preserve the boundaries of writes: the sender splits them at random points,
and the receiver joins everything that arrives before its loop runs. Its buffers are small, so that
short messages cause backpressure.
"""

import asyncio
import random
from collections.abc import Callable

from tests.simulator.world.streams import Stream
from tests.simulator.world.virtual_loop import VirtualLoop

UNCONFIRMED_MAX = 8
"""The number of unacknowledged frames at which output stays in the write buffer."""

OpenStream = Callable[[Callable[[bytes], None], Callable[[str], None]], Stream]
"""Returns a stream, given its `deliver` and `broken` callbacks."""


class SimulatedTransport(asyncio.Transport):
    """One end of a connection. The protocol is called only from `loop`."""

    def __init__(
        self, loop: VirtualLoop, generator: random.Random, open_stream: OpenStream
    ) -> None:
        super().__init__()
        self._loop = loop
        self._generator = generator
        self._split_chance = generator.choice((0.0, 0.2, 0.6))
        self._high_water_bytes = generator.choice((0, 200, 64 << 10))
        self._protocol = asyncio.Protocol()
        self._unread = bytearray()
        self._unsent = bytearray()
        self._is_reading = True
        self._is_full = self._is_closing = self._is_lost = False
        self.stream = open_stream(self._deliver, self._break)
        self.stream.confirmed = self._confirmed

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Set the receiver of data and events."""
        assert isinstance(protocol, asyncio.Protocol)
        self._protocol = protocol

    # --- Reading ---

    def _deliver(self, data: bytes) -> None:
        self._unread += data
        self._loop.call_soon(self._read)

    def _read(self) -> None:
        if self._unread and self._is_reading and not self._is_closing:
            data, self._unread = bytes(self._unread), bytearray()
            self._protocol.data_received(data)

    def pause_reading(self) -> None:
        """Keep received data until :meth:`resume_reading`."""
        self._is_reading = False

    def resume_reading(self) -> None:
        """Undo :meth:`pause_reading`."""
        self._is_reading = True
        self._loop.call_soon(self._read)

    # --- Writing ---

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Lower the size above which the protocol must pause writing."""
        if high is not None:
            self._high_water_bytes = min(self._high_water_bytes, high)

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes that the stream has not accepted yet."""
        return len(self._unsent)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send or buffer `data`."""
        self._unsent += data
        self._send()
        if len(self._unsent) > self._high_water_bytes and not self._is_full:
            self._is_full = True
            self._protocol.pause_writing()

    def _send(self) -> None:
        while self._unsent and self.stream.is_open and self.stream.unconfirmed < UNCONFIRMED_MAX:
            size = len(self._unsent)
            if self._generator.random() < self._split_chance:
                size = self._generator.randint(1, size)
            self.stream.send(bytes(self._unsent[:size]))
            del self._unsent[:size]

    def _confirmed(self) -> None:
        if self._unsent or self._is_full or self._is_closing:
            self._loop.call_soon(self._continue_writing)

    def _continue_writing(self) -> None:
        self._send()
        if self._unsent or self._is_lost:
            return
        if self._is_closing:
            if not self.stream.unconfirmed:
                self.abort()
        elif self._is_full:
            self._is_full = False
            self._protocol.resume_writing()

    # --- Closing ---

    def can_write_eof(self) -> bool:
        """Return False, like a TLS transport."""
        return False

    def is_closing(self) -> bool:
        """Return whether the transport is closed or closing."""
        return self._is_closing

    def close(self) -> None:
        """Close the connection after the other end has acknowledged all data."""
        self._is_closing = True
        self._loop.call_soon(self._continue_writing)

    def abort(self) -> None:
        """Reset the connection and discard unsent data."""
        if not self._is_lost:
            self._is_lost = self._is_closing = True
            self.stream.close()
            self._loop.call_soon(self._protocol.connection_lost, None)

    def _break(self, reason: str) -> None:
        self._loop.call_soon(self.abort)
