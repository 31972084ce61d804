"""Faults as plain values, and their effect on the network. This module does no I/O.

A fault names its target by role, because the leader is not known in advance; the injector chooses
the node at injection time. Each fault is undone after its duration.

* Partition: drops traffic between hosts, in one of several shapes.
* DegradedLinks: adds delay, jitter, loss or duplicates, or limits the rate.
* Kill: sends SIGKILL to one or all nodes, which are restarted at the end.
* Pause: sends SIGSTOP, and SIGCONT at the end.
* Restart: sends SIGTERM and restarts the node after it has exited.
* FullDisk: fills the disk below the reserve or completely, and frees it at the end.
* Replace: kills the node, deletes its data and joins an empty node with the same name.
* Swap: replaces the node with the spare; the old host becomes the next spare.
"""

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from typing import assert_never

from tests.chaos.quality import Quality
from tests.chaos.topology import Direction, NetworkFaults, all_directions, between, both_directions


class Victim(enum.Enum):
    """The target of a fault."""

    LEADER = "leader"
    FOLLOWER = "follower"
    ALL = "all"


class Shape(enum.Enum):
    """The directions that a partition cuts, relative to its target."""

    ISOLATED = "isolated from its peers"
    MINORITY = "in a minority partition"
    NO_INBOUND = "cannot receive from its peers"
    NO_OUTBOUND = "cannot send to its peers"
    ONE_WAY = "cannot send to one peer"
    BRIDGE = "bridges a partition"
    CLIENTS = "isolated from clients"


@dataclass(frozen=True, slots=True)
class Partition:
    """A network partition."""

    shape: Shape

    def __str__(self) -> str:
        return self.shape.value


@dataclass(frozen=True, slots=True)
class DegradedLinks:
    """Degraded links to and from the target, or between all nodes with ``Victim.ALL``."""

    quality: Quality

    def __str__(self) -> str:
        return str(self.quality)


@dataclass(frozen=True, slots=True)
class Kill:
    """A crash by SIGKILL."""

    def __str__(self) -> str:
        return "kill -9"


@dataclass(frozen=True, slots=True)
class Pause:
    """A pause by SIGSTOP."""

    def __str__(self) -> str:
        return "SIGSTOP"


@dataclass(frozen=True, slots=True)
class Restart:
    """A graceful restart by SIGTERM."""

    def __str__(self) -> str:
        return "restart"


@dataclass(frozen=True, slots=True)
class FullDisk:
    """A fault that fills a node's disk.

    Unless ``completely`` is set, 1 MiB stays free, which is less than the node requires.
    """

    completely: bool

    def __str__(self) -> str:
        return "disk completely full" if self.completely else "disk nearly full"


@dataclass(frozen=True, slots=True)
class Replace:
    """A replacement after the loss of a disk."""

    def __str__(self) -> str:
        return "replaced after a disk loss"


@dataclass(frozen=True, slots=True)
class Swap:
    """A replacement by the spare host."""

    def __str__(self) -> str:
        return "replaced by the spare host"


Fault = Partition | DegradedLinks | Kill | Pause | Restart | FullDisk | Replace | Swap


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    """A fault with its start time (in seconds since the load began) and its duration.

    ``choice`` is a random integer that settles the remaining details, such as which follower is
    hit.
    """

    at_seconds: float
    duration_seconds: float
    fault: Fault
    victim: Victim
    choice: int

    def __str__(self) -> str:
        return f"{self.victim.value} {self.fault}"


def family_of(fault: Fault) -> str:
    """Return the name under which the report groups `fault` with similar faults."""
    match fault:
        case Partition():
            return "partition"
        case DegradedLinks():
            return "degraded links"
        case Kill() | Restart():
            return "killed"
        case Pause():
            return "paused"
        case FullDisk():
            return "disk"
        case Replace() | Swap():
            return "members"


def network_faults_of(
    fault: Fault, victims: Sequence[str], nodes: Sequence[str], clients: Sequence[str], choice: int
) -> NetworkFaults:
    """Return the network conditions that `fault` causes."""
    match fault:
        case Partition(shape):
            return NetworkFaults(cuts=cuts_of(shape, victims[0], nodes, clients, choice))
        case DegradedLinks(quality):
            others = set(nodes) if len(victims) > 1 else {*nodes, *clients}
            bad = (
                all_directions(nodes)
                if len(victims) > 1
                else both_directions(victims, others - set(victims))
            )
            return NetworkFaults(bad=dict.fromkeys(sorted(bad), quality))
        case Kill() | Pause() | Restart() | FullDisk() | Replace() | Swap():
            return NetworkFaults()
        case _:
            assert_never(fault)


def cuts_of(
    shape: Shape, victim: str, nodes: Sequence[str], clients: Sequence[str], choice: int
) -> frozenset[Direction]:
    """Return the directions that a partition cuts.

    >>> nodes = ["n1", "n2", "n3"]
    >>> sorted(cuts_of(Shape.NO_INBOUND, "n1", nodes, [], 0))
    [('n2', 'n1'), ('n3', 'n1')]
    >>> len(cuts_of(Shape.BRIDGE, "n1", nodes, [], 0))
    2
    """
    others = [node for node in nodes if node != victim]
    offset = choice % len(others)
    others = others[offset:] + others[:offset]
    match shape:
        case Shape.ISOLATED:
            return both_directions([victim], others)
        case Shape.MINORITY:
            small = [victim, *others[: (len(nodes) - 1) // 2 - 1]]
            far_clients = clients[: choice % (len(clients) + 1)]
            rest = [node for node in nodes if node not in small]
            return both_directions(small, [*rest, *far_clients])
        case Shape.NO_INBOUND:
            return between(others, [victim])
        case Shape.NO_OUTBOUND:
            return between([victim], others)
        case Shape.ONE_WAY:
            return between([victim], others[:1])
        case Shape.BRIDGE:
            middle = len(others) // 2
            return both_directions(others[:middle], others[middle:])
        case Shape.CLIENTS:
            return both_directions([victim], clients)
        case _:
            assert_never(shape)
