"""The private leases of keys with a TTL, stored on disk by id, by deadline and by owner.

Memory holds only a count of these *indexed* leases for each user, so neither the memory use
nor the time of a restart grows with the number of these keys.
"""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import islice
from typing import Final

from kvorum_server.kv.rows import LEASE_ID, TTL_COUNT, TTL_INDEX
from kvorum_server.kv.sessions.lease_state import LeaseState, lease_in, lease_row
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import PREFIX_BYTES, Table, table_end, table_prefix

LOOKAHEAD_MS: Final = 1000
"""How far ``has_due`` searches ahead. A full search could cross the engine's tombstones of many
deleted TTLs.
"""


class TtlIndex:
    """The indexed leases of one partition. ``store`` writes the changes of an entry."""

    __slots__ = (
        "_changed",
        "_deadline_prefix",
        "_first",
        "_first_exists",
        "_loaded",
        "_overlay",
        "_owner_prefix",
        "_prefix",
        "_space",
        "_stored",
        "counts",
        "deferred",
        "total",
    )

    def __init__(self, space: int, overlay: Overlay) -> None:
        self._space = space
        self._overlay = overlay
        self._prefix = table_prefix(space, Table.TTL)
        self._deadline_prefix = table_prefix(space, Table.TTL_DEADLINE)
        self._owner_prefix = table_prefix(space, Table.TTL_OWNER)
        self._changed: dict[int, LeaseState | None] = {}
        self._stored: dict[int, LeaseState | None] = {}
        """The state of each changed lease before the entry."""
        self._loaded: dict[int, LeaseState] = {}
        self._first = self._deadline_prefix
        """No deadline row has a lower key. Scans start here, to skip the engine's tombstones."""
        self._first_exists = False
        """Whether ``_first`` is known to be the key of a row."""
        self.deferred = (0, 0)
        """The deadline and id that ``LeaseTable.defer`` has set last. They are not replicated."""
        self.counts = self._load_counts()
        """The number of leases by owner, including owner 0."""
        self.total = sum(self.counts.values())

    def find(self, identity: int) -> LeaseState | None:
        if identity in self._changed:
            return self._changed[identity]
        if identity in self._loaded:
            return self._loaded[identity]
        if not self.total or identity <= 0:
            return None
        row = self._overlay.get(self._prefix + LEASE_ID.pack(identity))
        # A stored private lease always has exactly one key.
        return None if row is None else lease_in(row, 1, is_indexed=True)

    def load(self, identity: int) -> LeaseState | None:
        """Like ``find``, and keep the lease in memory until the next ``store``."""
        lease = self.find(identity)
        if lease is not None:
            self._loaded[identity] = lease
        return lease

    def replace(self, identity: int, before: LeaseState | None, lease: LeaseState | None) -> None:
        """Change a lease from its current state, `before`, to `lease`. None means absent."""
        self._stored.setdefault(identity, before)
        self._changed[identity] = lease
        if before is not None:
            self._count(before.owner, -1)
        if lease is not None:
            self._count(lease.owner, 1)

    def _count(self, owner: int, change: int) -> None:
        self.total += change
        count = self.counts.pop(owner, 0) + change
        if count:
            self.counts[owner] = count

    def store(self) -> None:
        self._loaded.clear()
        if not self._changed:
            return
        overlay = self._overlay
        owners: set[int] = set()
        for identity, lease in self._changed.items():
            before = self._stored[identity]
            if before is not None:
                owners.add(before.owner)
                overlay.delete(self._prefix + LEASE_ID.pack(identity))
                for key in self.index_keys(identity, before):
                    overlay.delete(key)
                    if key == self._first:
                        self._first_exists = False
            if lease is not None:
                owners.add(lease.owner)
                overlay.put(self._prefix + LEASE_ID.pack(identity), lease_row(lease))
                keys = self.index_keys(identity, lease)
                if keys[0] <= self._first:
                    self._first = keys[0]
                    self._first_exists = True
                for key in keys:
                    overlay.put(key, b"")
        for owner in owners:
            key = self._owner_prefix + TTL_INDEX.pack(0, owner)
            if owner in self.counts:
                overlay.put(key, TTL_COUNT.pack(self.counts[owner]))
            else:
                overlay.delete(key)
        self._changed.clear()
        self._stored.clear()

    def index_keys(self, identity: int, lease: LeaseState) -> list[bytes]:
        """Return the key of the lease's deadline row, and that of its owner row if it has one."""
        keys = [self._deadline_prefix + TTL_INDEX.pack(lease.deadline, identity)]
        if lease.owner:
            keys.append(self._owner_prefix + TTL_INDEX.pack(lease.owner, identity))
        return keys

    def due(self, log_time: int, count_max: int) -> list[int]:
        """Return up to `count_max` expired leases, earliest first. For each of them that is not
        later than ``deferred``, and so may be locked, add one of the leases that follow.
        """
        end = self._deadline_prefix + TTL_INDEX.pack(log_time + 1, 0)
        if not self.total or not count_max or end <= self._first:
            return []
        keys = self._first_keys(end, count_max)
        deferred = self._deadline_prefix + TTL_INDEX.pack(*self.deferred)
        extra = bisect_right(keys, deferred)
        if extra and len(keys) == count_max and deferred < end:
            keys += self._keys(max(deferred, keys[-1]) + b"\x00", end, extra)
        return [_second(key) for key in keys]

    def _first_keys(self, end: bytes, count_max: int) -> list[bytes]:
        """Return the first deadline rows before `end`, and update ``_first``."""
        keys = self._keys(self._first, end, count_max)
        self._first = keys[0] if keys else end
        self._first_exists = bool(keys)
        return keys

    def _keys(self, start: bytes, end: bytes, count_max: int) -> list[bytes]:
        return [key for key, _ in islice(self._overlay.scan(start, end), count_max)]

    def has_due(self, log_time: int) -> bool:
        """Return whether a stored lease has expired. Most calls read no row."""
        if not self.total:
            return False
        end = self._deadline_prefix + TTL_INDEX.pack(log_time + 1, 0)
        # `_first` is only a lower bound. This search moves it to a row, or beyond `end`.
        if self._first < end and not self._first_exists:
            ahead = self._deadline_prefix + TTL_INDEX.pack(log_time + LOOKAHEAD_MS + 1, 0)
            self._first_keys(ahead, 1)
        return self._first < end

    def lag_ms(self, log_time: int) -> int:
        """Return the time since the earliest deadline, or 0 if it is in the future."""
        if not self.has_due(log_time):
            return 0
        deadline: int = TTL_INDEX.unpack_from(self._first, PREFIX_BYTES)[0]
        return log_time - deadline

    def above(self, identity: int) -> Iterator[tuple[int, LeaseState]]:
        """Yield the leases with higher ids, in id order."""
        start = self._prefix + LEASE_ID.pack(identity + 1)
        for key, row in self._overlay.scan(start, table_end(self._space, Table.TTL)):
            yield LEASE_ID.unpack_from(key, PREFIX_BYTES)[0], lease_in(row, 1, is_indexed=True)

    def owned_by(self, user: int) -> Iterator[int]:
        for key, _ in self._owner_rows(user):
            yield _second(key)

    def _owner_rows(self, user: int) -> Iterator[tuple[bytes, bytes]]:
        prefix = self._owner_prefix
        return self._overlay.scan(
            prefix + TTL_INDEX.pack(user, 0), prefix + TTL_INDEX.pack(user + 1, 0)
        )

    def _load_counts(self) -> dict[int, int]:
        # The rows of user 0, which is never indexed as an owner, hold the counts of all users.
        return {_second(key): TTL_COUNT.unpack(row)[0] for key, row in self._owner_rows(0)}

    def check_invariants(self) -> None:
        counts: dict[int, int] = {}
        expected: list[bytes] = []
        for identity, lease in self.above(0):
            counts[lease.owner] = counts.get(lease.owner, 0) + 1
            expected += self.index_keys(identity, lease)
        assert counts == self.counts == self._load_counts(), "the counts of TTLs are stale"
        rows = self._overlay.scan(self._deadline_prefix, table_end(self._space, Table.TTL_OWNER))
        assert sorted(expected) == [key for key, row in rows if not row], "a TTL index is stale"
        assert not expected or self._first <= min(expected), "a scan would skip a deadline"
        assert not self._first_exists or self._first in expected, "the first deadline is stale"


def _second(key: bytes) -> int:
    """Return the second field of an index key: a lease id or, in a count's key, the owner."""
    number: int = TTL_INDEX.unpack_from(key, PREFIX_BYTES)[1]
    return number
