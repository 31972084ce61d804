"""The exceptions of this library; docs/reference/errors.md explains how to handle them.

`UnknownOutcome` means that a write may or may not have been applied. Any other error means that the
request changed nothing. That does not apply to `put_many`, `delete_range`, `Queue.clear`,
`Queue.retry` and a large `revert`, which consist of independent writes: if one fails, others may
have succeeded. Likewise, `compact` with `reclaim` can fail after it has discarded the history.

Socket errors never escape. Session errors (SESSION_EXPIRED, STALE_SEQUENCE, WINDOW_EXCEEDED) and
leadership errors (NOT_LEADER, UNCERTAIN) are handled internally, and reach the caller only as
`UnknownOutcome` or `Unavailable`.
"""

from typing import TYPE_CHECKING

from kvorum_proto import command_pb2 as wire
from kvorum_proto.text.shorten import shorten

if TYPE_CHECKING:
    from kvorum._types import Item


class KvorumError(Exception):
    """Base class of all errors of this library.

    The client raises these errors; applications catch them and do not need to construct them.
    Errors and results can be pickled, so a `multiprocessing` worker can return them.
    """

    is_temporary: bool = False
    """Whether an outage or contention caused the error, so that the operation can succeed if it is
    restarted later, with any lock acquired again. This includes `UnknownOutcome`, so it does not
    mean that a write is safe to repeat.
    """

    _code: wire.ErrorCode = wire.UNSPECIFIED
    """The error code that the node returned, for the APIs that forward it."""
    _rule = ""
    """The name of the limit or rule that the request violated (see `kvorum_proto.wire.rules`)."""
    _fence: tuple[bytes, int] | None = None
    """The key and the token of the fence whose loss has rejected a write."""
    _is_timeout = False
    """Whether `run_transaction` has raised this error of an attempt because its time ran out."""

    def __str__(self) -> str:
        return shorten(super().__str__())


class Unavailable(KvorumError):
    """No node could serve the request before its deadline. The request was not applied.

    A call that makes several writes, such as `put_many` or `delete_range`, may have applied some of
    them if it raises `Busy`, `ClusterFrozen` or `DiskFull`.
    """

    is_temporary = True


class Busy(Unavailable):
    """The cluster was shedding load until the deadline, or the client has too many pending calls or
    open watches. Send fewer requests or retry later.
    """


class DiskFull(Unavailable):
    """The cluster's disks are full, or its storage quota is exceeded. Reads and deletes work;
    writes resume when space is freed.
    """


class ClusterFrozen(Unavailable):
    """The cluster rejects writes because of a final backup. Reads work. Connect to the restored
    cluster, or retry after `AsyncClient.resume_writes`.
    """


class TooStale(Unavailable):
    """No reachable replica was as fresh as `max_staleness` requires."""


class Unauthenticated(KvorumError):
    """The credentials are missing or invalid. Pass `user` and `password`, or a certificate."""


class PermissionDenied(KvorumError):
    """The user lacks a permission that the request requires; the error message names it. The
    request was not applied, but other writes of the same `put_many` may have been.
    """


class DeadlineExceeded(KvorumError, TimeoutError):
    """The deadline passed before a response arrived. The request was not applied."""

    is_temporary = True


class UnknownOutcome(KvorumError):
    """A write was sent but not confirmed, so it may have been applied, or may be applied later.

    A read cannot rule that out. Repeat only a write that is harmless twice, such as a txn with a
    condition that its first application makes false.

    Attributes:
        transaction: The id to pass to `AsyncClient.transaction_outcome`, or None if the write was
            not a transaction.
    """

    is_temporary = True

    def __init__(self, *arguments: object, transaction: str | None = None) -> None:
        super().__init__(*arguments)
        self.transaction = transaction


class Conflict(KvorumError):
    """A compare-and-set did not match, or data that a transaction read has changed.

    Attributes:
        current: The current item. None if the key is absent, and always for a transaction or a
            revert.
    """

    is_temporary = True

    # The quotes keep `inspect.signature` working, because `Item` is not imported at run time.
    def __init__(self, message: str, current: "Item | None") -> None:  # noqa: UP037
        super().__init__(message)
        self.current = current

    def __reduce__(self) -> tuple[object, ...]:
        return _restore, (type(self), self.args), vars(self)


class RevertConflict(Conflict):
    """Keys were changed after the preview of a revert. The revert did not overwrite them.

    Nothing was written, unless the error is a `PartlyReverted`.

    Attributes:
        keys: The changed keys.
    """

    is_temporary = False

    def __init__(self, message: str, keys: tuple[bytes, ...] = ()) -> None:
        super().__init__(message, None)
        self.keys = keys


class PartlyReverted(RevertConflict):
    """A revert in several transactions wrote all keys except `keys`, which had changed.

    Attributes:
        written: The number of keys that were reverted.
    """

    def __init__(self, message: str, keys: tuple[bytes, ...] = (), written: int = 0) -> None:
        super().__init__(message, keys)
        self.written = written


class InvalidRequest(KvorumError, ValueError):
    """The request is invalid, or is not allowed now, for example because the cluster's feature
    level is too low. Fix the cause before retrying.
    """


class Malformed(InvalidRequest):
    """The node could not parse the request. The client and cluster versions may differ."""


class LimitExceeded(InvalidRequest):
    """The request is too large, too deeply nested, or has too many operations.

    Also raised if a `ttl` is out of range, or if a capacity such as `leases_max` is exhausted. In
    the latter case, a later retry can succeed.
    """


class RangeTooLarge(InvalidRequest):
    """An atomic `delete_range`, a compare or a transaction's scan covers too many keys.

    The limit is 100,000 keys. For a transaction's scans, and for a delete with `previous` or on a
    full disk, it is the server's `range_keys_max` (1,000 by default).
    """


class NotAnInteger(InvalidRequest):
    """The value to increment is not a decimal signed 64-bit integer."""


class SeveralPartitions(InvalidRequest):
    """An operation that is limited to one partition has keys in several.

    Give the keys a common `{tag}`, or use a transaction.
    """


class WrongGroup(InvalidRequest):
    """A node has no replica of the partition.

    The client then tries other nodes, so a call normally raises `Unavailable` instead.
    """

    is_temporary = True


class DecodeError(KvorumError, ValueError):
    """A stored value cannot be decoded as text, as JSON or by a `Codec`.

    Attributes:
        key: The key that has the value; empty for the value of a job.
    """

    def __init__(self, message: str, key: bytes) -> None:
        super().__init__(message)
        self.key = key

    def __reduce__(self) -> tuple[object, ...]:
        return _restore, (type(self), self.args), vars(self)


class OutOfBounds(KvorumError):
    """An increment would exceed its bounds or the 64-bit range. The value is unchanged."""


class Compacted(KvorumError):
    """The requested revision has been compacted.

    Attributes:
        oldest_revision: The oldest revision that can still be read; 0 if a time was requested.
    """

    def __init__(self, message: str, oldest_revision: int) -> None:
        super().__init__(message)
        self.oldest_revision = oldest_revision

    def __reduce__(self) -> tuple[object, ...]:
        return _restore, (type(self), self.args), vars(self)


class FutureRevision(KvorumError):
    """The requested revision does not exist yet."""


class KeyNotFound(KvorumError):
    """A required key does not exist, as in `ttl`, or when `revert` finds no key in a backup.

    `get` and `delete` do not raise this error for an absent key.
    """


class LeaseNotFound(KvorumError):
    """The lease does not exist, has expired or was revoked."""


class LeaseExists(KvorumError):
    """The id for a new lease is in use. Choose another id, or let the client choose one."""


class LeaseLost(KvorumError):
    """A lease or a queue's job was lost, because the lease was revoked or could not be renewed.
    The cluster deletes the lease's keys.
    """

    is_temporary = True


class LockLost(LeaseLost):
    """A lock, permit or leadership was lost while it was held. Another client may hold it now."""


class Locked(KvorumError):
    """The call timed out while waiting for a lock, or for a key that a transaction has locked."""

    is_temporary = True

    _has_yielded = False
    """Whether the leader rejected the request in favor of others in its lock queue."""
    _is_from_wait = False
    """Whether the wait for a lock, permit or leadership timed out, not a request for keys."""


class TransactionAborted(KvorumError):
    """A transaction timed out before it could commit. Nothing was written."""

    is_temporary = True


class StaleToken(KvorumError):
    """A resource has seen a newer fencing token, so the caller no longer holds the lock."""

    is_temporary = True


class JobsFailed(KvorumError):
    """A queue has only failed jobs left, and the jobs that they block.

    Attributes:
        failed: The number of failed jobs.
        blocked: The number of jobs behind them.
    """

    def __init__(self, message: str, failed: int = 0, blocked: int = 0) -> None:
        super().__init__(message)
        self.failed = failed
        self.blocked = blocked


class Stopped(KvorumError):
    """The event `stop` of `Queue.take` is set. No job was taken."""


class WrongCluster(KvorumError):
    """Every endpoint belongs to another cluster, or the cluster has returned to a disk snapshot.

    The client expects its `cluster_id`, or else the cluster that it first connected to. A restored
    or recovered cluster has a new id.
    """


class WrongLoop(KvorumError, RuntimeError):
    """The client is bound to another event loop that is still open. Use one client per loop.

    Also raised by a watch whose loop is closed. Start a new watch from the old one's `places`.
    """


class ClientClosed(KvorumError):
    """The client, watch or view is closed, or belongs to the parent of a fork. Create a new one."""


def _restore(kind: type[KvorumError], arguments: tuple[object, ...]) -> KvorumError:
    """Create an exception for unpickling. `__init__` may require more arguments than `args` has."""
    return kind.__new__(kind, *arguments)


_ERROR_TYPES: dict[int, type[KvorumError]] = {
    wire.UNSPECIFIED: KvorumError,
    wire.MALFORMED: Malformed,
    wire.LIMIT_EXCEEDED: LimitExceeded,
    wire.INVALID_REQUEST: InvalidRequest,
    wire.NOT_AN_INTEGER: NotAnInteger,
    wire.OUT_OF_BOUNDS: OutOfBounds,
    wire.RANGE_TOO_LARGE: RangeTooLarge,
    wire.FUTURE_REVISION: FutureRevision,
    wire.KEY_NOT_FOUND: KeyNotFound,
    wire.LEASE_NOT_FOUND: LeaseNotFound,
    wire.LEASE_EXISTS: LeaseExists,
    wire.SESSION_EXPIRED: UnknownOutcome,
    wire.STALE_SEQUENCE: UnknownOutcome,
    wire.WINDOW_EXCEEDED: Busy,
    wire.WRONG_GROUP: WrongGroup,
    wire.LOCKED: Locked,
    wire.TRANSACTION_ABORTED: TransactionAborted,
    wire.REQUEST_ID_REUSED: InvalidRequest,
    wire.REQUEST_IDS_FULL: Busy,
    wire.FENCE_LOST: LeaseLost,
    wire.FROZEN: ClusterFrozen,
    wire.NOT_LEADER: Unavailable,
    wire.BUSY: Busy,
    wire.UNAVAILABLE: Unavailable,
    wire.DISK_FULL: DiskFull,
    wire.TOO_STALE: TooStale,
    wire.PERMISSION_DENIED: PermissionDenied,
    wire.UNAUTHENTICATED: Unauthenticated,
    wire.UNCERTAIN: UnknownOutcome,
}


def code_name(code: int) -> str:
    """Return the name of a node's error code, or its number if this release does not know it.

    >>> code_name(wire.NOT_LEADER), code_name(9999)
    ('NOT_LEADER', '9999')
    """
    try:
        return wire.ErrorCode.Name(code)
    except ValueError:
        return str(code)


def from_wire(error: wire.Error) -> KvorumError:
    """Convert a node's error to an exception; an unknown code gives a plain `KvorumError`.

    >>> from_wire(wire.Error(code=wire.OUT_OF_BOUNDS, message="the sum is 11; maximum is 10"))
    OutOfBounds('the sum is 11; maximum is 10')
    """
    message = error.message or f"the node rejected the request with error code {error.code}"
    exception: KvorumError
    if error.code == wire.COMPACTED:
        exception = Compacted(message, error.oldest_revision)
    elif error.code == wire.CONFLICT:
        exception = Conflict(message, None)
    else:
        exception = _ERROR_TYPES.get(error.code, KvorumError)(message)
    exception._code = error.code
    exception._rule = error.rule
    if error.code == wire.FENCE_LOST:
        exception._fence = error.fence.key, error.fence.token
    if error.has_yielded and isinstance(exception, Locked):
        exception._has_yielded = True
    return exception
