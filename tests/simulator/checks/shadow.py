"""Shadow logs: the simulator's own copies of the replicas' Raft logs.

A node writes *records* to its write-ahead log, such as "entries appended" or "log compacted". The
simulator applies the same records to a shadow log. It keeps two shadow logs per replica: one
reflects all written records, and the other only the durable ones.

Each shadow entry has a hash of all entries up to it (a *chain*), so comparing two entries compares
two logs. ``checkers.py`` performs the checks.
"""

from dataclasses import dataclass, field
from hashlib import blake2b

from kvorum_server.storage.record import Record
from kvorum_server.types import Configuration, Entry, GroupId, HardState, ReplicaId

Chain = bytes
"""Hash of an entry and of all entries before it."""

EMPTY_CHAIN: Chain = b""


def extend(chain: Chain, entry: Entry) -> Chain:
    """Return the hash of a log that has the hash `chain` and is extended by `entry`."""
    head = b"%d %d %d %d " % (entry.term, entry.kind, entry.stamp, entry.level)
    return blake2b(chain + head + entry.payload, digest_size=12).digest()


@dataclass(frozen=True, slots=True)
class Link:
    """A log entry and the hash of the log up to and including it."""

    entry: Entry
    chain: Chain


@dataclass(slots=True)
class ShadowLog:
    """The expected contents of one replica's log. The first entry has index ``start + 1``."""

    replica: ReplicaId = 0
    start: int = 0
    base: Chain = EMPTY_CHAIN
    entries: list[Link] = field(default_factory=list)
    hard_state: HardState = field(default_factory=HardState)

    @property
    def last(self) -> int:
        """Index of the last entry."""
        return self.start + len(self.entries)

    def chain(self, index: int) -> Chain:
        """Return the hash of the log up to `index`, which must be at least ``start``."""
        return self.base if index == self.start else self.entries[index - self.start - 1].chain

    def entry(self, index: int) -> Entry:
        """Return the entry at `index`, which must not be compacted."""
        return self.entries[index - self.start - 1].entry

    def holds(self, index: int, chain: Chain) -> bool:
        """Return whether the log has this exact entry and has not compacted it."""
        return self.start <= index <= self.last and self.chain(index) == chain

    def copy(self) -> ShadowLog:
        """Return an independent copy."""
        return ShadowLog(self.replica, self.start, self.base, list(self.entries), self.hard_state)

    def fingerprint(self) -> tuple[ReplicaId, int, Chain, HardState]:
        """Return a value that distinguishes this log from any different one."""
        return self.replica, self.last, self.chain(self.last), self.hard_state


@dataclass(frozen=True, slots=True)
class ObservedStatus:
    """The status that a replica reported after a turn."""

    replica: ReplicaId = 0
    term: int = 0
    commit: int = 0
    applied: int = 0
    revision: int = 0
    compacted_revision: int = 0
    matched: dict[ReplicaId, int] = field(default_factory=dict)
    configuration: Configuration | None = None


@dataclass(slots=True)
class ShadowNode:
    """Two copies of a node's logs: with all appended records, and with only the synced ones."""

    name: str = ""
    current: dict[GroupId, ShadowLog] = field(default_factory=dict)
    durable: dict[GroupId, ShadowLog] = field(default_factory=dict)
    unsynced: list[tuple[Record, ...]] = field(default_factory=list)
    leads: set[tuple[GroupId, int]] = field(default_factory=set)
    seen: dict[GroupId, ObservedStatus] = field(default_factory=dict)
    """For each group, the latest status that the node's replica reported since the node started."""
    changes: dict[GroupId, list[int]] = field(default_factory=dict)
    """The indexes of the configurations appended since the last status check."""
    compared: dict[GroupId, int] = field(default_factory=dict)
    """The applied index at which the rows were compared last."""
