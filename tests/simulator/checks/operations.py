"""The operations and outcomes that client histories record, as immutable Python values.

``translation.py`` converts them to and from protobuf messages, and ``model_state.py`` computes the
expected outcome of an operation. The lease operations are in ``leases.py``.
"""

from dataclasses import dataclass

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

INT64_MAX = 2**63 - 1
INT64_MIN = -(2**63)

# --- Operations ---


@dataclass(frozen=True, slots=True)
class Put:
    """A put. If `sequential` is set, the revision is appended to the key."""

    key: bytes
    value: bytes
    lease: int = 0
    ttl_ms: int = 0
    sequential: bool = False


@dataclass(frozen=True, slots=True)
class Delete:
    key: bytes


@dataclass(frozen=True, slots=True)
class Increment:
    """Adds `by`, unless the sum would be out of bounds."""

    key: bytes
    by: int
    minimum: int = INT64_MIN
    maximum: int = INT64_MAX


@dataclass(frozen=True, slots=True)
class Get:
    """A read of one key. A `revision` of 0 reads the current state."""

    key: bytes
    revision: int = 0


@dataclass(frozen=True, slots=True)
class Scan:
    """A read of [start, end). A `revision` of 0 reads the current state."""

    start: bytes
    end: bytes
    revision: int = 0


@dataclass(frozen=True, slots=True)
class DeleteRange:
    """Deletes the first ``limit`` items of [start, end), or all atomically if that is 0."""

    start: bytes
    end: bytes
    limit: int


@dataclass(frozen=True, slots=True)
class Compact:
    """Discards the history before a revision."""

    revision: int


Condition = tuple[bytes, bytes | int | None]
"""A key and its expected value, its expected mod revision, or None if it must be absent."""


@dataclass(frozen=True, slots=True)
class Transaction:
    """An atomic conditional transaction.

    All conditions, including nested ones, are evaluated before any write. If one operation is
    rejected, the whole transaction is rejected.
    """

    expected: tuple[Condition, ...]
    success: tuple[Part, ...]
    failure: tuple[Part, ...]


Part = Put | Delete | Increment | DeleteRange | Scan | Transaction
"""An operation that a transaction branch may contain."""

LeaseOperation = Grant | KeepAlive | Revoke | Expire

Operation = (
    Put | Delete | Increment | Get | Scan | DeleteRange | Compact | Transaction | LeaseOperation
)

# --- Outcomes ---


@dataclass(frozen=True, slots=True)
class Item:
    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


@dataclass(frozen=True, slots=True)
class Written:
    """The outcome of a put. `key` is set only for a sequential put."""

    revision: int
    key: bytes = b""


@dataclass(frozen=True, slots=True)
class Deleted:
    revision: int
    count: int


@dataclass(frozen=True, slots=True)
class Incremented:
    revision: int
    value: int


@dataclass(frozen=True, slots=True)
class Found:
    """The items that a get or scan returned, in key order, and the group's revision."""

    revision: int
    items: tuple[Item, ...]


@dataclass(frozen=True, slots=True)
class Compacted:
    """The outcome of a compaction, with the group's revision."""

    revision: int


@dataclass(frozen=True, slots=True)
class Decided:
    """The outcome of a transaction: which branch ran, and the outcomes of its operations.

    Only the transaction as a whole has a revision. Each item of `outcomes` has `revision` set to 0.
    """

    revision: int
    succeeded: bool
    outcomes: tuple[Outcome, ...]


@dataclass(frozen=True, slots=True)
class Rejected:
    """A deterministic rejection, which changes nothing."""

    code: int


KeyOutcome = Written | Deleted | Incremented | Found | Compacted | Decided | Rejected

Outcome = KeyOutcome | Granted | Renewed | Revoked | Expired
