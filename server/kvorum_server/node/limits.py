"""Limits that have to work together, looked at once, when a node starts.

Most limits do not mind each other: where two apply, the smaller one wins, and the refusal names it.
But a message that no frame can hold never arrives, however often it is repeated; a log that is
smaller than an entry stays full for ever; a client whose answer is larger than what may wait for it
is cut off each time it asks; a number that is too large for its field stops the node that writes
it. Such values are replaced by the nearest ones that work, and the node says so. It starts all the
same: an operator who has raised one limit too far is better served by a warning than by a node that
is down.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from kvorum_proto.wire.stream import MESSAGE_BYTES_MAX
from kvorum_server.config import GIB, KIB, UINT32_MAX, UINT64_MAX, Config
from kvorum_server.options import amount_of
from kvorum_server.peers.peer_frames import FRAME_BYTES_MAX, PEER_MESSAGE_BYTES_MAX

HEADS_BYTES = 64 * KIB
"""Room for what a message has beside its contents, and a log beside its entries."""

ITEM_BYTES = 64
"""What a key costs in an answer, beside its own bytes and its value."""

TTL_MS_MAX = 1 << 62
"""The end of a lease has 63 bits; the other half of them is for log time."""

LONG_TICKS_MIN = 20
"""Ticks are not made shorter than it takes for so many to be an election timeout."""


@dataclass(frozen=True, slots=True)
class LargestMessages:
    """The largest message that a frame takes in, between nodes and from or to a client. What
    gathered in a frame before it may take FRAME_BYTES_MAX.
    """

    of_nodes: int = PEER_MESSAGE_BYTES_MAX - FRAME_BYTES_MAX - HEADS_BYTES
    of_clients: int = MESSAGE_BYTES_MAX - FRAME_BYTES_MAX - HEADS_BYTES


@dataclass(frozen=True, slots=True)
class Bound:
    """An option, the last value of it that works beside the others, and why."""

    option: str
    of: Callable[[Config, LargestMessages], int]
    reason: str


def _largest_answer(config: Config) -> int:
    return max(config.scan_page_bytes_max, config.request_bytes_max)


def _largest_entry(config: Config) -> int:
    return max(config.entry_bytes_max, config.request_bytes_max)


def _fixed(option: str, most: int, reason: str) -> Bound:
    return Bound(option, lambda _config, _largest: most, reason)


_IN_RECORD = "the bootstrap record holds no larger number"
_IN_LEASE = "the row of a lease holds no later end"
_IN_STATUS = "a longer election timeout does not fit into the status"

FIELDS = (
    _fixed("weight", UINT32_MAX, "a hello holds no larger number"),
    _fixed("session_window", UINT32_MAX, "clients can be told no larger number"),
    _fixed("session_idle_ms", UINT64_MAX, _IN_RECORD),
    _fixed("request_id_retention_ms", UINT64_MAX, _IN_RECORD),
    _fixed("request_ids_bytes_max", UINT64_MAX, _IN_RECORD),
    _fixed("transaction_ms_max", UINT64_MAX, _IN_RECORD),
    _fixed("transaction_outcome_retention_ms", UINT64_MAX, _IN_RECORD),
    _fixed("lease_ttl_ms_min", TTL_MS_MAX, _IN_LEASE),
    _fixed("lease_ttl_ms_max", TTL_MS_MAX, _IN_LEASE),
    _fixed("segment_bytes", UINT64_MAX, "the head of a segment holds no larger number"),
    _fixed("memtable_bytes", 64 * GIB, "RocksDB takes no larger write buffer"),
    _fixed("block_cache_bytes", 1 << 63, "RocksDB takes no larger cache"),
    Bound(
        "tick_ms",
        lambda config, _: UINT32_MAX // min(config.election_ticks_min, LONG_TICKS_MIN),
        _IN_STATUS,
    ),
    Bound("heartbeat_ticks", lambda config, _: (UINT32_MAX // config.tick_ms - 1) // 2, _IN_STATUS),
    Bound("election_ticks_min", lambda config, _: UINT32_MAX // config.tick_ms, _IN_STATUS),
)
"""Options that go into fields of a fixed size. In this order each step leaves a valid Config."""

AT_MOST = (
    Bound(
        "request_bytes_max",
        lambda _, largest: largest.of_clients,
        "a frame holds no larger request",
    ),
    Bound(
        "scan_page_keys_max",
        lambda _, largest: largest.of_clients // 2 // ITEM_BYTES,
        "a frame holds no longer page",
    ),
    Bound(
        "scan_page_bytes_max",
        lambda config, largest: largest.of_clients - ITEM_BYTES * config.scan_page_keys_max,
        "a frame holds no larger page",
    ),
    Bound(
        "snapshot_chunk_bytes",
        lambda _, largest: largest.of_clients,
        "backups have chunks of this size, too, and a frame holds no larger one",
    ),
    Bound(
        "entry_bytes_max",
        lambda _, largest: largest.of_nodes,
        "a frame between nodes holds no more",
    ),
    Bound(
        "append_bytes_max",
        lambda _, largest: largest.of_nodes,
        "a frame between nodes holds no more",
    ),
    Bound(
        "session_bytes_max",
        lambda config, largest: max(1, largest.of_nodes - 2 * _largest_answer(config)),
        "what an entry adds to a session is one row of a snapshot, and a frame holds no larger one",
    ),
)

AT_LEAST = (
    Bound(
        "log_bytes_max",
        lambda config, _: _largest_entry(config) + HEADS_BYTES,
        "an entry may be as large as entry_bytes_max and request_bytes_max",
    ),
    Bound(
        "log_inflight_bytes_max",
        lambda config, _: config.request_bytes_max,
        "a request may be as large as request_bytes_max",
    ),
    Bound(
        "client_outbox_bytes_max",
        lambda config, _: 2 * (config.turn_reply_bytes_max + _largest_answer(config)),
        "a turn may answer with turn_reply_bytes_max and one answer more",
    ),
)


def that_work(config: Config) -> tuple[Config, list[str]]:
    """The limits that a node goes by, and a line for each that is not as it was told.

    >>> config, notes = that_work(Config(append_bytes_max=1 << 26))
    >>> config.append_bytes_max >> 20, notes
    (14, ['append_bytes_max is 64MiB, 15296KiB is used: a frame between nodes holds no more'])
    """
    config, notes = kept(config, FIELDS + AT_MOST, min)
    config, more = kept(config, AT_LEAST, max)
    return config, notes + more


def kept(
    config: Config,
    bounds: Sequence[Bound],
    nearest: Callable[[int, int], int],
    largest: LargestMessages = LargestMessages(),
) -> tuple[Config, list[str]]:
    """The limits with these bounds kept, each seeing what became of those before it."""
    notes = []
    for bound in bounds:
        name, told = bound.option, getattr(config, bound.option)
        value = nearest(told, bound.of(config, largest))
        if value != told:
            change: dict[str, Any] = {name: value}
            config = replace(config, **change)
            was, is_now = amount_of(name, told), amount_of(name, value)
            notes.append(f"{name} is {was}, {is_now} is used: {bound.reason}")
    return config, notes
