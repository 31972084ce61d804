"""Validates a transaction's reads in one Raft group, and prepares and applies its writes.

Preparing turns each write into an *intent*: a put or delete that has passed all checks, so that it
cannot fail at commit. Its key is locked, so no other write can interfere before it is applied.
"""

from kvorum_proto.command_pb2 import ErrorCode, Operation, Put, TransactionPart
from kvorum_server.kv.commands.locks import TO_THE_END, LockTable
from kvorum_server.kv.commands.operations import Operations
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.rows import mod_revision
from kvorum_server.kv.sessions.lease import LeaseTable
from kvorum_server.kv.versions.mvcc import Versions, lease_of
from kvorum_server.kv.versions.scan import Budget


class Intents:
    """Checks that a transaction can commit in one Raft group, and writes its changes there."""

    __slots__ = ("_leases", "_locks", "_operations", "_versions")

    def __init__(
        self, versions: Versions, operations: Operations, locks: LockTable, leases: LeaseTable
    ) -> None:
        self._leases = leases
        self._versions = versions
        self._operations = operations
        self._locks = locks

    def validate(self, part: TransactionPart, budget: Budget) -> None:
        """Raise Rejection if a key that the transaction has read was changed or is write-locked."""
        versions, locks = self._versions, self._locks
        if part.everything:
            locks.check_read_range(b"", TO_THE_END)
        for read in part.reads:
            locks.check_read(read.key)
            version = versions.head(read.key)
            if (0 if version is None else mod_revision(version)) != read.mod_revision:
                raise _conflict("a key")
        for scan in part.scans:
            locks.check_read_range(scan.key, scan.range_end)
            count = 0
            for _, version in versions.scan(scan.key, scan.range_end, values=False):
                if budget.keys_left == 0:
                    raise Rejection(
                        ErrorCode.RANGE_TOO_LARGE,
                        "the transaction has scanned too many keys to validate at commit; scan "
                        "smaller ranges",
                        legacy_message="the transaction has scanned too many keys",
                    )
                budget.keys_left -= 1
                count += 1
                if mod_revision(version) > scan.revision:
                    raise _conflict("a range")
            if count != scan.count:
                raise _conflict("a range")

    def make(self, part: TransactionPart, budget: Budget) -> list[Operation]:
        """Return the intents of `part`, with increments converted to puts. Raise Rejection for a
        changed key, a conflicting lock or a failed increment.
        """
        self.validate(part, budget)
        return [self._intent(operation) for operation in part.writes]

    def check_leases(self, part: TransactionPart) -> None:
        """Raise a LOCKED error if a transaction reads or increments a key that is about to be
        deleted, because the key's lease has expired or was revoked. The client can retry the
        transaction after the deletion.
        """
        if not self._leases:
            return
        # A locked key cannot be deleted, so one transaction after another could keep such a key
        # alive by locking it. Puts and deletes need no check, because they detach the key from its
        # lease.
        keys = [read.key for read in part.reads]
        keys += [write.increment.key for write in part.writes if write.HasField("increment")]
        versions = [version for version in map(self._versions.head, keys) if version is not None]
        for scan in part.scans:
            rows = self._versions.scan(scan.key, scan.range_end, values=False)
            versions += [version for _, version in rows]
        for version in versions:
            lease = self._leases.find(lease_of(version))
            if lease is not None and lease.is_ending:
                raise Rejection(
                    ErrorCode.LOCKED,
                    "a key that the transaction read is being deleted because its lease has "
                    "expired or was revoked; retry the transaction",
                    legacy_message="a key that the transaction read is being deleted because its "
                    "lease has expired or was revoked; try again",
                )

    def _intent(self, operation: Operation) -> Operation:
        match operation.WhichOneof("operation"):
            case "put":
                self._locks.check_write(operation.put.key)
                return operation
            case "delete":
                self._locks.check_write(operation.delete.key)
                return operation
            case "increment":
                key = operation.increment.key
                self._locks.check_write(key)
                number, _ = self._operations.sum_of(operation.increment)
                return Operation(put=Put(key=key, value=b"%d" % number, ignore_lease=True))
            case _:
                raise Rejection(
                    ErrorCode.MALFORMED,
                    "a transaction can write only with put, delete and increment",
                    legacy_message="a transaction puts, deletes and increments",
                )

    def write(self, part: TransactionPart) -> None:
        """Apply the puts and deletes of a committed transaction. `part` holds the transaction's
        reads and writes in this Raft group.
        """
        versions = self._versions
        for operation in part.writes:
            if operation.HasField("delete"):
                versions.delete(operation.delete.key)
                continue
            put, lease = operation.put, 0
            # A put detaches the key from its lease. An increment must keep the lease, so `_intent`
            # has converted it to a put with `ignore_lease`.
            if put.ignore_lease:
                present = versions.head(put.key)
                lease = 0 if present is None else lease_of(present)
            versions.put(put.key, put.value, lease)


def _conflict(what: str) -> Rejection:
    return Rejection(
        ErrorCode.CONFLICT,
        f"{what} that the transaction has read was changed by another write; retry the transaction",
        legacy_message=f"{what} that the transaction has read was changed",
    )
