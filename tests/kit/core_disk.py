"""The simulated disk of a ``ConsensusCore``, for the scripts and the consensus-only simulator."""

from dataclasses import dataclass, field

from kvorum_server.consensus.ready import Ready
from kvorum_server.types import Entry, HardState, ReplicaId, SnapshotMeta


@dataclass(slots=True)
class Write:
    """An atomic write and the messages that wait for it."""

    term: int = 0
    ready: Ready = field(default_factory=Ready)
    installed: SnapshotMeta | None = None
    state_lost: bool | None = None
    """The new value of the log's "state lost" flag, or None if it is unchanged."""
    applied_before: int | None = None
    """The applied index of the state that this write replaces."""

    @property
    def is_empty(self) -> bool:
        """Whether this write changes nothing on disk. It may still carry messages to send."""
        is_unchanged = self.installed is None and self.state_lost is None
        return is_unchanged and not (self.ready.entries or self.ready.hard_state)


@dataclass(slots=True)
class Disk:
    """The durable state from which a replica starts."""

    replica: ReplicaId
    start: SnapshotMeta
    hard_state: HardState = HardState()
    entries: list[Entry] = field(default_factory=list)
    state_lost: bool = False

    def apply(self, write: Write) -> None:
        """Make a write durable."""
        if write.installed is not None:
            self.start, self.entries = write.installed, []
            old = self.hard_state
            commit = max(old.commit, self.start.index)
            self.hard_state = HardState(old.term, old.vote, commit)
        if write.state_lost is not None:
            self.state_lost = write.state_lost
        old, new = self.hard_state, write.ready.hard_state
        if new is not None:
            assert (new.term, new.commit) >= (old.term, 0), "the durable term decreased"
            assert new.commit >= old.commit, "the durable commit index decreased"
            assert new.term > old.term or old.vote in (0, new.vote), "a second vote in one term"
            self.hard_state = new
        if write.ready.entries:
            position = write.ready.entries[0].index - self.start.index - 1
            assert 0 <= position <= len(self.entries), (
                "the write leaves a gap in the log or restores compacted entries"
            )
            self.entries[position:] = write.ready.entries

    def cut(self, start: SnapshotMeta) -> None:
        """Compact the log: discard the entries up to and including ``start.index``."""
        del self.entries[: start.index - self.start.index]
        self.start = start

    @property
    def last_index(self) -> int:
        """The index of the last durable entry."""
        return self.start.index + len(self.entries)

    def holds(self, entry: Entry) -> bool:
        """Return whether a committed entry is durable here or was compacted."""
        position = entry.index - self.start.index - 1
        return position < 0 or (position < len(self.entries) and self.entries[position] == entry)
