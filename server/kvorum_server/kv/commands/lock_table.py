"""The locks that prepared transactions hold until they finish.

A prepared transaction holds an *exclusive* lock (a *write lock*) on every key that it will write
and a *shared* lock on every key and range that it has read. Keys that do not exist can be locked
too, which prevents phantom reads. A sequential put locks every key that it may create. Its suffix
is assigned only at the commit, so the put can share that lock with other sequential puts.
Unbounded increments of a key commute, so they share their write lock too (``shared_increments``).

Locks block not only other transactions, but also plain puts and gets. A conflicting command is
rejected as LOCKED instead of waiting, so deadlocks are impossible. A query holds no locks, and may
wait briefly (see ``replica/reads.py``). If a lease expires, the deletion of its locked keys is
postponed until they are unlocked.

A lock is held for a round trip, so exclusive locks would limit a hot counter to one transaction per
round trip. With shared increments, the commit computes the sum, and a get waits until no increment
is prepared.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from kvorum_proto.command_pb2 import Delete, ErrorCode, Operation, TransactionPart
from kvorum_proto.wire.queue_keys import DIGITS, LINE, queue_of
from kvorum_proto.wire.txns import is_unbounded_increment
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.versions.mvcc import Versions
from kvorum_server.types import TO_THE_END

NOW: Final = 1 << 64
"""The ``Query.asked_at`` of a first attempt (see ``LockTable.may_read``). It is later than any log
time, so every write lock counts.
"""


ADDEND_MAX: Final = 1 << 36
SHARED_SUM_MAX: Final = 1 << 62
"""The magnitudes up to which an increment shares its lock. An overflow at the commit would then
need 2**26 prepared transactions, which do not fit in a node's memory.
"""


class AppendLock(NamedTuple):
    """The lock of a transaction's sequential puts under one prefix."""

    transaction: bytes
    prefix: bytes
    first_suffix: int
    """The lowest suffix that the puts may get: the next revision at the time of the prepare."""
    is_shared: bool
    """Whether other sequential puts may use the prefix while the lock is held."""


class LockTable:
    """The key locks that transactions hold in one group, by transaction id.

    The table is rebuilt from the rows of prepared transactions after a restart or snapshot. It is
    small, because a transaction normally holds its locks for only two round trips, so range checks
    scan the locks linearly. Without transactions, the only cost is checking that ``held`` is empty.

    >>> from kvorum_proto.command_pb2 import Put, RangeRead
    >>> from kvorum_server.config.options import Config
    >>> from kvorum_server.kv.sessions.lease import LeaseTable
    >>> from tests.kit.memory_engine import MemoryEngine
    >>> from kvorum_server.storage.overlay import Overlay
    >>> overlay = Overlay(MemoryEngine())
    >>> leases = LeaseTable(1, overlay, Config())
    >>> locks = LockTable(Versions(1, overlay, leases, revision=1, compacted_revision=0))
    >>> locks.add(b"t1", TransactionPart(writes=[Operation(put=Put(key=b"a"))]))
    >>> locks.add(b"t2", TransactionPart(scans=[RangeRead(key=b"m", range_end=b"n")]))
    >>> [locks.may_read(b"a"), locks.may_write(b"b"), locks.may_read(b"m1"), locks.may_write(b"m1")]
    [False, True, True, False]
    >>> locks.remove(b"t1")
    >>> locks.may_read(b"a")
    True
    """

    __slots__ = (
        "_adders",
        "_appends",
        "_readers",
        "_scans",
        "_since",
        "_versions",
        "_writers",
        "held",
        "releases",
    )

    def __init__(self, versions: Versions) -> None:
        self._versions = versions
        self.held: dict[bytes, TransactionPart] = {}
        """The keys and ranges that each transaction has locked."""
        self.releases = 0
        """The number of transactions that have released their locks since the table was loaded."""
        self._since: dict[bytes, int] = {}
        """The log time at which each transaction acquired its locks, oldest first."""
        self._writers: dict[bytes, bytes] = {}
        """The transaction that holds the exclusive lock, by key."""
        self._adders: dict[bytes, list[bytes]] = {}
        """The transactions that share a write lock to increment the key, oldest first."""
        self._readers: dict[bytes, set[bytes]] = {}
        """The transactions that hold a shared lock, by key."""
        self._scans: list[tuple[bytes, bytes, bytes]] = []
        """(transaction, first key, range end) of each shared range lock."""
        self._appends: list[AppendLock] = []

    # --- Acquire and release ---

    def add(self, number: bytes, part: TransactionPart, since: int = 0) -> None:
        """Lock the keys of `part` for the transaction `number`, which prepared at log time `since`.

        The caller has checked that there are no conflicting locks.
        """
        assert number not in self.held, "the transaction already holds locks"
        self.held[number] = part
        self._since[number] = since
        if part.first_suffix:  # the part has sequential puts
            prefixes = {write.put.key for write in part.writes if write.put.sequential}
            # A count of the queue's jobs must wait for these, as it does for one that has ended.
            jobs = [write.put.key for write in part.writes if write.put.HasField("job")]
            prefixes |= {queue_of(key) + LINE for key in jobs}
            for prefix in sorted(prefixes):
                lock = AppendLock(number, prefix, part.first_suffix, part.shares_appends)
                self._appends.append(lock)
        for key in _written_keys(part):
            assert key not in self._writers, "the key already has an exclusive lock"
            self._writers[key] = number
        for key in _incremented_keys(part):
            assert key not in self._writers, "the key has an exclusive lock"
            self._adders.setdefault(key, []).append(number)
        for read in part.reads:
            self._readers.setdefault(read.key, set()).add(number)
        self._scans += [(number, scan.key, scan.range_end) for scan in part.scans]
        if part.everything:  # the lock of a backup
            self._scans.append((number, b"", TO_THE_END))

    def remove(self, number: bytes) -> None:
        part = self.held.pop(number)
        del self._since[number]
        self.releases += 1
        for key in _written_keys(part):
            del self._writers[key]
        for key in _incremented_keys(part):
            adders = self._adders[key]
            adders.remove(number)
            if not adders:
                del self._adders[key]
        if part.first_suffix:
            self._appends = [lock for lock in self._appends if lock.transaction != number]
        for key in {read.key for read in part.reads}:
            readers = self._readers[key]
            readers.remove(number)
            if not readers:
                del self._readers[key]
        if part.scans or part.everything:
            self._scans = [scan for scan in self._scans if scan[0] != number]

    # --- Queries ---

    def may_read(self, key: bytes, asked_at: int = NOW) -> bool:
        """Return whether `key` has no write lock from the log time `asked_at` or earlier.

        `asked_at` is the time of the client's first attempt. Later locks are ignored, because their
        transactions had not committed when the read started.
        """
        writer = self._writers.get(key)
        if writer is None and key in self._adders:
            writer = self._adders[key][0]
        if writer is None and self._appends:
            writer = next(iter(self._appenders(key, b"")), None)
        # A write lock blocks reads because its transaction may already have committed in another
        # partition. If locks acquired after `asked_at` counted too, each retry could be blocked by
        # a newer one.
        return writer is None or self._since[writer] > asked_at

    def may_write(self, key: bytes, is_append: bool = False) -> bool:
        """Return whether `key` is free of all locks, including those on ranges.

        `is_append` means that the write is a sequential put, which ignores a shared ``AppendLock``.
        """
        return key not in self._adders and self.may_add(key, is_append)

    def has_adders(self, key: bytes) -> bool:
        return key in self._adders

    def may_add(self, key: bytes, is_append: bool = False) -> bool:
        """Return whether `key` has no locks other than those of shared increments."""
        return (
            key not in self._writers
            and key not in self._readers
            and not self._appenders(key, b"", is_append)
            and not any(is_in_range(key, start, end) for _, start, end in self._scans)
        )

    def may_read_range(self, start: bytes, range_end: bytes) -> bool:
        """Return whether no key in [`start`, `range_end`) has a write lock."""
        # Unlike `may_read`, this cannot ignore locks acquired after the read started. Suppose that
        # a transaction locks key A here and commits in another partition. Its client then writes
        # key B, before A is updated here. A range read would return the new B with the old A. To
        # keep range reads from starving, `transactions/lock_queue.py` gives them priority instead.
        if self._appenders(start, range_end):
            return False
        return not self._has_writer(start, range_end)

    def _has_writer(self, start: bytes, range_end: bytes) -> bool:
        return any(is_in_range(key, start, range_end) for key in [*self._writers, *self._adders])

    def _appenders(self, start: bytes, range_end: bytes, is_append: bool = False) -> list[bytes]:
        """Return the transactions whose sequential puts may create a key in the range."""
        transactions = []
        for lock in self._appends:
            if lock.is_shared and is_append:
                continue
            first_suffix = lock.first_suffix
            if lock.is_shared:
                # The keys that other sequential puts have created since the prepare are not locked.
                first_suffix = self._versions.revision + 1
            first, end = sequential_range(lock.prefix, first_suffix)
            if is_in_range(start, first, end) or is_in_range(first, start, range_end):
                transactions.append(lock.transaction)
        return transactions

    def written_since(self, start: bytes, range_end: bytes) -> int:
        """Return the log time of the oldest write lock in the range, which must have one."""
        writers = [
            number for key, number in self._writers.items() if is_in_range(key, start, range_end)
        ]
        for key, adders in self._adders.items():
            if is_in_range(key, start, range_end):
                writers.append(adders[0])
        return min(self._since[number] for number in writers + self._appenders(start, range_end))

    def prepared_until(self, log_time: int) -> Iterator[TransactionPart]:
        """Yield the part of each transaction that acquired its locks at or before `log_time`."""
        for number, since in self._since.items():
            if since > log_time:
                return
            yield self.held[number]

    def may_write_range(self, start: bytes, range_end: bytes, is_append: bool = False) -> bool:
        """Return whether no key in [`start`, `range_end`) is locked for reading or writing."""
        return (
            not self._appenders(start, range_end, is_append)
            and not self._has_writer(start, range_end)
            and not any(is_in_range(key, start, range_end) for key in self._readers)
            and not any(
                is_in_range(start, other, end) or is_in_range(other, start, range_end)
                for _, other, end in self._scans
            )
        )

    # --- Checks ---

    def check_read(self, key: bytes, asked_at: int = NOW) -> None:
        if not self.may_read(key, asked_at):
            raise locked()

    def check_write(self, key: bytes, is_append: bool = False) -> None:
        if not self.may_write(key, is_append):
            raise locked()

    def check_read_range(self, start: bytes, range_end: bytes) -> None:
        if not self.may_read_range(start, range_end):
            raise locked()

    def check_write_range(self, start: bytes, range_end: bytes, is_append: bool = False) -> None:
        if not self.may_write_range(start, range_end, is_append):
            raise locked()


def locked() -> Rejection:
    return Rejection(
        ErrorCode.LOCKED,
        "a key is locked by a transaction that is committing; try again",
    )


def yielded() -> Rejection:
    """Return the LOCKED rejection of a command that must let an earlier request go first."""
    rejection = Rejection(
        ErrorCode.LOCKED, "an earlier request is waiting for these keys; try again"
    )
    rejection.error.has_yielded = True
    return rejection


def sequential_range(prefix: bytes, first_suffix: int) -> tuple[bytes, bytes]:
    """Return the range of the keys that a sequential put may create from `first_suffix` on."""
    # A suffix is hexadecimal, so "g" sorts after every suffix.
    return prefix + b"%016x" % first_suffix, prefix + b"g"


def _written_keys(part: TransactionPart) -> list[bytes]:
    """Return the keys that the intents `part` lock exclusively."""
    keys: list[bytes] = []
    for write in part.writes:
        if write.HasField("delete"):
            keys += deleted_keys(write.delete)
        elif not (write.put.sequential or write.HasField("increment")):
            keys.append(write.put.key)
    return keys


def deleted_keys(delete: Delete) -> list[bytes]:
    """Return the keys that a transaction locks for `delete`."""
    key: bytes = delete.key
    # A count of the queue's jobs must wait for a transaction that finishes one.
    return [key, queue_of(key) + LINE + key[-DIGITS:]] if delete.finishes_job else [key]


def _incremented_keys(part: TransactionPart) -> list[bytes]:
    """Return the keys of shared increments. The intent of any other increment is a put."""
    return [write.increment.key for write in part.writes if write.HasField("increment")]


def shared_increments(part: TransactionPart) -> frozenset[bytes]:
    """Return the keys that `part` increments without depending on their values."""
    keys = {
        write.increment.key
        for write in part.writes
        if is_unbounded_increment(write) and abs(write.increment.by) <= ADDEND_MAX
    }
    if keys:
        keys -= {read.key for read in part.reads}
        for scan in part.scans:
            keys = {key for key in keys if not is_in_range(key, scan.key, scan.range_end)}
    return frozenset(keys)


def key_of(operation: Operation) -> bytes:
    key: bytes = getattr(operation, operation.WhichOneof("operation") or "").key
    return key


def is_in_range(key: bytes, start: bytes, range_end: bytes) -> bool:
    """Return whether `key` is in [`start`, `range_end`).

    An empty `range_end` means only `start`, and a zero byte means no upper bound.

    >>> [is_in_range(b"b", b"a", end) for end in (b"c", b"", b"\\x00")]
    [True, False, True]
    """
    if not range_end:
        return key == start
    return start <= key and (range_end == TO_THE_END or key < range_end)
