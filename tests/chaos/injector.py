"""Execute a fault schedule: choose targets, inject and undo faults, and record the times.

The active network faults are combined into one ``NetworkFaults`` value, which is applied again
whenever a fault begins or ends. If there is no leader, a fault's ``choice`` number selects its
target, so every scheduled fault is injected. All faults are undone at the end, even after an error.
"""

import asyncio
import contextlib
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import reduce

from tests.chaos import moves
from tests.chaos.cluster import Nodes
from tests.chaos.faults import (
    DegradedLinks,
    FullDisk,
    Kill,
    Partition,
    Pause,
    Replace,
    Restart,
    ScheduledFault,
    Swap,
    Victim,
    network_faults_of,
)
from tests.chaos.nemesis import is_network_fault
from tests.chaos.network import Network
from tests.chaos.topology import NetworkFaults


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """An injected fault, with its targets and its start and end in monotonic nanoseconds."""

    scheduled: ScheduledFault
    victims: tuple[str, ...]
    begin_ns: int
    end_ns: int

    def __str__(self) -> str:
        all_nodes = self.scheduled.victim is Victim.ALL
        return f"{'all' if all_nodes else ', '.join(self.victims)} {self.scheduled.fault}"


@dataclass(slots=True)
class FaultInjector:
    """Injects faults into the nodes of one network."""

    network: Network
    nodes: Nodes
    clients: Sequence[str]
    injected: list[InjectedFault] = field(default_factory=list)
    _network_faults: dict[int, NetworkFaults] = field(default_factory=dict)
    _process_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Serializes process and disk faults, which could otherwise overlap after a slow restart."""

    async def execute(self, schedule: Sequence[ScheduledFault]) -> None:
        """Execute `schedule`, starting now, and return when all faults are undone."""
        begin = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for number, scheduled in enumerate(schedule):
                group.create_task(self._inject_when_due(number, scheduled, begin))

    async def _inject_when_due(self, number: int, scheduled: ScheduledFault, begin: float) -> None:
        await asyncio.sleep(begin + scheduled.at_seconds - time.monotonic())
        async with (
            self._process_lock
            if not is_network_fault(scheduled.fault)
            else contextlib.nullcontext()
        ):
            await self._inject_and_undo(number, scheduled, begin)

    async def _inject_and_undo(self, number: int, scheduled: ScheduledFault, begin: float) -> None:
        victims = self._victims(scheduled)
        injected_ns = time.monotonic_ns()
        try:
            await self._inject(number, scheduled, victims)
            await asyncio.sleep(
                begin + scheduled.at_seconds + scheduled.duration_seconds - time.monotonic()
            )
        finally:
            self._undo(number, scheduled, victims)
            self.injected.append(
                InjectedFault(scheduled, victims, injected_ns, time.monotonic_ns())
            )

    def _victims(self, scheduled: ScheduledFault) -> tuple[str, ...]:
        names = self.nodes.names
        leader = self.nodes.leader() or names[scheduled.choice % len(names)]
        followers = [name for name in names if name != leader]
        match scheduled.victim:
            case Victim.ALL:
                return tuple(names)
            case Victim.LEADER:
                return (leader,)
            case Victim.FOLLOWER:
                return (followers[scheduled.choice % len(followers)],)

    async def _inject(self, number: int, scheduled: ScheduledFault, victims: Sequence[str]) -> None:
        for name in victims:
            match scheduled.fault:
                case Kill():
                    self.nodes.kill(name)
                case Pause():
                    self.nodes.pause(name, signal.SIGSTOP)
                case Restart():
                    await self.nodes.terminate(name)
                case Replace():
                    await moves.replace(self.nodes, name)
                case Swap():
                    await moves.swap(self.nodes, name)
                case FullDisk(completely) if name in self.nodes.disks:
                    # This fault fills the disk of a running node, so wait for startup.
                    await self.nodes.served(name)
                    leave_bytes = 0 if completely else 1 << 20
                    await asyncio.to_thread(self.nodes.disks[name].fill, leave_bytes)
                case _:
                    continue
        if isinstance(scheduled.fault, Partition | DegradedLinks):
            names, clients = self.nodes.names, self.clients
            faults = network_faults_of(scheduled.fault, victims, names, clients, scheduled.choice)
            self._network_faults[number] = faults
            self._apply_network_faults()

    def _undo(self, number: int, scheduled: ScheduledFault, victims: Sequence[str]) -> None:
        for name in victims:
            match scheduled.fault:
                case Kill() | Restart():
                    self.nodes.revive(name)
                case Pause():
                    self.nodes.pause(name, signal.SIGCONT)
                case FullDisk() if name in self.nodes.disks:
                    self.nodes.disks[name].free()
                case _:
                    continue
        if self._network_faults.pop(number, None) is not None:
            self._apply_network_faults()

    def _apply_network_faults(self) -> None:
        now = reduce(NetworkFaults.__or__, self._network_faults.values(), NetworkFaults())
        self.network.set(now)
