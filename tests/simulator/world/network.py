"""A simulated network that delays, loses, duplicates, reorders and partitions frames.

Endpoints are numbers, and a frame is any value. Links are directed, so a partition can be one-way.
A link preserves order unless reordering is enabled. This is worse than gRPC, where loss or
reordering breaks the stream, and the protocol must tolerate it.

A *cut* link loses in-flight and future frames. A *clogged* link stays connected and holds its
frames until it is unclogged. ``break_stream`` loses only the in-flight frames. ``connected``
reports connectivity, and ``peer_links.py`` decides when nodes notice a change.

Corrupt frames go to the ``damaged`` callback instead of ``deliver``. By default they are dropped.
"""

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tests.simulator.world.scheduler import MILLISECOND, Action, Scheduler

Endpoint = int
Link = tuple[Endpoint, Endpoint]
"""A (source, target) pair."""

FAULT_FREE_DELAY_MEAN = MILLISECOND


@dataclass(slots=True)
class Statistics:
    """Frame counts for the summary of a run."""

    sent: int = 0
    delivered: int = 0
    lost: int = 0
    duplicated: int = 0
    cut: int = 0
    clogged: int = 0
    damaged: int = 0


class Network[Frame]:
    """Carries frames between endpoints and calls ``deliver(source, target, frame)`` on arrival."""

    __slots__ = (
        "_clogged",
        "_cut",
        "_damaged",
        "_deliver",
        "_epochs",
        "_generator",
        "_in_flight",
        "_last_arrival",
        "_scheduler",
        "corruption",
        "delay_mean",
        "delay_min",
        "duplication",
        "loss",
        "reordering",
        "statistics",
    )

    def __init__(
        self,
        scheduler: Scheduler,
        generator: random.Random,
        deliver: Callable[[Endpoint, Endpoint, Frame], None],
        *,
        delay_min: int,
        delay_mean: int,
        loss: float = 0.0,
        duplication: float = 0.0,
        reordering: float = 0.0,
        corruption: float = 0.0,
        damaged: Callable[[Endpoint, Endpoint, Frame], None] | None = None,
    ) -> None:
        self._scheduler = scheduler
        self._generator = generator
        self._deliver = deliver
        self._damaged = damaged or _drop
        self.delay_min = delay_min
        self.delay_mean = delay_mean
        self.loss = loss
        self.duplication = duplication
        self.reordering = reordering
        self.corruption = corruption
        self._cut: set[Link] = set()
        # The deliveries held by each clogged link.
        self._clogged: dict[Link, list[Action]] = {}
        # The number of cuts per link. A frame sent before a cut must not arrive after it.
        self._epochs: dict[Link, int] = {}
        self._last_arrival: dict[Link, int] = {}
        self._in_flight: dict[Link, int] = {}
        self.statistics = Statistics()

    def send(
        self, source: Endpoint, target: Endpoint, frame: Frame, *, repeatable: bool = True
    ) -> None:
        """Send a frame. It is never duplicated if `repeatable` is false."""
        self.statistics.sent += 1
        link = (source, target)
        if link in self._cut:
            self.statistics.cut += 1
            return
        if self.loss and self._generator.random() < self.loss:
            self.statistics.lost += 1
            return
        self._schedule(link, frame)
        if self.duplication and repeatable and self._generator.random() < self.duplication:
            self.statistics.duplicated += 1
            self._schedule(link, frame)

    def _schedule(self, link: Link, frame: Frame) -> None:
        delay = self.delay_min + int(self._generator.expovariate(1 / self.delay_mean))
        arrival = self._scheduler.now + delay
        if not (self.reordering and self._generator.random() < self.reordering):
            arrival = max(arrival, self._last_arrival.get(link, 0))
            self._last_arrival[link] = arrival
        deliver = self._deliver
        if self.corruption and self._generator.random() < self.corruption:
            self.statistics.damaged += 1
            deliver = self._damaged
        epoch = self._epochs.get(link, 0)
        self._in_flight[link] = self._in_flight.get(link, 0) + 1

        def arrive() -> None:
            if self._epochs.get(link, 0) != epoch:
                self.statistics.cut += 1
                return
            waiting = self._clogged.get(link)
            if waiting is not None:
                self.statistics.clogged += 1
                waiting.append(arrive)
                return
            self._in_flight[link] -= 1
            self.statistics.delivered += 1
            deliver(*link, frame)

        self._scheduler.after(arrival - self._scheduler.now, arrive)

    def in_flight(self, source: Endpoint, target: Endpoint) -> int:
        """Return the number of frames in flight from `source` to `target`."""
        return self._in_flight.get((source, target), 0)

    def cut(self, source: Endpoint, target: Endpoint) -> None:
        """Drop all in-flight and future frames from `source` to `target`."""
        if (source, target) not in self._cut:
            self._cut.add((source, target))
            self._lose_frames((source, target))

    def _lose_frames(self, link: Link) -> None:
        self._epochs[link] = self._epochs.get(link, 0) + 1
        self._last_arrival.pop(link, None)
        self._in_flight.pop(link, None)

    def break_stream(self, one: Endpoint, other: Endpoint) -> None:
        """Drop the in-flight frames between two endpoints. Later frames pass."""
        self._lose_frames((one, other))
        self._lose_frames((other, one))

    def clog(self, source: Endpoint, target: Endpoint) -> None:
        """Hold all frames from `source` to `target`."""
        self._clogged.setdefault((source, target), [])

    def unclog(self, source: Endpoint, target: Endpoint) -> None:
        """Deliver the held frames immediately and restore the link."""
        for arrive in self._clogged.pop((source, target), ()):
            self._scheduler.after(0, arrive)

    def is_clogged(self, source: Endpoint, target: Endpoint) -> bool:
        """Return whether frames from `source` to `target` are held."""
        return (source, target) in self._clogged

    def split(self, one: Iterable[Endpoint], other: Iterable[Endpoint]) -> None:
        """Cut all links between two sides in both directions."""
        others = list(other)
        for left in one:
            for right in others:
                self.cut(left, right)
                self.cut(right, left)

    def restore(self, source: Endpoint, target: Endpoint) -> None:
        """Restore the link from `source` to `target`."""
        self._cut.discard((source, target))

    def heal(self) -> None:
        """Restore all cut links. Clogs, loss, duplication and delays remain."""
        self._cut.clear()

    def restore_among(self, endpoints: Iterable[Endpoint]) -> None:
        """Restore and unclog only the links among `endpoints`."""
        chosen = set(endpoints)
        self._cut = {link for link in self._cut if not chosen.issuperset(link)}
        for link in [link for link in self._clogged if chosen.issuperset(link)]:
            self.unclog(*link)

    def repair_all(self) -> None:
        """Restore all links, disable all faults and shorten the delays.

        Liveness tests need short delays, because no protocol makes progress if a round trip exceeds
        its timeouts.
        """
        self.heal()
        for link in list(self._clogged):
            self.unclog(*link)
        self.disable_faults()

    def disable_faults(self) -> None:
        """Shorten the delays and disable random faults, without changing the links."""
        self.delay_mean = min(self.delay_mean, FAULT_FREE_DELAY_MEAN)
        self.loss = self.duplication = self.reordering = self.corruption = 0.0

    @contextmanager
    def faults_disabled(self) -> Iterator[None]:
        """Apply ``disable_faults`` for the duration of the block."""
        before = self.delay_mean, self.loss, self.duplication, self.reordering, self.corruption
        self.disable_faults()
        yield
        self.delay_mean, self.loss, self.duplication, self.reordering, self.corruption = before

    def connected(self, one: Endpoint, other: Endpoint) -> bool:
        """Return whether frames pass in both directions."""
        return (one, other) not in self._cut and (other, one) not in self._cut


def _drop(_: Endpoint, __: Endpoint, ___: object) -> None:
    """Drop a corrupt frame, as a checksum mismatch would."""
