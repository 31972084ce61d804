"""Everything that this library raises on purpose; docs/reference/errors.md has what to do about it.

Only after UnknownOutcome may a write have been applied; after any other error the request changed
nothing. Errors of sockets never leave this library. Each message is one line that names the thing
and the remedy. What is about sessions (SESSION_EXPIRED, STALE_SEQUENCE, WINDOW_EXCEEDED) and
leaders (NOT_LEADER, UNCERTAIN) is handled inside; a caller meets it, if ever, as UnknownOutcome or
Unavailable.
"""

from kvorum._types import Item
from kvorum_proto import command_pb2 as wire
from kvorum_proto.shorten import shorten


class KvorumError(Exception):
    """Root of everything that this library raises on purpose."""

    _code: wire.ErrorCode = wire.UNSPECIFIED
    """Of the refusal that a node gave, for those who pass it on."""

    def __str__(self) -> str:
        return shorten(super().__str__())


class Unavailable(KvorumError):
    """No endpoint could serve the request within its deadline; it was not applied."""


class Busy(Unavailable):
    """The cluster sheds load, and did so until the deadline; send less, or later."""


class DiskFull(Unavailable):
    """The disks of the cluster are full; reading and deleting still work, writing resumes later."""


class TooStale(Unavailable):
    """No replica that could be reached was as fresh as ``max_staleness`` asked for."""


class Unauthenticated(KvorumError):
    """The cluster asks who you are: give ``user`` and ``password``, or a certificate; or it does
    not know that user, or not with this password.
    """


class PermissionDenied(KvorumError):
    """The user lacks a right, which the message names; nothing was applied."""


class DeadlineExceeded(KvorumError, TimeoutError):
    """Time ran out before an answer; nothing was applied."""


class UnknownOutcome(KvorumError):
    """A write was sent and never answered: read before you repeat it.

    ``transaction`` is the id of a transaction, for ``transaction_outcome``; of other writes None.
    """

    def __init__(self, *arguments: object, transaction: str | None = None) -> None:
        super().__init__(*arguments)
        self.transaction = transaction


class Conflict(KvorumError):
    """A compare-and-set met another state than the expected one, or what a transaction read has
    changed.

    ``current`` is the item as it is now, None when the key is absent; of a transaction always None.
    """

    def __init__(self, message: str, current: Item | None) -> None:
        super().__init__(message)
        self.current = current

    def __reduce__(self) -> tuple[object, ...]:
        return _restore, (type(self), self.args), vars(self)


class InvalidRequest(KvorumError, ValueError):
    """The request can never succeed as it is."""


class Malformed(InvalidRequest):
    """The node could not read the request: client and cluster differ in version."""


class LimitExceeded(InvalidRequest):
    """The request is too large, too deeply nested, or has too many operations."""


class RangeTooLarge(InvalidRequest):
    """An atomic delete_range met more keys than one command may touch (``range_keys_max``)."""


class NotAnInteger(InvalidRequest):
    """The value to increment is not a decimal signed 64-bit integer."""


class SeveralPartitions(InvalidRequest):
    """What shall be one step of one partition has keys of several: give them a common ``{tag}``, or
    use a transaction.
    """


class WrongGroup(InvalidRequest):
    """No node that could be reached holds the group of this key."""


class OutOfBounds(KvorumError):
    """An increment would leave the bounds asked for, or 64 bits; the value is unchanged."""


class Compacted(KvorumError):
    """The revision asked for is no longer kept; ``oldest_revision`` is the oldest that is."""

    def __init__(self, message: str, oldest_revision: int) -> None:
        super().__init__(message)
        self.oldest_revision = oldest_revision

    def __reduce__(self) -> tuple[object, ...]:
        return _restore, (type(self), self.args), vars(self)


class FutureRevision(KvorumError):
    """The revision asked for does not exist yet."""


class KeyNotFound(KvorumError):
    """The request needs a key that is absent."""


class LeaseNotFound(KvorumError):
    """The request names a lease that is absent."""


class LeaseExists(KvorumError):
    """The id chosen for a new lease is taken; choose another, or none."""


class LeaseLost(KvorumError):
    """A lease could not be kept alive, or was revoked by somebody else: its keys are gone."""


class LockLost(LeaseLost):
    """A lock was lost while its body ran: somebody else may hold it by now."""


class Locked(KvorumError):
    """Somebody else holds the lock, or a transaction has locked the key, and did so until the
    timeout.
    """


class TransactionAborted(KvorumError):
    """The time of a transaction was over before it was decided: nothing has happened."""


class StaleToken(KvorumError):
    """A resource has met a newer holder of the lock: this one has lost it, whatever it believes."""


class WrongCluster(KvorumError):
    """Every endpoint belongs to another cluster than the one asked for."""


class WrongLoop(KvorumError, RuntimeError):
    """The client lives on another event loop, which is not closed: make one for each loop."""


class ClientClosed(KvorumError):
    """The client was closed, or this process inherited it through a fork: make a new one."""


def _restore(kind: type[KvorumError], arguments: tuple[object, ...]) -> KvorumError:
    """Unpickle an error whose constructor requires more than its `args`."""
    return kind.__new__(kind, *arguments)


_REFUSALS: dict[int, type[KvorumError]] = {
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
    wire.NOT_LEADER: Unavailable,
    wire.BUSY: Busy,
    wire.UNAVAILABLE: Unavailable,
    wire.DISK_FULL: DiskFull,
    wire.TOO_STALE: TooStale,
    wire.PERMISSION_DENIED: PermissionDenied,
    wire.UNAUTHENTICATED: Unauthenticated,
    wire.UNCERTAIN: UnknownOutcome,
}


def from_wire(error: wire.Error) -> KvorumError:
    """The exception for a node's refusal; a code newer than this library is a plain KvorumError.

    >>> from_wire(wire.Error(code=wire.OUT_OF_BOUNDS, message="the sum is 11; maximum is 10"))
    OutOfBounds('the sum is 11; maximum is 10')
    """
    message = error.message or f"the node refused the request with error code {error.code}"
    if error.code == wire.COMPACTED:
        return Compacted(message, error.oldest_revision)
    if error.code == wire.CONFLICT:
        return Conflict(message, None)
    refusal = _REFUSALS.get(error.code, KvorumError)(message)
    refusal._code = error.code
    return refusal
