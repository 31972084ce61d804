"""Properties of operations and outcomes that can be determined without running them."""

from dataclasses import replace
from typing import assert_never

from tests.simulator.checks.leases import (
    Expire,
    Expired,
    Grant,
    Granted,
    KeepAlive,
    Renewed,
    Revoke,
    Revoked,
)
from tests.simulator.checks.operations import (
    Compact,
    Compacted,
    Decided,
    Delete,
    Deleted,
    DeleteRange,
    Found,
    Get,
    Increment,
    Incremented,
    Operation,
    Outcome,
    Put,
    Rejected,
    Scan,
    Transaction,
    Written,
)


def keys_of(operation: Operation) -> frozenset[bytes] | None:
    """Return the keys that `operation` touches, or None if it touches a range.

    >>> sorted(keys_of(Transaction(((b"a", None),), (Put(b"b", b""),), ())))
    [b'a', b'b']
    """
    match operation:
        case Put(sequential=True) | Scan() | DeleteRange() | Revoke() | Expire():
            return None
        case Put() | Delete() | Increment() | Get():
            return frozenset((operation.key,))
        case Compact() | Grant() | KeepAlive():
            return frozenset()
        case Transaction():
            keys = {key for key, _ in operation.expected}
            for part in (*operation.success, *operation.failure):
                touched = keys_of(part)
                if touched is None:
                    return None
                keys |= touched
            return frozenset(keys)
        case _:
            assert_never(operation)


def without_revisions(outcome: Outcome) -> Outcome:
    """Return `outcome` with every revision set to 0.

    >>> without_revisions(Deleted(17, 1))
    Deleted(revision=0, count=1)
    """
    match outcome:
        case Written():
            return Written(0)
        case Revoked():
            return replace(outcome, revision=0)
        case Deleted(_, count):
            return Deleted(0, count)
        case Incremented(_, value):
            return Incremented(0, value)
        case Found(_, items):
            stripped = (replace(item, create_revision=0, mod_revision=0) for item in items)
            return Found(0, tuple(stripped))
        case Compacted():
            return Compacted(0)
        case Decided(_, succeeded, outcomes):
            return Decided(0, succeeded, tuple(without_revisions(part) for part in outcomes))
        case Rejected() | Granted() | Renewed() | Expired():
            return outcome
        case _:
            assert_never(outcome)


def revision_of(outcome: Outcome) -> int | None:
    """Return the group's revision in `outcome`, or None if it has none.

    >>> revision_of(Written(7)), revision_of(Rejected(4))
    (7, None)
    """
    if isinstance(outcome, Rejected | Granted | Renewed | Expired):
        return None
    return outcome.revision


def is_read(operation: Operation) -> bool:
    """Return whether `operation` is read-only."""
    return isinstance(operation, Get | Scan)


def is_historical(operation: Operation) -> bool:
    """Return whether `operation` is a historical read or a compaction."""
    return isinstance(operation, Compact) or (
        isinstance(operation, Get | Scan) and operation.revision > 0
    )
