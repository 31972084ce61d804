"""Reliable streams over the unreliable simulated network, like TCP and gRPC.

The SDK expects frames to arrive once and in order, or the stream to break. Both ends therefore
number, acknowledge and retransmit frames. A stream breaks if acknowledgements stop for too long or
if the other end has no record of the stream. A short partition only delays frames, and a long one
breaks the stream. A dead process resets streams, and a dead machine does not respond.

Streams belong to the machine, so a paused process still acknowledges frames.

Two server processes can accept the same stream: one receives the first frame and crashes, and the
restarted process receives a duplicate. To tell them apart, frames carry the time at which the
stream was accepted. The client uses only the first process that responds.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from tests.simulator.world.scheduler import MILLISECOND, SECOND, Scheduler

REPEAT_AFTER = 40 * MILLISECOND
STREAM_TIMEOUT = 2 * SECOND


@dataclass(frozen=True, slots=True)
class StreamFrame:
    """A frame of a stream.

    `number` is 0 if the frame has no data. `received` acknowledges all frames up to that number.
    `reset` means that the sender does not know the stream.
    """

    stream: int
    number: int
    received: int
    data: bytes = b""
    reset: bool = False
    watches: bool = False
    """Whether the stream is a KV.Watch call instead of a KV.Session call."""
    accepted_at: int = 0
    """The simulated time at which the server accepted the stream, or 0 if not yet known.

    It distinguishes two server processes that accepted the same stream before and after a restart.
    """
    is_http2: bool = False
    """Whether the data is a part of an HTTP/2 connection instead of a whole message."""


@dataclass(slots=True)
class Stream:
    """One end of a stream. `deliver` gets the data in order; `broken` is called at most once."""

    number: int
    scheduler: Scheduler
    transmit: Callable[[StreamFrame], None]
    deliver: Callable[[bytes], None]
    broken: Callable[[str], None]
    confirmed: Callable[[], None] = lambda: None
    """Called when the other side has acknowledged frames."""
    watches: bool = False
    accepted_at: int = 0
    is_http2: bool = False
    received: int = 0
    is_open: bool = True
    _sent: int = 0
    _unconfirmed: dict[int, tuple[int, bytes]] = field(default_factory=dict)
    """The first send time and the data of each unacknowledged frame, by number."""
    _early: dict[int, bytes] = field(default_factory=dict)
    _repeating: bool = False

    @property
    def unconfirmed(self) -> int:
        """The number of unacknowledged frames."""
        return len(self._unconfirmed)

    def send(self, data: bytes) -> None:
        """Send a frame. An empty frame is a keepalive."""
        assert self.is_open, "cannot send on a broken stream"
        self._sent += 1
        self._unconfirmed[self._sent] = (self.scheduler.now, data)
        self._transmit(self._sent, data)
        self._repeat_later()

    def receive(self, frame: StreamFrame) -> None:
        """Handle a frame of this stream."""
        if not self.is_open:
            return
        if frame.accepted_at and self.accepted_at not in (0, frame.accepted_at):
            send_reset(frame, self.transmit)
            return
        self.accepted_at = frame.accepted_at or self.accepted_at
        if frame.reset:
            self._break("the other side does not know the stream")
            return
        acknowledged = [number for number in self._unconfirmed if number <= frame.received]
        for number in acknowledged:
            del self._unconfirmed[number]
        if acknowledged:
            self.confirmed()
        if not frame.number:
            return
        if frame.number > self.received:
            self._early[frame.number] = frame.data
        arrived = []
        while self.received + 1 in self._early:
            self.received += 1
            arrived.append(self._early.pop(self.received))
        self._transmit(0)
        for data in arrived:
            if data and self.is_open:
                self.deliver(data)

    def close(self) -> None:
        """Close the stream and try to notify the other side."""
        if self.is_open:
            self.is_open = False
            self._transmit(0, reset=True)

    def _transmit(self, number: int, data: bytes = b"", *, reset: bool = False) -> None:
        self.transmit(
            StreamFrame(
                self.number,
                number,
                self.received,
                data,
                reset,
                self.watches,
                self.accepted_at,
                self.is_http2,
            )
        )

    def _break(self, reason: str) -> None:
        self.is_open = False
        self.broken(reason)

    def _repeat_later(self) -> None:
        if not self._repeating:
            self._repeating = True
            self.scheduler.after(REPEAT_AFTER, self._repeat)

    def _repeat(self) -> None:
        self._repeating = False
        if not self.is_open or not self._unconfirmed:
            return
        began, _ = next(iter(self._unconfirmed.values()))
        if self.scheduler.now - began > STREAM_TIMEOUT:
            self._break("timed out waiting for an acknowledgement")
            return
        for number, (_, data) in self._unconfirmed.items():
            self._transmit(number, data)
        self._repeat_later()


def send_reset(frame: bytes | StreamFrame, response: Callable[[StreamFrame], None]) -> None:
    """Respond to a frame of an unknown stream with a reset, unless it is itself a reset."""
    if isinstance(frame, StreamFrame) and not frame.reset:
        response(StreamFrame(frame.stream, 0, 0, reset=True, accepted_at=frame.accepted_at))
