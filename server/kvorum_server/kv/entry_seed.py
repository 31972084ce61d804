"""Encodes the random seed of a log entry (see ``sessions/generated_ids.py``)."""

import struct
from typing import Final

from kvorum_server.kv.versions.timeline import ENTRY_TIME, TIME_TAG
from kvorum_server.types import Entry, EntryKind

ENTRY_SEED: Final = struct.Struct("<BQ")
SEED_TAG: Final = 0x19
"""The seed follows the entry's time, as the reserved field 3 of ``CommandBatch``."""


def seed_prefix(seed: int) -> bytes:
    return ENTRY_SEED.pack(SEED_TAG, seed)


def seed_of(entry: Entry) -> int:
    """Return the seed of `entry`, or 0 if it has none."""
    payload = entry.payload
    if entry.kind is not EntryKind.COMMANDS or not payload:
        return 0
    start = ENTRY_TIME.size if payload[0] == TIME_TAG else 0
    if len(payload) < start + ENTRY_SEED.size or payload[start] != SEED_TAG:
        return 0
    return int(ENTRY_SEED.unpack_from(payload, start)[1])
