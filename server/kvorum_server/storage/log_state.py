"""Tracks the metadata that results from replaying the records of the write-ahead log.

This metadata is called the *live state*. It is everything that the log stores except the entries.
It includes the node's identity, the bootstrap record and, for each replica:

- The term, vote and commit index.
- The first and last index of its log.
- Its space, and the index of its last checkpoint.

The live state is small, so every segment starts with a copy. This allows earlier segments to be
deleted.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import assert_never

from kvorum_server.storage.errors import CorruptRecord
from kvorum_server.storage.record import (
    BootstrapRecord,
    CheckpointTaken,
    ClusterRecovered,
    EntriesAppended,
    EntrySkipped,
    Frame,
    HardStateChanged,
    LogCut,
    NodeIdentity,
    Record,
    RecordKind,
    ReplicaCreated,
    ReplicaRetired,
    SnapshotInstalled,
    StateLost,
    StateRebuilt,
    decode,
    decode_configuration,
    frame_of,
)
from kvorum_server.types import Configuration, Entry, GroupId, HardState, NodeId, ReplicaId

_REPLICA_STATE = struct.Struct("<IQQQQQQQQ")


@dataclass(slots=True)
class ReplicaState:
    """The metadata of one replica.

    Its log holds the entries from ``start_index + 1`` to ``last_index``. ``start_term``,
    ``start_stamp`` and ``configuration`` are the term, log time and membership at ``start_index``.
    ``skipped`` maps the indexes that an operator has marked as no-ops to the entries' checksums.
    The rows in ``space`` are durable up to ``checkpoint_index``, but unusable if ``state_lost`` is
    true.
    """

    replica: ReplicaId
    space: int
    hard_state: HardState
    start_index: int
    start_term: int
    start_stamp: int
    configuration: Configuration
    checkpoint_index: int
    last_index: int
    skipped: dict[int, int] = field(default_factory=dict)
    state_lost: bool = False

    def encode(self) -> bytes:
        """Return the body of a REPLICA_STATE record."""
        hard = self.hard_state
        start = self.start_index, self.start_term, self.start_stamp
        ends = self.checkpoint_index, self.last_index
        head = _REPLICA_STATE.pack(self.space, hard.term, hard.vote, hard.commit, *start, *ends)
        return head + self.configuration.encode()

    @classmethod
    def decode(cls, replica: ReplicaId, body: bytes) -> ReplicaState:
        """Decode the body of a REPLICA_STATE record. Raise CorruptRecord if it is invalid."""
        try:
            space, term, vote, commit, *rest = _REPLICA_STATE.unpack_from(body)
        except struct.error as error:
            raise CorruptRecord(
                f"the write-ahead log record with the metadata of replica {replica} is "
                f"malformed: {error}"
            ) from error
        index, start_term, stamp, checkpoint, last = rest
        configuration = decode_configuration(body[_REPLICA_STATE.size :])
        hard_state = HardState(term, vote, commit)
        start = index, start_term, stamp
        return cls(replica, space, hard_state, *start, configuration, checkpoint, last)


@dataclass(slots=True)
class LogState:
    """The live state of a node.

    ``boot`` is the number of times that the node has started. ``retired`` maps each group to the
    highest id among its replicas that were deleted from this node.

    A running node updates this object with each record that it appends. Recovery applies the same
    records and reaches the same state.

    The method :meth:`contradiction` checks a record before it is applied. A conflict is a bug if
    the record is being written, and corruption if it is being read. In this example, the record of
    the node's second start is missing:

    >>> state = LogState(identity=7, boot=1)
    >>> state.contradiction(NodeIdentity(7, 3))
    'start 3 of node 7 cannot follow start 1 of node 7'
    """

    identity: NodeId
    boot: int
    bootstrap: bytes | None = None
    replicas: dict[GroupId, ReplicaState] = field(default_factory=dict)
    retired: dict[GroupId, ReplicaId] = field(default_factory=dict)

    def contradiction(self, record: Record) -> str | None:
        """Return how `record` conflicts with the earlier records, or None if it does not."""
        match record:
            case (
                EntriesAppended()
                | HardStateChanged()
                | SnapshotInstalled()
                | LogCut()
                | EntrySkipped()
                | StateLost()
                | StateRebuilt()
            ):
                state = self.replicas.get(record.group)
                if state is None or state.replica != record.replica:
                    return f"group {record.group} has no replica {record.replica} on this node"
                return _replica_contradiction(state, record)
            case CheckpointTaken(applied):
                for group, index in applied:
                    state = self.replicas.get(group)
                    if state is not None and index > state.last_index:
                        return (
                            f"the checkpoint of group {group} at entry {index} is beyond the last "
                            f"entry {state.last_index}"
                        )
            case ReplicaCreated(group, replica, space):
                if group in self.replicas:
                    return (
                        f"cannot create replica {replica}: group {group} already has replica "
                        f"{self.replicas[group].replica} on this node"
                    )
                if replica <= self.retired.get(group, 0):
                    return (
                        f"cannot create replica {replica} of group {group}: it was removed earlier"
                    )
                if any(state.space == space for state in self.replicas.values()):
                    return f"row key prefix {space} is already used by another replica"
            case NodeIdentity(identity, boot):
                if (identity, boot) != (self.identity, self.boot + 1):
                    return (
                        f"start {boot} of node {identity} cannot follow start {self.boot} of node "
                        f"{self.identity}"
                    )
            case BootstrapRecord(bootstrap):
                if self.bootstrap not in (None, bootstrap):
                    return "the log already contains the bootstrap record of another cluster"
            case ClusterRecovered():
                if self.bootstrap is None:
                    return "the log records a cluster recovery before any bootstrap record"
            case ReplicaRetired():
                return None
            case _:
                assert_never(record)
        return None

    def apply(self, record: Record) -> None:
        """Apply `record`, which must have passed :meth:`contradiction`."""
        match record:
            case EntriesAppended():
                self.replicas[record.group].last_index = record.entries[-1].index
            case HardStateChanged():
                self.replicas[record.group].hard_state = record.hard_state
            case CheckpointTaken(applied):
                for group, index in applied:
                    if (state := self.replicas.get(group)) is not None:
                        state.checkpoint_index = max(state.checkpoint_index, index)
            case LogCut(group, _, index, term, stamp, configuration):
                _start_after(self.replicas[group], index, term, stamp, configuration)
            case SnapshotInstalled(group, _, space, meta):
                state = self.replicas[group]
                _start_after(state, meta.index, meta.term, meta.stamp, meta.configuration)
                state.space = space
                state.checkpoint_index = state.last_index = meta.index
                state.state_lost = False
                hard = state.hard_state
                state.hard_state = HardState(hard.term, hard.vote, max(hard.commit, meta.index))
            case ReplicaCreated(group, replica, space, configuration):
                empty = HardState()
                fresh = ReplicaState(replica, space, empty, 0, 0, 0, configuration, 0, 0)
                self.replicas[group] = fresh
            case ReplicaRetired(group, replica):
                self.retired[group] = max(replica, self.retired.get(group, 0))
                if group in self.replicas and self.replicas[group].replica <= replica:
                    del self.replicas[group]
            case NodeIdentity(identity, boot):
                self.identity = identity
                self.boot = boot
            case BootstrapRecord(bootstrap) | ClusterRecovered(bootstrap):
                self.bootstrap = bootstrap
            case EntrySkipped(group, _, index, checksum):
                self.replicas[group].skipped[index] = checksum
            case StateLost(group):
                self.replicas[group].state_lost = True
            case StateRebuilt(group, _, space, index):
                state = self.replicas[group]
                state.space = space
                state.checkpoint_index = index
                state.state_lost = False
            case _:
                assert_never(record)

    def rewrite_records(self, group: GroupId, entries: tuple[Entry, ...]) -> list[Record]:
        """Return the records that append `entries` again, so that their old segments can be
        deleted. The caller must append the records in one write, because a crash between them could
        leave an intact state marked as lost.
        """
        state = self.replicas[group]
        place = group, state.replica
        appended = EntriesAppended(*place, entries)
        if state.start_index == state.checkpoint_index:
            return [appended]
        # Entries up to checkpoint_index are already flushed to RocksDB, and contradiction() rejects
        # appending them again. Only StateRebuilt can lower that index, and only after
        # StateLost. The two records are used just for that purpose; no data is lost.
        # CheckpointTaken then restores the index. StateRebuilt also clears `state_lost`, so a state
        # that is really lost must be marked again.
        records: list[Record] = [
            StateLost(*place),
            StateRebuilt(*place, state.space, state.start_index),
            appended,
            CheckpointTaken(((group, state.checkpoint_index),)),
        ]
        return [*records, StateLost(*place)] if state.state_lost else records

    def frames(self) -> list[Frame]:
        """Return this state as the frames (``record.py``) with which a segment starts."""
        node: list[Record] = [NodeIdentity(self.identity, self.boot)]
        if self.bootstrap is not None:
            node.append(BootstrapRecord(self.bootstrap))
        node += [ReplicaRetired(group, replica) for group, replica in sorted(self.retired.items())]
        frames: list[Frame] = [frame_of(record) for record in node]
        for group, state in sorted(self.replicas.items()):
            frames.append((RecordKind.REPLICA_STATE, group, state.replica, state.encode()))
            for index, checksum in sorted(state.skipped.items()):
                frames.append(frame_of(EntrySkipped(group, state.replica, index, checksum)))
            if state.state_lost:
                frames.append(frame_of(StateLost(group, state.replica)))
        return frames

    @classmethod
    def from_frames(cls, frames: Sequence[Frame]) -> LogState:
        """Decode the result of :meth:`frames`. Raise CorruptRecord if it is invalid."""
        result = cls(identity=0, boot=0)
        for kind, group, replica, body in frames:
            if kind == RecordKind.REPLICA_STATE:
                result.replicas[group] = ReplicaState.decode(replica, body)
                continue
            record = decode(kind, group, replica, body)
            allowed = (NodeIdentity, BootstrapRecord, ReplicaRetired, EntrySkipped, StateLost)
            orphan = isinstance(record, EntrySkipped | StateLost) and group not in result.replicas
            if not isinstance(record, allowed) or orphan:
                raise CorruptRecord(
                    "the header of a write-ahead log segment contains an unexpected "
                    f"{type(record).__name__} record"
                )
            result.apply(record)
        if not result.identity:
            raise CorruptRecord(
                "the header of a write-ahead log segment lacks the id of the node that wrote it"
            )
        return result

    def check_invariants(self) -> None:
        assert self.identity, "no identity"
        assert self.boot >= 1, "the boot count must be at least 1"
        spaces = [state.space for state in self.replicas.values()]
        assert len(set(spaces)) == len(spaces), f"two replicas in one space: {spaces}"
        for group, state in self.replicas.items():
            assert state.replica > self.retired.get(group, 0), f"group {group} is removed"
            assert state.start_index <= state.checkpoint_index, f"group {group} cut too far"
            assert state.checkpoint_index <= state.last_index, f"group {group}: state without log"


def _replica_contradiction(
    state: ReplicaState,
    record: EntriesAppended
    | HardStateChanged
    | SnapshotInstalled
    | LogCut
    | EntrySkipped
    | StateLost
    | StateRebuilt,
) -> str | None:
    match record:
        case EntriesAppended(entries=entries):
            first = entries[0].index
            if first > state.last_index + 1:
                return f"the log has a gap: entry {first} follows entry {state.last_index}"
            if first <= state.checkpoint_index:
                return (
                    f"entry {first} would overwrite an entry covered by the checkpoint at entry "
                    f"{state.checkpoint_index}"
                )
        case HardStateChanged(hard_state=new):
            old = state.hard_state
            if new.term < old.term or new.commit < old.commit:
                return f"the term or commit index decreases from {old} to {new}"
            if new.term == old.term and old.vote not in (0, new.vote):
                return f"the vote in term {old.term} changes from replica {old.vote} to {new.vote}"
        case SnapshotInstalled(meta=meta):
            if meta.index <= state.checkpoint_index:
                return (
                    f"the snapshot at entry {meta.index} is not newer than the checkpoint at "
                    f"entry {state.checkpoint_index}"
                )
        case LogCut(index=index):
            if not state.start_index <= index <= state.checkpoint_index:
                return (
                    f"the log is truncated up to entry {index}, which is not between its start "
                    f"{state.start_index} and the checkpoint {state.checkpoint_index}"
                )
        case StateRebuilt(index=index):
            if not state.state_lost:
                return "the state is recorded as rebuilt, but was never recorded as lost"
            if not state.start_index <= index <= state.last_index:
                return (
                    f"the rebuilt state ends at entry {index}, outside the log's range "
                    f"{state.start_index} to {state.last_index}"
                )
        case StateLost():
            return None
        case EntrySkipped(index=index):
            if index <= state.checkpoint_index:
                return (
                    f"entry {index} cannot be skipped: it was applied before the checkpoint at "
                    f"entry {state.checkpoint_index}"
                )
        case _:
            assert_never(record)
    return None


def _start_after(
    state: ReplicaState, index: int, term: int, stamp: int, configuration: Configuration
) -> None:
    state.start_index = index
    state.start_term = term
    state.start_stamp = stamp
    state.configuration = configuration
    for skipped in [skipped for skipped in state.skipped if skipped <= index]:
        del state.skipped[skipped]


class LiveEntries:
    """Tracks which range of each group's entries is in each segment. If an index was written
    several times, only the newest copy counts. A segment is needed until all of its entries are
    compacted or replaced.

    >>> live = LiveEntries()
    >>> live.begin(1)
    >>> live.extend(group=5, first=1, last=9)
    >>> live.begin(2)
    >>> live.supersede(group=5, first=4)
    >>> live.extend(group=5, first=4, last=6)
    >>> live.ranges(1), live.ranges(2)
    ({5: (1, 3)}, {5: (4, 6)})
    """

    __slots__ = ("_appends", "_newest", "_segments", "ends")

    def __init__(self) -> None:
        self._segments: dict[int, dict[GroupId, tuple[int, int]]] = {}
        self._appends: dict[int, dict[tuple[GroupId, ReplicaId], int]] = {}
        self._newest = 0
        self.ends: dict[int, int] = {}
        """The offset at which each segment's writes end. Outdated for the newest segment."""

    def begin(self, segment: int) -> None:
        """Record later entries as stored in `segment`."""
        assert segment not in self._segments, f"segment {segment} has begun before"
        self._segments[segment] = {}
        self._appends[segment] = {}
        self._newest = segment

    def forget(self, segment: int) -> None:
        del self._segments[segment]
        del self._appends[segment]
        self.ends.pop(segment, None)

    def track(self, record: Record, state: LogState) -> None:
        """Account for an appended or replayed `record`, before it is applied to `state`."""
        match record:
            case HardStateChanged():
                pass  # frequent, and the patterns below are slow when compiled
            case EntriesAppended():
                group, replica, entries = record.group, record.replica, record.entries
                appends = self._appends[self._newest]
                appends[group, replica] = appends.get((group, replica), 0) + 1
                first = entries[0].index
                if first <= state.replicas[group].last_index:
                    self.supersede(group, first)
                self.extend(group, first, entries[-1].index)
            case SnapshotInstalled(group):
                self.supersede(group, 0)
            case ReplicaRetired(group, replica):
                current = state.replicas.get(group)
                if current is not None and current.replica <= replica:
                    self.supersede(group, 0)

    def extend(self, group: GroupId, first: int, last: int) -> None:
        """Record that the entries `first` to `last` of `group` are in the newest segment."""
        newest = self._segments[self._newest]
        lowest, highest = newest.get(group, (first, first - 1))
        assert first == highest + 1, f"entry {first} of group {group} follows {highest}"
        newest[group] = (lowest, last)

    def supersede(self, group: GroupId, first: int) -> None:
        """Mark the entries of `group` from `first` on as obsolete, so that they no longer pin their
        segments.
        """
        for ranges in self._segments.values():
            lowest, highest = ranges.get(group, (0, 0))
            if lowest >= first:
                ranges.pop(group, None)
            elif highest >= first:
                ranges[group] = (lowest, first - 1)

    def segments(self) -> list[int]:
        """Return the numbers of the tracked segments, oldest first."""
        return list(self._segments)

    def ranges(self, segment: int) -> dict[GroupId, tuple[int, int]]:
        """Return each group's first and last index in `segment`, without obsolete entries."""
        return dict(self._segments[segment])

    def range_of(self, segment: int, group: GroupId) -> tuple[int, int]:
        """Return the first and last index of `group` in `segment`, or (0, 0)."""
        return self._segments[segment].get(group, (0, 0))

    def append_count(self, segment: int, group: GroupId, replica: ReplicaId) -> int:
        """Return the number of the replica's ``EntriesAppended`` records in `segment`."""
        return self._appends[segment].get((group, replica), 0)

    def segment_of(self, group: GroupId, index: int) -> int:
        """Return the number of the segment that holds the entry `index` of `group`, or 0."""
        for segment in self._segments:
            lowest, highest = self.range_of(segment, group)
            if lowest <= index <= highest:
                return segment
        return 0

    def needed_by(self, segment: int, state: LogState) -> frozenset[GroupId]:
        return frozenset(
            group
            for group, (_, highest) in self._segments[segment].items()
            if highest > state.replicas[group].start_index
        )
