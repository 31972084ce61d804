"""One run of the consensus-only simulator, which runs just the ``ConsensusCore`` of each replica.

A run starts with random events, including faults such as crashes, partitions and full disks. Two
phases follow, in which the group must make progress.

In the first phase, only a minimal set of machines is guaranteed to work. This set is a quorum of
every configuration that may be in effect. The other machines may be down, and they receive no
snapshots. Disks that were filled may still be full.

In the second phase, all machines are up and all snapshots arrive. There must then be one leader,
all members must have applied everything, and no other replica may remain.
"""

import itertools
import random
import traceback
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from kvorum_proto.command_pb2 import Placement, Seat
from kvorum_server.consensus.quorum import can_serve
from kvorum_server.consensus.ready import Role
from kvorum_server.types import Configuration, Entry, EntryKind, Member, NodeId, ReplicaId
from tests.simulator.cores.group import Group, Packet
from tests.simulator.cores.machine import Machine
from tests.simulator.cores.options import Options, Profile, as_drawn, draw_options

FIRST_IDENTITY = 11
TRACE_LINES_MAX = 2000
TIMEOUTS_MAX = 40
"""The time within which a group must recover, in maximum election timeouts."""
REORDER_WINDOW = 8
"""The number of messages that one message may overtake."""
MESSAGES_MAX = 5000
"""The number of deliveries within which the network must become idle."""


@dataclass(slots=True)
class Report:
    """The result of a seed. `failure` is empty if no invariant was violated."""

    seed: int
    options: Options
    failure: str = ""
    details: str = ""
    trace: deque[str] = field(default_factory=lambda: deque(maxlen=TRACE_LINES_MAX))
    committed: int = 0
    leaders: int = 0
    reads: int = 0
    changes: int = 0


class Run:
    """Drives one simulated consensus group through random events and checks the result."""

    def __init__(self, seed: int, options: Options, log_line: Callable[[str], None]) -> None:
        self.options = options
        self.generator = random.Random(f"{options.protocol} {seed}")
        self.identities = [FIRST_IDENTITY + number for number in range(options.machines)]
        voters = tuple(self.identities[: options.voters])
        self.group = Group(
            protocol=options.protocol,
            config=options.config,
            identities=self.identities,
            configuration=Configuration.initial(voters, write_quorum=options.write_quorum),
            generator=self.generator,
            log_line=log_line,
        )
        self.now = 0
        self.proposed = 0
        self.reads = 0
        self.late: list[Packet] = []
        self.late_compactors = {one for one in self.identities if self.generator.random() < 0.3}
        """Machines that compact their log only when it is too long."""
        wanted = self.identities[: options.wanted]
        seats = [Seat(identity=identity, voter=True) for identity in wanted]
        self.placements = [Placement(seats=seats)]

    def run(self) -> None:
        """Run all phases. Raise AssertionError if an invariant is violated."""
        event_weights: dict[Callable[[], None], float] = {
            getattr(self, name): weight for name, weight in self.options.event_weights.items()
        }
        weights = list(event_weights.values())
        for step, happen in enumerate(
            self.generator.choices(list(event_weights), weights, k=self.options.steps)
        ):
            happen()
            if step % 16 == 0:
                for machine in self.group.running():
                    self.group.request_snapshot(machine)
        self.check()
        self.check_quorum_progress()
        self.check_convergence()
        self.check()

    def random_machine(self) -> Machine | None:
        """Return a random machine that runs a replica."""
        running = self.group.running()
        return self.generator.choice(running) if running else None

    # --- Events ---

    def deliver(self) -> None:
        for _ in range(self.options.batch_size):
            network = self.group.network
            if network:
                self.group.deliver(
                    network.pop(self.generator.randrange(min(len(network), REORDER_WINDOW)))
                )

    def duplicate(self) -> None:
        if self.group.network:
            self.group.deliver(self.generator.choice(self.group.network))

    def lose(self) -> None:
        if self.group.network:
            self.group.network.pop(self.generator.randrange(len(self.group.network)))

    def delay(self) -> None:
        """Delay all in-flight messages on one link for a long time."""
        if self.group.network:
            chosen = self.generator.choice(self.group.network)
            link = chosen.machine, chosen.target_machine
            is_late = [(one.machine, one.target_machine) == link for one in self.group.network]
            self.late += itertools.compress(self.group.network, is_late)
            self.group.network = [
                one for one, late in zip(self.group.network, is_late, strict=True) if not late
            ]

    def arrive_late(self) -> None:
        self.group.network += self.late
        self.late = []

    def work(self) -> None:
        """Let connected machines make progress for a while without new faults."""
        for _ in range(self.generator.randint(1, self.options.config.election_ticks_max)):
            for machine in self.group.running():
                self._tick(machine)
            self._settle()
            self.propose()
            self.reconcile()
            self.send_snapshot()
        self._settle()

    def tick(self) -> None:
        if machine := self.random_machine():
            self._tick(machine)

    def _tick(self, machine: Machine) -> None:
        assert machine.core is not None
        self.now += 1
        machine.core.at(self.now)
        machine.core.tick()
        self.group.drain(machine)

    def campaign(self) -> None:
        """Deliver no messages for a while, so that one machine starts an election first."""
        config = self.options.config
        for machine in self.group.running():
            for _ in range(config.election_ticks_min):
                self._tick(machine)
        if first := self.random_machine():
            for _ in range(config.election_ticks_max - config.election_ticks_min):
                self._tick(first)

    def sync(self) -> None:
        for _ in range(self.options.batch_size):
            waiting = [machine for machine in self.group.running() if machine.writes]
            if waiting:
                machine = self.generator.choice(waiting)
                self.group.sync(machine)
                self.group.drain(machine)

    def propose(self) -> None:
        for machine in self.group.leading():
            self._propose(machine)

    def _propose(self, machine: Machine) -> Entry | None:
        size = self.generator.randint(0, self.options.payload_bytes_max)
        entry = self.group.propose(machine, b"%d " % self.proposed + bytes(size))
        self.proposed += entry is not None
        self.group.drain(machine)
        return entry

    def read(self) -> None:
        for machine in self.group.running():
            self.reads += 1
            self.group.read(machine, self.reads)
            self.group.drain(machine)

    def reconcile(self) -> None:
        """Let each replica take one step toward the desired membership.

        A replica may be given the previous desired membership instead of the latest one.
        """
        for machine in self.group.running():
            self.group.reconcile(machine, self.generator.choice(self.placements[-2:]))
            self.group.drain(machine)

    def place(self) -> None:
        """Randomly choose the machines that should become the group's voters and learners."""
        voters = self.generator.sample(
            self.identities, self.generator.randint(1, len(self.identities))
        )
        seats = [
            Seat(identity=identity, voter=identity in voters)
            for identity in self.identities
            if identity in voters or self.generator.random() < 0.2
        ]
        self.placements.append(Placement(version=len(self.placements), seats=seats))

    def send_snapshot(self) -> None:
        """Complete or abort each snapshot transfer."""
        for leader in self.group.leading():
            for target in list(leader.sending):
                self._send_snapshot(leader, target, arrives=self.generator.random() < 0.7)

    def _send_snapshot(self, leader: Machine, target: int, *, arrives: bool) -> None:
        assert leader.core is not None
        self.group.end_snapshot(leader, target)
        if target not in leader.sending:
            return
        is_taken = arrives and self.group.receive_snapshot(leader, target)
        if not is_taken or target in leader.rebuilding:
            del leader.sending[target]
            leader.rebuilding.discard(target)
            leader.core.snapshot_failed(target)
            self.group.drain(leader)

    def install(self) -> None:
        """Let a machine install a snapshot that it has received.

        Prefer a machine that became leader after it received the snapshot.
        """
        flushing = [one for one in self.group.running() if one.snapshot is not None]
        leading = [one for one in flushing if one.core and one.core.role is Role.LEADER]
        if leading or (flushing and self.generator.random() < 0.3):
            self.group.install(self.generator.choice(leading or flushing))

    def compact(self) -> None:
        machine = self.random_machine()
        if machine is not None and machine.identity not in self.late_compactors:
            self._compact(machine)

    def _compact(self, machine: Machine) -> None:
        core = machine.core
        assert core is not None
        first = core.log.first_index
        if not (machine.writes or core.rebuilding) and machine.applied >= first:
            self.group.compact(machine, self.generator.randint(first, machine.applied))

    def crash(self) -> None:
        if machine := self.random_machine():
            kept = self.generator.randint(0, len(machine.writes))
            self.group.log_line(f"{machine} crashes, {len(machine.writes) - kept} writes lost")
            machine.crash(kept)

    def restart(self) -> None:
        down = [machine for machine in self.group.machines.values() if not machine.is_up]
        if down:
            self.group.start(self.generator.choice(down))

    def isolate(self) -> None:
        """Isolate one machine, often a leader, in one or both directions."""
        leading = [machine.identity for machine in self.group.leading()]
        self._split({self.generator.choice(leading * 2 + self.identities)})

    def partition(self) -> None:
        size = self.generator.randrange(1, len(self.identities))
        self._split(set(self.generator.sample(self.identities, size)))

    def leave_behind(self) -> None:
        """Isolate two machines in turn while the rest progress, then reconnect both together."""
        self.heal()
        for left in self.generator.sample(self.identities, min(2, len(self.identities))):
            self.group.log_line(f"{left} is left behind")
            links = {(left, other) for other in self.identities}
            self.group.blocked |= links | {link[::-1] for link in links}
            self.work()
        self.heal()

    def interrupt_change(self) -> None:
        """Replace a leader that has just started a membership change, and delay its messages."""
        self.work()
        for machine in self.group.leading():
            self.place()
            self.group.reconcile(machine, self.placements[-1])
            self._tick(machine)
            self.late += self.group.network
            self.group.network = []
            machine.crash(0)
        self.place()
        self.work()
        self.work()
        self.restart()

    def _split(self, side: set[NodeId]) -> None:
        others = set(self.identities) - side
        out = {(one, other) for one in side for other in others}
        back = {(other, one) for one, other in out}
        self.group.blocked = self.generator.choice((out, back, out | back, out | back))
        self.group.log_line(f"{sorted(side)} are cut off")

    def heal(self) -> None:
        self.group.blocked = set()

    def hint(self) -> None:
        """Notify a random replica that some of its connections were lost or restored."""
        if machine := self.random_machine():
            assert machine.core is not None
            for other in machine.core.configuration.replicas():
                if other != machine.replica and self.generator.random() < 0.5:
                    is_lost = self.generator.random() < 0.5
                    core = machine.core
                    (core.connection_lost if is_lost else core.connection_restored)(other)
                    self.group.drain(machine)

    def transfer(self) -> None:
        for machine in self.group.leading():
            assert machine.core is not None
            machine.core.transfer(
                self.generator.choice(list(machine.core.configuration.replicas()))
            )
            self.group.drain(machine)

    def step_down(self) -> None:
        for machine in self.group.leading():
            assert machine.core is not None
            machine.core.step_down()
            self.group.drain(machine)

    def lose_state(self) -> None:
        """Discard a replica's state, if the other replicas with states are a quorum."""
        machine = self.random_machine()
        if machine is None or machine.core is None or machine.core.rebuilding:
            return
        others = [one for one in self.group.machines.values() if one is not machine]
        if self.is_quorum([one for one in others if one.has_state]):
            self.group.lose_state(machine)

    def fill_disk(self) -> None:
        if machine := self.random_machine():
            assert machine.core is not None
            machine.core.disk_full = not machine.core.disk_full

    # --- Liveness ---

    def is_quorum(self, machines: Sequence[Machine]) -> bool:
        """Return whether `machines` are a quorum of every configuration that may be in effect."""
        # A deposed leader may have given the ID of a member to another machine.
        present = {Member(machine.replica, machine.identity) for machine in machines}
        return all(
            can_serve(one, {member.replica for member in present.intersection(one.members)})
            for one in self._configurations()
        )

    def _configurations(self) -> list[Configuration]:
        """Return the newest committed configuration and all that may follow it."""
        committed, newest = self.group.committed_configuration()
        return [
            newest,
            *(
                Configuration.decode(entry.payload)
                for machine in self.group.machines.values()
                for entry in machine.entries()
                if entry.kind is EntryKind.CONFIGURATION and entry.index > committed
            ),
        ]

    def _can_recover(self, machines: Sequence[Machine]) -> bool:
        """Return whether `machines` can produce a leader that has its state machine data.

        The voter with the newest log can win the election. If it has lost its data, another voter
        must have its own data and be able to catch up from that log without a snapshot.
        """
        configurations = self._configurations()
        voters = frozenset[int]().union(*(one.all_voters() for one in configurations))
        newest = max(
            (machine for machine in machines if machine.replica in voters),
            key=lambda machine: (machine.end, machine.has_state),
        )
        start = newest.start
        return newest.has_state or any(
            machine.has_state
            and all(machine.replica in one.voters for one in configurations)
            and machine.agrees_with(start)
            for machine in machines
        )

    def check_quorum_progress(self) -> None:
        """Check that a minimal quorum of machines elects a leader and commits."""
        self.group.blocked = set()
        for machine in self.group.machines.values():
            if not machine.is_up:
                self.group.start(machine)
        core = [machine for machine in self.group.machines.values() if machine.replica]
        for machine in self.generator.sample(core, len(core)):
            rest = [other for other in core if other is not machine]
            if self.is_quorum(rest) and self._can_recover(rest):
                core = rest
        for machine in self.group.running():
            if machine not in core and self.generator.random() < 0.5:
                machine.crash(len(machine.writes))
        self.group.log_line(f"the minimal quorum is {core}")
        missing = "nothing happened"
        for _ in range(TIMEOUTS_MAX * self.options.config.election_ticks_max):
            self._round(core)
            missing = self._missing_commit()
            if not missing:
                return
        raise AssertionError(
            f"the minimal quorum {core} committed nothing: {missing}\n{self.describe()}"
        )

    def _missing_commit(self) -> str:
        for machine in self.group.leading():
            entry = self._propose(machine)
            if entry is not None:
                self._settle()
                if machine.applied >= entry.index:
                    return ""
                return f"{machine} did not commit {entry.index}"
        return "no leader was elected"

    def check_convergence(self) -> None:
        """Start all machines and check that they converge on the requested membership."""
        for machine in self.group.machines.values():
            if not machine.is_up:
                self.group.start(machine)
        del self.placements[:-1]
        missing = "nothing happened"
        for number in range(TIMEOUTS_MAX * self.options.config.election_ticks_max):
            for machine in self.group.running():
                assert machine.core is not None
                machine.core.disk_full = False
            self._round(list(self.group.machines.values()))
            self.reconcile()
            if number % 4 == 0:
                missing = self._missing_member()
                if not missing and not self._missing_commit():
                    return
        raise AssertionError(
            f"the group did not converge after the faults stopped: {missing}\n{self.describe()}"
        )

    def _missing_member(self) -> str:
        leading = self.group.leading()
        if len(leading) != 1:
            return f"expected one leader, found {leading}"
        core = leading[0].core
        assert core is not None
        wanted = {seat.identity for seat in self.placements[-1].seats}
        members = {member.identity: member.replica for member in core.configuration.members}
        if members.keys() != wanted or core.configuration.is_joint:
            return f"the members are {sorted(members)}, expected {sorted(wanted)}"
        for machine in self.group.machines.values():
            if machine.identity not in wanted and machine.replica:
                return f"the removed replica r{machine.replica} still exists on {machine}"
            if machine.identity in wanted:
                if machine.replica != members[machine.identity]:
                    return f"r{members[machine.identity]} is not served by {machine}"
                if machine.applied < core.log.last_index or not machine.has_state:
                    return f"{machine} has not caught up"
        return ""

    def _round(self, snapshot_targets: Sequence[Machine]) -> None:
        """Tick all machines and deliver all messages, but snapshots only to `snapshot_targets`."""
        for machine in self.group.running():
            for other in list(machine.heard_from) + list(machine.members()):
                assert machine.core is not None
                machine.core.connection_restored(other)
            self._tick(machine)
            self.group.request_snapshot(machine)
            self._checkpoint(machine)
        self._settle()
        replicas = {machine.replica for machine in snapshot_targets}
        for leader in self.group.leading():
            for target in [one for one in leader.sending if one in replicas]:
                self._free_disk_of(target)  # a full disk cannot store a snapshot
                self._send_snapshot(leader, target, arrives=True)
        for machine in self.group.running():
            if machine.snapshot is not None:
                self.group.install(machine)
        self._settle()

    def _free_disk_of(self, replica: ReplicaId) -> None:
        for machine in self.group.running():
            if machine.replica == replica and machine.core is not None:
                machine.core.disk_full = False

    def _checkpoint(self, machine: Machine) -> None:
        """Compact the log if it is too long."""
        core = machine.core
        if core is not None and core.log_bytes > self.options.config.log_bytes_max:
            self._compact(machine)

    def _settle(self) -> None:
        """Complete all writes and deliver all messages."""
        for machine in self.group.running():
            self._write_all(machine)
        for _ in range(MESSAGES_MAX):
            if not self.group.network:
                return
            packet = self.group.network.pop(0)
            self.group.deliver(packet)
            self._write_all(self.group.machines[packet.target_machine])
        raise AssertionError(f"the network never becomes idle: {self.group.network[:4]}")

    def _write_all(self, machine: Machine) -> None:
        while machine.writes:
            self.group.sync(machine)
            self.group.drain(machine)

    def check(self) -> None:
        """Check log matching and the internal invariants of each core."""
        held: dict[tuple[int, int], Entry | None] = {}
        for machine in self.group.machines.values():
            if machine.core is not None:
                machine.core.check_invariants()
            before: Entry | None = None
            for entry in machine.entries():
                if before is not None:
                    known = held.setdefault((entry.index, entry.term), before)
                    assert known == before, (
                        f"log matching: the logs agree at index {entry.index} but differ before it"
                    )
                before = entry

    def describe(self) -> str:
        """Return one line of status per machine."""
        return "\n".join(machine.describe() for machine in self.group.machines.values())


def run_cores(
    seed: int, protocol: str, profile: Profile = as_drawn, *, print_lines: bool = False
) -> Report:
    """Run the consensus-only simulation for `seed` and return its report.

    An exception during the run is stored in ``Report.failure`` instead of being raised.
    """
    options = profile(draw_options(seed, protocol))
    report = Report(seed, options)

    def log_line(line: str) -> None:
        report.trace.append(line)
        if print_lines:
            print(line)

    run = Run(seed, options, log_line)
    try:
        run.run()
    except Exception as failure:  # noqa: BLE001 - a finding
        report.failure = f"{type(failure).__name__}: {failure}"
        report.details = traceback.format_exc()
    report.committed = len(run.group.committed)
    report.leaders = len(run.group.leaders)
    report.reads, report.changes = run.group.reads_served, run.group.changes
    return report


def failures(protocol: str, seeds: Iterable[int]) -> list[tuple[int, str]]:
    """Return each failing seed with its failure message."""
    reports = (run_cores(seed, protocol) for seed in seeds)
    return [(report.seed, report.failure) for report in reports if report.failure]
