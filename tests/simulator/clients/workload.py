"""The operation generator for simulated clients: few keys, many operation types, unique values.

Few keys cause contention. Unique values let a read identify the write that it saw. Most values are
integers, so that increments succeed, and some are not, so that increments are rejected. The seed
determines the mix of operation types, because different mixes find different bugs.

Runs without ranges use one key per operation, so that each key can be checked separately.

Leases have a TTL of a few hundred milliseconds and are renewed often, so some survive and some
expire at any time. Lease operations use a separate random generator, so they do not affect runs
without leases.
"""

import random
from dataclasses import dataclass, field

from tests.simulator.checks.leases import CHOSEN_MAX, Grant, KeepAlive, Revoke
from tests.simulator.checks.operations import (
    INT64_MAX,
    INT64_MIN,
    Compact,
    Condition,
    Delete,
    DeleteRange,
    Get,
    Increment,
    Operation,
    Part,
    Put,
    Scan,
    Transaction,
)
from tests.simulator.options import Options
from tests.simulator.world.scheduler import MILLISECOND

RANGE_START, RANGE_END = b"key", b"kez"

SINGLE_KEY_WRITES = ("put", "increment", "compare and set", "delete", "compact")
MANY_KEY_WRITES = ("delete range", "transfer", "nested")
LEASE_WRITES = {
    "grant": 4,
    "keep alive": 6,
    "revoke": 1,
    "put under a lease": 5,
    "put with a ttl": 2,
    "sequential put": 1,
}
TTLS_MS = (50, 300, 1000, 2000)
LEASES_KNOWN = 2
"""Clients use this number of the most recently granted leases."""

Choice = tuple[Operation, int | None]
"""An operation and its staleness bound in microseconds (0: unbounded, None: linearizable)."""


@dataclass(slots=True)
class Workload:
    """Generates the operations for all clients of a run."""

    options: Options
    generator: random.Random
    lease_generator: random.Random
    prefix: bytes = b""
    """The start of every key, which may select a partition."""
    written: int = 0
    granted: int = 0
    newest_revision: int = 1
    """The highest revision that any client has received."""
    _kinds: list[str] = field(default_factory=list)
    _weights: list[float] = field(default_factory=list)
    _past: float = 0.0

    def __post_init__(self) -> None:
        many = MANY_KEY_WRITES if self.options.ranges else ()
        self._kinds = [*SINGLE_KEY_WRITES, *many]
        self._weights = [self.generator.choice((0.2, 1, 1, 3)) for _ in self._kinds]
        self._weights[0] *= 2
        self._weights[self._kinds.index("compact")] *= self.generator.choice((0, 0.1, 0.3))
        self._past = self.generator.choice((0.0, 0.1, 0.3))

    def choose(self, reads: float) -> Choice:
        """Return the next operation, which is a read with probability `reads`."""
        if self.generator.random() < reads:
            return self._read(), self._staleness()
        return self._write(), None

    def observe_revision(self, revision: int) -> None:
        """Record that a client received `revision`."""
        self.newest_revision = max(self.newest_revision, revision)

    # --- Reads ---

    def _staleness(self) -> int | None:
        if self.generator.random() >= self.options.stale:
            return None
        if self.generator.random() < 0.3:
            return 0
        return self.generator.choice((1, 20, 100, 500, 2000)) * MILLISECOND

    def _read(self) -> Operation:
        revision = self._old_revision() if self.generator.random() < self._past else 0
        if not self.options.ranges or self.generator.random() < 0.6:
            return Get(self._key(), revision)
        if self.generator.random() < 0.5:
            return self._scan_all(revision)
        return Scan(*self._range(), revision)

    def _scan_all(self, revision: int = 0) -> Scan:
        return Scan(self.prefix + RANGE_START, self.prefix + RANGE_END, revision)

    def _old_revision(self) -> int:
        """Return a revision that is usually recent and sometimes in the future."""
        back = int(self.generator.expovariate(0.1))
        return max(1, self.newest_revision - back + self.generator.randrange(2))

    # --- Writes ---

    def _write(self) -> Operation:
        if self.options.leases and self.lease_generator.random() < self.options.leases:
            return self._write_with_lease()
        match self.generator.choices(self._kinds, self._weights)[0]:
            case "put":
                return Put(self._key(), self._value())
            case "increment":
                return self._increment()
            case "compare and set":
                return self._compare_and_set()
            case "delete":
                return Delete(self._key())
            case "compact":
                return Compact(self._old_revision())
            case "delete range":
                limit = self.options.config.range_keys_max
                return DeleteRange(*self._range(), 0 if self.written % 2 else limit)
            case "transfer":
                return self._transfer()
            case _:
                return self._nested()

    def _write_with_lease(self) -> Operation:
        choose = self.lease_generator
        ttl_ms = choose.choice(TTLS_MS)
        match choose.choices(list(LEASE_WRITES), list(LEASE_WRITES.values()))[0]:
            case "grant":
                self.granted += 1
                return Grant(self.granted % CHOSEN_MAX + 1, ttl_ms)
            case "keep alive":
                return KeepAlive(tuple({self._lease() for _ in range(choose.randrange(1, 4))}))
            case "revoke":
                return Revoke(self._lease(), 0)
            case "put under a lease":
                return self._maybe_guarded(Put(self._key(), self._value(), self._lease()))
            case "sequential put" if self.options.ranges:
                return Put(self._key(), self._value(), ttl_ms=ttl_ms, sequential=True)
            case _:
                return Put(self._key(), self._value(), ttl_ms=ttl_ms)

    def _lease(self) -> int:
        """Return a recently granted lease."""
        number = self.granted - self.lease_generator.randrange(LEASES_KNOWN)
        return max(1, number) % CHOSEN_MAX + 1

    def _maybe_guarded(self, put: Put) -> Operation:
        """Return `put`, or a transaction that runs it only if the key is absent, like a lock."""
        if self.lease_generator.random() < 0.5:
            return put
        return Transaction(((put.key, None),), (put,), ())

    def _key(self) -> bytes:
        return self.prefix + b"key%d" % self.generator.randrange(self.options.keys)

    def _keys(self) -> list[bytes]:
        keys = [self.prefix + b"key%d" % number for number in range(self.options.keys)]
        self.generator.shuffle(keys)
        return keys

    def _value(self) -> bytes:
        self.written += 1
        # A quarter of the large values exceeds 1 KiB, so that keys move between both row layouts.
        size = self.options.value_bytes * (1 if self.written % 4 else 3)
        if self.generator.random() < (0.8 if size else 0.2):
            return (b"text %d" % self.written).ljust(size)
        return b"%d" % (self.written * 1000)

    def _range(self) -> tuple[bytes, bytes]:
        return min(pair := (self._key(), self._key())), max(pair) + b"\0"

    def _increment(self) -> Increment:
        by = self.generator.randrange(-3, 10)
        match self.generator.randrange(4):
            case 0:
                return Increment(self._key(), by, minimum=0)
            case 1:
                top = self.generator.randrange(self.written + 1) * 1000 + 5
                return Increment(self._key(), by, INT64_MIN, top)
            case 2:
                return Increment(self._key(), self.generator.choice((by, INT64_MAX, INT64_MIN)))
            case _:
                return Increment(self._key(), by)

    def _condition(self, key: bytes) -> Condition:
        """Return a random transaction condition on `key`.

        The condition expects the key to be absent, or to have a guessed value or revision.
        """
        match self.generator.randrange(6):
            case 0 | 1:
                return key, None
            case 2:
                return key, self._old_revision()
            case _:
                return key, b"%d" % (self.generator.randrange(self.written + 1) * 1000)

    def _compare_and_set(self) -> Transaction:
        """Return a compare-and-set, which sometimes reads the key on failure."""
        key = self._key()
        read = Scan(key, key + b"\0")
        otherwise = (read,) if self.generator.random() < 0.5 else ()
        return Transaction((self._condition(key),), (Put(key, self._value()),), otherwise)

    def _transfer(self) -> Transaction:
        """Return a transaction that depends on whether a random key exists.

        If the key is absent, the transaction scans all keys and writes up to two. Otherwise it
        deletes the key and scans all keys.
        """
        keys = self._keys()
        everything = self._scan_all()
        writes = tuple(Put(key, self._value()) for key in keys[:2])
        return Transaction(
            ((keys[-1], None),), (everything, *writes), (Delete(keys[-1]), everything)
        )

    def _nested(self) -> Transaction:
        """Return a nested transaction that writes each key at most once, as the server requires."""
        keys = self._keys()
        parts = [self._part(key) for key in keys]
        middle = len(parts) // 2
        inner = Transaction(
            (self._condition(keys[0]),),
            (*parts[:middle], self._scan_all()),
            tuple(self._part(key) for key in keys[:middle]),
        )
        return Transaction((self._condition(keys[-1]),), (*parts[middle:], inner), (inner,))

    def _part(self, key: bytes) -> Part:
        match self.generator.randrange(4):
            case 0:
                return Increment(key, self.generator.randrange(-3, 10))
            case 1:
                return Delete(key)
            case 2:
                return DeleteRange(key, key + b"\0", self.options.config.range_keys_max)
            case _:
                return Put(key, self._value())
