"""Rebuilds unreadable rows of a partition's current and TTL tables from its history.

A current row is a copy of the version in the key's last event. A key without an event after some
revision has the same row in every state from that revision on, so an older state can supply it.
"""

from collections.abc import Sequence

from kvorum_server.kv.rows import EVENT_KEY, LEASE_ID, STAMP, TTL_INDEX, events, is_tombstone
from kvorum_server.kv.sessions.lease_state import LeaseState, lease_row
from kvorum_server.kv.versions.event_details import details_by_position
from kvorum_server.kv.versions.large_values import SUMMARY_BYTES, large_key
from kvorum_server.kv.versions.mvcc import lease_of
from kvorum_server.kv.versions.timeline import trailer_of
from kvorum_server.offline.holes import Hole, moved, readable_rows
from kvorum_server.storage.engine import SPACE_BYTES, Engine, space_prefix
from kvorum_server.storage.errors import EngineDamage
from kvorum_server.storage.lost_state import stored_meta
from kvorum_server.storage.rows import (
    PREFIX_BYTES,
    RENEWED,
    SWEEP,
    MetaRow,
    Table,
    escape,
    table_end,
    table_prefix,
)


def rebuild_keys(
    engine: Engine, space: int, holes: list[Hole], older: Sequence[tuple[Engine, int]]
) -> list[Hole]:
    """Write the current rows that `space` lacks in `holes`, and return the holes that remain.

    `older` has the engine and the space of the partition's other states. A remaining hole still
    gets the rows of recently written keys.
    """
    start, end = table_prefix(space, Table.CURRENT), table_end(space, Table.CURRENT)
    key_holes = _clipped(holes, start, end)
    meta = stored_meta(engine, space)
    if not key_holes or meta is None:
        return holes
    since = _complete_after(engine, space, meta, holes)
    remaining = key_holes if since else []  # a complete history has every key
    for source, source_space in older:
        if not _is_between(source, source_space, since, meta.revision):
            continue
        unread: list[Hole] = []
        for hole in remaining:
            for key, row in readable_rows(source, *moved(hole, space, source_space), unread):
                engine.write({space_prefix(space) + key[SPACE_BYTES:]: row})
        remaining = [moved(hole, source_space, space) for hole in unread]
    _apply_events(engine, space, key_holes, since)
    before = _clipped(holes, space_prefix(space), start)
    return before + remaining + _clipped(holes, end, space_prefix(space + 1))


def rebuild_ttls(engine: Engine, space: int) -> None:
    """Write the missing TTL rows of current keys, if their events record a certain deadline."""
    renewed = engine.get(MetaRow.key(space) + RENEWED)
    renewed_at = STAMP.unpack(renewed)[0] if renewed else -1
    passed = _passed_deadlines(engine, space)
    for _, row in engine.scan(table_prefix(space, Table.EVENT), table_end(space, Table.EVENT)):
        found = events(row)
        for position, record in details_by_position(trailer_of(row)).items():
            # A keep-alive writes no event, and may have extended any TTL that had started by then.
            if not record.private or record.deadline - record.ttl_ms <= renewed_at:
                continue
            _, key, version = found[position]
            if engine.get(table_prefix(space, Table.CURRENT) + escape(key)) != version:
                continue
            identity = LEASE_ID.pack(lease_of(version))
            ttl_key = table_prefix(space, Table.TTL) + identity
            # A TTL from before feature level 7 is in the table of leases.
            if engine.get(ttl_key) or engine.get(table_prefix(space, Table.LEASE) + identity):
                continue
            # Revoking the lease of a locked key writes no event, but makes the lease due.
            deadline = passed.get(lease_of(version), record.deadline)
            lease = LeaseState(
                record.ttl_ms,
                deadline,
                is_ending=deadline < record.deadline,
                is_private=True,
                keys=1,
                owner=record.owner,
                is_indexed=True,
            )
            engine.write({ttl_key: lease_row(lease)})


def _passed_deadlines(engine: Engine, space: int) -> dict[int, int]:
    """Return the deadline of each lease that the index of deadlines lists as due."""
    meta = stored_meta(engine, space)
    assert meta is not None
    prefix = table_prefix(space, Table.TTL_DEADLINE)
    rows = engine.scan(prefix, prefix + TTL_INDEX.pack(meta.stamp + 1, 0))
    due = (TTL_INDEX.unpack_from(key, PREFIX_BYTES) for key, _ in rows)
    return {identity: deadline for deadline, identity in due}


def _clipped(holes: list[Hole], start: bytes, end: bytes) -> list[Hole]:
    parts = [Hole(max(hole.start, start), min(hole.end, end)) for hole in holes]
    return [part for part in parts if part.start < part.end]


def _complete_after(engine: Engine, space: int, meta: MetaRow, holes: list[Hole]) -> int:
    """Return a revision after which no event is missing."""
    end = table_end(space, Table.EVENT)
    event_holes = _clipped(holes, table_prefix(space, Table.EVENT), end)
    if not event_holes:
        return meta.compacted_revision
    following = next(engine.scan(max(event_holes).end, end), None)
    if following is None:
        return meta.revision
    # The hole may contain earlier chunks of this row's entry.
    last_revision: int = EVENT_KEY.unpack_from(following[0], PREFIX_BYTES)[0]
    return max(meta.compacted_revision, last_revision)


def _is_between(engine: Engine, space: int, first: int, last: int) -> bool:
    """Return whether `space` holds the state of a finished revision from `first` to `last`."""
    meta = stored_meta(engine, space)
    if meta is None or not first <= meta.revision <= last:
        return False
    try:
        return engine.get(MetaRow.key(space) + SWEEP) is None
    except EngineDamage:
        return False


def _apply_events(engine: Engine, space: int, holes: list[Hole], since: int) -> None:
    """Apply the entries that end after the revision `since` to the current rows in `holes`."""
    current = table_prefix(space, Table.CURRENT)
    start = table_prefix(space, Table.EVENT) + EVENT_KEY.pack(since + 1, 0)
    for _, row in engine.scan(start, table_end(space, Table.EVENT)):
        for _, key, version in events(row):
            row_key = current + escape(key)
            if not any(hole.start <= row_key < hole.end for hole in holes):
                continue
            if is_tombstone(version):
                engine.write({row_key: None})
            elif engine.get(large_key(space, row_key)) == version:  # the layout of level 5
                engine.write({row_key: version[:SUMMARY_BYTES]})
            else:
                engine.write({row_key: version})
