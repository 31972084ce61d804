"""Ways to corrupt the rows of a replica, one function each.

Each function reads a healthy replica and returns the rows to write (None deletes a row).
``kvorum-server verify`` must detect all of them; see ``test_verify.py``.
"""

from collections.abc import Callable

from kvorum_proto import command_pb2 as wire
from kvorum_server.kv.rows import (
    DECIDED_KEY,
    DECIDED_ROW,
    EVENT_KEY,
    LEASE_ID,
    LEASE_ROW,
    POINTER,
    PREPARED_ROW,
    REQUEST_PERIOD,
    REVISION,
    SESSION_KEY,
    STAMP,
    VERSION,
    HistoryKind,
    events_end,
)
from kvorum_server.kv.versions.large_values import SUMMARY_BYTES
from kvorum_server.kv.versions.timeline import with_details
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.rows import RENEWED, MetaRow, Table, escape, table_prefix
from tests.unit.server.multigroup.manager_setup import GROUP

Rows = dict[bytes, bytes | None]
Damage = Callable[[RocksEngine, int], Rows]


def first_row(engine: RocksEngine, space: int, table: Table) -> tuple[bytes, bytes]:
    prefix = table_prefix(space, table)
    return next(engine.scan(prefix, prefix + b"\xff" * 64))


def newest_row(engine: RocksEngine, space: int, table: Table) -> tuple[bytes, bytes]:
    prefix = table_prefix(space, table)
    return next(engine.scan(prefix, prefix + b"\xff" * 64, reverse=True))


def truncated_limits(engine: RocksEngine, space: int) -> Rows:
    return {MetaRow.key(space) + b"limits": wire.StoredLimits(values=[1]).SerializeToString()}


def future_renewal(engine: RocksEngine, space: int) -> Rows:
    return {MetaRow.key(space) + RENEWED: STAMP.pack(2**62)}


def lease_of_a_missing_event(engine: RocksEngine, space: int) -> Rows:
    key, row = newest_row(engine, space, Table.EVENT)
    end = events_end(row)
    trailer = with_details(row[end:] or bytes(4), [wire.EventLeases(position=999, ttl_ms=500)])
    return {key: bytes([row[0] | 0x80]) + row[1:end] + trailer}


def changed_value(engine: RocksEngine, space: int) -> Rows:
    key, version = newest_row(engine, space, Table.CURRENT)
    return {key: version[:-1] + b"?"}


def lost_key(engine: RocksEngine, space: int) -> Rows:
    key, _ = newest_row(engine, space, Table.CURRENT)
    return {key: None}


def short_version(engine: RocksEngine, space: int) -> Rows:
    key, version = newest_row(engine, space, Table.CURRENT)
    return {key: version[: VERSION.size - 1]}


def lost_large_value(engine: RocksEngine, space: int) -> Rows:
    key, version = newest_row(engine, space, Table.CURRENT)
    return {key: version[:SUMMARY_BYTES]}


def large_value_without_a_key(engine: RocksEngine, space: int) -> Rows:
    _, version = newest_row(engine, space, Table.CURRENT)
    return {table_prefix(space, Table.LARGE) + escape(b"gone"): version}


def future_version(engine: RocksEngine, space: int) -> Rows:
    key, version = newest_row(engine, space, Table.CURRENT)
    create, _, *rest = VERSION.unpack_from(version)
    return {key: VERSION.pack(create, 1 << 40, *rest) + version[VERSION.size :]}


def lost_event(engine: RocksEngine, space: int) -> Rows:
    key, _ = newest_row(engine, space, Table.EVENT)
    return {key: None}


def short_event(engine: RocksEngine, space: int) -> Rows:
    key, row = newest_row(engine, space, Table.EVENT)
    end = events_end(row)
    return {key: row[: end - 1] + row[end:]}


def short_trailer(engine: RocksEngine, space: int) -> Rows:
    key, row = newest_row(engine, space, Table.EVENT)
    return {key: row[:-1]}


def future_event(engine: RocksEngine, space: int) -> Rows:
    _, row = newest_row(engine, space, Table.EVENT)
    return {table_prefix(space, Table.EVENT) + EVENT_KEY.pack(1 << 40, 0): row}


def lost_history(engine: RocksEngine, space: int) -> Rows:
    prefix = table_prefix(space, Table.HISTORY)
    pointers = [
        key
        for key, row in engine.scan(prefix, prefix + b"\xff" * 64)
        if row[0] == HistoryKind.POINTER and POINTER.unpack(row)[1] > 40
        if REVISION.unpack(key[-8:])[0] > 30
    ]
    return {pointers[0]: None}


def unknown_history(engine: RocksEngine, space: int) -> Rows:
    key, _ = newest_row(engine, space, Table.HISTORY)
    return {key: b"\x09"}


def future_session(engine: RocksEngine, space: int) -> Rows:
    key, row = first_row(engine, space, Table.SESSION)
    identity, _ = SESSION_KEY.unpack(key[5:])
    return {key[:5] + SESSION_KEY.pack(identity, 1 << 40): row}


def long_session(engine: RocksEngine, space: int) -> Rows:
    key, row = first_row(engine, space, Table.SESSION)
    return {key: row + b"?"}


def lost_lease(engine: RocksEngine, space: int) -> Rows:
    key, _ = first_row(engine, space, Table.LEASE)
    return {key: None}


def ttl_without_deadline(engine: RocksEngine, space: int) -> Rows:
    return {table_prefix(space, Table.TTL) + LEASE_ID.pack(9): LEASE_ROW.pack(9, 0, False, True)}


def deadline_without_ttl(engine: RocksEngine, space: int) -> Rows:
    return {table_prefix(space, Table.TTL_DEADLINE) + LEASE_ID.pack(9) * 2: b""}


def wrong_ttl_count(engine: RocksEngine, space: int) -> Rows:
    return {table_prefix(space, Table.TTL_OWNER) + bytes(16): LEASE_ID.pack(77)}


def future_lease(engine: RocksEngine, space: int) -> Rows:
    key, _ = first_row(engine, space, Table.LEASE)
    return {key: LEASE_ROW.pack(60_000, 1 << 40, False, False)}


def key_without_its_lease(engine: RocksEngine, space: int) -> Rows:
    key, _ = first_row(engine, space, Table.LEASE_KEY)
    return {key: None}


def lease_of_another_key(engine: RocksEngine, space: int) -> Rows:
    return {table_prefix(space, Table.LEASE_KEY) + LEASE_ID.pack(5) + escape(b"a"): b""}


def prepared_in_the_future(engine: RocksEngine, space: int) -> Rows:
    prepare = wire.Prepare(transaction=wire.TransactionId(number=b"t" * 16))
    row = PREPARED_ROW.pack(1 << 40) + prepare.SerializeToString()
    return {table_prefix(space, Table.PREPARED) + b"t" * 16: row}


def unparsable_prepare(engine: RocksEngine, space: int) -> Rows:
    return {table_prefix(space, Table.PREPARED) + b"t" * 16: PREPARED_ROW.pack(1) + b"?"}


def future_phase(engine: RocksEngine, space: int) -> Rows:
    phase = wire.Phase(transaction=wire.TransactionId(number=b"t" * 16), since=1 << 40)
    return {table_prefix(space, Table.PHASE) + b"t" * 16: phase.SerializeToString()}


def phase_without_prepare(engine: RocksEngine, space: int) -> Rows:
    phase = wire.Phase(transaction=wire.TransactionId(number=b"t" * 16))
    return {table_prefix(space, Table.PHASE) + b"t" * 16: phase.SerializeToString()}


def decided_in_the_future(engine: RocksEngine, space: int) -> Rows:
    key = table_prefix(space, Table.DECIDED) + DECIDED_KEY.pack(5, b"t" * 16)
    return {key: DECIDED_ROW.pack(wire.COMMITTED, 1 << 40, GROUP)}


def pending_decision(engine: RocksEngine, space: int) -> Rows:
    key = table_prefix(space, Table.DECIDED) + DECIDED_KEY.pack(5, b"t" * 16)
    return {key: DECIDED_ROW.pack(wire.PENDING, 1, GROUP)}


def future_request(engine: RocksEngine, space: int) -> Rows:
    key = table_prefix(space, Table.REQUEST) + REQUEST_PERIOD.pack(1 << 40) + b"r"
    return {key: b"d" * 16 + wire.Result().SerializeToString()}


def unparsable_request_result(engine: RocksEngine, space: int) -> Rows:
    key = table_prefix(space, Table.REQUEST) + REQUEST_PERIOD.pack(0) + b"r"
    return {key: b"d" * 16 + b"?"}


def state_ahead_of_the_log(engine: RocksEngine, space: int) -> Rows:
    key = MetaRow.key(space)
    row = engine.get(key)
    assert row is not None
    meta = MetaRow.decode(space, row)
    return {key: MetaRow(1 << 40, meta.term, meta.stamp, meta.revision).encode()}


def state_of_another_term(engine: RocksEngine, space: int) -> Rows:
    key = MetaRow.key(space)
    row = engine.get(key)
    assert row is not None
    meta = MetaRow.decode(space, row)
    other = MetaRow(meta.index, meta.term + 1, meta.stamp, meta.revision, meta.compacted_revision)
    return {key: other.encode()}


def lost_meta(engine: RocksEngine, space: int) -> Rows:
    return {MetaRow.key(space): None}


def unknown_table(engine: RocksEngine, space: int) -> Rows:
    return {table_prefix(space, Table.META)[:4] + b"\xee": b"what"}


DAMAGES: tuple[tuple[Damage, str], ...] = (
    (changed_value, "at revision 51, but the change event of that revision is missing"),
    (lost_key, "but that version of the key is missing from storage"),
    (short_version, "the current row has an invalid length"),
    (lost_large_value, "the key's metadata is stored, but its value is missing"),
    (large_value_without_a_key, "found a large value that belongs to no key"),
    (future_version, "in a group whose current revision is"),
    (lost_event, "is missing or has a different key or value"),
    (short_event, "a stored change event is truncated"),
    (short_trailer, "but no event"),
    (future_event, "the group is only at revision"),
    (lease_of_a_missing_event, "records a lease that does not fit its event 999"),
    (future_renewal, "renewed after the last applied entry"),
    (lost_history, "but that version of the key is missing from storage"),
    (unknown_history, "unknown type code 9"),
    (future_session, "but the replica has applied only up to entry"),
    (long_session, "the stored client session has an invalid length"),
    (lost_lease, "to lease 5 is malformed, or the lease itself is missing"),
    (ttl_without_deadline, "lease 9 is missing from the index ttl_deadline"),
    (deadline_without_ttl, "the indexed lease 9 is missing"),
    (wrong_ttl_count, "keys with a TTL, not 77"),
    (future_lease, "deadline (1099511627776) must be at most"),
    (key_without_its_lease, "lease 5, but is missing from that lease's list"),
    (lease_of_another_key, "lease 5 lists a key as attached, but"),
    (prepared_in_the_future, "timestamp (1099511627776 ms)"),
    (unparsable_prepare, "does not parse as a Prepare"),
    (future_phase, "timestamp (1099511627776 ms)"),
    (phase_without_prepare, "is not prepared"),
    (decided_in_the_future, "transaction has a timestamp in the future: 1099511627776 ms"),
    (pending_decision, "invalid outcome code (0)"),
    (future_request, "its timestamp is 1099511627776 ms or later, but"),
    (unparsable_request_result, "does not parse as a Result"),
    (state_ahead_of_the_log, "the log requires an entry from"),
    (state_of_another_term, "was applied with term 2"),
    (lost_meta, "the meta row is missing, but the log records"),
    (truncated_limits, "the row with the raised limits is invalid"),
    (unknown_table, "unknown table 238"),
)
