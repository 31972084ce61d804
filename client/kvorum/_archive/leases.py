"""Choose the leases of a restored state. They are kept in a temporary SQLite database.

From feature level 8, each write records its lease. For an older write, a segment describes the
lease only if the lease still existed when the archiver read the write. Each put with a TTL ends the
key's previous lease, so the lease of a key that was refreshed often may be unknown.

A key with a TTL is restored with its remaining time if that is known. Keep-alives are not archived,
so every other known lease gets its full TTL. An unknown lease gets the TTL of another version of
its key if possible, and otherwise expires immediately.
"""

import enum
import sqlite3
from collections.abc import Iterable, Iterator, Sequence

from kvorum._kv.leases.lease_keeper import MANAGED_LEASE_MIN
from kvorum_proto.archive_pb2 import SegmentGroup
from kvorum_proto.command_pb2 import EventLeases
from kvorum_proto.wire.backup_file import BackupLease, LeasesBlock, encode_lease


class Origin(enum.IntEnum):
    """The source of a lease's description. A client may reuse the id of a lease that has ended, so
    a description with a higher value takes precedence.
    """

    LATER = 0
    """A change after the restored time. Of several, the first is used."""
    BASE = 1
    EARLIER = 2
    """A change up to the restored time. Of several, the last is used."""


# `part` is the number of a partition.
# `leases` has the best description of each lease, `versions` the lease of each version of a key,
# and `used` the leases of the restored keys, with their first key and their number of keys.
SCHEMA = """
CREATE TABLE leases (
    part, id, ttl_ms, is_ending, is_private, owner, deadline, origin, PRIMARY KEY (part, id)
) WITHOUT ROWID;
CREATE TABLE versions (key, revision, lease, PRIMARY KEY (key, revision)) WITHOUT ROWID;
CREATE TABLE used (part, id, key, keys, PRIMARY KEY (part, id)) WITHOUT ROWID;
"""

DESCRIBE = f"""
INSERT INTO leases VALUES (?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT (part, id) DO UPDATE SET
    ttl_ms = excluded.ttl_ms, is_ending = excluded.is_ending, is_private = excluded.is_private,
    owner = excluded.owner, deadline = excluded.deadline, origin = excluded.origin
WHERE excluded.origin != {Origin.LATER:d} AND excluded.origin >= origin
"""

# Find the key's next version with a known TTL, or else its previous one.
NEAREST_TTL = """
WITH own (at) AS (SELECT max(revision) FROM versions WHERE key = :key AND lease = :lease)
SELECT ttl_ms, owner FROM own CROSS JOIN versions CROSS JOIN leases ON part = :part AND id = lease
WHERE key = :key AND is_private ORDER BY revision < at, abs(revision - at) LIMIT 1
"""

# The used leases without a description. The ids from `MANAGED_LEASE_MIN` on are omitted: they
# belong to `Lease` objects and locks, whose leases end with their clients anyway.
CREATE_UNKNOWN = """
CREATE TABLE unknown AS SELECT part, id, key, keys FROM used LEFT JOIN leases USING (part, id)
WHERE ttl_ms IS NULL AND id < ?
"""

# A keep-alive may have moved the deadline of a lease that started before the partition's last
# keep-alive, which was at the log time `renewed_at`.
FORGET_RENEWED = """
UPDATE leases SET deadline = NULL
WHERE part = :part AND deadline - ttl_ms <= :renewed_at AND NOT is_ending
AND id IN (SELECT id FROM used WHERE part = :part)
"""

# The leases of `AsyncClient.grant_lease`, which exist in all partitions.
CREATE_GRANTED = """
CREATE TABLE granted AS SELECT id, ttl_ms, owner FROM used JOIN leases USING (part, id)
WHERE NOT is_private AND NOT is_ending AND id < ? GROUP BY id
"""

# Copy the granted leases to a partition. If the partition has no keys of such a lease, its own
# description may be that of an earlier lease with the same id, and is replaced.
SPREAD_GRANTED = """
REPLACE INTO leases SELECT :part, id, ttl_ms, 0, 0, owner, NULL, 0 FROM granted
WHERE id NOT IN (SELECT id FROM used JOIN leases USING (part, id) WHERE part = :part)
"""


class Leases:
    """The leases that a base and its segments describe, and those that restored keys use."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        db.executescript(SCHEMA)

    def describe(
        self, group: int, leases: Iterable[BackupLease], origin: Origin, log_time: int = 0
    ) -> None:
        """Add `leases`, whose remaining times count from `log_time`."""
        rows = []
        for lease in leases:
            deadline = log_time + lease.remaining_ms if lease.remaining_ms else None
            rows.append((group, *lease[:5], deadline, origin))  # all fields before `remaining_ms`
        self._db.executemany(DESCRIBE, rows)

    def describe_recorded(
        self, group: int, lease: int, record: EventLeases, origin: Origin
    ) -> None:
        """Like `describe`, for the lease that a write has recorded."""
        deadline = record.deadline if record.private else None
        is_ending = False
        row = group, lease, record.ttl_ms, is_ending, record.private, record.owner, deadline, origin
        self._db.execute(DESCRIBE, row)

    def add_version(self, key: bytes, revision: int, lease: int) -> None:
        """Note that `key` had `lease` at `revision`, before or after the restored time."""
        if lease < MANAGED_LEASE_MIN:
            self._db.execute("REPLACE INTO versions VALUES (?, ?, ?)", (key, revision, lease))

    def use(self, group: int, lease: int, key: bytes) -> None:
        """Note that the restored `key` has `lease`."""
        self._db.execute(
            "INSERT INTO used VALUES (?, ?, ?, 1) "
            "ON CONFLICT (part, id) DO UPDATE SET keys = keys + 1",
            (group, lease, key),
        )

    def finish(self, ends: Sequence[SegmentGroup]) -> list[str]:
        """Complete the leases after the last `use`, and return warnings about uncertain TTLs.

        `ends` are the partitions of the segment that covers the restored time.
        """
        self._spread_granted(range(1, len(ends) + 1))
        renewed = sum(self._forget_deadlines(group, end) for group, end in enumerate(ends, 1))
        guessed = 0
        dropped = 0
        self._db.execute(CREATE_UNKNOWN, (MANAGED_LEASE_MIN,))
        for group, lease, key, keys in self._db.execute("SELECT * FROM unknown"):
            # Only a private lease can be guessed, and such a lease has one key.
            if keys == 1 and self._guess_ttl(group, lease, key):
                guessed += 1
            else:
                dropped += keys
        warnings = []
        if guessed:
            warnings.append(
                f"the archive lacks the TTL of {guessed:,} of the keys; a restore gives each the "
                "TTL of another version of that key"
            )
        if dropped:
            warnings.append(
                f"the archive lacks the lease or TTL of {dropped:,} of the keys; they expire "
                "immediately after a restore"
            )
        if renewed:
            warnings.append(
                f"a keep-alive may have renewed the TTL of {renewed:,} of the keys; a restore "
                "gives each its full TTL instead of its remaining time"
            )
        return warnings

    def _forget_deadlines(self, group: int, end: SegmentGroup) -> int:
        """Delete the uncertain deadlines, and return how many a keep-alive may have changed."""
        if not end.HasField("ttl_renewed_at"):  # the segment does not record keep-alives
            self._db.execute("UPDATE leases SET deadline = NULL WHERE part = ?", (group,))
            return 0
        if not end.ttl_renewed_at:  # no keep-alive has renewed a TTL
            return 0
        values = {"part": group, "renewed_at": end.ttl_renewed_at}
        return self._db.execute(FORGET_RENEWED, values).rowcount

    def _spread_granted(self, groups: Iterable[int]) -> None:
        # If one partition lacks a granted lease, `AsyncClient.keep_alive` treats the lease as
        # expired, and revokes it in the others.
        db = self._db
        db.execute(CREATE_GRANTED, (MANAGED_LEASE_MIN,))
        for group in groups:
            db.execute(SPREAD_GRANTED, {"part": group})
            db.execute("INSERT OR IGNORE INTO used SELECT ?, id, NULL, 0 FROM granted", (group,))

    def _guess_ttl(self, group: int, lease: int, key: bytes) -> bool:
        """Give `lease` the TTL of the nearest version of `key`. Return whether there is one."""
        found = self._db.execute(
            NEAREST_TTL, {"part": group, "lease": lease, "key": key}
        ).fetchone()
        if found is None:
            return False
        ttl_ms, owner = found
        guessed = BackupLease(lease, ttl_ms, is_ending=False, is_private=True, owner=owner)
        self.describe(group, [guessed], Origin.LATER)
        return True

    def encoded(self, group: int, log_time: int) -> Iterator[bytes]:
        """Yield the leases of `group` at `log_time` in id order."""
        # All records of a block have the same layout, so either each has a remaining time or none
        # has. Both 0 and None stand for the full TTL.
        count = "SELECT count(deadline) FROM leases WHERE part = ?"
        full_ttl = 0 if self._db.execute(count, (group,)).fetchone()[0] else None
        query = (
            "SELECT id, ttl_ms, is_ending, is_private, owner, deadline FROM used "
            "LEFT JOIN leases USING (part, id) WHERE part = ? ORDER BY id"
        )
        for lease, ttl_ms, is_ending, is_private, owner, deadline in self._db.execute(
            query, (group,)
        ):
            if not ttl_ms:  # an unknown lease, whose keys the restored cluster deletes
                yield encode_lease(
                    lease,
                    ttl_ms=1,
                    is_ending=True,
                    is_private=False,
                    owner=0,
                    remaining_ms=full_ttl,
                )
                continue
            remaining_ms = full_ttl
            if deadline:
                remaining_ms = min(max(1, deadline - log_time), ttl_ms)
            yield encode_lease(lease, ttl_ms, is_ending, is_private, owner, remaining_ms)


def decode_lease(record: bytes) -> BackupLease:
    return LeasesBlock("a segment", 0, 1, record).leases()[0]
