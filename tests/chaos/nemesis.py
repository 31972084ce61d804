"""Generate the fault schedule from a seed, before the run starts.

Fault kinds are drawn from a shuffled deck, so a run of a few minutes covers all of them and a long
run covers many orders. Most faults are followed by a quiet period for recovery, but some overlap.
Process and disk faults never overlap each other, because undoing one would undo the other.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from tests.chaos.faults import (
    DegradedLinks,
    Fault,
    FullDisk,
    Kill,
    Partition,
    Pause,
    Replace,
    Restart,
    ScheduledFault,
    Shape,
    Swap,
    Victim,
)
from tests.chaos.quality import Quality

FIRST_STRIKE_SECONDS = 2.0
RECOVERY_SECONDS = (1.5, 3.5)
OVERLAP_CHANCE = 0.25


@dataclass(frozen=True, slots=True)
class Card:
    """One kind of fault: its generator, its possible targets and its range of durations."""

    name: str
    draw: Callable[[random.Random], Fault]
    victims: tuple[Victim, ...]
    lasts_seconds: tuple[float, float]


def _partition(*shapes: Shape) -> Callable[[random.Random], Fault]:
    return lambda generator: Partition(generator.choice(shapes))


def _delay(generator: random.Random) -> Fault:
    delay_ms = generator.choice((5, 20, 60, 150))
    loss = generator.choice((0.0, 0.0, 0.02))
    return DegradedLinks(Quality(delay_ms=delay_ms, jitter_ms=delay_ms / 4, loss=loss))


def _loss(generator: random.Random) -> Fault:
    loss = generator.choice((0.02, 0.1, 0.3))
    return DegradedLinks(Quality(delay_ms=1, loss=loss, duplicates=generator.choice((0.0, 0.05))))


def _rate(generator: random.Random) -> Fault:
    return DegradedLinks(Quality(kilobits_per_second=generator.choice((256, 1000, 4000))))


def _always(fault: Fault) -> Callable[[random.Random], Fault]:
    return lambda generator: fault


ONE = (Victim.LEADER, Victim.LEADER, Victim.FOLLOWER)
ONE_OR_ALL = (*ONE, Victim.ALL)

DECK = (
    Card("kill", _always(Kill()), ONE, (0.2, 4.0)),
    Card("kill all", _always(Kill()), (Victim.ALL,), (0.2, 2.0)),
    Card("pause", _always(Pause()), ONE, (0.3, 4.0)),
    Card("restart", _always(Restart()), ONE, (0.1, 1.0)),
    Card("isolate", _partition(Shape.ISOLATED), (Victim.LEADER,), (1.0, 6.0)),
    Card("halves", _partition(Shape.MINORITY), ONE, (1.0, 8.0)),
    Card(
        "one way", _partition(Shape.NO_INBOUND, Shape.NO_OUTBOUND, Shape.ONE_WAY), ONE, (1.0, 6.0)
    ),
    Card("bridge", _partition(Shape.BRIDGE), ONE, (1.0, 6.0)),
    Card("clients", _partition(Shape.CLIENTS), (Victim.LEADER,), (1.0, 5.0)),
    Card("delay", _delay, ONE_OR_ALL, (1.0, 6.0)),
    Card("loss", _loss, ONE_OR_ALL, (1.0, 6.0)),
    Card("rate", _rate, ONE_OR_ALL, (1.0, 6.0)),
    Card("replace", _always(Replace()), ONE, (0.0, 0.0)),
    Card("swap", _always(Swap()), ONE, (0.0, 0.0)),
    Card("disk", lambda generator: FullDisk(generator.random() < 0.5), ONE, (1.0, 4.0)),
)


def plan(seed: int, seconds: float, deck: Sequence[Card] = DECK) -> tuple[ScheduledFault, ...]:
    """Return the fault schedule of a run. All faults end within `seconds`.

    >>> plan(7, 60) == plan(7, 60)
    True
    """
    generator = random.Random(f"nemesis {seed}")
    strikes: list[ScheduledFault] = []
    at = FIRST_STRIKE_SECONDS
    for card in _cards(generator, deck):
        strike = ScheduledFault(
            at,
            generator.uniform(*card.lasts_seconds),
            card.draw(generator),
            generator.choice(card.victims),
            generator.randrange(1 << 16),
        )
        if strike.at_seconds + strike.lasts_seconds > seconds:
            break
        strikes.append(strike)
        at = _after(strike, at, generator)
    return tuple(strikes)


def _cards(generator: random.Random, deck: Sequence[Card]) -> Iterator[Card]:
    while True:
        yield from generator.sample(deck, len(deck))


def _after(strike: ScheduledFault, at: float, generator: random.Random) -> float:
    """Return the start time of the fault that follows `strike`."""
    if is_network_fault(strike.fault) and generator.random() < OVERLAP_CHANCE:
        return at + strike.lasts_seconds * generator.uniform(0.3, 0.9)
    return at + strike.lasts_seconds + generator.uniform(*RECOVERY_SECONDS)


def is_network_fault(fault: Fault) -> bool:
    """Return whether `fault` affects only the network, and so may overlap with others."""
    return isinstance(fault, Partition | DegradedLinks)
