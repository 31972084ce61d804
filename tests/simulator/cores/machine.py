"""A simulated machine with a disk and one ``ConsensusCore``, for the consensus-only simulator.

Each batch of output (``Ready``) taken from the core becomes one :class:`Write`, which stays in
``writes`` until it is synced. A crash keeps a prefix of these writes. The applied state is stored
separately from the log, as in a real node. A crash may roll that state back, but never to before
the start of the log.
"""

import random
from collections import deque

from kvorum_server.config.options import Config
from kvorum_server.consensus import PROTOCOLS, ConsensusCore
from kvorum_server.consensus.leader import Leader
from kvorum_server.types import Configuration, Entry, EntryKind, NodeId, ReplicaId, SnapshotMeta
from tests.kit.core_disk import Disk, Write


class Machine:
    """A simulated machine. ``core`` is None while it is down or has no replica."""

    def __init__(self, identity: NodeId) -> None:
        self.identity = identity
        self.is_up = True
        self.disk: Disk | None = None
        self.core: ConsensusCore | None = None
        self.retired: ReplicaId = 0
        """The highest ID of a replica that was retired here."""
        self.boot = 0
        self.writes: deque[Write] = deque()
        self.next_write = Write()
        """The disk write that is being assembled.

        It is completed with the consensus core's next output and then queued in ``writes``.
        """
        self.applied = 0
        self.applied_configuration = Configuration((), (), (), (), 0)
        self.configuration_index = 0
        """The index of the applied configuration."""
        self.heard_from: dict[ReplicaId, NodeId] = {}
        """Maps replica IDs to node IDs, so that this machine can reply to unknown senders.

        A sender is unknown if it is not in the group's configuration.
        """
        self.reported_states: dict[ReplicaId, bool] = {}
        """Whether each follower had its state, according to its last heartbeat response."""
        self.was_removed = False
        self.gone: set[ReplicaId] = set()
        """The IDs of the replicas that have been reported as permanently gone by their own nodes.

        A node reports this if it has retired the replica or already has a newer one.
        """
        self.snapshot: SnapshotMeta | None = None
        """A fully received snapshot that is being flushed."""
        self.sending: dict[ReplicaId, SnapshotMeta] = {}
        self.rebuilding: set[ReplicaId] = set()
        """The IDs of the followers that lost their state machine data and requested a snapshot.

        They need the snapshot even if their logs are up to date.
        """

    def __repr__(self) -> str:
        return f"n{self.identity}"

    # --- Lifecycle ---

    def hold(self, replica: ReplicaId, configuration: Configuration) -> None:
        """Create an empty replica on this machine's disk.

        `replica` is its ID, and `configuration` is the group membership with which it starts.
        """
        assert self.disk is None, "a machine may hold only one replica of the group"
        self.disk = Disk(replica, SnapshotMeta(0, 0, 0, configuration))
        self.applied = 0

    def boot_up(self, protocol: str, config: Config, generator: random.Random) -> None:
        """Start the machine, and recover its replica from the disk if it has one."""
        self.is_up = True
        self.boot += 1
        self.heard_from = {}
        self.reported_states = {}
        self.was_removed = False
        self.gone = set()
        disk = self.disk
        if disk is None:
            return
        start = disk.start
        # If the log was never compacted, replaying it rebuilds a lost state.
        disk.state_lost = disk.state_lost and start.index > 0
        newest = min(self.applied, disk.last_index)
        self.applied = start.index
        if not disk.state_lost and newest > start.index:
            self.applied = generator.randint(start.index, newest)
        self.applied_configuration, self.configuration_index = start.configuration, start.index
        for entry in disk.entries:
            if entry.kind is EntryKind.CONFIGURATION and entry.index <= self.applied:
                self.applied_configuration = Configuration.decode(entry.payload)
                self.configuration_index = entry.index
        self.core = ConsensusCore(
            elections=PROTOCOLS[protocol],
            replica=disk.replica,
            boot=self.boot,
            config=config,
            randomness=random.Random(generator.random()),
            configuration=start.configuration,
            hard_state=disk.hard_state,
            log_start=(start.index, start.term),
            log_start_stamp=start.stamp,
            entries=list(disk.entries),
            applied=self.applied,
            rebuilding=disk.state_lost,
        )

    def crash(self, kept: int) -> None:
        """Simulate a power loss that keeps the oldest `kept` pending writes."""
        for _ in range(kept):
            assert self.disk is not None
            self.disk.apply(self.writes.popleft())
        for write in (self.next_write, *reversed(self.writes)):
            if write.applied_before is not None:
                self.applied = write.applied_before
        self.stop()
        self.is_up = False

    def retire(self) -> None:
        """Delete the replica with its log and rows."""
        assert self.disk is not None
        self.retired = max(self.retired, self.disk.replica)
        self.disk = None
        self.stop()

    def stop(self) -> None:
        """Discard the volatile state."""
        self.core = None
        self.writes.clear()
        self.next_write = Write()
        self.stop_sending()
        self.snapshot = None

    def stop_sending(self) -> None:
        """Cancel all snapshot transfers, because the leadership has ended."""
        self.sending, self.rebuilding = {}, set()

    # --- Inspection ---

    @property
    def replica(self) -> ReplicaId:
        """The ID of the machine's replica, or 0 if it has none."""
        return self.disk.replica if self.disk is not None else 0

    @property
    def serves(self) -> bool:
        """Whether the replica is the leader and has a state."""
        core = self.core
        return core is not None and isinstance(core.state, Leader) and not core.rebuilding

    @property
    def has_state(self) -> bool:
        """Whether the machine has a replica whose state machine data is intact, running or not."""
        if self.core is not None:
            return not self.core.rebuilding
        return self.disk is not None and not self.disk.state_lost

    def entries(self) -> list[Entry]:
        """Return the uncompacted entries of the core, or of the disk if no core is running."""
        if self.core is not None:
            log = self.core.log
            return log.entries(log.first_index, log.last_index)
        return [] if self.disk is None else self.disk.entries

    @property
    def start(self) -> tuple[int, int]:
        """The index and term of the last compacted entry."""
        if self.core is not None:
            return self.core.log.start_index, self.core.log.start_term
        return (0, 0) if self.disk is None else (self.disk.start.index, self.disk.start.term)

    @property
    def end(self) -> tuple[int, int]:
        """Term and index of the last entry."""
        entries = self.entries()
        return (entries[-1].term, entries[-1].index) if entries else self.start[::-1]

    def agrees_with(self, position: tuple[int, int]) -> bool:
        """Return whether the log has, or has compacted, an entry with this index and term."""
        index, term = position
        first = self.start[0]
        if index <= first:
            return True
        entries = self.entries()
        return index - first <= len(entries) and entries[index - first - 1].term == term

    def members(self) -> list[ReplicaId]:
        """Return the other replicas in the configuration."""
        assert self.core is not None
        return [one for one in self.core.configuration.replicas() if one != self.replica]

    def identity_of(self, replica: ReplicaId) -> NodeId | None:
        """Return the ID of the node that hosts `replica`, or None if it is unknown."""
        assert self.core is not None
        return self.core.configuration.identity_of(replica) or self.heard_from.get(replica)

    def describe(self) -> str:
        """Return a one-line summary for debugging."""
        core = self.core
        if core is None:
            return f"{self}: {'nothing' if self.is_up else f'r{self.replica} down'}"
        log, members = core.log, core.configuration
        return (
            f"{self}: r{self.replica} {core.role.value}@{core.term} commit={core.commit} "
            f"applied={self.applied} log={log.start_index}..{log.last_index}@{log.last_term}"
            f"{' rebuilding' if core.rebuilding else ''}{' disk full' if core.disk_full else ''} "
            f"members={members.voters}/{members.outgoing}/{members.learners}"
        )
