"""Every peer message round-trips, and malformed frames are rejected with a reason."""

import contextlib
import dataclasses
import runpy
import typing
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum_proto import peer_pb2
from kvorum_server.peers.codec import (
    MalformedFrame,
    decode_frame,
    encode_frame,
    parse_frame,
)
from kvorum_server.peers.layouts import has_layout, pack
from kvorum_server.peers.peer_streams import PeerStream
from kvorum_server.types import (
    AppendRequest,
    AppendResponse,
    Configuration,
    Entry,
    EntryKind,
    Envelope,
    HeartbeatRequest,
    HeartbeatResponse,
    LogResponse,
    Member,
    Message,
    ReadRound,
    SnapshotChunk,
    SnapshotMeta,
    TimeoutNow,
)

DECLARED = runpy.run_path(str(Path(__file__).parents[4] / "server/kvorum_server/types.py"))
"""The message classes loaded from source, because compiled classes have no annotations."""

U32 = st.integers(0, 2**32 - 1)
U64 = st.integers(0, 2**64 - 1)
PLAIN = {
    int: U64,
    bool: st.booleans(),
    bytes: st.binary(),
    tuple[int, ...]: st.lists(U64).map(tuple),
}

configurations = st.builds(
    Configuration,
    voters=st.lists(U64, max_size=5).map(tuple),
    outgoing=st.lists(U64, max_size=3).map(tuple),
    learners=st.lists(U64, max_size=3).map(tuple),
    members=st.lists(st.builds(Member, replica=U64, identity=U64), max_size=4).map(tuple),
    next_replica=U64,
    version=U64,
    write_quorum=U64,
)


@st.composite
def parts_of_logs(
    draw: st.DrawFn, kind: type[AppendRequest] | type[LogResponse]
) -> AppendRequest | LogResponse:
    """Generate contiguous entries; the decoder rejects gaps."""
    previous_index = draw(st.integers(0, 2**63))
    kinds = draw(st.lists(st.sampled_from(EntryKind), max_size=4))
    entries = [
        Entry(
            index,
            draw(U64),
            kind,
            draw(U64),
            draw(U32),
            draw(configurations).encode() if kind is EntryKind.CONFIGURATION else draw(st.binary()),
        )
        for index, kind in enumerate(kinds, previous_index + 1)
    ]
    return kind(draw(U64), previous_index, draw(U64), tuple(entries), draw(U64))


snapshot_chunks = st.builds(
    SnapshotChunk,
    term=U64,
    transfer=U64,
    number=U64,
    meta=st.builds(SnapshotMeta, index=U64, term=U64, stamp=U64, configuration=configurations),
    rows=st.lists(st.tuples(st.binary(), st.binary()), max_size=4).map(tuple),
    checksum=U32,
    last=st.booleans(),
)


def messages_of(kind: type[typing.Any]) -> st.SearchStrategy[typing.Any]:
    """Return a strategy for any value of the message class `kind`."""
    if kind in (AppendRequest, LogResponse):
        return parts_of_logs(kind)
    if kind is SnapshotChunk:
        return snapshot_chunks
    rounds = st.builds(ReadRound, boot=U64, counter=U64)
    types = typing.get_type_hints(DECLARED[kind.__name__].__init__)
    return st.builds(
        kind,
        **{f.name: PLAIN.get(types[f.name], rounds) for f in dataclasses.fields(kind)},
    )


KINDS = typing.get_args(Message)
HEARTBEATS = (HeartbeatRequest, HeartbeatResponse)
"""The heartbeat message types. The codec encodes these in batches, with one list per field, whereas
it encodes other messages one by one.
"""
envelopes = st.builds(
    Envelope,
    group=U32,
    source_replica=U64,
    target_replica=U64,
    message=st.one_of([messages_of(kind) for kind in KINDS]),
)


@pytest.mark.parametrize("kind", KINDS)
def test_every_message_round_trips(kind: type[typing.Any]) -> None:
    @given(messages_of(kind))
    def survives(message: Message) -> None:
        envelope = Envelope(1, 2, 3, message)
        assert decode_frame(encode_frame([envelope])) == (envelope,)

    survives()


def test_every_wire_message_has_a_class() -> None:
    arms = {field.name for field in peer_pb2.Envelope.DESCRIPTOR.oneofs[0].fields}
    assert len(arms) == len(KINDS) - len(HEARTBEATS)


@given(st.lists(envelopes, max_size=8))
def test_frame_keeps_envelope_order_with_heartbeats_first(sent: list[Envelope]) -> None:
    def sort_key(envelope: Envelope) -> int:
        kind = type(envelope.message)
        return HEARTBEATS.index(kind) if kind in HEARTBEATS else len(HEARTBEATS)

    assert decode_frame(encode_frame(sent)) == tuple(sorted(sent, key=sort_key))


@pytest.mark.parametrize("column", ["group", "term", "disk_full"])
def test_columns_of_different_lengths_are_malformed(column: str) -> None:
    frame = parse_frame(encode_frame([Envelope(1, 2, 3, HeartbeatRequest(4, 5))]))
    getattr(frame.heartbeat_requests, column).append(1)
    with pytest.raises(MalformedFrame, match="differ in length"):
        decode_frame(frame.SerializeToString())


@given(st.binary(max_size=200))
def test_arbitrary_bytes_are_a_frame_or_malformed(data: bytes) -> None:
    try:
        frame = decode_frame(data)
    except MalformedFrame:
        return
    assert decode_frame(encode_frame(frame)) == frame


@given(st.lists(envelopes, min_size=1, max_size=3), st.data())
def test_mutated_frame_decodes_or_is_malformed(sent: list[Envelope], data: st.DataObject) -> None:
    mutated = bytearray(encode_frame(sent))
    for _ in range(data.draw(st.integers(1, 4))):
        mutated[data.draw(st.integers(0, len(mutated) - 1))] = data.draw(st.integers(0, 255))
    try:
        frame = decode_frame(bytes(mutated))
    except MalformedFrame:
        return
    assert all(isinstance(envelope, Envelope) for envelope in frame)


@st.composite
def appends_of_one_entry(draw):
    index = draw(st.integers(1, 2**64 - 1))
    one = Entry(index, draw(U64), EntryKind.COMMANDS, draw(U64), draw(U32), draw(st.binary()))
    return AppendRequest(draw(U64), index - 1, draw(U64), (one,), draw(U64))


frequent_envelopes = st.builds(
    Envelope,
    group=U32,
    source_replica=U64,
    target_replica=U64,
    message=st.one_of(
        appends_of_one_entry(),
        st.builds(AppendResponse, U64, st.just(True), U64),
        *map(messages_of, HEARTBEATS),
    ),
)


@given(frequent_envelopes)
def test_fixed_layout_decodes_like_protobuf(envelope):
    assert decode_frame(pack(envelope)) == decode_frame(encode_frame([envelope])) == (envelope,)


@given(envelopes)
def test_message_is_packed_whole_or_not_at_all(envelope):
    frame = pack(envelope)
    assert frame is None or decode_frame(frame) == (envelope,)
    assert not has_layout(encode_frame([envelope]))


@given(frequent_envelopes, st.data())
def test_mutated_layout_is_malformed_or_a_message_that_protobuf_accepts(envelope, data):
    mutated = bytearray(pack(envelope))
    mutated[0] = data.draw(st.sampled_from([mutated[0], *range(8)]))
    start = data.draw(st.integers(1, len(mutated)))
    mutated[start : start + data.draw(st.integers(0, 8))] = data.draw(st.binary(max_size=8))
    with contextlib.suppress(MalformedFrame):
        decoded = decode_frame(bytes(mutated))
        assert envelopes_of_valid_frame(decoded) == decoded


def envelopes_of_valid_frame(sent):
    try:
        return decode_frame(encode_frame(sent))
    except MalformedFrame as error:
        raise AssertionError("protobuf rejects what a layout has accepted") from error


@pytest.mark.parametrize("frame", [b"\x00", b"\x01" * 99, b"\x07" * 45, b"\x00" + b"\xff" * 99])
def test_malformed_layout_is_rejected_with_reason(frame):
    with pytest.raises(MalformedFrame, match="the peer sent a frame that cannot be parsed: "):
        decode_frame(frame)


def test_single_heartbeat_is_sent_in_a_fixed_layout():
    stream = PeerStream(peer_pb2.PeerHello(), lambda peer, frame: None)
    stream.put([Envelope(1, 2, 3, HeartbeatRequest(4, 5))], 0)
    (frame,) = stream.frames()
    assert has_layout(frame)


def entry(index: int, kind: int, payload: bytes = b"") -> peer_pb2.Entry:
    return peer_pb2.Entry(index=index, kind=kind, payload=payload)


@pytest.mark.parametrize(
    ("proto", "reason"),
    [
        (peer_pb2.Envelope(group=1), "message that is empty"),
        (
            peer_pb2.Envelope(append_request=peer_pb2.AppendRequest(entries=[entry(2, 0)])),
            "expected entry 1, got 2",
        ),
        (
            peer_pb2.Envelope(append_request=peer_pb2.AppendRequest(entries=[entry(1, 9)])),
            "unknown kind 9",
        ),
        (
            peer_pb2.Envelope(
                append_request=peer_pb2.AppendRequest(entries=[entry(1, 2, b"\xff")])
            ),
            "not a valid configuration",
        ),
        (
            peer_pb2.Envelope(
                snapshot_chunk=peer_pb2.SnapshotChunk(meta=peer_pb2.SnapshotMeta(format=2))
            ),
            "in format 2, but this release supports only format 1",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_message_is_rejected_with_reason(proto: peer_pb2.Envelope, reason: str) -> None:
    data = peer_pb2.PeerFrame(envelopes=[proto]).SerializeToString()
    with pytest.raises(MalformedFrame, match=reason):
        decode_frame(data)


def test_unknown_fields_are_ignored() -> None:
    parsed = parse_frame(encode_frame([Envelope(1, 2, 3, TimeoutNow(4))]))
    parsed.envelopes[0].MergeFromString(b"\xf8\x07\x01")  # field 127
    frame = parsed.SerializeToString()
    assert decode_frame(frame) == (Envelope(1, 2, 3, TimeoutNow(4)),)
    assert len(parse_frame(frame).envelopes) == 1
