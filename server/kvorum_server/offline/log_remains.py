"""Reads the intact writes of a corrupt write-ahead log, including those after the corruption.

Any record may be missing, so the result is never a substitute for the log of a running node. It
serves only to create a new cluster (see ``log_rebuild.py``).
"""

from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from kvorum_server.offline.log_check import entry_error
from kvorum_server.storage.disk import LogDirectory
from kvorum_server.storage.errors import CorruptRecord
from kvorum_server.storage.log_state import LogState
from kvorum_server.storage.record import (
    BootstrapRecord,
    ClusterRecovered,
    EntriesAppended,
    EntrySkipped,
    HardStateChanged,
    NodeIdentity,
    Record,
    ReplicaCreated,
    ReplicaRetired,
    SnapshotInstalled,
    StateLost,
    StateRebuilt,
    decode,
)
from kvorum_server.storage.rows import MetaRow
from kvorum_server.storage.segment import (
    PREFIX_BYTES,
    IntactWrite,
    Position,
    check_prefix,
    decode_start,
    intact_writes,
    segment_name,
    segment_number,
)
from kvorum_server.types import Entry, GroupId, HardState, NodeId, ReplicaId

_NOWHERE = Position(0, 0)


class _Found(NamedTuple):
    entry: Entry
    gaps: int
    """The number of unreadable parts of the log that precede the entry."""


@dataclass(slots=True)
class ReplicaRemains:
    """The last readable values of the fields of ``ReplicaState``. ``space`` is 0 if unknown."""

    replica: ReplicaId
    space: int = 0
    hard_state: HardState = field(default_factory=HardState)
    last_index: int = 0
    state_lost: bool = False
    skipped: dict[int, int] = field(default_factory=dict)
    found: list[_Found] = field(default_factory=list)
    """The readable entries, ordered by index."""

    def entries_after(self, meta: MetaRow) -> list[Entry]:
        """Return the entries that are certain to continue the state that `meta` describes."""
        entries: list[Entry] = []
        index, term, stamp = meta.index, meta.term, meta.stamp
        previous_gaps = None
        for entry, gaps in self.found:
            if entry.index == meta.index and (entry.term, entry.stamp) != (term, stamp):
                break
            if entry.index <= meta.index:
                continue
            # In a gap, a new leader may have replaced the previous entry. Equal terms exclude that.
            may_be_replaced = previous_gaps not in (None, gaps) and entry.term != term
            is_next = entry.index == index + 1 and entry.term >= term and entry.stamp >= stamp
            if may_be_replaced or not is_next or entry_error(entry):
                break
            entries.append(entry)
            index, term, stamp, previous_gaps = entry.index, entry.term, entry.stamp, gaps
        return entries


@dataclass(slots=True)
class LogRemains:
    identity: NodeId = 0
    bootstrap: bytes | None = None
    replicas: dict[GroupId, ReplicaRemains] = field(default_factory=dict)
    _gaps: int = 0
    _end: Position = _NOWHERE

    def read(self, disk: LogDirectory) -> None:
        """Read all segments. Raise NewerFormat or OSError."""
        for number in filter(None, map(segment_number, disk.names())):
            with closing(disk.open(segment_name(number))) as file:
                data = file.read(0, file.size())
            # Each write has its own checksum, so the prefix matters only for its format number.
            with suppress(CorruptRecord):
                check_prefix(data, number)
            for offset, write in intact_writes(data, number):
                # A write that does not decode leaves `_end` behind, and so counts as a gap.
                with suppress(CorruptRecord):
                    self._add_write(Position(number, offset), write)

    def _add_write(self, position: Position, write: IntactWrite) -> None:
        if position.offset == PREFIX_BYTES:
            previous_end, state = decode_start(write.frames)
            self._gaps += Position(position.segment - 1, previous_end) != self._end
            self._add_header(state)
        else:
            self._gaps += position != self._end
            for record in [decode(*frame) for frame in write.frames]:
                self._add_record(record)
        self._end = Position(position.segment, write.end)

    def _add_header(self, state: LogState) -> None:
        self.identity = state.identity
        self.bootstrap = state.bootstrap or self.bootstrap
        self.replicas = {
            group: ReplicaRemains(
                replica.replica,
                replica.space,
                replica.hard_state,
                replica.last_index,
                replica.state_lost,
                replica.skipped,
                self._replica(group, replica.replica).found,
            )
            for group, replica in state.replicas.items()
        }

    def _add_record(self, record: Record) -> None:
        match record:
            case NodeIdentity(identity):
                self.identity = identity
            case BootstrapRecord(bootstrap) | ClusterRecovered(bootstrap):
                self.bootstrap = bootstrap
            case ReplicaRetired(group, replica):
                if group in self.replicas and self.replicas[group].replica <= replica:
                    del self.replicas[group]
            case ReplicaCreated(group, replica, space):
                self.replicas[group] = ReplicaRemains(replica, space)
            case SnapshotInstalled(group, replica, space, meta):
                remains = self._replica(group, replica)
                remains.space, remains.state_lost = space, False
                remains.found, remains.last_index = [], meta.index
            case StateRebuilt(group, replica, space):
                remains = self._replica(group, replica)
                remains.space, remains.state_lost = space, False
            case StateLost(group, replica):
                self._replica(group, replica).state_lost = True
            case HardStateChanged(group, replica, hard_state):
                self._replica(group, replica).hard_state = hard_state
            case EntrySkipped(group, replica, index, checksum):
                self._replica(group, replica).skipped[index] = checksum
            case EntriesAppended(group, replica, entries):
                self._append(self._replica(group, replica), entries)

    def _append(self, remains: ReplicaRemains, entries: tuple[Entry, ...]) -> None:
        while remains.found and remains.found[-1].entry.index >= entries[0].index:
            remains.found.pop()
        remains.found += [_Found(entry, self._gaps) for entry in entries]
        remains.last_index = entries[-1].index

    def _replica(self, group: GroupId, replica: ReplicaId) -> ReplicaRemains:
        """Return the remains of `replica`, even if the record that created it is missing."""
        if group not in self.replicas or self.replicas[group].replica != replica:
            self.replicas[group] = ReplicaRemains(replica)
        return self.replicas[group]
