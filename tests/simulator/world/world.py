"""The state shared by the machines of a simulated cluster, and the observer interface.

Each machine receives the *world*: the scheduler, network, trace, options, and the tables that map
identities and addresses to machines. Those tables change, so lookups are never cached. The
*observer* sees each action of a machine before its effects leave the machine. An *ambush* is a
fault that triggers after a number of steps.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from kvorum_proto import peer_pb2
from kvorum_server.events import Effects
from kvorum_server.storage.errors import StorageError
from kvorum_server.storage.record import EntriesAppended, Record
from kvorum_server.types import GroupId
from tests.simulator.options import Options
from tests.simulator.world.disk import Killed
from tests.simulator.world.frames import Frame
from tests.simulator.world.network import Network
from tests.simulator.world.scheduler import Scheduler
from tests.simulator.world.trace import Trace

if TYPE_CHECKING:
    from tests.simulator.world.node import Node


class Observer(Protocol):
    """Receives the events of a node. The cluster implements it and calls the checkers."""

    def started(self, node: Node) -> None:
        """Called when the node has recovered its log and created its replica manager."""
        ...

    def turn_finished(self, node: Node, effects: Effects) -> None:
        """Called after a turn, before any of its effects are performed."""
        ...

    def synced(self, node: Node, writes: int) -> None:
        """Called when the node's oldest `writes` unsynced writes have become durable."""
        ...

    def dials(self, node: Node, address: str) -> None:
        """Called when the node requests a stream to `address`."""
        ...

    def removed(self, node: Node) -> None:
        """Called when the node has learned of its removal."""
        ...

    def ended(self, node: Node, error: StorageError | None) -> None:
        """Called when the process exits because of an injected crash or `error`."""
        ...


@dataclass(slots=True)
class Ambush:
    """A scheduled fault that raises `outcome` after a node has performed `steps` more operations.

    Disk operations always count. If `outcome` is a crash, actions such as network sends count too.
    """

    steps: int
    outcome: OSError | Killed


@dataclass(frozen=True, slots=True)
class Times:
    """The virtual times of events, for checks of measured durations."""

    appended: dict[tuple[int, int], int] = field(default_factory=dict)
    """The time at which each (index, term) of the key group was first appended."""
    clock_jumps: list[int] = field(default_factory=list)
    """The times at which a machine's clock jumped forward, in order."""


@dataclass(frozen=True, slots=True)
class World:
    """The state shared by all machines of a cluster."""

    options: Options
    scheduler: Scheduler
    network: Network[Frame]
    trace: Trace
    observer: Observer
    bootstrap: peer_pb2.Bootstrap
    initial_cluster: str
    """The initial cluster setting of every initial node."""
    seed: int
    numbers: dict[int, int] = field(default_factory=dict)
    """The number of the node with each identity."""
    endpoints: dict[str, int] = field(default_factory=dict)
    """The number of the node that listens at each address."""
    times: Times = field(default_factory=Times)
    count: Callable[[str], None] = lambda fault: None
    """Counts an injected fault."""

    def clock_jumped(self, name: str, milliseconds: int) -> None:
        """Record a forward clock jump, which may shorten leases."""
        self.trace.note(name, f"the clock steps {milliseconds} ms ahead")
        self.times.clock_jumps.append(self.scheduler.now)

    def appended(self, group: GroupId, records: Iterable[Record]) -> None:
        """Record when the entries of `group` were first appended."""
        for record in records:
            if isinstance(record, EntriesAppended) and record.group == group:
                for entry in record.entries:
                    position = (entry.index, entry.term)
                    self.times.appended.setdefault(position, self.scheduler.now)
