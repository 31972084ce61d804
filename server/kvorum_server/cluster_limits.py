"""The limits that affect how an entry is applied, and must be equal on all replicas.

They start with the values of the bootstrap record. The catalog validates a raise, and the leader of
each partition then copies it into the partition's log (``multigroup/raised_limits.py``). A limit
never falls, so stored data and the values that clients have cached stay valid.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from google.protobuf.message import DecodeError

from kvorum_proto.command_pb2 import StoredLimits
from kvorum_proto.text.amounts import amount_of
from kvorum_proto.text.shorten import shorten
from kvorum_server.config.options import GIB, KIB, MIB, Config
from kvorum_server.storage.rows import DamagedRows, MetaRow

# The catalog applies the bounds below, so a change to them requires a feature level.
CLIENT_MESSAGE_BYTES = 7 * MIB - 64 * KIB
PEER_MESSAGE_BYTES = 15 * MIB - 64 * KIB
"""The largest payload of one message to a client and to a peer."""

ITEM_BYTES = 64
"""The overhead per item in a response, in addition to its key and value."""
HOUR_MS = 3_600_000
STEP_KEYS_MAX = 1000
"""The number of keys that a node can delete in one piece without risking an election."""
STEP_ITEMS_MAX = 10_000
"""The same limit for the items of a result that is built in one piece, such as that of a txn or a
list of leases.
"""

_IN_MEMORY = "every replica keeps them in memory"
_IN_FRAME = "a page must fit in one response"
MAXIMA: Mapping[str, tuple[int, str]] = {
    "lease_keys_max": (100_000, "more keys cannot be deleted in one revision"),
    "leases_max": (10_000_000, _IN_MEMORY),
    "range_keys_max": (STEP_ITEMS_MAX, "reading more keys in one piece delays heartbeats"),
    "request_id_retention_ms": (168 * HOUR_MS, "a full table rejects new ids for that long"),
    "request_ids_bytes_max": (64 * GIB, "compaction cannot free their disk space"),
    "scan_page_bytes_max": (CLIENT_MESSAGE_BYTES, _IN_FRAME),
    "scan_page_keys_max": (CLIENT_MESSAGE_BYTES // 2 // ITEM_BYTES, _IN_FRAME),
    "session_bytes_max": (PEER_MESSAGE_BYTES, "the results must fit in one snapshot message"),
    "session_idle_ms": (24 * HOUR_MS, "a crashed client keeps its session for that long"),
    "session_window": (1 << 20, "every replica keeps the results in memory"),
    "sessions_max": (10_000_000, _IN_MEMORY),
    "transaction_ms_max": (HOUR_MS, "a crashed client can keep keys locked for that long"),
    "transaction_outcome_retention_ms": (168 * HOUR_MS, "a restart reads every retained outcome"),
    "transactions_max": (1_000_000, _IN_MEMORY),
}
"""The highest value to which each limit can be raised, and the reason."""

CLUSTER_SETTINGS = tuple(MAXIMA)
"""The names of the limits. Their order is part of the row format."""

LIMITS_ROW = b"limits"
RAISE_REMEDY = "raise the limit with 'kvorum cluster limits'"
_OTHER_REMEDIES = {
    "connections": "raise LimitNOFILE or 'ulimit -n', and restart each node",
    "partitions": "only 'kvorum backup restore --partitions' can change it",
    "replicas": "change it with 'kvorum cluster replicas'",
    "write_quorum": "only 'kvorum backup restore --write-quorum' can change it",
}


def limits_of(config: Config) -> dict[str, int]:
    return {name: getattr(config, name) for name in CLUSTER_SETTINGS}


def higher_limits(config: Config, limits: Mapping[str, int]) -> dict[str, int]:
    return {
        name: limits[name]
        for name in CLUSTER_SETTINGS
        if limits.get(name, 0) > getattr(config, name)
    }


def with_raised(config: Config, limits: Mapping[str, int]) -> Config:
    higher: dict[str, Any] = higher_limits(config, limits)
    return replace(config, **higher) if higher else config


def raise_problem(config: Config, limits: Mapping[str, int]) -> str | None:
    """Return why the cluster's limits cannot be raised to `limits`, or None. Only the cluster
    limits in `config` matter.
    """
    for name, value in sorted(limits.items()):
        if name not in MAXIMA:
            if name in _OTHER_REMEDIES:
                return f"{name} is not a cluster limit; {_OTHER_REMEDIES[name]}"
            if name in Config.__dataclass_fields__:
                return f"{name} is not a cluster limit; set it in the options of each node"
            return f"{shorten(name)!r} is not a cluster limit; 'kvorum cluster limits' lists them"
        current = getattr(config, name)
        maximum, reason = MAXIMA[name]
        if value < current:
            return (
                f"cannot lower {name} from {amount_of(name, current)} to {amount_of(name, value)}, "
                "because stored data and running clients may depend on it"
            )
        # A cluster may have been created with a value above the maximum, which stays valid.
        if value > max(current, maximum):
            return (
                f"cannot raise {name} to {amount_of(name, value)}, because {reason}; use at most "
                f"{amount_of(name, maximum)}"
            )
    return _size_problem(config, limits, request_bytes=0)


def node_problem(config: Config, limits: Mapping[str, int]) -> str | None:
    """Return why `limits` conflict with the node's own options in `config`, or None."""
    page = higher_limits(config, limits).get("scan_page_bytes_max", 0)
    # A client's queue must hold the replies of two turns. Each can exceed its limit by a page.
    outbox = 2 * (config.turn_reply_bytes_max + page)
    if page and outbox > config.client_outbox_bytes_max:
        return (
            f"pages of {page} bytes would disconnect clients; first restart the nodes with a "
            f"client_outbox_bytes_max of at least {outbox}"
        )
    return _size_problem(config, limits, config.request_bytes_max)


def _size_problem(config: Config, limits: Mapping[str, int], request_bytes: int) -> str | None:
    changed = higher_limits(config, limits).keys()
    raised = with_raised(config, limits)
    page = raised.scan_page_bytes_max + ITEM_BYTES * raised.scan_page_keys_max
    if page > CLIENT_MESSAGE_BYTES and changed & {"scan_page_bytes_max", "scan_page_keys_max"}:
        return (
            f"scan_page_bytes_max plus {ITEM_BYTES} times scan_page_keys_max would be {page}, but "
            f"a response holds {CLIENT_MESSAGE_BYTES} bytes; use a lower value"
        )
    # The session results of one entry form one row, which must fit in a snapshot message.
    row = raised.session_bytes_max + 2 * max(raised.scan_page_bytes_max, request_bytes)
    if row > PEER_MESSAGE_BYTES and changed & {"scan_page_bytes_max", "session_bytes_max"}:
        return (
            "session_bytes_max plus twice the larger of scan_page_bytes_max and request_bytes_max "
            f"would be {row}, but a snapshot message holds {PEER_MESSAGE_BYTES} bytes; use a "
            "lower value"
        )
    return None


def limits_key(space: int) -> bytes:
    return MetaRow.key(space) + LIMITS_ROW


def decode_limits(space: int, row: bytes | None) -> StoredLimits:
    """Return the contents of the limits row, which may be absent. Raise DamagedRows if the row is
    invalid.
    """
    if row is None:
        return StoredLimits()
    try:
        stored = StoredLimits.FromString(row)
    except DecodeError:
        stored = StoredLimits()  # fails the check below
    if len(stored.values) != len(CLUSTER_SETTINGS) or not all(stored.values):
        raise DamagedRows(space, "the row with the raised limits is invalid")
    return stored


def with_stored(config: Config, stored: StoredLimits) -> Config:
    """Return `config` with the limits in `stored`, which is empty if none was ever raised."""
    return with_raised(config, dict(zip(CLUSTER_SETTINGS, stored.values, strict=False)))


def stored_after(before: StoredLimits, old: Config, new: Config, stamp: int) -> StoredLimits:
    """Return a partition's row after a raise from `old` to `new` at the log time `stamp`.

    The row records what has already expired under the old limits. Otherwise a longer retention
    could revive a session, report a commit whose outcome was deleted as an abort, or renumber the
    periods under which request ids are stored (see ``kv/sessions/request_ids.py``).
    """
    periods, elapsed = divmod(stamp - before.request_period_start, old.request_id_retention_ms)
    return StoredLimits(
        values=limits_of(new).values(),
        sessions_expired_before=max(before.sessions_expired_before, stamp - old.session_idle_ms),
        outcomes_forgotten_before=max(
            before.outcomes_forgotten_before, stamp - old.transaction_outcome_retention_ms
        ),
        request_period=before.request_period + periods,
        request_period_start=stamp - elapsed,
    )
