"""What waits for a peer, as frames: how much goes into one, and what goes first.

A message is never cut, so a frame may be larger than is aimed at by one message. Both ends have a
limit for that, and the options that say how large messages get are kept below it (``limits.py``).
"""

from kvorum_server.peers.codec import encode_frame
from kvorum_server.replica.outbox import URGENT
from kvorum_server.types import AppendRequest, Envelope, SnapshotChunk

FRAME_BYTES_MAX = 1024 * 1024
"""A frame that holds so much takes nothing more: a single message may make it larger."""

PEER_MESSAGE_BYTES_MAX = 16 * 1024 * 1024
"""What a node takes in: a larger frame ends its stream."""

ENVELOPE_BYTES = 64

Packet = list[Envelope] | bytes
"""Envelopes of one turn, or a frame that is encoded already."""


def envelope_bytes(envelope: Envelope) -> int:
    """About how much room an envelope takes in a frame."""
    message = envelope.message
    if isinstance(message, AppendRequest):
        return ENVELOPE_BYTES + sum(len(e.payload) + ENVELOPE_BYTES for e in message.entries)
    if isinstance(message, SnapshotChunk):
        return ENVELOPE_BYTES + sum(len(key) + len(value) for key, value in message.rows)
    return ENVELOPE_BYTES


def encode_packets(packets: list[Packet]) -> list[bytes]:
    """Frames of about FRAME_BYTES_MAX; votes and heartbeats first."""
    frames = [packet for packet in packets if isinstance(packet, bytes)]
    envelopes = [envelope for packet in packets if isinstance(packet, list) for envelope in packet]
    if len(packets) > 1:  # a turn puts them first by itself
        envelopes.sort(key=lambda envelope: not isinstance(envelope.message, URGENT))
    part: list[Envelope] = []
    size = 0
    for envelope in envelopes:
        part.append(envelope)
        size += envelope_bytes(envelope)
        if size >= FRAME_BYTES_MAX:
            frames.append(encode_frame(part))
            part, size = [], 0
    if part:
        frames.append(encode_frame(part))
    return frames
