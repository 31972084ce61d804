"""The record types of the write-ahead log and their binary encoding.

A *record* is one durable fact about a replica or the node. The log stores records in order, and
recovery applies them in that order (``log_state.py``). This module defines only the record bodies;
``segment.py`` defines the files.

A record is stored as *kind*, *group*, *replica* and *body*. Group and replica are 0 in records
about the node. Integers are little-endian and have 8 bytes unless noted. Configurations and the
bootstrap record are deterministically serialized protobuf messages::

    kind  record              body
    1     NodeIdentity        identity, boot
    2     BootstrapRecord     serialised peer_pb2.Bootstrap
    3     ReplicaCreated      space (4), configuration
    4     EntriesAppended     first index, count (4), then for each entry:
                              term, stamp, level (4), kind (1), payload length (4), payload
    5     HardStateChanged    term, vote, commit
    6     SnapshotInstalled   space (4), index, term, stamp, configuration
    7     CheckpointTaken     count (4), then for each: group (4), index
    8     LogCut              index, term, stamp, configuration
    9     ReplicaRetired      empty
    13    EntrySkipped        index, checksum (4)
    14    ClusterRecovered    serialised peer_pb2.Bootstrap
    15    StateLost           empty
    16    StateRebuilt        space (4), index

*level* is the feature level with which the entry must be applied.

Kinds 10 to 12 are the claims and segment headers that ``segment.py`` writes. Existing kinds and
layouts never change, which a golden test checks. A new kind or layout requires a new segment format
number. Format 2 added kinds 13 to 16; only ``kvorum-server recover`` writes 13 and 14.

Decoding treats its input as untrusted: it returns a record or raises :class:`CorruptRecord`.
"""

import enum
import struct
from dataclasses import dataclass
from typing import Final, assert_never

from google.protobuf.message import DecodeError
from google_crc32c import extend, implementation

from kvorum_server.storage.errors import CorruptRecord
from kvorum_server.types import (
    Configuration,
    Entry,
    EntryKind,
    GroupId,
    HardState,
    NodeId,
    ReplicaId,
    SnapshotMeta,
)


def checksum_warning(implementation: str = implementation) -> str | None:
    """Return a warning if google-crc32c lacks its C extension, or None.

    >>> checksum_warning("c") is None
    True
    """
    if implementation != "python":
        return None
    return (
        "google-crc32c is installed without its C extension, so checksums limit the node to 2 "
        "MB/s; install libcrc32c with its headers, then run: pip install --no-binary "
        "google-crc32c --force-reinstall google-crc32c"
    )


class RecordKind(enum.IntEnum):
    """The type of a record. The values are stored, so never renumber them. 0 is not used."""

    NODE_IDENTITY = 1
    BOOTSTRAP = 2
    REPLICA_CREATED = 3
    ENTRIES_APPENDED = 4
    HARD_STATE_CHANGED = 5
    SNAPSHOT_INSTALLED = 6
    CHECKPOINT_TAKEN = 7
    LOG_CUT = 8
    REPLICA_RETIRED = 9
    CLAIM = 10
    SEGMENT_START = 11
    REPLICA_STATE = 12
    ENTRY_SKIPPED = 13
    CLUSTER_RECOVERED = 14
    STATE_LOST = 15
    STATE_REBUILT = 16


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """Records a start of the node. ``boot`` counts the starts, from 1."""

    identity: NodeId
    boot: int


@dataclass(frozen=True, slots=True)
class BootstrapRecord:
    """The serialized ``peer_pb2.Bootstrap``. Only :class:`ClusterRecovered` replaces it."""

    bootstrap: bytes


@dataclass(frozen=True, slots=True)
class ReplicaCreated:
    """Records that an empty replica was created on this node. ``configuration`` is the group's
    membership until a log entry changes it.
    """

    group: GroupId
    replica: ReplicaId
    space: int
    configuration: Configuration


@dataclass(slots=True)  # not frozen, because every write creates one
class EntriesAppended:
    """Consecutive entries, which replace all entries of the replica from their first index on."""

    group: GroupId
    replica: ReplicaId
    entries: tuple[Entry, ...]

    def __init__(self, group: GroupId, replica: ReplicaId, entries: tuple[Entry, ...]) -> None:
        # Hand-written for speed: mypyc does not compile generated constructors.
        self.group = group
        self.replica = replica
        self.entries = entries


@dataclass(slots=True)  # not frozen, because every write creates one
class HardStateChanged:
    group: GroupId
    replica: ReplicaId
    hard_state: HardState

    def __init__(self, group: GroupId, replica: ReplicaId, hard_state: HardState) -> None:
        # Hand-written for speed: mypyc does not compile generated constructors.
        self.group = group
        self.replica = replica
        self.hard_state = hard_state


@dataclass(frozen=True, slots=True)
class SnapshotInstalled:
    """Replaces a replica's state with a snapshot. Its log restarts after the snapshot's index.

    The snapshot's rows in ``space`` must be durable before this record is written. The old rows may
    be deleted only after this record is durable.
    """

    group: GroupId
    replica: ReplicaId
    space: int
    meta: SnapshotMeta


@dataclass(frozen=True, slots=True)
class CheckpointTaken:
    """Records a flush of the storage engine. ``applied`` holds (group, log index) pairs. Each
    group's data on disk includes at least the log entries up to that index. A group without a
    replica on this node is ignored.
    """

    applied: tuple[tuple[GroupId, int], ...]


@dataclass(frozen=True, slots=True)
class LogCut:
    """Records that a replica has discarded its log entries up to ``index`` (log compaction). The
    state that results from those entries is already on disk.

    ``term``, ``stamp`` and ``configuration`` are the term, log time and membership at ``index``.
    """

    group: GroupId
    replica: ReplicaId
    index: int
    term: int
    stamp: int
    configuration: Configuration


@dataclass(frozen=True, slots=True)
class ReplicaRetired:
    """Records that this node has permanently removed its replicas of ``group`` with ids up to and
    including ``replica``.
    """

    group: GroupId
    replica: ReplicaId


@dataclass(frozen=True, slots=True)
class EntrySkipped:
    """Records that a replica must treat its log entry at ``index`` as a no-op. This applies only if
    the entry's :func:`entry_checksum` equals ``checksum``.

    An operator writes the same record on every node that holds the group, because the replicas
    would otherwise diverge.
    """

    group: GroupId
    replica: ReplicaId
    index: int
    checksum: int


@dataclass(frozen=True, slots=True)
class ClusterRecovered:
    """Records a disaster recovery. This node's cluster lost its majority, and the node became the
    first member of a new cluster.

    ``bootstrap`` is the new cluster's serialized bootstrap record. It has a new cluster id, so that
    remaining nodes of the old cluster are never mistaken for members.
    """

    bootstrap: bytes


@dataclass(frozen=True, slots=True)
class StateLost:
    """Records that a replica's state is missing or corrupt. Its log and vote are intact.

    The replica must rebuild its state, and serves no requests until a :class:`StateRebuilt` or
    :class:`SnapshotInstalled` record follows.
    """

    group: GroupId
    replica: ReplicaId


@dataclass(frozen=True, slots=True)
class StateRebuilt:
    """Records that a replica has replaced its lost state with the rows in ``space``.

    They include the entries up to ``index``, which is 0 if the whole log can be replayed. The
    replica keeps its log and applies the later entries again.
    """

    group: GroupId
    replica: ReplicaId
    space: int
    index: int


Record = (
    NodeIdentity
    | BootstrapRecord
    | ReplicaCreated
    | EntriesAppended
    | HardStateChanged
    | SnapshotInstalled
    | CheckpointTaken
    | LogCut
    | ReplicaRetired
    | EntrySkipped
    | ClusterRecovered
    | StateLost
    | StateRebuilt
)

Frame = tuple[int, GroupId, ReplicaId, bytes]
"""A record in stored form: kind, group, replica, body."""

_IDENTITY: Final = struct.Struct("<QQ")
_SPACE: Final = struct.Struct("<I")
_ENTRIES: Final = struct.Struct("<QI")
_ENTRY: Final = struct.Struct("<QQIBI")
_HARD_STATE: Final = struct.Struct("<QQQ")
_INSTALLED: Final = struct.Struct("<IQQQ")
_COUNT: Final = struct.Struct("<I")
_APPLIED: Final = struct.Struct("<IQ")
_CUT: Final = struct.Struct("<QQQ")
_REBUILT: Final = struct.Struct("<IQ")
_SKIPPED: Final = struct.Struct("<QI")
_INDEX: Final = struct.Struct("<Q")
_ENTRY_KINDS: Final = {kind.value: kind for kind in EntryKind}


def address(record: Record) -> tuple[RecordKind, GroupId, ReplicaId]:
    """Return the kind, group and replica that the header of `record` stores.

    >>> address(ReplicaRetired(group=7, replica=3))
    (<RecordKind.REPLICA_RETIRED: 9>, 7, 3)
    """
    match record:
        case EntriesAppended():
            return RecordKind.ENTRIES_APPENDED, record.group, record.replica
        case HardStateChanged():
            return RecordKind.HARD_STATE_CHANGED, record.group, record.replica
        case CheckpointTaken():
            return RecordKind.CHECKPOINT_TAKEN, 0, 0
        case LogCut(group, replica):
            return RecordKind.LOG_CUT, group, replica
        case SnapshotInstalled(group, replica):
            return RecordKind.SNAPSHOT_INSTALLED, group, replica
        case ReplicaCreated(group, replica):
            return RecordKind.REPLICA_CREATED, group, replica
        case ReplicaRetired(group, replica):
            return RecordKind.REPLICA_RETIRED, group, replica
        case NodeIdentity():
            return RecordKind.NODE_IDENTITY, 0, 0
        case BootstrapRecord():
            return RecordKind.BOOTSTRAP, 0, 0
        case EntrySkipped(group, replica):
            return RecordKind.ENTRY_SKIPPED, group, replica
        case StateLost(group, replica):
            return RecordKind.STATE_LOST, group, replica
        case StateRebuilt(group, replica):
            return RecordKind.STATE_REBUILT, group, replica
        case ClusterRecovered():
            return RecordKind.CLUSTER_RECOVERED, 0, 0
        case _:
            assert_never(record)


def frame_of(record: Record) -> Frame:
    kind, group, replica = address(record)
    return kind, group, replica, encode(record)


def encode(record: Record) -> bytes:
    """Return the body of `record`.

    >>> encode(HardStateChanged(1, 1, HardState(term=2, vote=1, commit=0))).hex(" ", 8)
    '0200000000000000 0100000000000000 0000000000000000'
    """
    match record:
        case EntriesAppended(entries=entries):
            return encode_entries(entries)
        case HardStateChanged(hard_state=state):
            return _HARD_STATE.pack(state.term, state.vote, state.commit)
        case CheckpointTaken(applied):
            pairs = b"".join(_APPLIED.pack(group, index) for group, index in applied)
            return _COUNT.pack(len(applied)) + pairs
        case LogCut(index=index, term=term, stamp=stamp, configuration=configuration):
            return _CUT.pack(index, term, stamp) + configuration.encode()
        case SnapshotInstalled(space=space, meta=meta):
            head = _INSTALLED.pack(space, meta.index, meta.term, meta.stamp)
            return head + meta.configuration.encode()
        case ReplicaCreated(space=space, configuration=configuration):
            return _SPACE.pack(space) + configuration.encode()
        case ReplicaRetired() | StateLost():
            return b""
        case StateRebuilt(space=space, index=index):
            return _REBUILT.pack(space, index)
        case NodeIdentity(identity, boot):
            return _IDENTITY.pack(identity, boot)
        case EntrySkipped(index=index, checksum=checksum):
            return _SKIPPED.pack(index, checksum)
        case BootstrapRecord(bootstrap) | ClusterRecovered(bootstrap):
            return bootstrap
        case _:
            assert_never(record)


def encode_entries(entries: tuple[Entry, ...]) -> bytes:
    """Return the body of an EntriesAppended record."""
    assert entries, "a record needs at least one entry"
    index = entries[0].index
    parts = [_ENTRIES.pack(index, len(entries))]
    for entry in entries:
        assert entry.index == index, f"entry {entry.index} follows {index - 1}"
        payload = entry.payload
        parts.append(_ENTRY.pack(entry.term, entry.stamp, entry.level, entry.kind, len(payload)))
        parts.append(payload)
        index += 1
    return b"".join(parts)


def entry_checksum(entry: Entry) -> int:
    """Return the CRC-32C of a whole log entry. The checksum distinguishes two different entries
    that have the same log index.

    ``kvorum-server verify --entry`` shows the checksum, and ``recover --skip-entry`` requires it.

    >>> f"{entry_checksum(Entry(7, 2, EntryKind.COMMANDS, 1000, 1, b'command')):08x}"
    'b8a17246'
    """
    head = _ENTRY.pack(entry.term, entry.stamp, entry.level, entry.kind, len(entry.payload))
    checksum: int = extend(0, _INDEX.pack(entry.index) + head + entry.payload)
    return checksum


def decode(kind: int, group: GroupId, replica: ReplicaId, body: bytes) -> Record:
    """Return the record that a frame stores. Raise CorruptRecord if the body is invalid."""
    try:
        return _decode(kind, group, replica, body)
    except struct.error as error:
        raise CorruptRecord(
            f"a write-ahead log record of kind {kind} is malformed and cannot be decoded: {error}"
        ) from error


def _decode(kind: int, group: GroupId, replica: ReplicaId, body: bytes) -> Record:
    match kind:
        case RecordKind.ENTRIES_APPENDED:
            return EntriesAppended(group, replica, decode_entries(body))
        case RecordKind.HARD_STATE_CHANGED:
            return HardStateChanged(group, replica, HardState(*_HARD_STATE.unpack(body)))
        case RecordKind.CHECKPOINT_TAKEN:
            return CheckpointTaken(_decode_applied(body))
        case RecordKind.LOG_CUT:
            index, term, stamp = _CUT.unpack_from(body)
            configuration = decode_configuration(body[_CUT.size :])
            return LogCut(group, replica, index, term, stamp, configuration)
        case RecordKind.SNAPSHOT_INSTALLED:
            space, index, term, stamp = _INSTALLED.unpack_from(body)
            configuration = decode_configuration(body[_INSTALLED.size :])
            meta = SnapshotMeta(index, term, stamp, configuration)
            return SnapshotInstalled(group, replica, space, meta)
        case RecordKind.REPLICA_CREATED:
            (space,) = _SPACE.unpack_from(body)
            return ReplicaCreated(group, replica, space, decode_configuration(body[_SPACE.size :]))
        case RecordKind.REPLICA_RETIRED if not body:
            return ReplicaRetired(group, replica)
        case RecordKind.STATE_LOST if not body:
            return StateLost(group, replica)
        case RecordKind.STATE_REBUILT:
            return StateRebuilt(group, replica, *_REBUILT.unpack(body))
        case RecordKind.NODE_IDENTITY:
            return NodeIdentity(*_IDENTITY.unpack(body))
        case RecordKind.BOOTSTRAP:
            return BootstrapRecord(body)
        case RecordKind.ENTRY_SKIPPED:
            return EntrySkipped(group, replica, *_SKIPPED.unpack(body))
        case RecordKind.CLUSTER_RECOVERED:
            return ClusterRecovered(body)
        case _:
            raise CorruptRecord(
                f"a write-ahead log record has the unknown record kind {kind}, or a body length "
                f"({len(body)} bytes) that is invalid for its kind"
            )


def decode_configuration(encoded: bytes) -> Configuration:
    try:
        return Configuration.decode(encoded)
    except DecodeError as error:
        raise CorruptRecord(
            "a write-ahead log record contains a malformed group configuration (the list of "
            f"voters and learners): {error}"
        ) from error


def _decode_applied(body: bytes) -> tuple[tuple[GroupId, int], ...]:
    (count,) = _COUNT.unpack_from(body)
    if len(body) != _COUNT.size + count * _APPLIED.size:
        raise CorruptRecord(
            f"a checkpoint record in the write-ahead log is corrupt: it lists {count} groups, "
            f"which requires {_COUNT.size + count * _APPLIED.size} bytes, but has {len(body)} bytes"
        )
    return tuple(_APPLIED.iter_unpack(body[_COUNT.size :]))


def decode_entries(body: bytes) -> tuple[Entry, ...]:
    """Decode the body of an EntriesAppended record.

    Raise struct.error if a header is truncated, or CorruptRecord if `body` is otherwise invalid.
    """
    index, count = _ENTRIES.unpack_from(body)
    offset = _ENTRIES.size
    entries = []
    # Each entry consumes bytes of the body, so a corrupt count fails quickly.
    for _ in range(count):
        term, stamp, level, number, size = _ENTRY.unpack_from(body, offset)
        offset += _ENTRY.size
        kind = _ENTRY_KINDS.get(number)
        if kind is None:
            raise CorruptRecord(
                f"log entry {index} has the unknown kind {number}, which is not a valid entry type"
            )
        payload = body[offset : offset + size]
        offset += size
        entries.append(Entry(index, term, kind, stamp, level, payload))
        index += 1
    if offset != len(body) or not entries:
        raise CorruptRecord(
            f"a write-ahead log record is empty or has the wrong length: its {count} entries need "
            f"{offset} bytes, but it has {len(body)}"
        )
    return tuple(entries)
