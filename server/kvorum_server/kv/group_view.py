"""Between the rows of a partition and the items of a backup file, in both directions.

Saving reads the leases and the *current* rows of a view that does not move, slice by slice, and
encodes them as the file wants them. Restoring makes the rows of a new group from them: current rows
with the revisions and versions they had, and a meta row that says where the group stands. Sessions,
old versions and the events that hold them are left out: a command that was sent to the old cluster
has nothing to do with this one.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass

from kvorum_proto.backup_pb2 import BackupGroup
from kvorum_proto.wire.backup_file import BackupItem, BackupLease, encode_item, encode_lease
from kvorum_server.kv.mvcc import FIRST_REVISION
from kvorum_server.kv.rows import LEASE_ID, LEASE_ROW, VERSION
from kvorum_server.storage.engine import EngineSnapshot
from kvorum_server.storage.rows import (
    PREFIX_BYTES,
    MetaRow,
    Table,
    escape,
    table_end,
    table_prefix,
    unescape,
)
from kvorum_server.types import GroupId

REVISION_BUMP_DEFAULT = 1_000_000_000
"""No survivor is so many writes behind what was lost."""

COUNTER_MAX = 1 << 52
"""No revision, index, term or time has ever counted so far: room to go on from it."""


@dataclass(frozen=True, slots=True)
class Slice:
    """Some items or leases as the file holds them, and how many they are."""

    count: int
    payload: bytes


class GroupView:
    """What a file says of a group, as an engine has it between two turns. Close it when done.

    Raises NewerFormat or DamagedRows when the rows cannot be used.
    """

    __slots__ = ("_snapshot", "_space", "saved")

    def __init__(self, group: GroupId, space: int, snapshot: EngineSnapshot) -> None:
        row = snapshot.get(MetaRow.key(space))
        meta = MetaRow(revision=FIRST_REVISION) if row is None else MetaRow.decode(space, row)
        self._snapshot = snapshot
        self._space = space
        self.saved = BackupGroup(
            group=group,
            revision=meta.revision,
            compacted_revision=meta.compacted_revision,
            index=meta.index,
            term=meta.term,
            log_time=meta.stamp,
        )

    def leases(self) -> Iterator[bytes]:
        """The leases, encoded, by id; lazily, and before the view is closed."""
        for rest, row in self._rows(Table.LEASE):
            (lease,) = LEASE_ID.unpack(rest)
            ttl_ms, _, is_ending, is_private = LEASE_ROW.unpack_from(row)
            yield encode_lease(lease, ttl_ms, is_ending, is_private)

    def items(self) -> Iterator[bytes]:
        """The items, encoded, in key order; lazily, and before the view is closed."""
        for escaped, row in self._rows(Table.CURRENT):
            create_revision, mod_revision, version, lease, _, _ = VERSION.unpack_from(row)
            key, value = unescape(escaped), row[VERSION.size :]
            yield encode_item(key, value, create_revision, mod_revision, version, lease)

    def _rows(self, table: Table) -> Iterator[tuple[bytes, bytes]]:
        start, end = table_prefix(self._space, table), table_end(self._space, table)
        return ((key[PREFIX_BYTES:], row) for key, row in self._snapshot.scan(start, end))

    def close(self) -> None:
        """Lets the engine forget the old rows. Idempotent."""
        self._snapshot.close()


def slices(encoded: Iterable[bytes], *, rows_max: int, bytes_max: int) -> Iterator[Slice]:
    """Items or leases in slices within both limits; one that is larger goes alone.

    >>> list(slices([b"a", b"b", b"c"], rows_max=2, bytes_max=1000))
    [Slice(count=2, payload=b'ab'), Slice(count=1, payload=b'c')]
    """
    gathered: list[bytes] = []
    size = 0
    for one in encoded:
        if gathered and (len(gathered) >= rows_max or size + len(one) > bytes_max):
            yield Slice(len(gathered), b"".join(gathered))
            gathered, size = [], 0
        gathered.append(one)
        size += len(one)
    if gathered:
        yield Slice(len(gathered), b"".join(gathered))


def revision_after(held: int, now: int, bump: int = REVISION_BUMP_DEFAULT) -> int:
    """Where revisions go on above all that was given out since ``held``: at ``now``, which is later
    each time, or beyond what is held if that is later still.

    >>> revision_after(7, 1000, 100), revision_after(1001, 1000, 100)
    (1000, 1101)
    """
    return now if now > held else held + bump


def restored_meta(saved: BackupGroup, revision_bump: int, revision_min: int = 0) -> MetaRow:
    """Where the new group begins: beyond everything that the old one can have reached.

    Its revision is the old one plus a *bump*, or a later one that is told, above those of earlier
    restores, and everything below is compacted: whoever watched the old cluster, or reads at one of
    its revisions, is told ``Compacted`` and starts over instead of missing what was lost, and a
    fencing token handed out before the restore is below every one after it. Its first index is
    raised by the bump: ids of sessions are made of indexes, so none that the old cluster gave out
    can come to mean another client's session. Log time and term go on from where they were.

    >>> restored_meta(BackupGroup(revision=7, index=9, term=3, log_time=1000), 100)
    MetaRow(index=109, term=3, stamp=1000, revision=107, compacted_revision=107)
    """
    assert revision_bump > 0, "a restored group does not repeat revisions"
    revision = revision_after(saved.revision, revision_min, revision_bump)
    return MetaRow(
        index=saved.index + revision_bump,
        term=max(saved.term, 1),
        stamp=saved.log_time,
        revision=revision,
        compacted_revision=revision,
    )


def restored_leases(
    space: int, meta: MetaRow, leases: Iterable[BackupLease]
) -> dict[bytes, bytes | None]:
    """The leases of a new group, each with its whole time before it; what was ending goes on.

    Whoever holds one may find the new cluster and renew it, and if nobody does, it ends with its
    keys like any other.
    """
    prefix = table_prefix(space, Table.LEASE)
    rows: dict[bytes, bytes | None] = {}
    for lease, ttl_ms, is_ending, is_private in leases:
        deadline = meta.stamp if is_ending else meta.stamp + ttl_ms
        row = LEASE_ROW.pack(ttl_ms, deadline, is_ending, is_private)
        rows[prefix + LEASE_ID.pack(lease)] = row
    return rows


def restored_items(space: int, items: Iterable[BackupItem]) -> dict[bytes, bytes | None]:
    """The current rows of a new group, and what its leases know of them.

    They point to no event: below the compacted revision nobody looks for one.
    """
    prefix, lease_prefix = table_prefix(space, Table.CURRENT), table_prefix(space, Table.LEASE_KEY)
    rows: dict[bytes, bytes | None] = {}
    for key, value, create_revision, mod_revision, version, lease in items:
        escaped = escape(key)
        head = VERSION.pack(create_revision, mod_revision, version, lease, 0, 0)
        rows[prefix + escaped] = head + value
        if lease:
            rows[lease_prefix + LEASE_ID.pack(lease) + escaped] = b""
    return rows


def impossible(saved: BackupGroup) -> str | None:
    """Why no group can have stood where the file says; None when it can have.

    >>> impossible(BackupGroup(group=1, revision=0))
    'group 1 cannot be at revision 0, index 0 and term 0'
    """
    counters = saved.revision, saved.index, saved.term, saved.log_time
    if saved.revision >= FIRST_REVISION and max(counters) <= COUNTER_MAX:
        return None
    return (
        f"group {saved.group} cannot be at revision {saved.revision}, index {saved.index} "
        f"and term {saved.term}"
    )


def impossible_lease(last: int, leases: Iterable[BackupLease]) -> str | None:
    """Why no group can have these leases after the one of id ``last``; None when it can.

    >>> impossible_lease(5, [BackupLease(5, 1000, False, False)])
    'lease 5 with a ttl of 1000 ms cannot follow lease 5'
    """
    for lease, ttl_ms, _, _ in leases:
        if lease <= last or not 0 < ttl_ms <= COUNTER_MAX:
            return f"lease {lease} with a ttl of {ttl_ms} ms cannot follow lease {last}"
        last = lease
    return None


def contradiction(
    saved: BackupGroup, leases: Container[int], last_key: bytes, items: Sequence[BackupItem]
) -> str | None:
    """Why items cannot follow ``last_key`` in a group as it was saved; None when they can.

    Digests say that a file is what was written; this says that what was written can be a state.

    >>> item = BackupItem(b"k", b"v", 2, 9, 1, 0)
    >>> contradiction(BackupGroup(group=1, revision=5), (), b"", [item])
    "the item b'k' was written at revision 9, its group is at 5"
    """
    for key, _, create_revision, mod_revision, version, lease in items:
        if key <= last_key:
            return f"the item {key!r} does not follow {last_key!r}"
        if mod_revision > saved.revision:
            return (
                f"the item {key!r} was written at revision {mod_revision}, "
                f"its group is at {saved.revision}"
            )
        if not 0 < create_revision <= mod_revision or not 0 < version <= COUNTER_MAX:
            return f"the item {key!r} was written before it was created, or not at all"
        if lease and lease not in leases:
            return f"the item {key!r} has lease {lease}, which its group has not"
        last_key = key
    return None
