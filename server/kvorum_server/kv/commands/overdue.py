"""Expires a key with a TTL when a request names it.

The leader deletes overdue keys in the order of their deadlines, which takes minutes if a million
are overdue. A request does not wait for that:

* Before a command runs, its overdue keys are deleted in a revision of their own.
* A query cannot write. It waits while the leader proposes the expiry of its keys, and the client
  gets BUSY only if that takes too long (see ``replica/reads.py``).

A read reports an expired key as absent only after its deletion is committed, because a later leader
could otherwise return the key again.

A locked key stays until it is unlocked. Stale reads, and reads while the disk is full, do not
wait and may return an overdue key.

Requests for ranges do not expire keys, because the work would be unbounded. Granted leases are
exempt too. If a sweep delays a grant, the leader postpones the expiry of that lease, and the other
replicas do not know the new deadline (see ``LeaseTable.create``).
"""

from kvorum_proto.command_pb2 import ErrorCode, Operation, Query, Submission
from kvorum_proto.wire.fences import fences_in
from kvorum_server.kv.commands.lock_table import LockTable
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.sessions.lease import LeaseTable
from kvorum_server.kv.versions.mvcc import Versions, lease_of
from kvorum_server.kv.versions.timeline import EXPIRY
from kvorum_server.storage.rows import is_single_key


class OverdueKeys:
    __slots__ = ("_awaited", "_leases", "_locks", "_versions")

    def __init__(self, versions: Versions, leases: LeaseTable, locks: LockTable) -> None:
        self._versions = versions
        self._leases = leases
        self._locks = locks
        self._awaited: dict[int, None] = {}
        """The leases whose expiry the leader should propose next. They do not affect how entries
        are applied.
        """

    def expire(self, command: Submission) -> int:
        """Delete the unlocked overdue keys that `command` names, and return their number."""
        versions = self._versions
        leases = self._leases
        deleted = 0
        keys = named_keys(command, command.WhichOneof("command"))
        for key, _ in fences_in(command.fences):
            keys.add(key)
        for key in sorted(keys):
            identity = self._overdue_lease(key, leases.stamp)
            if identity:
                # Ending the lease of a locked key keeps later transactions from locking the key
                # again for a read (see `Intents.check_leases`).
                leases.end(identity)
                if self._locks.may_write(key):
                    deleted += versions.delete(key)
        if deleted:
            versions.timeline.author = EXPIRY
            versions.commit()
        return deleted

    def check(self, query: Query, log_time: int) -> None:
        """Raise BUSY if `query` names an overdue key that can be deleted."""
        # A retry ignores later deadlines, so that it cannot be blocked forever.
        asked_at: int = min(query.asked_at or log_time, log_time)
        is_blocked = False
        for key in named_keys(query, query.WhichOneof("query")):
            identity = self._overdue_lease(key, asked_at)
            if identity and self._locks.may_write(key):
                is_blocked = True
                self.add_awaited(identity)
        if is_blocked:
            rejection = Rejection(
                ErrorCode.BUSY, "the key's ttl has passed, and it is being deleted; try again"
            )
            rejection.error.log_time = log_time
            raise rejection

    def add_awaited(self, lease: int) -> None:
        if len(self._awaited) < self._leases.due_max:  # otherwise a retry adds the lease
            self._awaited[lease] = None

    def take_awaited(self) -> list[int]:
        """Return and forget the awaited leases. The retry of a query adds its leases again."""
        awaited, self._awaited = list(self._awaited), {}
        return awaited

    def _overdue_lease(self, key: bytes, log_time: int) -> int:
        """Return the id of the private lease of `key` if its deadline has passed, or else 0."""
        version = self._versions.head(key)
        if version is None:
            return 0
        identity = lease_of(version)
        lease = self._leases.find(identity) if identity else None
        if lease is not None and lease.is_private and lease.deadline <= log_time:
            return identity
        return 0


def named_keys(request: Submission | Query | Operation, arm: str | None) -> set[bytes]:
    """Return the single keys whose current version `request` may use, in any branch of a txn."""
    if arm is None:
        return set()
    body = getattr(request, arm)
    if arm in ("delete", "increment"):
        return {body.key}
    if arm == "put":
        return set() if body.sequential else {body.key}
    if arm == "get":
        return set() if body.revision else {body.key}
    if arm in ("range", "delete_range"):
        is_past = arm == "range" and body.revision != 0
        return {body.key} if is_single_key(body.key, body.range_end) and not is_past else set()
    keys: set[bytes] = set()
    operations: list[Operation] = []
    if arm == "txn":
        keys = {
            compare.key
            for compare in body.compares[:]
            if is_single_key(compare.key, compare.range_end)
        }
        operations = body.success[:] + body.failure[:]
    elif arm in ("prepare", "decide", "validate"):
        # A transaction reads at a past revision, so only its validation finds an overdue key.
        keys = {read.key for read in body.part.reads[:]}
        operations = body.part.writes[:]
    for operation in operations:
        keys |= named_keys(operation, operation.WhichOneof("operation"))
    return keys
