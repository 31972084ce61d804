"""Verifies the rows of one replica.

Each row must have the format that ``kv/rows.py`` defines, which also explains the terms *version*,
*event*, *pointer* and *reference*. The rows must be consistent with each other and with the
replica's log. The engine verifies the checksum of every block that it reads, so reading all rows
also verifies the database files.

This module does not compare the data with other nodes. Running nodes do that by exchanging hashes
of their data.
"""

import struct
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import groupby

from google.protobuf.message import DecodeError, Message

from kvorum_proto.command_pb2 import (
    ABORTED,
    COMMITTED,
    AuthState,
    EventTrailer,
    ExpectedMember,
    GroupReport,
    MemberInfo,
    Phase,
    Placement,
    Prepare,
    RecordArchive,
    RecordBackup,
    Result,
    RevokedCertificate,
    Role,
    TokenRenewal,
    User,
)
from kvorum_server.cluster_limits import LIMITS_ROW, decode_limits
from kvorum_server.freeze import EPOCH
from kvorum_server.kv.rows import (
    DECIDED_KEY,
    DECIDED_ROW,
    EVENT,
    EVENT_KEY,
    EVENT_ROW,
    LEASE_ID,
    LEASE_ROW,
    OWNER,
    PARTICIPANT,
    POINTER,
    PREPARED_ROW,
    REQUEST_BYTES,
    REQUEST_PERIOD,
    REVISION,
    SESSION_KEY,
    SESSION_RESULT,
    SESSION_ROW,
    STAMP,
    TRAILER_LENGTH,
    TTL_COUNT,
    TTL_INDEX,
    VERSION,
    HistoryKind,
    events_end,
    mod_revision,
)
from kvorum_server.kv.sessions.lease_state import LeaseState, lease_in
from kvorum_server.kv.sessions.request_ids import DIGEST_BYTES
from kvorum_server.kv.versions.large_values import (
    SUMMARY_BYTES,
    is_reference,
    large_key,
    value_bytes,
    value_row_key,
)
from kvorum_server.kv.versions.mvcc import lease_of
from kvorum_server.kv.versions.timeline import trailer_of
from kvorum_server.offline.report import Findings
from kvorum_server.storage.data_directory import STATE_DIRECTORY
from kvorum_server.storage.engine import Engine, space_prefix
from kvorum_server.storage.errors import StorageError
from kvorum_server.storage.recovery import RecoveredReplica
from kvorum_server.storage.rows import (
    FREEZE,
    KEY_END,
    PREFIX_BYTES,
    RENEWED,
    DamagedRows,
    MetaRow,
    Table,
    escape,
    table_end,
    table_prefix,
    unescape,
)

PROGRESS_ROWS = 10_000
"""The number of rows between progress reports."""

_TABLES = {table.value: table for table in Table}
_CATALOG_ROWS: dict[Table, type[Message]] = {
    Table.MEMBER: MemberInfo,
    Table.EXPECTED_MEMBER: ExpectedMember,
    Table.REMOVED_MEMBER: MemberInfo,
    Table.PLACEMENT: Placement,
    Table.REPORT: GroupReport,
    Table.USER: User,
    Table.ROLE: Role,
    Table.AUTH: AuthState,
    Table.REVOKED_CERTIFICATE: RevokedCertificate,
    Table.BACKUP: RecordBackup,
    Table.TOKEN: TokenRenewal,
    Table.ARCHIVE: RecordArchive,
}


class InvalidRow(Exception):
    """Ends the check of one row. The message is reported as corruption."""


class RowCheck:
    """One pass over the rows. After ``run``, ``counts`` has the row count of each table.

    The pass checks these conditions:

    - The last applied entry is in the log.
    - The rows include all entries that the write-ahead log records as flushed to the database.
    - A key's current version is identical to the copy in the stored watch event for that change,
      unless that event is compacted.
    - A key's revisions are in order, and none is higher than the replica's revision.
    - A large value that is stored separately and its key's current version refer to each other.
    - Every watch event above the compacted revision matches a current or past version of its key.
    - The value of every readable past version exists.
    - Every row of a client session was written by an applied log entry.
    - A key and its lease refer to each other, and the TTL indexes match the leases.
    - Transactions and cached request results can be parsed, and are not newer than the last applied
      entry.
    - The catalog's rows can be parsed.

    Compacted history that has not been deleted yet is checked only in part.
    """

    def __init__(self, engine: Engine, replica: RecoveredReplica, findings: Findings) -> None:
        self.counts: Counter[str] = Counter()
        self.meta: MetaRow | None = None
        self._engine = engine
        self._replica = replica
        self._space = replica.space
        self._current_prefix = table_prefix(replica.space, Table.CURRENT)
        self._history_prefix = table_prefix(replica.space, Table.HISTORY)
        self._event_prefix = table_prefix(replica.space, Table.EVENT)
        self._lease_prefix = table_prefix(replica.space, Table.LEASE)
        self._lease_key_prefix = table_prefix(replica.space, Table.LEASE_KEY)
        self._unmatched = 0
        """The number of uncompacted key versions for which no stored watch event has been found
        yet. Every version has one such event, so this is 0 after a scan of intact data.
        """
        self._findings = findings
        self._ttl_counts: Counter[int] = Counter()
        self._checks: dict[Table, Callable[[bytes, bytes], None]] = {
            Table.CURRENT: self._current,
            Table.LARGE: self._large,
            Table.VALUE: self._value,
            Table.HISTORY: self._history,
            Table.EVENT: self._event,
            Table.META: self._other_meta,
            Table.SESSION: self._session,
            Table.LEASE: self._lease,
            Table.LEASE_KEY: self._lease_key,
            Table.TTL: self._ttl,
            Table.TTL_DEADLINE: self._ttl_deadline,
            Table.TTL_OWNER: self._ttl_owner,
            Table.PREPARED: self._prepared,
            Table.DECIDED: self._decided,
            Table.PHASE: self._phase,
            Table.REQUEST: self._request,
            **{table: _parses(message) for table, message in _CATALOG_ROWS.items()},
        }

    def run(self, advanced: Callable[[int], None]) -> None:
        """Check all rows, and periodically call `advanced` with the number checked so far. Raise
        EngineDamage if the engine cannot read a row.
        """
        self._check_meta()
        start, end = space_prefix(self._space), space_prefix(self._space + 1)
        for number, (key, row) in enumerate(self._engine.scan(start, end), 1):
            if number % PROGRESS_ROWS == 0:
                advanced(number)
            self._check_row(key, row)
        # The scan has matched each event to a key version, which takes only two point reads. The
        # reverse search is slow, so run it only if the numbers of versions and events differ.
        if self._unmatched and self.meta is not None:
            self._search_events()

    def _check_row(self, key: bytes, row: bytes) -> None:
        table = _TABLES.get(key[PREFIX_BYTES - 1])
        if table is None:
            self._report(key, f"the row belongs to the unknown table {key[PREFIX_BYTES - 1]}")
            return
        self.counts[table.name.lower()] += 1
        check = self._checks.get(table)
        if check is not None and self.meta is not None:  # the checks need the meta row
            self._run_check(check, key, row)

    def _run_check(self, check: Callable[[bytes, bytes], None], key: bytes, row: bytes) -> None:
        try:
            check(key[PREFIX_BYTES:], row)
        except InvalidRow as error:
            self._report(key, str(error))
        except (IndexError, struct.error) as error:
            table = _TABLES[key[PREFIX_BYTES - 1]].name.lower()
            self._report(key, f"the {table} row has an invalid length: {error}")

    def _search_events(self) -> None:
        """Report each version that has no event."""
        for table, check in (
            (Table.CURRENT, self._event_of_current),
            (Table.HISTORY, self._event_of_pointer),
        ):
            start, end = table_prefix(self._space, table), table_end(self._space, table)
            for key, row in self._engine.scan(start, end):
                self._run_check(check, key, row)

    def _report(self, key: bytes, message: str) -> None:
        group = self._replica.group
        self._findings.add(STATE_DIRECTORY, None, f"group {group}, row {key.hex()}: {message}")

    # --- Against the log ---

    def _check_meta(self) -> None:
        replica = self._replica
        row = self._engine.get(MetaRow.key(self._space))
        least = max(replica.checkpoint_index, replica.log_start[0])
        if row is None:
            if least:
                self._report(
                    MetaRow.key(self._space),
                    f"the meta row is missing, but the log records a checkpoint at entry {least}",
                )
            return
        try:
            self.meta = meta = MetaRow.decode(self._space, row)
        except StorageError as error:
            self._report(MetaRow.key(self._space), str(error))
            return
        last = replica.log_start[0] + len(replica.entries)
        if not least <= meta.index <= last:
            self._report(
                MetaRow.key(self._space),
                f"the state ends at entry {meta.index}, but the log requires an entry from "
                f"{least} to {last}",
            )
        elif meta.index > replica.log_start[0]:
            entry = replica.entries[meta.index - replica.log_start[0] - 1]
            if (entry.term, entry.stamp) != (meta.term, meta.stamp):
                self._report(
                    MetaRow.key(self._space),
                    f"entry {meta.index} was applied with term {meta.term} and log time "
                    f"{meta.stamp}, but has term {entry.term} and log time {entry.stamp} in the "
                    "log",
                )

    # --- Checks by table ---
    # Each receives the row key without its space and table (`rest`), and the row. `escaped` is
    # always an escaped user key.

    def _other_meta(self, rest: bytes, row: bytes) -> None:
        if rest == LIMITS_ROW:
            self._limits(row)
        elif rest == FREEZE:
            EPOCH.unpack(row)
        elif rest == RENEWED and STAMP.unpack(row)[0] > self._meta_row().stamp:
            raise InvalidRow("a key with a TTL was renewed after the last applied entry")

    def _limits(self, row: bytes) -> None:
        try:
            stored = decode_limits(self._space, row)
        except DamagedRows as error:
            raise InvalidRow(error.reason) from None
        if stored.request_period_start > self._meta_row().stamp:
            raise InvalidRow("the limits were raised after the last applied entry")

    def _current(self, rest: bytes, version: bytes) -> None:
        if not rest.endswith(KEY_END):
            raise InvalidRow(
                "the database is corrupt: this row's RocksDB key does not end with the required "
                "terminator bytes"
            )
        meta = self._meta_row()
        create, mod, number, lease, _, _ = VERSION.unpack_from(self._complete(rest, version))
        if not 0 < create <= mod <= meta.revision or number < 1:
            raise InvalidRow(
                f"the database is corrupt: key {unescape(rest)!r} has create revision {create}, "
                f"mod revision {mod} and version {number}, in a group whose current revision is "
                f"{meta.revision}; expected 0 < create revision <= mod revision <= current "
                "revision, and version >= 1"
            )
        if lease and self._engine.get(self._lease_key_prefix + LEASE_ID.pack(lease) + rest) is None:
            raise InvalidRow(
                f"the stored key is attached to lease {lease}, but is missing from that lease's "
                "list of keys"
            )
        if is_reference(version):
            self._check_reference(rest, version)
        elif mod > meta.compacted_revision:
            self._unmatched += 1

    def _check_reference(self, escaped: bytes, reference: bytes) -> None:
        revision = mod_revision(reference)
        value = self._engine.get(value_row_key(self._space, revision, escaped))
        if value is None or len(value) != value_bytes(reference):
            raise InvalidRow(
                f"the database is corrupt: the value of key {unescape(escaped)!r} at revision "
                f"{revision} is missing or has the wrong length"
            )
        if revision > self._meta_row().compacted_revision:
            self._unmatched += 1

    def _value(self, rest: bytes, _: bytes) -> None:
        revision = rest[: REVISION.size]
        escaped = rest[REVISION.size :]
        version = self._engine.get(self._current_prefix + escaped) or b""
        # The second field of a version is its mod revision.
        if version[REVISION.size : 2 * REVISION.size] != revision:
            past = self._engine.get(self._history_prefix + escaped + revision) or b""
            version = past[1:]  # without the HistoryKind
        if not is_reference(version):
            raise InvalidRow(
                "the database is corrupt: found a large value that belongs to no version of a key"
            )

    def _large(self, rest: bytes, version: bytes) -> None:
        if self._engine.get(self._current_prefix + rest) != version[:SUMMARY_BYTES]:
            raise InvalidRow(
                "the database is corrupt: found a large value that belongs to no key; the key that "
                "it was written for is missing or has a different revision"
            )

    def _complete(self, escaped: bytes, row: bytes) -> bytes:
        """Return the newest version of a key including its value, given the key's stored `row`.
        Raise InvalidRow if the value is stored separately and is missing.
        """
        if len(row) != SUMMARY_BYTES:
            return row
        version = self._engine.get(large_key(self._space, self._current_prefix + escaped))
        if version is None:
            raise InvalidRow(
                "the database is corrupt: the key's metadata is stored, but its value is missing"
            )
        return version

    def _event_of_current(self, rest: bytes, row: bytes) -> None:
        version = self._complete(rest, row)
        _, mod, _, _, chunk, offset = VERSION.unpack_from(version)
        if mod <= self._meta_row().compacted_revision:
            return
        if is_reference(version):
            is_found = self._has_event(rest, version)
        else:
            is_found = self._event_at(mod, chunk, offset) == (rest, version)
        if not is_found:
            raise InvalidRow(
                "the database is corrupt: a stored key was last modified at revision "
                f"{mod}, but the change event of that revision is missing or has a different key "
                "or value"
            )

    def _history(self, rest: bytes, row: bytes) -> None:
        meta = self._meta_row()
        escaped = rest[: -REVISION.size]
        (revision,) = REVISION.unpack(rest[-REVISION.size :])
        if not escaped.endswith(KEY_END) or not row or revision > meta.revision:
            raise InvalidRow(
                "a stored history record (a past version of a key) is corrupt: it is empty, has "
                "a malformed key, or has a revision above the group's current revision"
            )
        match row[0]:
            case HistoryKind.POINTER:
                _, superseding, _, _ = POINTER.unpack(row)
                if superseding > meta.compacted_revision:
                    # A past version stores the revision that replaced it, which must exist too.
                    self._check_superseding(escaped, superseding)
                    if revision > meta.compacted_revision:
                        self._unmatched += 1
                    else:
                        # This version was still current at the compacted revision, so clients can
                        # read its value. `_event` skips compacted events, so check the value here.
                        self._event_of_pointer(rest, row)
            case HistoryKind.INLINE:
                if mod_revision(row[1:]) != revision:
                    raise InvalidRow(
                        f"the database is corrupt: a past version of key {unescape(escaped)!r} is "
                        f"stored under revision {revision}, but its data has revision "
                        f"{mod_revision(row[1:])}"
                    )
                if is_reference(row[1:]):
                    self._check_reference(escaped, row[1:])
            case HistoryKind.TOMBSTONE:
                if len(row) != 1:
                    raise InvalidRow(
                        "the database is corrupt: the deletion marker of key "
                        f"{unescape(escaped)!r} at revision {revision} contains a value, but must "
                        "be empty"
                    )
            case kind:
                raise InvalidRow(
                    f"the database is corrupt: the record of key {unescape(escaped)!r} at revision "
                    f"{revision} has the unknown type code {kind}"
                )

    def _event_of_pointer(self, rest: bytes, row: bytes) -> None:
        escaped = rest[: -REVISION.size]
        (revision,) = REVISION.unpack(rest[-REVISION.size :])
        is_compacted = revision <= self._meta_row().compacted_revision
        if is_reference(row[1:]) and not (is_compacted or self._has_event(escaped, row[1:])):
            raise InvalidRow(
                f"the database is corrupt: the change event of key {unescape(escaped)!r} at "
                f"revision {revision} is missing"
            )
        if row[0] != HistoryKind.POINTER:
            return
        _, superseding, chunk, offset = POINTER.unpack(row)
        if superseding <= self._meta_row().compacted_revision:
            return
        found = self._event_at(revision, chunk, offset)
        if found is None or found[0] != escaped or mod_revision(found[1]) != revision:
            raise InvalidRow(
                f"the database is corrupt: the value that a key had at revision {revision} cannot "
                "be read, because the change event that stores the value is missing or belongs to "
                "another key or revision"
            )

    def _check_superseding(self, escaped: bytes, superseding: int) -> None:
        """Raise InvalidRow unless the key was written or deleted at the revision `superseding`."""
        history = self._history_prefix + escaped
        current = self._engine.get(self._current_prefix + escaped)
        if current is not None and mod_revision(current) == superseding:
            return
        if self._engine.get(history + REVISION.pack(superseding)) is None:
            raise InvalidRow(
                f"the database is corrupt: the history of key {unescape(escaped)!r} refers to a "
                f"write or deletion at revision {superseding}, but that change is missing from "
                "storage"
            )

    def _event(self, rest: bytes, row: bytes) -> None:
        meta = self._meta_row()
        last_revision, chunk = EVENT_KEY.unpack(rest)
        if last_revision > meta.revision:
            raise InvalidRow(
                "the database is corrupt: a group has stored change events up to revision "
                f"{last_revision}, but the group is only at revision {meta.revision}"
            )
        if last_revision <= meta.compacted_revision:
            return
        found = list(_events(row))
        _check_leases(row, [version for _, (_, _, version) in found])
        for offset, (previous, key, version) in found:
            revision = mod_revision(version)
            # `previous` is negated if the replaced value is in the value table.
            if not abs(previous) < revision <= last_revision:
                raise InvalidRow(
                    f"the database is corrupt: a change event of key {key!r} has revision "
                    f"{revision}, but its revision must be greater than {abs(previous)} (its "
                    f"previous revision) and at most {last_revision} (the last revision of the log "
                    "entry that wrote the event)"
                )
            _, _, number, _, own_chunk, own_offset = VERSION.unpack_from(version)
            # A reference uses the chunk and offset fields for other purposes.
            if (own_chunk, own_offset) != (chunk, offset) and not is_reference(version):
                raise InvalidRow(
                    f"the database is corrupt: the change event of revision {revision} is stored "
                    f"in chunk {chunk} at byte {offset}, but its header specifies chunk "
                    f"{own_chunk} at byte {own_offset}"
                )
            if revision <= meta.compacted_revision:
                continue
            self._match(escape(key), revision, version, number)

    def _match(self, escaped: bytes, revision: int, version: bytes, number: int) -> None:
        """Match an event to its key's version at `revision`. Raise InvalidRow if there is none.

        `number` is the key's version number, which is 0 for a deletion.
        """
        if number:
            current = self._engine.get(self._current_prefix + escaped)
            if current is not None and self._complete(escaped, current) == version:
                self._unmatched -= 1
                return
        history_key = self._history_prefix + escaped + REVISION.pack(revision)
        past = self._engine.get(history_key)
        if past is None:
            raise InvalidRow(
                f"the database is corrupt: a change event is stored for revision {revision} of key "
                f"{unescape(escaped)!r}, but that version of the key is missing from storage"
            )
        _, _, _, _, chunk, offset = VERSION.unpack_from(version)
        is_pointer = past[0] == HistoryKind.POINTER and POINTER.unpack(past)[2:] == (chunk, offset)
        is_same_reference = is_reference(version) and past[1:] == version
        # Other past versions, such as tombstones, are not counted in `_unmatched`.
        if is_pointer or is_same_reference:
            self._unmatched -= 1

    def _session(self, rest: bytes, row: bytes) -> None:
        meta = self._meta_row()
        identity, index = SESSION_KEY.unpack(rest)
        stamp, _, count = SESSION_ROW.unpack_from(row)
        offset = SESSION_ROW.size
        for _ in range(count):
            _, size = SESSION_RESULT.unpack_from(row, offset)
            offset += SESSION_RESULT.size + size
        if len(row) not in (offset, offset + OWNER.size):
            raise InvalidRow(
                "the database is corrupt: the stored client session has an invalid length of "
                f"{len(row)} bytes (session {identity}, with {count} cached results)"
            )
        if index > meta.index or stamp > meta.stamp:
            raise InvalidRow(
                f"the database is corrupt: client session {identity} is recorded as last used at "
                f"log entry {index} (time {stamp} ms), but the replica has applied only up to "
                f"entry {meta.index} (time {meta.stamp} ms)"
            )

    def _lease(self, rest: bytes, row: bytes) -> None:
        (lease,) = LEASE_ID.unpack(rest)
        ttl_ms, deadline, is_ending, _ = LEASE_ROW.unpack_from(row)
        if len(row) not in (LEASE_ROW.size, LEASE_ROW.size + OWNER.size):
            raise InvalidRow(
                f"the database is corrupt: the stored record of lease {lease} has an invalid "
                f"length of {len(row)} bytes"
            )
        latest = self._meta_row().stamp + (0 if is_ending else ttl_ms)
        if not lease or ttl_ms <= 0 or deadline > latest:
            raise InvalidRow(
                f"stored lease {lease} is invalid: its id must not be 0, its TTL ({ttl_ms} ms) "
                f"must be positive, and its deadline ({deadline}) must be at most {latest}"
            )

    def _indexed(self, lease: int) -> LeaseState | None:
        """Return `lease` from the TTL table, which stores the leases of keys with a TTL."""
        row = self._engine.get(table_prefix(self._space, Table.TTL) + LEASE_ID.pack(lease))
        return None if row is None else lease_in(row, keys=1, is_indexed=True)

    def _ttl(self, rest: bytes, row: bytes) -> None:
        (identity,) = LEASE_ID.unpack(rest)
        lease = lease_in(row, keys=1, is_indexed=True)
        self._ttl_counts[lease.owner] += 1
        self._lease(rest, row)
        # The row (0, owner) stores the number of the owner's keys.
        needed = [(Table.TTL_DEADLINE, lease.deadline, identity), (Table.TTL_OWNER, 0, lease.owner)]
        if lease.owner:
            needed.append((Table.TTL_OWNER, lease.owner, identity))
        for table, *numbers in needed:
            index_key = table_prefix(self._space, table) + TTL_INDEX.pack(*numbers)
            if self._engine.get(index_key) is None:
                raise InvalidRow(f"lease {identity} is missing from the index {table.name.lower()}")

    def _ttl_deadline(self, rest: bytes, row: bytes) -> None:
        deadline, identity = TTL_INDEX.unpack(rest)
        if row or (lease := self._indexed(identity)) is None or lease.deadline != deadline:
            raise InvalidRow(f"the indexed lease {identity} is missing or has another deadline")

    def _ttl_owner(self, rest: bytes, row: bytes) -> None:
        owner, number = TTL_INDEX.unpack(rest)
        if not owner:
            # This row counts the keys of the user `number`. The TTL table sorts earlier, so all of
            # them have been seen.
            (count,) = TTL_COUNT.unpack(row)
            found = self._ttl_counts[number]
            if count != found:
                raise InvalidRow(f"user {number} has {found} keys with a TTL, not {count}")
        elif row or (lease := self._indexed(number)) is None or lease.owner != owner:
            raise InvalidRow(f"the indexed lease {number} is missing or has another owner")

    def _has_lease(self, lease: int) -> bool:
        stored = self._engine.get(self._lease_prefix + LEASE_ID.pack(lease))
        return stored is not None or self._indexed(lease) is not None

    def _lease_key(self, rest: bytes, row: bytes) -> None:
        (lease,) = LEASE_ID.unpack_from(rest)
        escaped = rest[LEASE_ID.size :]
        if row or not self._has_lease(lease):
            raise InvalidRow(
                f"the database is corrupt: the record that attaches a key to lease {lease} is "
                "malformed, or the lease itself is missing from storage"
            )
        current = self._engine.get(self._current_prefix + escaped)
        if current is None or lease_of(current) != lease:
            raise InvalidRow(
                f"lease {lease} lists a key as attached, but that key is missing or has a "
                "different lease, so this node's stored keys and leases contradict each other"
            )

    def _prepared(self, rest: bytes, row: bytes) -> None:
        (since,) = PREPARED_ROW.unpack_from(row)
        prepare = _parsed(Prepare, row[PREPARED_ROW.size :])
        self._check_transaction(rest, prepare.transaction.number, since)

    def _phase(self, rest: bytes, row: bytes) -> None:
        phase = _parsed(Phase, row)
        self._check_transaction(rest, phase.transaction.number, phase.since)
        if self._engine.get(table_prefix(self._space, Table.PREPARED) + rest) is None:
            raise InvalidRow(
                f"the database is corrupt: transaction {rest.hex()} is not prepared in this "
                "partition, but is recorded as being in a later phase of the three-phase commit "
                "protocol"
            )

    def _check_transaction(self, rest: bytes, number: bytes, since: int) -> None:
        if number != rest or since > self._meta_row().stamp:
            raise InvalidRow(
                f"the record of transaction {number.hex()} is invalid: either it is stored under "
                f"the wrong id, or its timestamp ({since} ms) is later than the last applied log "
                "entry"
            )

    def _decided(self, rest: bytes, row: bytes) -> None:
        DECIDED_KEY.unpack(rest)  # checks the length
        outcome, since, _ = DECIDED_ROW.unpack_from(row)
        participants = len(row) - DECIDED_ROW.size
        if outcome not in (COMMITTED, ABORTED) or participants % PARTICIPANT.size:
            raise InvalidRow(
                "the database is corrupt: the record of a finished transaction has an invalid "
                f"outcome code ({outcome}) or a participant list of invalid length ({participants} "
                f"bytes); the code must be {COMMITTED} or {ABORTED}, and the length a multiple of "
                f"{PARTICIPANT.size}"
            )
        if since > self._meta_row().stamp:
            raise InvalidRow(
                "the database is corrupt: the record of a finished transaction has a timestamp in "
                f"the future: {since} ms is later than the timestamp of the last applied log entry "
                f"({self._meta_row().stamp} ms)"
            )

    def _request(self, rest: bytes, row: bytes) -> None:
        if not rest:  # the row with the total size of the others
            REQUEST_BYTES.unpack(row)  # checks the length
            return
        (period,) = REQUEST_PERIOD.unpack_from(rest)
        # `period` counts periods of log time, whose length `verify` does not know. A period has at
        # least 1 ms, so its number cannot exceed the log time.
        if period > self._meta_row().stamp:
            raise InvalidRow(
                "the database is corrupt: the cached result of a client request has a timestamp "
                f"in the future: its timestamp is {period} ms or later, but the last applied log "
                f"entry has the timestamp {self._meta_row().stamp} ms"
            )
        _parsed(Result, row[DIGEST_BYTES:])

    def _has_event(self, escaped: bytes, reference: bytes) -> bool:
        """Return whether the event of `reference` is stored. This needs a search, because a
        reference does not store the position of its event.
        """
        start = self._event_prefix + EVENT_KEY.pack(mod_revision(reference), 0)
        rows = self._engine.scan(start, table_end(self._space, Table.EVENT))
        # The event rows of one entry differ only in the last two bytes of the key, the chunk.
        first_entry = next(groupby(rows, lambda row: row[0][:-2]), None)
        if first_entry is None:
            return False
        _, entry_rows = first_entry
        wanted = (unescape(escaped), reference)
        return any(event[1:] == wanted for _, row in entry_rows for _, event in _events(row))

    def _event_at(self, revision: int, chunk: int, offset: int) -> tuple[bytes, bytes] | None:
        """Return the escaped key and version of the event at `chunk` and `offset` in the entry
        that wrote `revision`, or None.
        """
        prefix = self._event_prefix
        end = table_end(self._space, Table.EVENT)
        first = next(self._engine.scan(prefix + EVENT_KEY.pack(revision, 0), end), None)
        if first is None:
            return None
        last_revision, _ = EVENT_KEY.unpack_from(first[0], PREFIX_BYTES)
        row = self._engine.get(prefix + EVENT_KEY.pack(last_revision, chunk))
        if row is None or offset + EVENT.size > len(row):
            return None
        _, key_bytes, version_bytes = EVENT.unpack_from(row, offset)
        start = offset + EVENT.size + key_bytes
        key = row[offset + EVENT.size : start]
        escaped = escape(key)
        return escaped, row[start : start + version_bytes]

    def _meta_row(self) -> MetaRow:
        assert self.meta is not None, "the meta row must be checked first"
        return self.meta


def _check_leases(row: bytes, versions: list[bytes]) -> None:
    """Raise InvalidRow unless each lease record in the trailer of the event row `row` refers to one
    of its `versions`, and has a TTL exactly if that version has a lease.
    """
    for record in trailer_of(row).leases:
        position = record.position
        if position >= len(versions) or bool(record.ttl_ms) != bool(lease_of(versions[position])):
            raise InvalidRow(
                f"the database is corrupt: a row of {len(versions)} change events records a lease "
                f"that does not fit its event {position}"
            )


def _events(row: bytes) -> Iterator[tuple[int, tuple[int, bytes, bytes]]]:
    """Yield ``(offset, (previous revision, key, version))`` for each event in `row`. Raise
    InvalidRow if an event is truncated.
    """
    offset = EVENT_ROW.size
    size = events_end(row)
    if size <= offset:
        raise InvalidRow(f"a row of change events has {len(row)} bytes, but no event")
    _parsed(EventTrailer, row[size : -TRAILER_LENGTH.size])
    while offset < size:
        previous, key_bytes, version_bytes = EVENT.unpack_from(row, offset)
        start = offset + EVENT.size
        end = start + key_bytes + version_bytes
        if end > size:
            raise InvalidRow(
                f"a stored change event is truncated: it starts at offset {offset} and needs "
                f"{end - start} bytes, but its database row has only {len(row)} bytes"
            )
        yield offset, (previous, row[start : start + key_bytes], row[start + key_bytes : end])
        offset = end


def _parses(message: type[Message]) -> Callable[[bytes, bytes], None]:
    def check(_: bytes, row: bytes) -> None:
        _parsed(message, row)

    return check


def _parsed[M: Message](message: type[M], row: bytes) -> M:
    try:
        return message.FromString(row)
    except DecodeError:
        raise InvalidRow(
            f"the database row does not parse as a {message.__name__} protobuf message"
        ) from None
