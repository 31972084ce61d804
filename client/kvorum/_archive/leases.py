"""Choose the leases of a restored state. They are kept on disk, like the changes.

A segment describes only the leases that still existed when the follower read it. Each put with a
TTL ends the key's previous lease, so the lease of a key that is refreshed often may be unknown.
"""

import sqlite3
from collections.abc import Iterable, Iterator

from kvorum._kv.lease_keeper import MANAGED_LEASE_MIN
from kvorum_proto.wire.backup_file import BackupLease, LeasesBlock, encode_lease

SCHEMA = """
CREATE TABLE leases (
    part, id, ttl_ms, is_ending, is_private, owner, PRIMARY KEY (part, id)
) WITHOUT ROWID;
CREATE TABLE versions (key, revision, lease, PRIMARY KEY (key, revision)) WITHOUT ROWID;
CREATE TABLE used (part, id, key, keys, PRIMARY KEY (part, id)) WITHOUT ROWID;
"""

# Find the key's next version with a known TTL, or else its previous one.
NEAREST_TTL = """
WITH own (at) AS (SELECT max(revision) FROM versions WHERE key = :key AND lease = :lease)
SELECT ttl_ms, owner FROM own CROSS JOIN versions CROSS JOIN leases ON part = :part AND id = lease
WHERE key = :key AND is_private ORDER BY revision < at, abs(revision - at) LIMIT 1
"""

# The leases of `Lease` objects and locks are omitted, because they end with their clients.
CREATE_UNKNOWN = """
CREATE TABLE unknown AS SELECT part, id, key, keys FROM used LEFT JOIN leases USING (part, id)
WHERE ttl_ms IS NULL AND id < ?
"""

CREATE_GRANTED = """
CREATE TABLE granted AS SELECT id, ttl_ms, owner FROM used JOIN leases USING (part, id)
WHERE NOT is_private AND NOT is_ending AND id < ? GROUP BY id
"""


class Leases:
    """The leases that a base and its segments describe, and those that restored keys use."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        db.executescript(SCHEMA)

    def describe(self, group: int, leases: Iterable[BackupLease], *, replace: bool) -> None:
        """Add `leases`. With `replace`, they replace earlier descriptions of the same ids."""
        action = "REPLACE" if replace else "IGNORE"
        rows = ((group, *lease) for lease in leases)
        self._db.executemany(f"INSERT OR {action} INTO leases VALUES (?, ?, ?, ?, ?, ?)", rows)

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

    def finish(self, groups: Iterable[int]) -> list[str]:
        """Complete the leases after the last `use`, and return warnings about unknown ones."""
        self._spread_granted(groups)
        guessed = 0
        dropped = 0
        self._db.execute(CREATE_UNKNOWN, (MANAGED_LEASE_MIN,))
        for group, lease, key, keys in self._db.execute("SELECT * FROM unknown"):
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
        return warnings

    def _spread_granted(self, groups: Iterable[int]) -> None:
        # `keep_alive` treats a lease of `grant_lease` that one partition lacks as expired, and
        # revokes it in the others.
        db = self._db
        db.execute(CREATE_GRANTED, (MANAGED_LEASE_MIN,))
        for group in groups:
            db.execute(
                "INSERT OR IGNORE INTO leases SELECT ?, id, ttl_ms, 0, 0, owner FROM granted",
                (group,),
            )
            db.execute("INSERT OR IGNORE INTO used SELECT ?, id, NULL, 0 FROM granted", (group,))

    def _guess_ttl(self, group: int, lease: int, key: bytes) -> bool:
        found = self._db.execute(
            NEAREST_TTL, {"part": group, "lease": lease, "key": key}
        ).fetchone()
        if found is None:
            return False
        ttl_ms, owner = found
        self.describe(group, [BackupLease(lease, ttl_ms, False, True, owner)], replace=False)
        return True

    def encoded(self, group: int) -> Iterator[bytes]:
        """Yield the restored leases of `group` in id order. An unknown one expires immediately."""
        query = (
            "SELECT id, ttl_ms, is_ending, is_private, owner FROM used "
            "LEFT JOIN leases USING (part, id) WHERE part = ? ORDER BY id"
        )
        for lease in map(BackupLease._make, self._db.execute(query, (group,))):
            if lease.ttl_ms:
                yield encode_lease(*lease)
            else:
                yield encode_lease(lease.lease, 1, True, False, 0)


def decode_lease(record: bytes) -> BackupLease:
    return LeasesBlock("a segment", 0, 1, record).leases()[0]
