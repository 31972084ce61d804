"""Test harness that drives replica managers without an event loop.

A :class:`Machine` has a simulated disk and engine. Its writes stay pending until ``sync``, its
flushes until ``flush``, and its messages until the test delivers them. :class:`Trio` is a cluster
of machines whose network the test controls.
"""

from collections.abc import Callable, Sequence
from random import Random

from kvorum_proto import command_pb2 as wire
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.config.options import Config
from kvorum_server.events import (
    Appended,
    Bootstrapped,
    Effects,
    EntriesRead,
    Event,
    Flushed,
    PeerConnected,
    Proposed,
    Queried,
    Received,
    Rewritten,
    RowsRead,
    Served,
    Ticked,
    Transition,
    Write,
)
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.placement.bootstrap import make_bootstrap
from kvorum_server.replica.replica import Replica
from kvorum_server.storage.lost_state import without_states
from kvorum_server.storage.record import Record
from kvorum_server.storage.wal import WriteAheadLog
from kvorum_server.types import DiskRead, Envelope, GroupId, LogRead, NodeId
from tests.simulator.world.disk import SimulatedDisk
from tests.simulator.world.engine import SimulatedEngine

GROUP = 1
CLIENT = 7
PLENTY_BYTES = 1 << 40
CONFIG = Config(segment_bytes=64 * 1024, checkpoint_entries=1 << 30)


def bootstrap_record(
    identities: Sequence[NodeId], config: Config = CONFIG, partitions: int = 1, replicas: int = 0
) -> Bootstrap:
    """Return a record for nodes n1, n2, ...; `replicas=0` replicates to every node."""
    names = [f"n{number}" for number, _ in enumerate(identities, 1)]
    return make_bootstrap(
        cluster_id=b"c" * 16,
        members=tuple((name, f"{name}:7400") for name in names),
        identities=dict(zip(names, identities, strict=True)),
        partitions=partitions,
        replicas=replicas or len(identities),
        protocol="raft",
        initial_cluster_hash=b"h" * 16,
        settings=config,
        level=config.initial_level or FEATURE_LEVEL,
    )


def put(key: bytes, value: bytes = b"v") -> wire.Submission:
    return wire.Submission(put=wire.Put(key=key, value=value))


def delete(key: bytes) -> wire.Submission:
    return wire.Submission(delete=wire.Delete(key=key))


def get(key: bytes, *, stale: bool = False, staleness_ms_max: int = 0) -> wire.Query:
    return wire.Query(
        get=wire.Get(key=key),
        consistency=wire.Query.STALE if stale else wire.Query.LINEARIZABLE,
        staleness_ms_max=staleness_ms_max,
    )


def encoded(*submissions: wire.Submission) -> bytes:
    return wire.CommandBatch(submissions=submissions).SerializeToString()


class Machine:
    """One simulated node. Its next tick reports ``free_bytes`` as the free disk space."""

    def __init__(self, identity: NodeId, config: Config = CONFIG) -> None:
        self.identity = identity
        self.config = config
        self.disk = SimulatedDisk(Random(1))
        self.engine = SimulatedEngine(Random(1))
        self.now = 1000
        self.free_bytes = self.volume_bytes = self.unused_bytes = PLENTY_BYTES
        self.log_free_bytes = self.log_volume_bytes = PLENTY_BYTES
        self.last_request = 0
        self.turns = 0
        self.served: list[Served] = []
        """The timing records of completed requests. The clock for these records is the number of
        calls to `ReplicaManager.turn`, not seconds.
        """
        self.state_lost = False
        self.start()

    def start_without_state(self) -> None:
        """Restart from the disk, with the state marked as lost."""
        self.state_lost = True
        self.start()
        self.state_lost = False

    def start(self) -> None:
        """Start a new replica manager from the disk and the engine."""
        self.wal, self.recovered = WriteAheadLog.open(
            self.disk, segment_bytes=self.config.segment_bytes, new_identity=lambda: self.identity
        )
        self.manager = ReplicaManager(
            config=self.config,
            engine=self.engine,
            recovered=without_states(self.recovered) if self.state_lost else self.recovered,
            randomness=Random(self.identity),
        )
        self.writes: list[Write] = []
        self.flushes: list[tuple[int, int]] = []
        self.reads: list[DiskRead] = []
        self.log_reads: list[LogRead] = []
        self.must_rewrite = False
        self.reclaimed: dict[int, str] = {}
        self.sent: list[tuple[NodeId, Envelope]] = []
        self.answers: dict[int, wire.Result] = {}
        self.transitions: list[Transition] = []
        self.log_records: list[Record] = []

    def crash(self) -> None:
        """Simulate a power failure, which may lose unsynced and unflushed data."""
        self.disk.crash()
        self.engine.crash()

    # --- Turns ---

    def turn(self, *events: Event) -> Effects:
        """Pass events to the replica manager and queue the resulting effects for the test."""
        effects = self.turn_host(events)
        for target, envelopes in effects.messages.items():
            self.sent.extend((target, envelope) for envelope in envelopes)
        if effects.append is not None:
            self.writes.append(effects.append)
        if effects.flush is not None:
            self.flushes.append((effects.flush, self.engine.start_flush()))
        for reply in effects.replies:
            results = map(wire.Result.FromString, reply.results)
            self.answers.update(zip(reply.ids, results, strict=True))
        self.must_rewrite |= effects.rewrite
        self.reclaimed.update(effects.reclaimed)
        self.reads += effects.reads
        self.log_reads += effects.log_reads
        if effects.retain_after is not None:
            self.wal.retained.needed_after = effects.retain_after
        self.transitions += effects.transitions
        self.served += effects.served
        self.manager.check_invariants()
        return effects

    def turn_host(self, events: Sequence[Event]) -> Effects:
        """Pass events to the replica manager without handling the resulting effects."""
        self.turns += 1
        return self.manager.turn(self.now, list(events), float(self.turns))

    def sync(self) -> Effects:
        """Make all pending writes durable in one sync."""
        assert self.writes
        writes, self.writes = self.writes, []
        for write in writes:
            self.log_records += write.records
            self.wal.append(write.records)
        self.wal.sync()
        return self.turn(Appended(writes[-1].number))

    def flush(self) -> Effects:
        """Complete the oldest pending flush."""
        number, flush_position = self.flushes.pop(0)
        self.engine.finish_flush(flush_position)
        return self.turn(Flushed(number))

    def read(self) -> Effects:
        """Complete the oldest pending read."""
        read = self.reads.pop(0)
        return self.turn(RowsRead(read, self.engine.get_many(read.keys)))

    def read_log(self) -> Effects:
        """Complete the oldest pending read of the log."""
        read = self.log_reads.pop(0)
        if segment := self.wal.begin_read([read]):
            list(segment.steps())
        return self.turn(EntriesRead(read))

    def settle(self) -> None:
        """Sync, flush and process events until the node has no local work left."""
        again = False
        while self.writes or self.flushes or self.reads or self.log_reads or again:
            if self.writes:
                again = self.sync().again
            elif self.flushes:
                again = self.flush().again
            elif self.reads:
                again = self.read().again
            elif self.log_reads:
                again = self.read_log().again
            else:
                again = self.turn().again

    def tick(self, count: int = 1) -> None:
        """Run `count` ticks, completing all local work after each."""
        for _ in range(count):
            self.now += self.config.tick_ms
            retained_bytes = self.wal.retained.size_bytes
            if self.must_rewrite:
                self.must_rewrite = False
                self.turn(Rewritten(is_complete=True))
            tick = Ticked(
                self.free_bytes,
                volume_bytes=self.volume_bytes,
                retained_bytes=retained_bytes,
                unused_bytes=self.unused_bytes,
                log_free_bytes=self.log_free_bytes,
                log_volume_bytes=self.log_volume_bytes,
            )
            if self.turn(tick).again:
                self.turn()
            self.settle()

    # --- Requests ---

    def request(self, count: int = 1) -> tuple[int, ...]:
        """Return `count` new request IDs."""
        first = self.last_request + 1
        self.last_request += count
        return tuple(range(first, self.last_request + 1))

    def propose(
        self, *submissions: wire.Submission, connection: int = CLIENT, urgent: bool = False
    ) -> tuple[int, ...]:
        """Submit commands in one turn and return their request IDs."""
        ids = self.request(len(submissions))
        self.turn(Proposed(connection, GROUP, ids, encoded(*submissions), urgent))
        return ids

    def ask(self, *queries: wire.Query, connection: int = CLIENT) -> tuple[int, ...]:
        """Submit queries in one turn and return their request IDs."""
        ids = self.request(len(queries))
        self.turn(Queried(connection, GROUP, ids, queries))
        return ids

    def error(self, request: int) -> wire.Error:
        """Return the error of a rejected request."""
        result = self.answers[request]
        assert result.HasField("error"), result
        return result.error

    # --- Inspection ---

    @property
    def replica(self) -> Replica:
        """The replica of the partition."""
        return self.manager.replicas[GROUP]

    def is_leader(self, group: GroupId = GROUP) -> bool:
        """Return whether this node leads `group`."""
        return self.manager.replicas[group].is_leader

    def value(self, key: bytes) -> bytes | None:
        """Return the value from a local stale read, or None if the key does not exist."""
        (request,) = self.ask(get(key, stale=True))
        item = self.answers[request].get
        return item.item.value if item.HasField("item") else None


def bootstrap_single_node[AnyMachine: Machine](machine: AnyMachine) -> AnyMachine:
    """Bootstrap a new machine as a single-node cluster and wait for its election."""
    machine.turn(Bootstrapped(bootstrap_record([machine.identity], machine.config)))
    machine.settle()
    machine.tick(machine.config.election_ticks_max + 1)
    assert machine.is_leader()
    return machine


def alone(config: Config = CONFIG) -> Machine:
    """Return a single-node cluster that leads its groups."""
    return bootstrap_single_node(Machine(11, config))


Sent = tuple[Machine, NodeId, Envelope]
"""Sender, recipient and message."""


class Trio:
    """A cluster, by default of three nodes. ``message_filter`` can alter messages in flight."""

    def __init__(
        self,
        config: Config = CONFIG,
        count: int = 3,
        make: Callable[[NodeId, Config], Machine] = Machine,
        *,
        partitions: int = 1,
        replicas: int = 0,
    ) -> None:
        self.machines = [make(identity, config) for identity in (11, 22, 33, 44, 55)[:count]]
        self.cut_off: set[NodeId] = set()
        self.message_filter: Callable[[list[Sent]], list[Sent]] = lambda sent: sent
        identities = [machine.identity for machine in self.machines]
        self.bootstrap = bootstrap_record(identities, config, partitions, replicas)
        for machine in self.machines:
            others = (PeerConnected(m.identity) for m in self.machines if m is not machine)
            machine.turn(Bootstrapped(self.bootstrap), *others)
            machine.settle()

    def named(self, identity: NodeId) -> Machine:
        return next(machine for machine in self.machines if machine.identity == identity)

    def add(self, identity: NodeId) -> Machine:
        """Add a connected machine that has not joined the cluster yet."""
        machine = Machine(identity, self.machines[0].config)
        self.machines.append(machine)
        for other in self.machines:
            if other is not machine:
                other.turn(PeerConnected(identity))
                machine.turn(PeerConnected(other.identity))
        return machine

    def deliver(self) -> bool:
        """Deliver the messages in flight and return whether there were any."""
        sent: list[Sent] = [
            (machine, target, envelope)
            for machine in self.machines
            for target, envelope in machine.sent
        ]
        for machine in self.machines:
            machine.sent = []
        for machine, target, envelope in self.message_filter(sent):
            if not {machine.identity, target} & self.cut_off:
                self.named(target).turn(Received(machine.identity, (envelope,)))
        return bool(sent)

    def settle(self) -> None:
        """Run until no messages or writes are pending."""
        busy = True
        while busy:
            for machine in self.machines:
                machine.settle()
            busy = self.deliver() or any(machine.writes for machine in self.machines)

    def tick(self, count: int = 1) -> None:
        """Run `count` ticks on every node that is not cut off."""
        for _ in range(count):
            for machine in self.machines:
                if machine.identity not in self.cut_off:
                    machine.tick()
            self.settle()

    def elect(self, leader: Machine) -> None:
        """Expire the leases of other leaders, then elect `leader`."""
        config = leader.config
        for machine in self.machines:
            if machine is not leader and machine.identity not in self.cut_off:
                for _ in range(config.election_ticks_min):
                    machine.now += config.tick_ms
                    machine.turn(Ticked(machine.free_bytes))
                machine.sent = []
        for _ in range(config.election_ticks_max + 1):
            if not (leader.is_leader() and leader.is_leader(0)):
                leader.tick()
                self.settle()
        assert leader.is_leader()


def trio(config: Config = CONFIG, count: int = 3) -> Trio:
    """Return a cluster of `count` nodes (three by default), with the first node as leader."""
    cluster = Trio(config, count)
    cluster.elect(cluster.machines[0])
    cluster.tick(2)
    return cluster
