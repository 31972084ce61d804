"""Tests that a simulated stream delivers frames once and in order, or breaks."""

import random

from tests.simulator.world.network import Network
from tests.simulator.world.scheduler import MILLISECOND, SECOND, Scheduler
from tests.simulator.world.streams import STREAM_TIMEOUT, Stream, StreamFrame

LEFT, RIGHT = 1, 2


class Pair:
    """Both ends of a stream and the frames that each has received."""

    def __init__(
        self, *, loss: float = 0.0, duplication: float = 0.0, reordering: float = 0.0
    ) -> None:
        self.scheduler = Scheduler()
        self.network: Network[StreamFrame] = Network(
            self.scheduler,
            random.Random(1),
            lambda source, target, frame: self.ends[target].receive(frame),
            delay_min=10,
            delay_mean=MILLISECOND,
            loss=loss,
            duplication=duplication,
            reordering=reordering,
        )
        self.received: dict[int, list[bytes]] = {LEFT: [], RIGHT: []}
        self.reasons: dict[int, list[str]] = {LEFT: [], RIGHT: []}
        self.ends = {LEFT: self.end(LEFT, RIGHT), RIGHT: self.end(RIGHT, LEFT)}

    def end(self, local: int, remote: int, accepted_at: int = 0) -> Stream:
        """Create one end of the stream."""
        return Stream(
            number=7,
            scheduler=self.scheduler,
            transmit=lambda frame: self.network.send(local, remote, frame),
            deliver=self.received[local].append,
            broken=self.reasons[local].append,
            accepted_at=accepted_at,
        )

    def run(self, duration: int) -> None:
        """Advance simulated time by `duration`."""
        self.scheduler.run(until=self.scheduler.now + duration)


def test_frames_on_faulty_network_arrive_once_and_in_order() -> None:
    pair = Pair(loss=0.3, duplication=0.3, reordering=0.3)
    frames = [b"%d" % number for number in range(50)]
    for frame in frames:
        pair.ends[LEFT].send(frame)
        pair.ends[RIGHT].send(frame)
        pair.run(2 * MILLISECOND)
    pair.run(2 * SECOND)
    assert pair.received == {LEFT: frames, RIGHT: frames}
    assert pair.reasons == {LEFT: [], RIGHT: []}


def test_a_short_partition_delays_and_a_long_one_breaks() -> None:
    for duration, is_open in ((STREAM_TIMEOUT // 2, True), (2 * STREAM_TIMEOUT, False)):
        pair = Pair()
        pair.network.split((LEFT,), (RIGHT,))
        pair.ends[LEFT].send(b"x")
        pair.run(duration)
        pair.network.heal()
        pair.run(SECOND)
        assert pair.ends[LEFT].is_open is is_open
        assert pair.received[RIGHT] == ([b"x"] if is_open else [])
        assert pair.reasons[LEFT] == (
            [] if is_open else ["timed out waiting for an acknowledgement"]
        )


def test_closing_one_end_notifies_the_other() -> None:
    pair = Pair()
    pair.ends[LEFT].close()
    pair.run(SECOND)
    assert pair.reasons == {LEFT: [], RIGHT: ["the other side does not know the stream"]}


def test_an_empty_frame_is_confirmed_and_delivers_nothing() -> None:
    pair = Pair()
    pair.ends[LEFT].send(b"")
    pair.run(2 * STREAM_TIMEOUT)
    assert pair.ends[LEFT].is_open
    assert pair.received[RIGHT] == []


def test_opener_stays_bound_to_first_responding_end() -> None:
    """A server accepts the same stream twice, before and after a restart.

    The client must receive data only from the old process, and reset the new process's stream.
    """
    pair = Pair()
    old, new = (pair.end(RIGHT, LEFT, accepted_at=moment) for moment in (1, 2))
    pair.ends[RIGHT] = old
    pair.ends[LEFT].send(b"x")
    pair.run(SECOND)
    old.send(b"from the old process")
    pair.run(SECOND)
    pair.ends[RIGHT] = new
    new.send(b"from the new process")
    pair.run(SECOND)
    assert pair.received[LEFT] == [b"from the old process"]
    assert pair.reasons[RIGHT] == ["the other side does not know the stream"]
    pair.ends[LEFT].send(b"to the old one")
    pair.run(SECOND)
    assert pair.received[RIGHT] == [b"x"]
