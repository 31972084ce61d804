"""Lists all changes of a partition in order, for a continuous backup."""

from kvorum_proto.command_pb2 import ChangePage, ChangesQuery, ErrorCode
from kvorum_proto.wire.backup_file import encode_lease
from kvorum_server.kv.commands.operations import check_revision
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.rows import EVENT_KEY, EVENT_ROW, HAS_TRAILER, events, mod_revision
from kvorum_server.kv.sessions.lease import LeaseTable
from kvorum_server.kv.versions.event_details import details_by_position
from kvorum_server.kv.versions.event_search import CURSOR
from kvorum_server.kv.versions.mvcc import Versions, fill_item, lease_of
from kvorum_server.kv.versions.scan import Budget
from kvorum_server.kv.versions.timeline import author_of, trailer_of
from kvorum_server.storage.engine import Engine
from kvorum_server.storage.rows import PREFIX_BYTES, Table, escape, table_end, table_prefix
from kvorum_server.storage.time_slice import TimeSlice


def fill_changes(
    page: ChangePage,
    query: ChangesQuery,
    versions: Versions,
    leases: LeaseTable,
    engine: Engine,
    budget: Budget,
) -> bytes:
    """Add the next changes to `page`. Return the cursor of the rest, or b"" if there is none."""
    after: int = query.after_revision
    until: int = query.until_revision
    if len(query.cursor) not in (0, CURSOR.size) or not 0 < after < until:
        raise Rejection(ErrorCode.INVALID_REQUEST, "the cursor or the revisions are invalid")
    check_revision(versions, after)
    check_revision(versions, until)
    space = versions.space
    position = (EVENT_KEY.pack(after + 1, 0), 0)
    if query.cursor:
        position = max(position, CURSOR.unpack(query.cursor))
    first_row, skipped_events = position
    values = versions.values(engine)
    current = table_prefix(space, Table.CURRENT)
    time_slice = TimeSlice(engine.clock)
    changes = page.changes
    start = table_prefix(space, Table.EVENT) + first_row
    for row_key, row in engine.scan(start, table_end(space, Table.EVENT)):
        trailer = trailer_of(row)
        log_time = EVENT_ROW.unpack_from(row)[0] % HAS_TRAILER  # without the flag bit
        records = details_by_position(trailer)
        for index, (_, key, version) in enumerate(events(row)):
            revision = mod_revision(version)
            if revision > until:
                return b""
            # A row holds events of a whole log entry, so it can start before the first wanted
            # event.
            if revision <= after or index < skipped_events:
                continue
            version = values.complete(current + escape(key), version)
            if time_slice.is_over() or not budget.take(len(key) + len(version)):
                return CURSOR.pack(row_key[PREFIX_BYTES:], index)
            author = author_of(trailer, revision)
            identity = lease_of(version)
            record = records.get(index)
            if record is not None and not (identity or record.HasField("addend")):
                record = None  # an archive does not need a removed TTL
            change = changes.add(
                time_us=trailer.time_us, log_time=log_time, author=author, leases=record
            )
            fill_item(change.item, key, version)
            if identity and (record is None or not record.ttl_ms):
                _describe_lease(page, identity, leases)
        skipped_events = 0
    return b""


def _describe_lease(page: ChangePage, identity: int, leases: LeaseTable) -> None:
    """Add the lease `identity` to `page`, unless it has expired or been revoked. This is for an old
    event, which has no record of its lease (see ``kv/versions/event_details.py``).
    """
    lease = leases.find(identity)
    if lease is not None and not lease.is_ending:
        encoded = encode_lease(identity, lease.ttl_ms, False, lease.is_private, lease.owner)
        page.leases[identity] = encoded
