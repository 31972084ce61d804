"""Adjusts limits that conflict with each other, once at startup.

Most limits are independent: if two apply, the smaller one wins and the error names it. Some
combinations cannot work:

- A message larger than a frame is never delivered.
- A log smaller than one entry is always full.
- A client whose response exceeds its queue of unsent replies is always disconnected.
- A number too large for its field stops the node that writes it.

The node replaces such a value with the nearest one that works and logs a warning. The node still
starts, because a warning is more useful to an operator than a node that is down.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from kvorum_proto.text.amounts import amount_of
from kvorum_proto.wire.stream import MESSAGE_BYTES_MAX
from kvorum_server.cluster_limits import ITEM_BYTES
from kvorum_server.config.options import GIB, KIB, UINT32_MAX, UINT64_MAX, Config
from kvorum_server.peers.peer_frames import FRAME_BYTES_MAX, PEER_MESSAGE_BYTES_MAX

HEADER_MARGIN_BYTES = 64 * KIB
"""The bytes reserved for the headers of a message or a log entry."""

TTL_MS_MAX = 1 << 62
"""A lease's expiry is the log time plus its TTL and must fit in 63 bits, so each gets half."""

TIMEOUT_TICKS_ASSUMED = 20
"""The status reports the election timeout as a 32-bit number of milliseconds. ``tick_ms`` is
lowered only until this many ticks fit in that number. If the timeout has more ticks,
``election_ticks_min`` is lowered next.
"""


@dataclass(frozen=True, slots=True)
class LargestMessages:
    """The maximum size in bytes of one message to a peer and to a client."""

    # Messages are batched into frames, and a frame accepts more messages until it reaches its
    # target size, FRAME_BYTES_MAX. The last message can therefore follow almost that many bytes,
    # and the whole frame must still fit within the receiver's hard limit.
    of_nodes: int = PEER_MESSAGE_BYTES_MAX - FRAME_BYTES_MAX - HEADER_MARGIN_BYTES
    of_clients: int = MESSAGE_BYTES_MAX - FRAME_BYTES_MAX - HEADER_MARGIN_BYTES


@dataclass(frozen=True, slots=True)
class Bound:
    """A minimum or maximum for one option, which ``of`` computes from the other options."""

    option: str
    of: Callable[[Config, LargestMessages], int]
    reason: str


def _largest_response(config: Config) -> int:
    return max(config.scan_page_bytes_max, config.request_bytes_max)


def _largest_entry(config: Config) -> int:
    return max(config.entry_bytes_max, config.request_bytes_max)


def _fixed(option: str, maximum: int, reason: str) -> Bound:
    return Bound(option, lambda _config, _largest: maximum, reason)


_IN_RECORD = "the bootstrap record cannot store a larger number"
_IN_LEASE = "a lease row cannot store a later expiry"
_IN_STATUS = "a longer election timeout does not fit in the status"

FORMAT_BOUNDS = (
    _fixed("weight", UINT32_MAX, "the peer handshake cannot carry a larger number"),
    _fixed("session_window", UINT32_MAX, "a larger number cannot be sent to clients"),
    _fixed("session_idle_ms", UINT64_MAX, _IN_RECORD),
    _fixed("request_id_retention_ms", UINT64_MAX, _IN_RECORD),
    _fixed("request_ids_bytes_max", UINT64_MAX, _IN_RECORD),
    _fixed("transaction_ms_max", UINT64_MAX, _IN_RECORD),
    _fixed("transaction_outcome_retention_ms", UINT64_MAX, _IN_RECORD),
    _fixed("lease_ttl_ms_min", TTL_MS_MAX, _IN_LEASE),
    _fixed("lease_ttl_ms_max", TTL_MS_MAX, _IN_LEASE),
    _fixed("segment_bytes", UINT64_MAX, "a segment header cannot store a larger number"),
    _fixed("memtable_bytes", 64 * GIB, "RocksDB does not support a larger write buffer"),
    _fixed("block_cache_bytes", 1 << 63, "RocksDB does not support a larger cache"),
    Bound(
        "tick_ms",
        lambda config, _: UINT32_MAX // min(config.election_ticks_min, TIMEOUT_TICKS_ASSUMED),
        _IN_STATUS,
    ),
    # `election_ticks_min` must stay above twice this value.
    Bound("heartbeat_ticks", lambda config, _: (UINT32_MAX // config.tick_ms - 1) // 2, _IN_STATUS),
    Bound("election_ticks_min", lambda config, _: UINT32_MAX // config.tick_ms, _IN_STATUS),
)
"""The maxima of the options that must fit in a field of a stored format or a message.

The order matters: ``tick_ms`` must be lowered before the bounds that depend on it are computed.
"""

AT_MOST = (
    Bound(
        "request_bytes_max",
        lambda _, largest: largest.of_clients,
        "a larger request does not fit in a frame",
    ),
    Bound(
        "scan_page_keys_max",
        # The overhead of the items may fill half of a message. The rest is for keys and values.
        lambda _, largest: largest.of_clients // 2 // ITEM_BYTES,
        "a longer page does not fit in a frame",
    ),
    Bound(
        "scan_page_bytes_max",
        lambda config, largest: largest.of_clients - ITEM_BYTES * config.scan_page_keys_max,
        "a larger page does not fit in a frame",
    ),
    Bound(
        "snapshot_chunk_bytes",
        lambda _, largest: largest.of_clients,
        "backups also use this chunk size, and a larger chunk does not fit in a frame",
    ),
    Bound(
        "entry_bytes_max",
        lambda _, largest: largest.of_nodes,
        "a larger message does not fit in a peer frame",
    ),
    Bound(
        "append_bytes_max",
        lambda _, largest: largest.of_nodes,
        "a larger message does not fit in a peer frame",
    ),
    Bound(
        "session_bytes_max",
        lambda config, largest: max(1, largest.of_nodes - 2 * _largest_response(config)),
        "the session results of one entry form one snapshot row, which must fit in a frame",
    ),
)

AT_LEAST = (
    Bound(
        "log_bytes_max",
        lambda config, _: _largest_entry(config) + HEADER_MARGIN_BYTES,
        "an entry may be as large as entry_bytes_max and request_bytes_max",
    ),
    Bound(
        "log_inflight_bytes_max",
        lambda config, _: config.request_bytes_max,
        "a request may be as large as request_bytes_max",
    ),
    Bound(
        "client_outbox_bytes_max",
        lambda config, _: 2 * (config.turn_reply_bytes_max + _largest_response(config)),
        "it must hold two batches of responses, each of turn_reply_bytes_max plus one response",
    ),
)


def make_consistent(config: Config) -> tuple[Config, list[str]]:
    """Return `config` without conflicting limits, and a message for each changed value.

    >>> config, notes = make_consistent(Config(append_bytes_max=1 << 26))
    >>> config.append_bytes_max >> 20, notes[0].partition(",")[0]
    (14, 'append_bytes_max is 64MiB; using 15296KiB instead')
    """
    config, notes = clamp(config, FORMAT_BOUNDS + AT_MOST, min)
    config, more = clamp(config, AT_LEAST, max)
    return config, notes + more


def clamp(
    config: Config,
    bounds: Sequence[Bound],
    nearest: Callable[[int, int], int],
    largest: LargestMessages = LargestMessages(),
) -> tuple[Config, list[str]]:
    """Apply `bounds` in order, and return the new config and a message for each changed value.

    `nearest` is ``min`` for upper bounds and ``max`` for lower bounds.
    """
    notes = []
    for bound in bounds:
        name = bound.option
        configured = getattr(config, name)
        value = nearest(configured, bound.of(config, largest))
        if value != configured:
            change: dict[str, Any] = {name: value}
            config = replace(config, **change)
            old_text, new_text = amount_of(name, configured), amount_of(name, value)
            notes.append(f"{name} is {old_text}; using {new_text} instead, because {bound.reason}")
    return config, notes
