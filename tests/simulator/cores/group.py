"""A group of consensus cores on changing machines, checked at every step.

The group provides only the minimal node behavior around a core: messages wait for their writes to
be durable, a leader's message creates a missing replica, membership changes use the product's
``next_step``, and snapshots are flushed before they are installed. ``run.py`` drives all events.

These invariants are asserted:

* Each term has at most one leader. It has all committed entries, and the votes of a quorum whose
  logs are not ahead of its own.
* A committed entry is durable on a quorum, in both halves of a joint configuration.
* A committed entry is the same on all replicas, and is delivered once and in order.
* A voter of the newest committed configuration is never deleted.
* A read sees at least the state that any replica had applied when the read started.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random

from kvorum_proto.command_pb2 import Placement
from kvorum_server.config.options import Config
from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.leader import Leader
from kvorum_server.consensus.quorum import can_elect, has_quorum
from kvorum_server.consensus.ready import Role
from kvorum_server.multigroup import membership
from kvorum_server.multigroup.membership import ORPHAN_TIMEOUTS
from kvorum_server.replica.replica import RAFT_REQUEST_TYPES
from kvorum_server.types import (
    AppendRequest,
    Configuration,
    ConsensusMessage,
    Entry,
    EntryKind,
    HeartbeatRequest,
    HeartbeatResponse,
    Member,
    NodeId,
    ReplicaId,
    ReplicaRemoved,
    SnapshotMeta,
)
from tests.kit.core_disk import Write
from tests.simulator.cores.machine import Machine


@dataclass(frozen=True, slots=True)
class Packet:
    """A message in flight between two replicas."""

    machine: NodeId
    replica: ReplicaId
    target_machine: NodeId
    target: ReplicaId
    message: ConsensusMessage | ReplicaRemoved


class Group:
    """The machines and network of one group. `log_line` receives the trace lines."""

    def __init__(
        self,
        *,
        protocol: str,
        config: Config,
        identities: Sequence[NodeId],
        configuration: Configuration,
        generator: Random,
        log_line: Callable[[str], None],
    ) -> None:
        self.protocol = protocol
        self.config = config
        self.initial = configuration
        self.machines = {identity: Machine(identity) for identity in identities}
        self.network: list[Packet] = []
        self.blocked: set[tuple[NodeId, NodeId]] = set()
        self.committed: list[Entry] = []
        """The committed entries, starting at index 1."""
        self.leaders: dict[int, NodeId] = {}
        self.reads_served = 0
        self.changes = 0
        """The number of membership changes that leaders have started."""
        self.reported: tuple[int, Configuration] = (0, configuration)
        """The index and configuration that a leader last reported to the catalog."""
        self._commit_terms: list[int] = []
        """For each entry, the term in which it was first known to be committed."""
        self._counted = 0
        """The last index that a leader has committed."""
        self._read_floors: dict[int, int] = {}
        """For each read, the highest applied index when the read started."""
        self._generator = generator
        self.log_line = log_line
        for member in configuration.members:
            self.machines[member.identity].hold(member.replica, configuration)
        for machine in self.machines.values():
            self.start(machine)

    def start(self, machine: Machine) -> None:
        """Start a process from the machine's disk."""
        machine.boot_up(self.protocol, self.config, self._generator)
        self.log_line(f"{machine} starts, r{machine.replica}, applied {machine.applied}")

    def running(self) -> list[Machine]:
        """Return the machines that run a replica."""
        return [machine for machine in self.machines.values() if machine.core is not None]

    def leading(self) -> list[Machine]:
        """Return the machines that consider themselves leader and have a state."""
        return [machine for machine in self.running() if machine.serves]

    # --- Core output ---

    def drain(self, machine: Machine) -> None:
        """Take a core's output: send the messages that may be sent and queue the writes."""
        core = machine.core
        if core is not None:
            self._check_commit(core)  # no Ready reports it until it is durable on the leader
        while core is not None and core is machine.core and core.has_ready():
            ready = core.ready()
            for change in ready.transitions:
                replica_name = f"r{core.replica} on {machine}@{change.term}"
                self.log_line(
                    f"{replica_name} {change.role.value} of {change.leader}: {change.reason}"
                )
                if change.role is Role.LEADER:
                    self._check_leader(machine, core, change.term)
            for target, message in ready.messages:
                self.send(machine, target, message)
            write, machine.next_write = machine.next_write, Write()
            write.term, write.ready = core.term, ready
            machine.writes.append(write)
            self._check_commit(core)
            self._apply(machine, core, ready.committed)
            for read in ready.reads:
                floor = self._read_floors.pop(read.token)
                if read.index is not None:
                    self.reads_served += 1
                    assert read.index >= floor, (
                        f"stale read: it was served at index {read.index}, but {floor} was "
                        "already applied"
                    )
            for target in ready.snapshot_targets:
                self.begin_snapshot(machine, target)
            while machine.writes and machine.writes[0].is_empty:
                self.sync(machine)
        if machine.sending and core is not None and not isinstance(core.state, Leader):
            machine.stop_sending()
        if not machine.next_write.is_empty:
            machine.writes.append(machine.next_write)
            machine.next_write = Write()

    def sync(self, machine: Machine) -> None:
        """Make the oldest write durable and send the messages that waited for it."""
        assert machine.core is not None
        assert machine.disk is not None
        core, write = machine.core, machine.writes.popleft()
        machine.disk.apply(write)
        if write.ready.entries:
            last = write.ready.entries[-1]
            core.appended(last.index, last.term)
        if write.term != core.term:
            return
        for target, message in write.ready.messages_after_append:
            if target == core.replica:
                core.step(target, message)
            else:
                self.send(machine, target, message)

    def _apply(self, machine: Machine, core: ConsensusCore, entries: Sequence[Entry]) -> None:
        for entry in entries:
            assert entry.index == machine.applied + 1, "entries must be delivered once and in order"
            if entry.index > len(self.committed):
                self.committed.append(entry)
                self._commit_terms.append(core.term)
            known = self.committed[entry.index - 1]
            assert known == entry, (
                f"two different entries are committed at index {entry.index}: {known}, {entry}"
            )
            machine.applied = entry.index
            if entry.kind is EntryKind.CONFIGURATION:
                before = machine.applied_configuration
                machine.applied_configuration = Configuration.decode(entry.payload)
                machine.configuration_index = entry.index
                self._notify_removed(machine, core, before)
            core.applied(entry.index)

    def _check_leader(self, machine: Machine, core: ConsensusCore, term: int) -> None:
        other = self.leaders.setdefault(term, machine.identity)
        assert other == machine.identity, f"n{other} and {machine} are both leader in term {term}"
        log = core.log
        for entry, known_by in zip(self.committed, self._commit_terms, strict=True):
            if entry.index > log.start_index and known_by < term:
                held = log.slice(entry.index, 1) if entry.index <= log.last_index else ()
                assert held == (entry,), f"the leader of term {term} lacks entry {entry.index}"
        self._check_votes(machine, core, term)

    def _check_votes(self, machine: Machine, core: ConsensusCore, term: int) -> None:
        """Check that a leader has the votes of a quorum whose logs are not ahead of its own."""
        behind = set()
        for other in self.machines.values():
            if other.disk is not None:
                hard = other.disk.hard_state
                voted = (hard.term, hard.vote) == (term, machine.replica)
                if hard.term > term or (voted and other.end <= machine.end):
                    behind.add(other.replica)
        is_elected = can_elect(core.configuration, behind)
        assert is_elected, f"the leader of term {term} has a log behind those of its voters"

    def _check_commit(self, core: ConsensusCore) -> None:
        index = core.commit
        if not isinstance(core.state, Leader) or index <= max(self._counted, core.log.start_index):
            return
        self._counted = index
        (entry,) = core.log.entries(index, index)
        holders = {
            machine.replica
            for machine in self.machines.values()
            if machine.disk is not None and machine.disk.holds(entry)
        }
        is_kept = has_quorum(core.configuration, holders)
        assert is_kept, f"entry {index} is committed but is durable only on {holders}"

    # --- The network ---

    def send(
        self, machine: Machine, target: ReplicaId, message: ConsensusMessage | ReplicaRemoved
    ) -> None:
        """Send a message if the machine of the target replica is known."""
        identity = machine.identity_of(target)
        if identity is not None and identity != machine.identity:
            self._send(Packet(machine.identity, machine.replica, identity, target, message))

    def _send(self, packet: Packet) -> None:
        if (packet.machine, packet.target_machine) not in self.blocked:
            self.network.append(packet)

    def deliver(self, packet: Packet) -> None:
        """Deliver a message as a node would."""
        machine = self.machines[packet.target_machine]
        if not machine.is_up or not self._hosts_target(machine, packet):
            return
        core = machine.core
        assert core is not None
        source, message = packet.replica, packet.message
        known = core.configuration.identity_of(source)
        if known not in (None, packet.machine):
            return
        if known is None:
            machine.heard_from[source] = packet.machine
        if isinstance(message, ReplicaRemoved):
            machine.was_removed |= message.replica == machine.replica
            if message.replica == source:
                machine.gone.add(source)
        elif isinstance(message, RAFT_REQUEST_TYPES) and machine.applied_configuration.has_lost(
            source
        ):
            self.send(machine, source, ReplicaRemoved(source))
        else:
            if isinstance(message, HeartbeatResponse) and message.term == core.term:
                machine.reported_states[source] = not message.rebuilding
            core.step(source, message)
            self.drain(machine)

    def _hosts_target(self, machine: Machine, packet: Packet) -> bool:
        """Return whether `machine` hosts the replica to which `packet` is addressed.

        If a leader sends to a replica ID that is higher than any that the machine has hosted,
        create that replica first, unless the leader is deposed.
        """
        back = packet.machine, packet.replica
        if machine.replica == packet.target:
            return True
        if packet.target <= max(machine.retired, machine.replica):
            if not isinstance(packet.message, ReplicaRemoved):
                response = ReplicaRemoved(packet.target)
                self._send(Packet(machine.identity, packet.target, *back, response))
            return False
        if not isinstance(packet.message, AppendRequest | HeartbeatRequest):
            return False
        if machine.core is not None:
            if not membership.may_replace(machine.core, packet.message.term):
                rejection = HeartbeatResponse(machine.core.term)
                self._send(Packet(machine.identity, packet.target, *back, rejection))
                return False
            self.end(machine)
        members = (
            Member(packet.replica, packet.machine),
            Member(packet.target, machine.identity),
        )
        machine.hold(packet.target, Configuration((), (), (packet.target,), members, 0))
        self.start(machine)
        return True

    # --- Members ---

    def committed_configuration(self) -> tuple[int, Configuration]:
        """Return the newest committed configuration, preceded by its index."""
        for entry in reversed(self.committed):
            if entry.kind is EntryKind.CONFIGURATION:
                return entry.index, Configuration.decode(entry.payload)
        return 0, self.initial

    def end(self, machine: Machine) -> None:
        """Retire a replica that is no longer a member."""
        self.log_line(f"{machine} retires r{machine.replica}")
        _, members = self.committed_configuration()
        is_member = members.identity_of(machine.replica) == machine.identity
        is_voter = is_member and machine.replica in members.all_voters()
        assert not is_voter, f"{machine} deletes the voter r{machine.replica}"
        machine.retire()

    def _notify_removed(self, machine: Machine, core: ConsensusCore, before: Configuration) -> None:
        """On a leader, send ``ReplicaRemoved`` to each replica that has just been removed.

        `before` is the configuration before the change.
        """
        if isinstance(core.state, Leader):
            for member in before.members:
                if machine.applied_configuration.has_lost(member.replica):
                    here = machine.identity, machine.replica
                    there = member.identity, member.replica
                    self._send(Packet(*here, *there, ReplicaRemoved(member.replica)))

    def reconcile(self, machine: Machine, placement: Placement) -> None:
        """Move a leader one step toward `placement`, or retire a removed replica."""
        core = machine.core
        if core is None:
            return
        if machine.serves:
            self._take_step(machine, core, placement)
        elif self._is_removed(machine, core):
            self.end(machine)

    def _take_step(self, machine: Machine, core: ConsensusCore, placement: Placement) -> None:
        configuration, matched = core.configuration, core.status().matched
        index, applied = machine.configuration_index, machine.applied_configuration
        if index > self.reported[0] and not applied.is_joint:
            self.reported = index, applied
        enough = max(1, core.log.last_index - self.config.learner_lag_entries_max)
        step = membership.next_step(  # type: ignore[attr-defined]  # where mutants change it
            configuration,
            placement,
            {
                one
                for one in configuration.learners
                if matched.get(one, 0) >= enough and one in core.with_state()
            },
            {
                member.replica
                for member in configuration.members
                if self.machines[member.identity].is_up and member.replica in core.with_state()
            },
            gone=machine.gone,
        )
        if step.configuration is not None and not self._races_with_loss(
            machine, step.configuration
        ):
            entry = core.reconfigure(step.configuration, core.log_time, 1)
            if isinstance(entry, Entry):
                self.changes += 1
                new = step.configuration
                members = f"{new.voters}/{new.outgoing}/{new.learners}"
                self.log_line(f"{machine}@{core.term} proposes members {members} at {entry.index}")

    def _races_with_loss(self, leader: Machine, configuration: Configuration) -> bool:
        """Return whether every voter has lost its state since its last report to `leader`.

        The leader cannot distinguish such a loss from one just after the change. A group does not
        tolerate the loss of all its voters' states, so neither order is simulated.
        """
        return all(
            leader.reported_states.get(member.replica)
            and not self.machines[member.identity].has_state
            for member in configuration.members
            if member.replica in configuration.voters
        )

    def _is_removed(self, machine: Machine, core: ConsensusCore) -> bool:
        """Return whether the replica was removed, by the same rules as ``Membership``."""
        applied = machine.applied_configuration
        if machine.was_removed or applied.has_lost(machine.replica):
            return True
        is_newest = applied.voters and machine.configuration_index >= self.reported[0]
        members = applied if is_newest else self.reported[1]
        if members.replica_of(machine.identity) is not None:
            return False
        is_voter = machine.replica in core.configuration.all_voters()
        wait_timeout = ORPHAN_TIMEOUTS * self.config.election_ticks_max
        is_forgotten = not is_voter and core.elapsed >= wait_timeout
        return members.next_replica > machine.replica or is_forgotten

    # --- Client operations ---

    def propose(self, machine: Machine, payload: bytes) -> Entry | None:
        """Propose a command. Return its entry, or None if it is rejected."""
        core = machine.core
        if core is None or not machine.serves:
            return None
        outcome = core.propose(EntryKind.COMMANDS, core.log_time, 1, payload)
        return outcome if isinstance(outcome, Entry) else None

    def read(self, machine: Machine, token: int) -> None:
        """Start a linearizable read."""
        assert machine.core is not None
        if machine.core.read(token, any_replica=True):
            self._read_floors[token] = len(self.committed)

    # --- Snapshots and states ---

    def begin_snapshot(self, machine: Machine, target: ReplicaId) -> None:
        """Start a snapshot transfer to `target`, unless one is in progress."""
        self.end_snapshot(machine, target)
        if target not in machine.sending:
            term = stamp = 0
            if machine.applied:
                entry = self.committed[machine.applied - 1]
                term, stamp = entry.term, entry.stamp
            machine.sending[target] = SnapshotMeta(
                machine.applied, term, stamp, machine.applied_configuration
            )

    def end_snapshot(self, machine: Machine, target: ReplicaId) -> None:
        """End the transfer if the follower's log has reached the snapshot."""
        assert machine.core is not None
        meta = machine.sending.get(target)
        matched = machine.core.status().matched.get(target, 0)
        if meta is not None and target not in machine.rebuilding and matched >= meta.index:
            del machine.sending[target]

    def receive_snapshot(self, leader: Machine, target: ReplicaId) -> bool:
        """Deliver a complete snapshot and start its flush. Return False if it is rejected."""
        assert leader.core is not None
        machine = self.machines.get(leader.core.configuration.identity_of(target) or 0)
        if machine is None or machine.core is None or machine.replica != target:
            return False
        core, meta = machine.core, leader.sending[target]
        if (core.term, core.leader) != (leader.core.term, leader.replica):
            return False
        is_cut = (leader.identity, machine.identity) in self.blocked
        if is_cut or core.disk_full or machine.snapshot is not None:
            return False
        floor = core.log.start_index - 1 if core.rebuilding else core.commit
        if meta.index <= floor:
            return False
        machine.snapshot = meta
        return True

    def install(self, machine: Machine) -> None:
        """Install the snapshot that `machine` has received, unless it is no longer needed."""
        meta, machine.snapshot = machine.snapshot, None
        core = machine.core
        assert meta is not None
        assert core is not None
        keeps_log = core.rebuilding and core.rebuild(meta)
        if not keeps_log and not core.install(meta):
            return
        self.log_line(f"{machine} installed the snapshot at {meta.index}")
        write = machine.next_write
        write.installed = None if keeps_log else meta
        write.state_lost, write.applied_before = False, machine.applied
        machine.applied, machine.configuration_index = meta.index, meta.index
        machine.applied_configuration = meta.configuration
        self.drain(machine)

    def request_snapshot(self, machine: Machine) -> None:
        """Request a snapshot from the leader if the replica has lost its state."""
        core = machine.core
        if core is None or not core.rebuilding or machine.snapshot is not None:
            return
        for leader in self.leading():
            assert leader.core is not None
            is_ours = (leader.replica, leader.core.term) == (core.leader, core.term)
            if is_ours and leader.core.configuration.identity_of(machine.replica):
                leader.rebuilding.add(machine.replica)
                self.begin_snapshot(leader, machine.replica)

    def lose_state(self, machine: Machine) -> None:
        """Discard the applied state and record the loss in the log."""
        assert machine.core is not None
        self.log_line(f"{machine} loses its state")
        machine.core.lose_state()
        machine.next_write.state_lost = True
        self.drain(machine)

    def compact(self, machine: Machine, index: int) -> None:
        """Compact the log up to `index`, in memory and on disk."""
        assert machine.core is not None
        assert machine.disk is not None
        machine.disk.cut(machine.core.compact(index))
