"""Locks of transactions: what nobody else may write, or read, until they have finished.

A transaction that has prepared its part in this group holds an *exclusive* lock on every key that
it will write and a *shared* one on every key and range that it has read. Everybody respects them:
another transaction, and also a plain put, the end of a lease, a plain get. Whoever meets a lock is
refused as LOCKED, and nobody waits here, so nobody can wait in a circle.
"""

from collections.abc import Iterator

from kvorum_proto.command_pb2 import ErrorCode, Operation, TransactionPart
from kvorum_server.kv.refusal import Refusal

NOW = 1 << 64
"""Later than every log time: who asks now meets all locks."""

TO_THE_END = b"\x00"
"""The range end that stands for the end of the key space."""


class LockTable:
    """Who holds what, by the number of the transaction.

    It is a function of the rows of prepared transactions and is made from them after a restart or a
    snapshot. It is small: a transaction holds its locks for two round trips. So ranges are compared
    with one lock after the other; a group without transactions pays one look at ``held``.

    >>> from kvorum_proto.command_pb2 import Put, RangeRead
    >>> locks = LockTable()
    >>> locks.add(b"t1", TransactionPart(writes=[Operation(put=Put(key=b"a"))]))
    >>> locks.add(b"t2", TransactionPart(scans=[RangeRead(key=b"m", range_end=b"n")]))
    >>> [locks.may_read(b"a"), locks.may_write(b"b"), locks.may_read(b"m1"), locks.may_write(b"m1")]
    [False, True, True, False]
    >>> locks.remove(b"t1")
    >>> locks.may_read(b"a")
    True
    """

    __slots__ = ("_readers", "_scans", "_since", "_writers", "held")

    def __init__(self) -> None:
        self.held: dict[bytes, TransactionPart] = {}
        """What each transaction has locked; empty: there are no locks at all."""
        self._since: dict[bytes, int] = {}
        """The log time at which each transaction prepared, oldest first."""
        self._writers: dict[bytes, bytes] = {}
        self._readers: dict[bytes, set[bytes]] = {}
        self._scans: list[tuple[bytes, bytes, bytes]] = []
        """Transaction, first key, range end."""

    # --- Taking and giving back ---

    def add(self, number: bytes, part: TransactionPart, since: int = 0) -> None:
        """Locks everything in the part of a transaction that has prepared at log time ``since``;
        nobody else has a conflicting lock.
        """
        assert number not in self.held, "a transaction prepares once in a group"
        self.held[number] = part
        self._since[number] = since
        for operation in part.writes:
            key = key_of(operation)
            assert key not in self._writers, "one writer at a time"
            self._writers[key] = number
        for read in part.reads:
            self._readers.setdefault(read.key, set()).add(number)
        self._scans += [(number, scan.key, scan.range_end) for scan in part.scans]
        if part.everything:
            self._scans.append((number, b"", TO_THE_END))

    def remove(self, number: bytes) -> None:
        """Frees all locks of a transaction."""
        part = self.held.pop(number)
        del self._since[number]
        for operation in part.writes:
            del self._writers[key_of(operation)]
        for key in {read.key for read in part.reads}:
            readers = self._readers[key]
            readers.remove(number)
            if not readers:
                del self._readers[key]
        if part.scans or part.everything:
            self._scans = [scan for scan in self._scans if scan[0] != number]

    # --- Asking ---

    def may_read(self, key: bytes, asked_at: int = NOW) -> bool:
        """Whether the present value of a key is the one that counts, for who has asked at a log
        time.

        An exclusive lock keeps out readers because its transaction may be committed already,
        elsewhere: who was told so must not read the old value here. Who reads a single key passes
        the lock of a transaction that has prepared after the question came, or it would meet a
        newer one each time it comes again.
        """
        writer = self._writers.get(key)
        return writer is None or self._since[writer] > asked_at

    def may_write(self, key: bytes) -> bool:
        """Whether nobody relies on a key as it is.

        What was read has to stay true until the transaction is decided. That includes keys that
        were absent and ranges without them, so nobody puts a phantom there.
        """
        return (
            key not in self._writers
            and key not in self._readers
            and not any(is_in_range(key, start, end) for _, start, end in self._scans)
        )

    def may_read_range(self, start: bytes, range_end: bytes) -> bool:
        """As ``may_read``, for all keys of a range, also those that are not there yet.

        No lock is passed here: next to a key that is still locked the reader could find another one
        that was written after that transaction was acknowledged. So writers wait for it
        (``lock_queue.py``).
        """
        return not any(is_in_range(key, start, range_end) for key in self._writers)

    def written_since(self, start: bytes, range_end: bytes) -> int:
        """Log time at which the first of those has prepared who are about to write in a range."""
        writers = self._writers.items()
        return min(self._since[one] for key, one in writers if is_in_range(key, start, range_end))

    def prepared_until(self, log_time: int) -> Iterator[TransactionPart]:
        """Yield the locks of the transactions that prepared at or before ``log_time``."""
        for number, since in self._since.items():
            if since > log_time:
                return
            yield self.held[number]

    def may_write_range(self, start: bytes, range_end: bytes) -> bool:
        """As ``may_write``, for all keys of a range."""
        return (
            self.may_read_range(start, range_end)
            and not any(is_in_range(key, start, range_end) for key in self._readers)
            and not any(
                is_in_range(start, other, end) or is_in_range(other, start, range_end)
                for _, other, end in self._scans
            )
        )

    # --- Insisting ---

    def check_read(self, key: bytes, asked_at: int = NOW) -> None:
        """Refuses what ``may_read`` denies."""
        if not self.may_read(key, asked_at):
            raise locked()

    def check_write(self, key: bytes) -> None:
        """Refuses what ``may_write`` denies."""
        if not self.may_write(key):
            raise locked()

    def check_read_range(self, start: bytes, range_end: bytes) -> None:
        """Refuses what ``may_read_range`` denies."""
        if not self.may_read_range(start, range_end):
            raise locked()

    def check_write_range(self, start: bytes, range_end: bytes) -> None:
        """Refuses what ``may_write_range`` denies."""
        if not self.may_write_range(start, range_end):
            raise locked()


def locked() -> Refusal:
    """The refusal of everybody who meets a lock."""
    return Refusal(ErrorCode.LOCKED, "a transaction that is about to end has a lock; try again")


def key_of(operation: Operation) -> bytes:
    """The key that a write of a transaction is about."""
    key: bytes = getattr(operation, operation.WhichOneof("operation") or "").key
    return key


def is_in_range(key: bytes, start: bytes, range_end: bytes) -> bool:
    """Whether a range as commands name it has a key.

    >>> [is_in_range(b"b", b"a", end) for end in (b"c", b"", b"\\x00")]
    [True, False, True]
    """
    if not range_end:
        return key == start
    return start <= key and (range_end == TO_THE_END or key < range_end)
