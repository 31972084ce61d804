"""What single operations do to the map, whether they come alone or inside a transaction.

Each takes its message and fills in a Result, or refuses before it has changed anything. Revisions
in answers are those the group has once the command is done: inside a transaction, the one revision
that all its writes share.
"""

import re

from kvorum_proto.command_pb2 import (
    Compare,
    Delete,
    DeleteRange,
    ErrorCode,
    Increment,
    LeaseExpire,
    LeaseGrant,
    LeaseKeepAlive,
    LeaseRevoke,
    Put,
    Range,
    Result,
)
from kvorum_server.kv.history import History, RowSource
from kvorum_server.kv.lease import LeaseTable
from kvorum_server.kv.locks import LockTable, locked
from kvorum_server.kv.mvcc import FIRST_REVISION, Versions, fill_item, lease_of, value_of
from kvorum_server.kv.refusal import Refusal
from kvorum_server.kv.scan import Budget, Page, range_rows
from kvorum_server.storage.rows import escape

INTEGER_MIN = -(2**63)
INTEGER_MAX = 2**63 - 1

_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")


class Operations:
    """The operations of a group, on its versions and leases."""

    __slots__ = ("_history", "_leases", "_locks", "_overlay", "_versions")

    def __init__(
        self,
        versions: Versions,
        leases: LeaseTable,
        history: History,
        overlay: RowSource,
        locks: LockTable,
    ) -> None:
        self._locks = locks
        self._versions = versions
        self._leases = leases
        self._history = history
        self._overlay = overlay

    def put(self, put: Put, result: Result, budget: Budget) -> None:
        """Sets a key. KEY_NOT_FOUND where something of an absent key was to be kept."""
        versions = self._versions
        key, value, lease = put.key, put.value, put.lease
        if put.sequential:
            key = self._sequential(key)
            result.put.key = key
        if self._locks.held:
            self._locks.check_write(key)
        present = versions.get(key)
        if present is None and (put.ignore_value or put.ignore_lease):
            raise Refusal(ErrorCode.KEY_NOT_FOUND, "there is no value or lease to keep")
        if lease:
            self._leases.check_key(lease, 0 if present is None else lease_of(present))
        if present is not None:
            if put.ignore_value:
                value = value_of(present)
            if put.ignore_lease:
                lease = lease_of(present)
            if put.previous:
                _spend(budget, present)
                fill_item(result.put.previous, key, present)
        if put.ttl_ms:
            lease = self._leases.grant(0, put.ttl_ms, is_private=True)
        versions.put(key, value, lease)
        result.put.revision = versions.revision_so_far

    def _sequential(self, prefix: bytes) -> bytes:
        """The key of a sequential put: it names the revision that writes it."""
        key = prefix + b"%016x" % (self._versions.revision + 1)
        self.check_written(key)
        return key

    def check_written(self, key: bytes) -> None:
        """Refuses to change a key twice in one revision, where admission could not foresee it."""
        if self._versions.has_written(key):
            raise Refusal(ErrorCode.INVALID_REQUEST, "the transaction writes a key twice")

    def delete(self, delete: Delete, result: Result, budget: Budget) -> None:
        """Deletes a key. One that is not there is no refusal and takes no revision."""
        versions = self._versions
        if self._locks.held:
            self._locks.check_write(delete.key)
        if delete.previous:
            present = versions.get(delete.key)
            if present is not None:
                _spend(budget, present)
                fill_item(result.delete.previous, delete.key, present)
        result.delete.deleted = versions.delete(delete.key) is not None
        result.delete.revision = versions.revision_so_far

    def delete_range(self, delete: DeleteRange, result: Result, budget: Budget) -> None:
        """Deletes the first keys of a range, as many as the budget has; all or none if atomic."""
        versions, answer = self._versions, result.delete_range
        if self._locks.held:
            self._locks.check_write_range(delete.key, delete.range_end)
        doomed: list[tuple[bytes, bytes]] = []
        next_key = b""
        for key, version in versions.scan(delete.key, delete.range_end):
            if len(doomed) == budget.keys_left or (
                delete.previous and not budget.take(len(key) + len(version))
            ):
                next_key = key
                break
            doomed.append((key, version))
        if next_key and delete.atomic:
            raise Refusal(
                ErrorCode.RANGE_TOO_LARGE, "the range is too large to be deleted in one step"
            )
        for key, version in doomed:
            versions.delete(key)
            if delete.previous:
                fill_item(answer.previous.add(), key, version)
        budget.keys_left -= len(doomed)
        answer.deleted = len(doomed)
        answer.next_key = next_key
        answer.revision = versions.revision_so_far

    def increment(self, increment: Increment, result: Result, budget: Budget) -> None:
        """Adds to the number under a key; an absent key counts as 0. The lease stays."""
        if self._locks.held:
            self._locks.check_write(increment.key)
        number, lease = self.sum_of(increment)
        self._versions.put(increment.key, b"%d" % number, lease)
        result.increment.value = number
        result.increment.revision = self._versions.revision_so_far

    def sum_of(self, increment: Increment) -> tuple[int, int]:
        """What an increment comes to, and the lease that the key has; writes nothing."""
        present = self._versions.get(increment.key)
        number, lease = 0, 0
        if present is not None:
            number, lease = _integer(value_of(present)), lease_of(present)
        number += increment.by
        minimum = increment.minimum if increment.HasField("minimum") else INTEGER_MIN
        maximum = increment.maximum if increment.HasField("maximum") else INTEGER_MAX
        if not minimum <= number <= maximum:
            raise Refusal(
                ErrorCode.OUT_OF_BOUNDS, f"{number} is not in the range {minimum} to {maximum}"
            )
        return number, lease

    # --- Leases ---

    def lease_grant(self, grant: LeaseGrant, result: Result, _: Budget) -> None:
        """Begins a lease. LEASE_EXISTS for an id that is taken."""
        result.lease_grant.lease = self._leases.grant(grant.lease, grant.ttl_ms)
        result.lease_grant.ttl_ms = grant.ttl_ms

    def lease_keep_alive(self, renewal: LeaseKeepAlive, result: Result, _: Budget) -> None:
        """Renews leases; one that is gone or ending is no refusal but has no time left."""
        answer = result.lease_keep_alive
        answer.SetInParent()
        answer.ttl_ms.extend(map(self._leases.renew, renewal.leases))

    def lease_revoke(
        self, revoke: LeaseRevoke, result: Result, budget: Budget, *, whole: bool = False
    ) -> None:
        """Ends a lease. ``whole``: all its keys go now, or it is refused as RANGE_TOO_LARGE."""
        lease = self._leases.find_own(revoke.lease)
        if lease is None:
            raise Refusal(ErrorCode.LEASE_NOT_FOUND, f"lease {revoke.lease} does not exist")
        if whole and lease.keys > budget.keys_left:
            raise Refusal(
                ErrorCode.RANGE_TOO_LARGE, "the lease has too many keys to end in a transaction"
            )
        answer = result.lease_revoke
        answer.deleted = self._end_lease(revoke.lease, budget, whole=whole)
        answer.ending = self._leases.find(revoke.lease) is not None
        answer.revision = self._versions.revision_so_far

    def lease_expire(self, expire: LeaseExpire, result: Result, budget: Budget) -> None:
        """Ends the leases whose time is over at the stamp of this entry. One that the leader saw as
        due may have been renewed since; one whose keys do not fit any more waits for the next
        command, so that they go together.
        """
        keys_max = budget.keys_left
        for identity in expire.leases:
            lease = self._leases.find(identity)
            if lease is None or lease.deadline > self._leases.stamp:
                continue
            if budget.keys_left < min(keys_max, lease.keys):
                break
            self._end_lease(identity, budget)
        result.done.SetInParent()

    def _end_lease(self, identity: int, budget: Budget, *, whole: bool = False) -> int:
        """Deletes the keys of a lease, as many as the budget has; how many there were. Those that a
        transaction has locked wait for its end, and the lease with them; ``whole``: refused.
        """
        keys = self._leases.keys(identity, budget.keys_left)
        if self._locks.held:
            free = list(filter(self._locks.may_write, keys))
            if whole and len(free) < len(keys):
                raise locked()
            keys = free
        for key in keys:
            self.check_written(key)
        self._leases.end(identity)
        for key in keys:
            self._versions.delete(key)
        budget.keys_left -= len(keys)
        return len(keys)

    # --- Reading inside a transaction ---

    def check_compare(self, compare: Compare) -> None:
        """Refuses to compare what a transaction across groups may have changed already."""
        if self._locks.held:
            self._locks.check_read_range(compare.key, compare.range_end)

    def range(self, query: Range, result: Result, budget: Budget) -> None:
        """Reads a range of the present or one key of the past, inside a transaction."""
        versions = self._versions
        if query.revision:
            if query.range_end:
                raise Refusal(
                    ErrorCode.INVALID_REQUEST,
                    "a transaction reads the past key by key; read the range with a query",
                )
            check_revision(versions, query.revision)
        elif self._locks.held:
            self._locks.check_read_range(query.key, query.range_end)
        page = Page(query, versions.revision_so_far, result, budget)
        if query.revision:
            version = self._history.version_at(
                self._overlay, query.key, query.revision, versions.pending
            )
            if version is not None:
                page.take(escape(query.key), version)
            return
        for found in range_rows(self._overlay, self._history, query):
            assert found is not None, "a scan of the present finds something in every row"
            if not page.take(*found):
                break


def check_revision(versions: Versions, revision: int) -> None:
    """Refuses a revision that is not there yet, not any more, or never was."""
    if revision < 0:
        raise Refusal(ErrorCode.INVALID_REQUEST, f"{revision} is no revision; 0 means now")
    if revision > versions.revision:
        raise Refusal(
            ErrorCode.FUTURE_REVISION, f"revision {revision} is ahead of {versions.revision}"
        )
    if revision < versions.compacted_revision:
        raise compacted(versions, revision)


def compacted(versions: Versions, revision: int) -> Refusal:
    """The refusal of a revision that compaction has forgotten, with the oldest one left."""
    oldest = max(versions.compacted_revision, FIRST_REVISION)
    return Refusal(
        ErrorCode.COMPACTED,
        f"revision {revision} was compacted; the oldest is {oldest}",
        oldest_revision=oldest,
    )


def _spend(budget: Budget, version: bytes) -> None:
    """Pays for a previous item, which cannot be cut."""
    if not budget.take(len(version)):
        raise Refusal(ErrorCode.LIMIT_EXCEEDED, "the answers of the transaction are too large")


def _integer(value: bytes) -> int:
    """The number that a value spells.

    Numbers are what Redis and every client can read back as text: an optional minus, no leading
    zeros, no plus, no blanks, within signed 64 bits.
    """
    if _INTEGER.fullmatch(value):
        number = int(value)
        if INTEGER_MIN <= number <= INTEGER_MAX:
            return number
    raise Refusal(ErrorCode.NOT_AN_INTEGER, "the value is not a signed 64-bit decimal integer")
