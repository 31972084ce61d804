"""A randomized test of the write-ahead log, which is compared with a model after every crash.

The model is a dictionary per group, without segments or frames. A copy of it is kept for every
write since the last sync. After a power loss, the log must recover to one of these copies, never to
a partial write. After a process restart, it must recover to the last copy. Segments are tiny, so
rollover, removal and oversized writes are frequent. Occasionally the disk is full or a sync fails.

``LogHistory(seed).run(steps)`` raises AssertionError if the log violates its guarantees.
"""

from dataclasses import dataclass, field, replace
from random import Random

from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.errors import DiskFailure
from kvorum_server.storage.record import (
    BootstrapRecord,
    CheckpointTaken,
    ClusterRecovered,
    EntriesAppended,
    EntrySkipped,
    HardStateChanged,
    LogCut,
    Record,
    ReplicaCreated,
    ReplicaRetired,
    SnapshotInstalled,
    StateLost,
    StateRebuilt,
)
from kvorum_server.storage.wal import Recovered, RecoveredReplica, WriteAheadLog
from kvorum_server.types import Configuration, Entry, EntryKind, HardState, SnapshotMeta
from tests.simulator.world.disk import SimulatedDisk

GROUPS = (0, 1, 7)
"""The IDs of the Raft groups for which the test writes records."""
SEGMENT_BYTES = 2048


@dataclass(slots=True)
class ModelReplica:
    """The expected durable state of one replica."""

    replica: int
    space: int
    configuration: Configuration
    hard_state: HardState = field(default_factory=HardState)
    start: tuple[int, int, int] = (0, 0, 0)
    entries: list[Entry] = field(default_factory=list)
    checkpoint_index: int = 0
    skipped: dict[int, int] = field(default_factory=dict)
    state_lost: bool = False

    def start_at(self, index: int, term: int, stamp: int) -> None:
        """Make the log start after this entry."""
        self.start = index, term, stamp
        self.skipped = {position: one for position, one in self.skipped.items() if position > index}

    @property
    def last_index(self) -> int:
        return self.start[0] + len(self.entries)

    def at(self, index: int) -> tuple[int, int, int]:
        """Return the index, term and timestamp of the log entry at `index`."""
        if index == self.start[0]:
            return self.start
        entry = self.entries[index - self.start[0] - 1]
        assert entry.index == index
        return index, entry.term, entry.stamp


@dataclass(slots=True)
class Model:
    """The expected durable state of one node."""

    bootstrap: bytes | None = None
    replicas: dict[int, ModelReplica] = field(default_factory=dict)
    retired: dict[int, int] = field(default_factory=dict)

    def copy(self) -> Model:
        """Return an independent copy. ``deepcopy`` fails on the compiled value classes."""
        replicas = {
            group: replace(one, entries=list(one.entries), skipped=dict(one.skipped))
            for group, one in self.replicas.items()
        }
        return Model(self.bootstrap, replicas, dict(self.retired))

    def apply(self, record: Record) -> None:
        match record:
            case BootstrapRecord(bootstrap) | ClusterRecovered(bootstrap):
                self.bootstrap = bootstrap
            case EntrySkipped(group, _, index, checksum):
                self.replicas[group].skipped[index] = checksum
            case ReplicaCreated(group, replica, space, configuration):
                self.replicas[group] = ModelReplica(replica, space, configuration)
            case ReplicaRetired(group, replica):
                self.retired[group] = replica
                del self.replicas[group]
            case HardStateChanged(group, _, hard_state):
                self.replicas[group].hard_state = hard_state
            case EntriesAppended(group, _, entries):
                held = self.replicas[group]
                kept = [entry for entry in held.entries if entry.index < entries[0].index]
                held.entries = [*kept, *entries]
            case CheckpointTaken(applied):
                for group, index in applied:
                    self.replicas[group].checkpoint_index = index
            case LogCut(group, _, index, term, stamp, configuration):
                held = self.replicas[group]
                held.entries = [entry for entry in held.entries if entry.index > index]
                held.start_at(index, term, stamp)
                held.configuration = configuration
            case SnapshotInstalled(group, _, space, meta):
                held = self.replicas[group]
                held.space, held.configuration = space, meta.configuration
                held.start_at(meta.index, meta.term, meta.stamp)
                held.entries = []
                held.checkpoint_index = meta.index
                held.state_lost = False
                hard = held.hard_state
                held.hard_state = HardState(hard.term, hard.vote, max(hard.commit, meta.index))

            case StateLost(group):
                self.replicas[group].state_lost = True
            case StateRebuilt(group, _, space, index):
                held = self.replicas[group]
                held.space, held.checkpoint_index, held.state_lost = space, index, False

    def matches(self, recovered: Recovered) -> bool:
        """Return whether `recovered` equals this model."""
        expected = {
            group: RecoveredReplica(
                group,
                held.replica,
                held.space,
                held.hard_state,
                held.start[:2],
                held.start[2],
                held.configuration,
                held.entries,
                held.checkpoint_index,
                held.skipped,
                held.state_lost,
            )
            for group, held in self.replicas.items()
        }
        found = recovered.bootstrap, recovered.retired, recovered.replicas
        return found == (self.bootstrap, self.retired, expected)


class LogHistory:
    """A log, its disk, and a model of each state that a crash may recover."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.disk = SimulatedDisk(Random(seed + 1))
        self.possible = [Model()]
        self.boots = 0
        self.next_space = 1
        self.crashes = 0
        self.removed_segments = 0
        self.moves = 0
        self.open()

    @property
    def model(self) -> Model:
        """The state after all appends, durable or not."""
        return self.possible[-1]

    def run(self, steps: int) -> None:
        """Run `steps` random steps."""
        acts = (self.append, self.sync, self.claim, self.crash, self.restart, self.fail, self.fill)
        for _ in range(steps):
            self.random.choices(acts, weights=(60, 25, 5, 4, 2, 1, 3))[0]()
            self.log.check_invariants()
            used_bytes = self.disk.capacity_bytes - self.disk.free_bytes()
            assert used_bytes == self.log.disk_bytes, (
                "the disk has files that the log does not track"
            )

    def open(self) -> None:
        """Open the log and check the recovered state, which is durable from now on."""
        self.log, recovered = WriteAheadLog.open(
            self.disk, segment_bytes=SEGMENT_BYTES, new_identity=lambda: 4711
        )
        self.log.check_invariants()
        self.boots += 1
        assert recovered.fresh == (self.boots == 1)
        assert (recovered.identity, recovered.boot) == (4711, self.boots)
        matching = [model for model in self.possible if model.matches(recovered)]
        assert matching, (
            f"boot {self.boots}: the recovered state matches no prefix of the writes: {recovered}"
        )
        # Writes without a lasting effect produce equal models, so keep the newest.
        self.possible = [matching[-1]]

    def append(self) -> None:
        """Append one to four records that are valid for the model."""
        after = self.model.copy()
        records = []
        for _ in range(self.random.randrange(1, 5)):
            record = self.record(after)
            after.apply(record)
            records.append(record)
        before = self.log.disk_bytes, self.log.durable_end, self.log.segment_names
        try:
            self.log.append(records)
        except NoSpaceLeft:
            # A failed append must leave the log and its reserve unchanged.
            assert before == (self.log.disk_bytes, self.log.durable_end, self.log.segment_names)
            return
        self.possible.append(after)

    def sync(self) -> None:
        """Make all writes durable."""
        names, end = len(self.log.segment_names), self.log._end
        self.log.sync()
        self.moves += self.log._end > end
        assert not self.log.has_unsynced
        self.removed_segments += names - len(self.log.segment_names)
        self.possible = [self.model]

    def claim(self) -> None:
        """Record in the log how much of it is durable, as the log does after an idle period."""
        self.log.claim()

    def crash(self) -> None:
        """Simulate a power loss."""
        self.crashes += 1
        self.disk.capacity_bytes = 1 << 40
        self.disk.crash()
        self.open()

    def restart(self) -> None:
        """Kill the process. The page cache, and therefore every write, survives."""
        self.log.close()
        self.disk.capacity_bytes = 1 << 40
        self.possible = [self.model]
        self.open()

    def fail(self) -> None:
        """Fail a sync, and restart the process with the same page cache."""
        self.disk.fail_next_sync = True
        try:
            self.log.sync()
        except DiskFailure:
            self.log.close()
            self.disk.capacity_bytes = 1 << 40
            self.open()
        else:
            # There was nothing to sync. Cancel the fault so that it does not hit a later step.
            self.disk.fail_next_sync = False
            self.possible = [self.model]

    def fill(self) -> None:
        """Toggle the disk between nearly full and not full."""
        if self.disk.capacity_bytes < 1 << 40:
            self.disk.capacity_bytes = 1 << 40
        else:
            free = self.random.randrange(2 * SEGMENT_BYTES)
            self.disk.capacity_bytes -= self.disk.free_bytes() - free

    def record(self, model: Model) -> Record:
        """Return a random record that is valid for `model`."""
        random = self.random
        # Write to the groups with very different frequencies.
        (group,) = random.choices(GROUPS, weights=(1, 4, 16))
        held = model.replicas.get(group)
        if held is None:
            if model.bootstrap is None and random.random() < 0.3:
                return BootstrapRecord(b"the only one")
            return self.creation(model, group)
        if model.bootstrap is not None and random.random() < 0.01:
            return ClusterRecovered(b"cluster %d" % random.randrange(100))
        kind = random.choices(
            ("entries", "hard state", "checkpoint", "cut", "snapshot", "retire", "skip", "lose"),
            weights=(60, 20, 12, 12, 3, 1, 3, 3),
        )[0]
        match kind:
            case "entries":
                return self.entries(held, group)
            case "hard state":
                hard = held.hard_state
                term = hard.term + random.randrange(2)
                vote = hard.vote if term == hard.term and hard.vote else random.randrange(4)
                commit = random.randint(hard.commit, max(hard.commit, held.last_index))
                return HardStateChanged(group, held.replica, HardState(term, vote, commit))
            case "checkpoint":
                applied = (
                    (group, random.randint(each.checkpoint_index, each.last_index))
                    for group, each in model.replicas.items()
                )
                return CheckpointTaken(tuple(applied))
            case "cut":
                position = held.at(random.randint(held.start[0], held.checkpoint_index))
                return LogCut(group, held.replica, *position, self.configuration())
            case "snapshot":
                index = held.last_index + random.randrange(1, 9)
                term, stamp = held.hard_state.term, held.at(held.last_index)[2] + 1
                meta = SnapshotMeta(index, term, stamp, self.configuration())
                self.next_space += 1
                return SnapshotInstalled(group, held.replica, self.next_space, meta)
            case "skip":
                index = held.checkpoint_index + random.randrange(1, 9)
                return EntrySkipped(group, held.replica, index, random.randrange(1 << 32))
            case "lose" if held.state_lost:
                self.next_space += 1
                index = random.randint(held.start[0], held.last_index)
                return StateRebuilt(group, held.replica, self.next_space, index)
            case "lose":
                return StateLost(group, held.replica)
            case _:
                return ReplicaRetired(group, held.replica)

    def creation(self, model: Model, group: int) -> Record:
        """Return a record that creates a replica with an unused ID."""
        self.next_space += 1
        replica = model.retired.get(group, 0) + self.random.randrange(1, 3)
        return ReplicaCreated(group, replica, self.next_space, self.configuration())

    def entries(self, held: ModelReplica, group: int) -> Record:
        """Return entries that extend the log or, as after a leader change, replace its tail."""
        random = self.random
        first = held.last_index + 1
        if random.random() < 0.15:
            first = random.randint(held.checkpoint_index + 1, first)
        size_max = 5000 if random.random() < 0.03 else 200
        stamp = held.at(first - 1)[2]
        entries = tuple(
            Entry(
                index,
                held.hard_state.term,
                random.choice(list(EntryKind)),
                stamp,
                1,
                random.choice((bytes, random.randbytes))(random.randrange(size_max)),
            )
            for index in range(first, first + random.randrange(1, 5))
        )
        return EntriesAppended(group, held.replica, entries)

    def configuration(self) -> Configuration:
        """Return a random configuration."""
        return Configuration.initial(tuple(range(11, 11 + self.random.randrange(1, 6))))
