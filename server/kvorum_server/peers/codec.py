"""Encodes and decodes the messages between replicas.

Except for heartbeats, every message dataclass in ``types`` has one oneof field (its *arm*) in
``peer.proto``. ``_CODECS`` pairs the dataclass with an encoder and a decoder, and a contract test
checks that none is missing. Input is untrusted: decoding any bytes returns a value or raises
:class:`MalformedFrame`.

Heartbeats are very frequent, so all heartbeats of a frame are encoded together, ahead of the other
messages. They are stored as one list per field: a list of all terms, a list of all commit indexes,
and so on. A frame with a single frequent message has a fixed layout instead (see ``layouts``).

Two techniques are used only for speed. Encoders fill in nested messages in place, because
protobuf copies a message by encoding and decoding it. Decoders copy a repeated field with ``[:]``,
because that is faster than iterating over the field.
"""

import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum_proto import peer_pb2
from kvorum_server.peers.layouts import has_layout, unpack
from kvorum_server.types import (
    AppendRequest,
    AppendResponse,
    Committed,
    Configuration,
    Entry,
    EntryKind,
    Envelope,
    FitnessReport,
    GroupAnswer,
    GroupCall,
    HeartbeatRequest,
    HeartbeatResponse,
    LeaderStepDown,
    LogRequest,
    LogResponse,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    ReadRound,
    ReplicaRemoved,
    SnapshotChunk,
    SnapshotMeta,
    SnapshotResponse,
    SnapshotWanted,
    StateDamage,
    StateHash,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)

SNAPSHOT_FORMAT: Final = 1

_ENTRY_KINDS = {kind.value: kind for kind in EntryKind}


class MalformedFrame(ValueError):
    """A peer sent a frame that cannot be decoded or is invalid. Its stream is then closed."""


def encode_frame(envelopes: Iterable[Envelope]) -> bytes:
    """Return the messages for one peer as an encoded PeerFrame.

    >>> frame = encode_frame([Envelope(1, 1, 2, TimeoutNow(term=3))])
    >>> decode_frame(frame)
    (Envelope(group=1, source_replica=1, target_replica=2, message=TimeoutNow(term=3)),)
    """
    requests: list[tuple[Envelope, HeartbeatRequest]] = []
    responses: list[tuple[Envelope, HeartbeatResponse]] = []
    frame = peer_pb2.PeerFrame()
    for envelope in envelopes:
        message = envelope.message
        if isinstance(message, HeartbeatRequest):
            requests.append((envelope, message))
        elif isinstance(message, HeartbeatResponse):
            responses.append((envelope, message))
        else:
            _encode_envelope(envelope, frame.envelopes.add())
    if requests:
        _encode_requests(requests, frame.heartbeat_requests)
    if responses:
        _encode_responses(responses, frame.heartbeat_responses)
    return frame.SerializeToString()


def parse_frame(data: bytes) -> peer_pb2.PeerFrame:
    try:
        return peer_pb2.PeerFrame.FromString(data)
    except DecodeError as error:
        raise _unparsable(error) from None


def decode_frame(data: bytes) -> tuple[Envelope, ...]:
    """Return the messages of a PeerFrame, or of a frame with a fixed layout."""
    if not has_layout(data):
        return envelopes_of(parse_frame(data))
    try:
        return (unpack(data),)
    except struct.error as error:
        raise _unparsable(error) from None


def _unparsable(error: Exception) -> MalformedFrame:
    return MalformedFrame(f"the peer sent a frame that cannot be parsed: {error}")


def envelopes_of(frame: peer_pb2.PeerFrame) -> tuple[Envelope, ...]:
    envelopes: list[Envelope] = []
    if frame.HasField("heartbeat_requests"):
        envelopes += _decode_requests(frame.heartbeat_requests)
    if frame.HasField("heartbeat_responses"):
        envelopes += _decode_responses(frame.heartbeat_responses)
    envelopes += [envelope_from_proto(proto) for proto in frame.envelopes[:]]
    return tuple(envelopes)


def _encode_envelope(envelope: Envelope, proto: peer_pb2.Envelope) -> None:
    proto.group = envelope.group
    proto.source_replica = envelope.source_replica
    proto.target_replica = envelope.target_replica
    arm, encode = _ENCODERS[type(envelope.message)]
    encode(envelope.message, getattr(proto, arm))


def envelope_from_proto(proto: peer_pb2.Envelope) -> Envelope:
    arm = proto.WhichOneof("message")
    if arm is None:
        raise MalformedFrame(
            "the peer sent a consensus message that is empty or has a type that this release does "
            "not support"
        )
    return Envelope(
        proto.group, proto.source_replica, proto.target_replica, _DECODERS[arm](getattr(proto, arm))
    )


def _with_entries(value_type: type[Any]) -> tuple[Any, Any]:
    """Return the encoder and the decoder of AppendRequest or LogResponse."""

    def encode(message: AppendRequest | LogResponse, proto: Any) -> None:
        proto.term = message.term
        proto.previous_index = message.previous_index
        proto.previous_term = message.previous_term
        proto.commit = message.commit
        for entry in message.entries:
            _encode_entry(entry, proto.entries.add())

    def decode(proto: Any) -> Any:
        previous: int = proto.previous_index
        entries = [_decode_entry(entry) for entry in proto.entries[:]]
        for offset, entry in enumerate(entries):
            index = previous + 1 + offset
            if entry.index != index:
                raise MalformedFrame(
                    f"the peer sent log entries out of order: expected entry {index}, got "
                    f"{entry.index}"
                )
        return value_type(proto.term, previous, proto.previous_term, tuple(entries), proto.commit)

    return encode, decode


def _encode_entry(entry: Entry, proto: Any) -> None:
    proto.index = entry.index
    proto.term = entry.term
    proto.kind = entry.kind
    proto.stamp = entry.stamp
    proto.level = entry.level
    proto.payload = entry.payload


def _decode_entry(proto: peer_pb2.Entry) -> Entry:
    kind = _ENTRY_KINDS.get(proto.kind)
    if kind is None:
        raise MalformedFrame(
            f"the peer sent log entry {proto.index}, which is of unknown kind {proto.kind}"
        )
    if kind is EntryKind.CONFIGURATION:
        try:
            Configuration.decode(proto.payload)  # only to validate it
        except DecodeError as error:
            raise MalformedFrame(
                f"the peer sent log entry {proto.index}, which is not a valid configuration of a "
                f"group: {error}"
            ) from None
    return Entry(proto.index, proto.term, kind, proto.stamp, proto.level, proto.payload)


def _rows(fields: list[Any], optional: list[Any]) -> Iterator[Any]:
    """Yield one tuple per heartbeat from the lists in `fields` and `optional`; raise MalformedFrame
    if their lengths differ. An optional list that the sender has omitted yields 0.
    """
    columns: list[list[int]] = [field[:] for field in fields]
    count = len(columns[0])
    columns += [field[:] or [0] * count for field in optional]
    if any(len(column) != count for column in columns):
        raise MalformedFrame(
            "the peer sent a malformed heartbeat batch: its lists must have one item for each "
            "heartbeat, but differ in length"
        )
    return zip(*columns, strict=True)


def _encode_requests(
    sent: list[tuple[Envelope, HeartbeatRequest]], proto: peer_pb2.HeartbeatRequests
) -> None:
    proto.group.extend([envelope.group for envelope, _ in sent])
    proto.source_replica.extend([envelope.source_replica for envelope, _ in sent])
    proto.target_replica.extend([envelope.target_replica for envelope, _ in sent])
    proto.term.extend([message.term for _, message in sent])
    proto.commit.extend([message.commit for _, message in sent])
    proto.round_boot.extend([message.round.boot for _, message in sent])
    proto.round_counter.extend([message.round.counter for _, message in sent])
    proto.echo.extend([message.echo for _, message in sent])
    proto.disk_full.extend([message.disk_full for _, message in sent])
    proto.log_time.extend([message.log_time for _, message in sent])


def _decode_requests(proto: peer_pb2.HeartbeatRequests) -> list[Envelope]:
    columns: list[Any] = [proto.group, proto.source_replica, proto.target_replica, proto.term]
    columns += [proto.commit, proto.round_boot, proto.round_counter, proto.echo, proto.disk_full]
    rows = _rows([*columns, proto.log_time], [])
    envelopes = []
    for group, source, target, term, commit, boot, counter, echo, full, log_time in rows:
        message = HeartbeatRequest(term, commit, ReadRound(boot, counter), echo, full, log_time)
        envelopes.append(Envelope(group, source, target, message))
    return envelopes


def _encode_responses(
    sent: list[tuple[Envelope, HeartbeatResponse]], proto: peer_pb2.HeartbeatResponses
) -> None:
    proto.group.extend([envelope.group for envelope, _ in sent])
    proto.source_replica.extend([envelope.source_replica for envelope, _ in sent])
    proto.target_replica.extend([envelope.target_replica for envelope, _ in sent])
    proto.term.extend([message.term for _, message in sent])
    proto.round_boot.extend([message.round.boot for _, message in sent])
    proto.round_counter.extend([message.round.counter for _, message in sent])
    proto.sent_at.extend([message.sent_at for _, message in sent])
    proto.disk_full.extend([message.disk_full for _, message in sent])
    proto.watched.extend([message.watched for _, message in sent])
    # These lists are optional: `_rows` reads a missing list as all false.
    if any(message.rebuilding for _, message in sent):
        proto.rebuilding.extend([message.rebuilding for _, message in sent])
    if any(message.is_behind for _, message in sent):
        proto.is_behind.extend([message.is_behind for _, message in sent])


def _decode_responses(proto: peer_pb2.HeartbeatResponses) -> list[Envelope]:
    columns: list[Any] = [proto.group, proto.source_replica, proto.target_replica, proto.term]
    columns += [proto.round_boot, proto.round_counter, proto.sent_at, proto.disk_full]
    rows = _rows([*columns, proto.watched], [proto.rebuilding, proto.is_behind])
    envelopes = []
    for group, source, target, term, boot, counter, at, full, watched, rebuilding, behind in rows:
        message = HeartbeatResponse(
            term, ReadRound(boot, counter), at, full, bool(watched), bool(rebuilding), bool(behind)
        )
        envelopes.append(Envelope(group, source, target, message))
    return envelopes


def _encode_snapshot_chunk(message: SnapshotChunk, proto: peer_pb2.SnapshotChunk) -> None:
    proto.term = message.term
    proto.transfer = message.transfer
    proto.number = message.number
    proto.meta.index = message.meta.index
    proto.meta.term = message.meta.term
    proto.meta.stamp = message.meta.stamp
    proto.meta.configuration.CopyFrom(message.meta.configuration.to_proto())
    proto.meta.format = SNAPSHOT_FORMAT
    rows = proto.rows
    for key, value in message.rows:
        rows.add(key=key, value=value)
    proto.checksum = message.checksum
    proto.last = message.last


def _decode_snapshot_chunk(proto: peer_pb2.SnapshotChunk) -> SnapshotChunk:
    if proto.meta.format != SNAPSHOT_FORMAT:
        raise MalformedFrame(
            f"the peer sent a snapshot in format {proto.meta.format}, but this release supports "
            f"only format {SNAPSHOT_FORMAT}; upgrade this node"
        )
    configuration = Configuration.from_proto(proto.meta.configuration)
    return SnapshotChunk(
        proto.term,
        proto.transfer,
        proto.number,
        SnapshotMeta(proto.meta.index, proto.meta.term, proto.meta.stamp, configuration),
        tuple((row.key, row.value) for row in proto.rows),
        proto.checksum,
        proto.last,
    )


def _encode_fitness(message: FitnessReport, proto: peer_pb2.FitnessReport) -> None:
    proto.sync_ms = message.sync_ms
    proto.is_slow = message.is_slow
    proto.lacks_accounts = message.lacks_accounts
    proto.links.extend(message.links)
    proto.valid_ms = message.valid_ms


def _decode_fitness(proto: peer_pb2.FitnessReport) -> FitnessReport:
    links = tuple(proto.links)
    return FitnessReport(proto.sync_ms, proto.is_slow, proto.lacks_accounts, links, proto.valid_ms)


def _plain(value_type: type[Any]) -> tuple[Any, Any]:
    """Return the encoder and the decoder of a class that has the same fields as its protobuf
    message, all of them scalars.
    """
    names: tuple[str, ...] = value_type.__match_args__

    def encode(message: Any, proto: Any) -> None:
        for name in names:
            setattr(proto, name, getattr(message, name))

    def decode(proto: Any) -> Any:
        return value_type(*[getattr(proto, name) for name in names])

    return encode, decode


_CODECS: dict[type[Any], tuple[str, Callable[[Any, Any], None], Callable[[Any], Any]]] = {
    PreVoteRequest: ("pre_vote_request", *_plain(PreVoteRequest)),
    PreVoteResponse: ("pre_vote_response", *_plain(PreVoteResponse)),
    VoteRequest: ("vote_request", *_plain(VoteRequest)),
    VoteResponse: ("vote_response", *_plain(VoteResponse)),
    LogRequest: ("log_request", *_plain(LogRequest)),
    LogResponse: ("log_response", *_with_entries(LogResponse)),
    AppendRequest: ("append_request", *_with_entries(AppendRequest)),
    AppendResponse: ("append_response", *_plain(AppendResponse)),
    Committed: ("committed", *_plain(Committed)),
    ReadIndexRequest: ("read_index_request", *_plain(ReadIndexRequest)),
    ReadIndexResponse: ("read_index_response", *_plain(ReadIndexResponse)),
    FitnessReport: ("fitness_report", _encode_fitness, _decode_fitness),
    TimeoutNow: ("timeout_now", *_plain(TimeoutNow)),
    LeaderStepDown: ("farewell", *_plain(LeaderStepDown)),
    SnapshotChunk: ("snapshot_chunk", _encode_snapshot_chunk, _decode_snapshot_chunk),
    SnapshotResponse: ("snapshot_response", *_plain(SnapshotResponse)),
    ReplicaRemoved: ("replica_removed", *_plain(ReplicaRemoved)),
    GroupCall: ("group_call", *_plain(GroupCall)),
    GroupAnswer: ("group_answer", *_plain(GroupAnswer)),
    StateHash: ("state_hash", *_plain(StateHash)),
    StateDamage: ("state_damage", *_plain(StateDamage)),
    SnapshotWanted: ("snapshot_wanted", *_plain(SnapshotWanted)),
}

_ENCODERS: dict[type[Any], tuple[str, Callable[[Any, Any], None]]] = {
    value_type: (arm, encode) for value_type, (arm, encode, _) in _CODECS.items()
}
_DECODERS: dict[str, Callable[[Any], Message]] = {
    arm: decode for arm, _, decode in _CODECS.values()
}
