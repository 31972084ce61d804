"""Generate the fault schedule from a seed, before the run starts.

Fault kinds are drawn in shuffled rounds, so a run of a few minutes covers all of them and a long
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

FIRST_FAULT_SECONDS = 2.0
RECOVERY_SECONDS = (1.5, 3.5)
OVERLAP_CHANCE = 0.25


@dataclass(frozen=True, slots=True)
class FaultKind:
    """One kind of fault: its generator, its possible targets and its range of durations."""

    name: str
    draw: Callable[[random.Random], Fault]
    victims: tuple[Victim, ...]
    duration_seconds: tuple[float, float]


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


ONE_NODE = (Victim.LEADER, Victim.LEADER, Victim.FOLLOWER)
ONE_OR_ALL = (*ONE_NODE, Victim.ALL)

FAULT_KINDS = (
    FaultKind("kill", _always(Kill()), ONE_NODE, (0.2, 4.0)),
    FaultKind("kill all", _always(Kill()), (Victim.ALL,), (0.2, 2.0)),
    FaultKind("pause", _always(Pause()), ONE_NODE, (0.3, 4.0)),
    FaultKind("restart", _always(Restart()), ONE_NODE, (0.1, 1.0)),
    FaultKind("isolate", _partition(Shape.ISOLATED), (Victim.LEADER,), (1.0, 6.0)),
    FaultKind("halves", _partition(Shape.MINORITY), ONE_NODE, (1.0, 8.0)),
    FaultKind(
        "one way",
        _partition(Shape.NO_INBOUND, Shape.NO_OUTBOUND, Shape.ONE_WAY),
        ONE_NODE,
        (1.0, 6.0),
    ),
    FaultKind("bridge", _partition(Shape.BRIDGE), ONE_NODE, (1.0, 6.0)),
    FaultKind("clients", _partition(Shape.CLIENTS), (Victim.LEADER,), (1.0, 5.0)),
    FaultKind("delay", _delay, ONE_OR_ALL, (1.0, 6.0)),
    FaultKind("loss", _loss, ONE_OR_ALL, (1.0, 6.0)),
    FaultKind("rate", _rate, ONE_OR_ALL, (1.0, 6.0)),
    FaultKind("replace", _always(Replace()), ONE_NODE, (0.0, 0.0)),
    FaultKind("swap", _always(Swap()), ONE_NODE, (0.0, 0.0)),
    FaultKind("disk", lambda generator: FullDisk(generator.random() < 0.5), ONE_NODE, (1.0, 4.0)),
)


def plan(
    seed: int, seconds: float, kinds: Sequence[FaultKind] = FAULT_KINDS
) -> tuple[ScheduledFault, ...]:
    """Return the fault schedule of a run. All faults end within `seconds`.

    >>> plan(7, 60) == plan(7, 60)
    True
    """
    generator = random.Random(f"nemesis {seed}")
    schedule: list[ScheduledFault] = []
    at = FIRST_FAULT_SECONDS
    for kind in _shuffled_forever(generator, kinds):
        scheduled = ScheduledFault(
            at,
            generator.uniform(*kind.duration_seconds),
            kind.draw(generator),
            generator.choice(kind.victims),
            generator.randrange(1 << 16),
        )
        if scheduled.at_seconds + scheduled.duration_seconds > seconds:
            break
        schedule.append(scheduled)
        at = _after(scheduled, at, generator)
    return tuple(schedule)


def _shuffled_forever(generator: random.Random, kinds: Sequence[FaultKind]) -> Iterator[FaultKind]:
    while True:
        yield from generator.sample(kinds, len(kinds))


def _after(scheduled: ScheduledFault, at: float, generator: random.Random) -> float:
    """Return the start time of the fault that follows `scheduled`."""
    if is_network_fault(scheduled.fault) and generator.random() < OVERLAP_CHANCE:
        return at + scheduled.duration_seconds * generator.uniform(0.3, 0.9)
    return at + scheduled.duration_seconds + generator.uniform(*RECOVERY_SECONDS)


def is_network_fault(fault: Fault) -> bool:
    """Return whether `fault` affects only the network, and so may overlap with others."""
    return isinstance(fault, Partition | DegradedLinks)
