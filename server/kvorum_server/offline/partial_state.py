"""Makes the rows of a partition consistent after some of them were lost, and names the losses.

The history is discarded, because ``recover`` compacts all old revisions anyway (see
``new_cluster.recovery``). The indexes are derived again, and a key whose value or lease is missing
is deleted.
"""

from collections import Counter
from collections.abc import Iterator, Sequence

from kvorum_server.kv.rows import LEASE_ID, TTL_COUNT, TTL_INDEX, mod_revision
from kvorum_server.kv.sessions.lease_state import lease_in
from kvorum_server.kv.sessions.ttl_index import TtlIndex
from kvorum_server.kv.versions.large_values import (
    SUMMARY_BYTES,
    is_reference,
    large_key,
    value_row_key,
)
from kvorum_server.kv.versions.mvcc import lease_of
from kvorum_server.offline.holes import Hole
from kvorum_server.storage.engine import Engine
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import (
    CLEARED,
    PREFIX_BYTES,
    MetaRow,
    Table,
    table_end,
    table_prefix,
    unescape,
)

Row = tuple[bytes, bytes]

_DESCRIPTIONS = {
    Table.SESSION: "client sessions, whose writes in the log are rejected",
    Table.LEASE: "leases",
    Table.PREPARED: "prepared transactions, whose writes in this group are missing",
    Table.DECIDED: "outcomes of transactions, which other groups may therefore abort",
    Table.PHASE: "phases of three-phase commits",
    Table.REQUEST: "request ids, so a retry of such a request runs again",
}
"""How the loss of each table is described to the operator. Lost keys are named separately."""


def touches(holes: Sequence[Hole], space: int, table: Table) -> bool:
    start, end = table_prefix(space, table), table_end(space, table)
    return any(hole.start < end and start < hole.end for hole in holes)


class PartialState:
    """The rows of `space` in `engine`, from which those in `holes` are missing."""

    def __init__(self, engine: Engine, space: int, holes: Sequence[Hole]) -> None:
        self._engine = engine
        self._space = space
        self._holes = holes
        self.losses: list[str] = []
        """One phrase for each loss. Complete once `consistent_rows` is exhausted."""

    def consistent_rows(self) -> Iterator[Row]:
        """Yield the rows of a valid state, in no particular order."""
        self._describe_holes()
        yield from self._meta_rows()
        yield from self._key_rows()
        used = self._used_leases()
        yield from self._lease_rows(used)
        yield from self._ttl_rows(used)
        for table in (Table.SESSION, Table.PREPARED, Table.DECIDED):
            yield from self._scan(table)
        for key, row in self._scan(Table.PHASE):
            if self._has(Table.PREPARED, key[PREFIX_BYTES:]):
                yield key, row
        # One row of this table holds the size of all others, so a partial table is discarded.
        if not touches(self._holes, self._space, Table.REQUEST):
            yield from self._scan(Table.REQUEST)

    def missing_values(self) -> Iterator[bytes]:
        for key, version in self._scan(Table.CURRENT):
            value_key = self._value_key(key, version)
            if value_key and self._engine.get(value_key) is None:
                yield value_key

    def _describe_holes(self) -> None:
        start = table_prefix(self._space, Table.CURRENT)
        end = table_end(self._space, Table.CURRENT)
        for hole in self._holes:
            if not touches([hole], self._space, Table.CURRENT):
                continue
            before = next(self._engine.scan(start, min(hole.start, end), reverse=True), None)
            after = next(self._engine.scan(max(hole.end, start), end), None)
            bounds = []
            if before:
                bounds.append(f"after {_shown(before[0])}")
            if after:
                bounds.append(f"before {_shown(after[0])}")
            self.losses.append(f"any key {' and '.join(bounds)}" if bounds else "all keys")
        for table, description in _DESCRIPTIONS.items():
            if touches(self._holes, self._space, table):
                self.losses.append(f"possibly {description}")

    def _meta_rows(self) -> Iterator[Row]:
        meta_key = MetaRow.key(self._space)
        for key, row in self._scan(Table.META):
            if key == meta_key:
                meta = MetaRow.decode(self._space, row)
                meta.compacted_revision = meta.revision
                yield key, meta.encode()
            elif key != meta_key + CLEARED:  # this cursor refers to the discarded history
                yield key, row

    def _key_rows(self) -> Iterator[Row]:
        for key, version in self._scan(Table.CURRENT):
            escaped = key[PREFIX_BYTES:]
            value_key = self._value_key(key, version)
            value = self._engine.get(value_key) if value_key else None
            lease = lease_of(version)
            lease_id = LEASE_ID.pack(lease)
            if value_key and value is None:
                self.losses.append(f"the key {_shown(key)}")
            elif lease and not (self._has(Table.LEASE, lease_id) or self._has(Table.TTL, lease_id)):
                self.losses.append(f"the key {_shown(key)}, whose TTL or lease is unknown")
            else:
                yield key, version
                if value is not None:
                    yield value_key, value
                if lease:
                    yield table_prefix(self._space, Table.LEASE_KEY) + lease_id + escaped, b""

    def _value_key(self, key: bytes, version: bytes) -> bytes:
        """Return the key of the row with the value of `version`, or b"" if the value is inline."""
        if is_reference(version):
            return value_row_key(self._space, mod_revision(version), key[PREFIX_BYTES:])
        return large_key(self._space, key) if len(version) == SUMMARY_BYTES else b""

    def _used_leases(self) -> set[int]:
        """Return the leases that still have a key. A private or ending lease must have one."""
        used = set()
        for key, version in self._scan(Table.CURRENT):
            value_key = self._value_key(key, version)
            if not value_key or self._engine.get(value_key):
                used.add(lease_of(version))
        return used

    def _lease_rows(self, used: set[int]) -> Iterator[Row]:
        for key, row in self._scan(Table.LEASE):
            (identity,) = LEASE_ID.unpack_from(key, PREFIX_BYTES)
            lease = lease_in(row, keys=0, is_indexed=False)
            if identity in used or not (lease.is_private or lease.is_ending):
                yield key, row

    def _ttl_rows(self, used: set[int]) -> Iterator[Row]:
        index = TtlIndex(self._space, Overlay(self._engine))
        counts: Counter[int] = Counter()
        for key, row in self._scan(Table.TTL):
            (identity,) = LEASE_ID.unpack_from(key, PREFIX_BYTES)
            if identity in used:
                lease = lease_in(row, keys=1, is_indexed=True)
                counts[lease.owner] += 1
                yield key, row
                for index_key in index.index_keys(identity, lease):
                    yield index_key, b""
        # The row (0, owner) stores the number of the owner's keys.
        for owner, count in counts.items():
            key = table_prefix(self._space, Table.TTL_OWNER) + TTL_INDEX.pack(0, owner)
            yield key, TTL_COUNT.pack(count)

    def _scan(self, table: Table) -> Iterator[Row]:
        return self._engine.scan(table_prefix(self._space, table), table_end(self._space, table))

    def _has(self, table: Table, rest: bytes) -> bool:
        return self._engine.get(table_prefix(self._space, table) + rest) is not None


def _shown(current_row: bytes) -> str:
    return repr(unescape(current_row[PREFIX_BYTES:]).decode(errors="backslashreplace"))
