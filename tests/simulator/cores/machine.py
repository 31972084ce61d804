"""A machine of a core history: its disk, and the replica on it with nothing around it.

What a drained consensus object gives to the disk is one :class:`Write`. It lies in ``writes`` until
it is synced, and a crash keeps as many of the oldest writes as the disk had got to. What was
applied is kept apart, as an engine does: a crash takes some of it back, never below the start of
the log.
"""

import random
from collections import deque
from dataclasses import dataclass, field

from kvorum_server.config import Config
from kvorum_server.consensus import PROTOCOLS, ConsensusCore
from kvorum_server.consensus.leader import Leader
from kvorum_server.consensus.ready import Ready
from kvorum_server.types import (
    Configuration,
    Entry,
    EntryKind,
    HardState,
    NodeId,
    ReplicaId,
    SnapshotMeta,
)


@dataclass(slots=True)
class Write:
    """What is durable together, and the promises that wait for it."""

    term: int = 0
    ready: Ready = field(default_factory=Ready)
    installed: SnapshotMeta | None = None
    state_lost: bool | None = None
    """What the log says from now on about the state; None: what it said before."""
    applied_before: int | None = None
    """How far the state had come that this write replaces."""

    @property
    def is_empty(self) -> bool:
        """Nothing to write: its promises wait for the writes before it only."""
        is_said = self.installed is None and self.state_lost is None
        return is_said and not (self.ready.entries or self.ready.hard_state)


@dataclass(slots=True)
class Disk:
    """What a replica finds when its process starts."""

    replica: ReplicaId
    start: SnapshotMeta
    hard_state: HardState = HardState()
    entries: list[Entry] = field(default_factory=list)
    state_lost: bool = False

    def apply(self, write: Write) -> None:
        """Makes a write durable."""
        if write.installed is not None:
            self.start, self.entries = write.installed, []
            old = self.hard_state
            commit = max(old.commit, self.start.index)
            self.hard_state = HardState(old.term, old.vote, commit)
        if write.state_lost is not None:
            self.state_lost = write.state_lost
        old, new = self.hard_state, write.ready.hard_state
        if new is not None:
            assert (new.term, new.commit) >= (old.term, 0), "a term went back on disk"
            assert new.commit >= old.commit, "a commit index went back on disk"
            assert new.term > old.term or old.vote in (0, new.vote), "a second vote in one term"
            self.hard_state = new
        if write.ready.entries:
            place = write.ready.entries[0].index - self.start.index - 1
            assert 0 <= place <= len(self.entries), "a gap on disk, or what was cut is back"
            self.entries[place:] = write.ready.entries

    def cut(self, start: SnapshotMeta) -> None:
        """Lets go of what is in the checkpoint."""
        del self.entries[: start.index - self.start.index]
        self.start = start

    @property
    def last_index(self) -> int:
        """The last durable entry."""
        return self.start.index + len(self.entries)

    def holds(self, entry: Entry) -> bool:
        """Whether a committed entry is durable here, or in what was cut."""
        place = entry.index - self.start.index - 1
        return place < 0 or (place < len(self.entries) and self.entries[place] == entry)


class Machine:
    """See the module's text. ``core`` is None while no process runs, or none with a replica."""

    def __init__(self, identity: NodeId) -> None:
        self.identity = identity
        self.is_up = True
        self.disk: Disk | None = None
        self.core: ConsensusCore | None = None
        self.retired: ReplicaId = 0
        """The largest id of a replica that has ended here."""
        self.boot = 0
        self.writes: deque[Write] = deque()
        self.next_write = Write()
        """What the next drained Ready is written with."""
        self.applied = 0
        self.applied_configuration = Configuration((), (), (), (), 0)
        self.configuration_index = 0
        """Which entry brought it."""
        self.heard_from: dict[ReplicaId, NodeId] = {}
        """Where replicas are that the log does not name."""
        self.was_removed = False
        self.gone: set[ReplicaId] = set()
        """Replicas that will never be served by the nodes they are named on."""
        self.snapshot: SnapshotMeta | None = None
        """Has arrived in full, and is being flushed."""
        self.sending: dict[ReplicaId, SnapshotMeta] = {}
        self.rebuilding: set[ReplicaId] = set()
        """Whom it is sending a state that they have lost: their logs need none."""

    def __repr__(self) -> str:
        return f"n{self.identity}"

    # --- Life ---

    def hold(self, replica: ReplicaId, configuration: Configuration) -> None:
        """An empty replica; ``configuration`` is in force before its first entry."""
        assert self.disk is None, "one replica of a group on each machine"
        self.disk = Disk(replica, SnapshotMeta(0, 0, 0, configuration))
        self.applied = 0

    def boot_up(self, protocol: str, config: Config, generator: random.Random) -> None:
        """A process starts; a state that the whole log can make again is not lost."""
        self.is_up = True
        self.boot += 1
        self.heard_from = {}
        self.was_removed = False
        self.gone = set()
        disk = self.disk
        if disk is None:
            return
        start = disk.start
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
        """The machine loses its power when the disk has got to so many of the oldest writes."""
        for _ in range(kept):
            assert self.disk is not None
            self.disk.apply(self.writes.popleft())
        for write in (self.next_write, *reversed(self.writes)):
            if write.applied_before is not None:
                self.applied = write.applied_before
        self.stop()
        self.is_up = False

    def retire(self) -> None:
        """The replica is no member any more: it goes, with its log and its rows."""
        assert self.disk is not None
        self.retired = max(self.retired, self.disk.replica)
        self.disk = None
        self.stop()

    def stop(self) -> None:
        """What a process forgets."""
        self.core = None
        self.writes.clear()
        self.next_write = Write()
        self.stop_sending()
        self.snapshot = None

    def stop_sending(self) -> None:
        """The leadership is over, and with it all transfers."""
        self.sending, self.rebuilding = {}, set()

    # --- Looking ---

    @property
    def replica(self) -> ReplicaId:
        """The replica that the machine holds; 0: none."""
        return self.disk.replica if self.disk is not None else 0

    @property
    def serves(self) -> bool:
        """Whether it leads and has a state to serve from."""
        core = self.core
        return core is not None and isinstance(core.state, Leader) and not core.rebuilding

    @property
    def has_state(self) -> bool:
        """Whether its replica has a state to serve from, or will have one when it starts."""
        if self.core is not None:
            return not self.core.rebuilding
        return self.disk is not None and not self.disk.state_lost

    def entries(self) -> list[Entry]:
        """The log that is not cut: as its core has it, or as the disk does."""
        if self.core is not None:
            log = self.core.log
            return log.entries(log.first_index, log.last_index)
        return [] if self.disk is None else self.disk.entries

    @property
    def start(self) -> tuple[int, int]:
        """Index and term of the last entry that was cut."""
        if self.core is not None:
            return self.core.log.start_index, self.core.log.start_term
        return (0, 0) if self.disk is None else (self.disk.start.index, self.disk.start.term)

    @property
    def end(self) -> tuple[int, int]:
        """Term and index of the last entry."""
        entries = self.entries()
        return (entries[-1].term, entries[-1].index) if entries else self.start[::-1]

    def agrees_with(self, place: tuple[int, int]) -> bool:
        """Whether the log has an entry of this index and term, or had it."""
        index, term = place
        first = self.start[0]
        if index <= first:
            return True
        entries = self.entries()
        return index - first <= len(entries) and entries[index - first - 1].term == term

    def members(self) -> list[ReplicaId]:
        """The others of its configuration."""
        assert self.core is not None
        return [one for one in self.core.configuration.replicas() if one != self.replica]

    def identity_of(self, replica: ReplicaId) -> NodeId | None:
        """Where another replica is, as far as is known here."""
        assert self.core is not None
        return self.core.configuration.identity_of(replica) or self.heard_from.get(replica)

    def describe(self) -> str:
        """One line for whoever looks for the cause."""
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
