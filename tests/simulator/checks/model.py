"""The sequential specification of the server, in plain Python values.

The checkers use this model to decide whether some order of the recorded operations explains their
outcomes. It shares no code with the product and has no rows, history tables, sessions or protobuf
messages.

A model is an immutable value: a revision, sorted items, leases and the compacted revision.
``apply`` returns the next model and the outcome. ``Model.unnumbered`` ignores revisions, so that
the history of each key can be checked separately.

A model keeps no history. ``replay.py`` keeps the model of each revision for historical reads, and
passing such a read to ``apply`` is a bug in the caller.
"""

from dataclasses import dataclass, replace
from typing import assert_never

from kvorum_proto.command_pb2 import (
    COMPACTED,
    FUTURE_REVISION,
    LEASE_EXISTS,
    LEASE_NOT_FOUND,
    NOT_AN_INTEGER,
    OUT_OF_BOUNDS,
)
from tests.simulator.checks.leases import (
    PRIVATE,
    Expire,
    Expired,
    Grant,
    Granted,
    KeepAlive,
    Lease,
    LeaseName,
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
    """Deletes the first ``limit`` items of [start, end)."""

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
    success: "tuple[Part, ...]"
    failure: "tuple[Part, ...]"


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
class Forgotten:
    """The outcome of a compaction, with the group's revision."""

    revision: int


@dataclass(frozen=True, slots=True)
class Decided:
    """Which branch of a transaction ran, and what its operations returned (their revision is 0)."""

    revision: int
    succeeded: bool
    outcomes: "tuple[Outcome, ...]"


@dataclass(frozen=True, slots=True)
class Refused:
    """A deterministic rejection, which changes nothing."""

    code: int


KeyOutcome = Written | Deleted | Incremented | Found | Forgotten | Decided | Refused

Outcome = KeyOutcome | Granted | Renewed | Revoked | Expired


@dataclass(frozen=True, slots=True)
class _Path:
    """The branch that a transaction takes, and those of the transactions inside it."""

    succeeded: bool
    nested: "tuple[_Path, ...]"


@dataclass(frozen=True, slots=True)
class Model:
    """The state of the model: what a group holds after some prefix of its commands.

    >>> model, outcome = Model.numbered().apply(Put(b"k", b"1"))
    >>> outcome
    Written(revision=2, key=b'')
    >>> model.apply(Increment(b"k", 4))[1]
    Incremented(revision=3, value=5)
    """

    revision: int
    items: tuple[Item, ...]
    compacted_revision: int = 0
    leases: tuple[Lease, ...] = ()

    @classmethod
    def numbered(cls) -> "Model":
        """Return an empty model that counts revisions from 1, like the product."""
        return cls(1, ())

    @classmethod
    def unnumbered(cls) -> "Model":
        """Return an empty model in which every revision is 0."""
        return cls(0, ())

    def apply(self, operation: Operation) -> "tuple[Model, Outcome]":
        """Return the model after `operation`, and the outcome."""
        revision = self.revision + 1 if self.revision else 0
        if isinstance(operation, Transaction):
            after, outcome = self._run(operation, self._choose(operation), revision)
            return (self, outcome) if isinstance(outcome, Refused) else (after, outcome)
        if isinstance(operation, Compact):
            return self._compact(operation.revision)
        if isinstance(operation, LeaseOperation):
            return self._change_leases(operation, revision)
        after, outcome = self._one(operation, revision)
        return self._numbered(after, revision), outcome

    def _numbered(self, after: "Model", revision: int) -> "Model":
        """Return `after`, with its revision set to `revision` if any item changed."""
        return after if after.items is self.items else replace(after, revision=revision)

    def _one(
        self, operation: Put | Delete | Increment | Get | Scan | DeleteRange, revision: int
    ) -> "tuple[Model, KeyOutcome]":
        """Apply one operation. Only an actual write uses the new `revision`."""
        match operation:
            case Put():
                return self._put(operation, revision)
            case Delete(key):
                return self._delete(key, key + b"\0", 1, revision)
            case DeleteRange(start, end, limit):
                return self._delete(start, end, limit, revision)
            case Increment():
                return self._increment(operation, revision)
            case Get(key, asked):
                assert not asked, "a model has no past"
                return self, Found(self.revision, self._range(key, key + b"\0"))
            case Scan(start, end, asked):
                assert not asked, "a model has no past"
                return self, Found(self.revision, self._range(start, end))
            case _:
                assert_never(operation)

    # --- Transactions ---

    def _choose(self, transaction: Transaction) -> _Path:
        """Evaluate all conditions and return the branches to run."""
        succeeded = all(self._holds(*condition) for condition in transaction.expected)
        branch = transaction.success if succeeded else transaction.failure
        nested = (self._choose(part) for part in branch if isinstance(part, Transaction))
        return _Path(succeeded, tuple(nested))

    def _holds(self, key: bytes, expected: bytes | int | None) -> bool:
        item = next((item for item in self.items if item.key == key), None)
        match expected:
            case None:
                return item is None
            case int():
                return (item.mod_revision if item else 0) == expected
            case bytes():
                return item is not None and item.value == expected

    def _run(
        self, transaction: Transaction, path: _Path, revision: int
    ) -> "tuple[Model, KeyOutcome]":
        """Run the operations of the chosen branch in order."""
        model = self
        outcomes: list[Outcome] = []
        nested = iter(path.nested)
        for part in transaction.success if path.succeeded else transaction.failure:
            if isinstance(part, Transaction):
                changed, outcome = model._run(part, next(nested), revision)
            else:
                changed, outcome = model._one(part, revision)
            if isinstance(outcome, Refused):
                return self, outcome
            if changed.items is not model.items:
                model = replace(changed, revision=revision)
            outcomes.append(replace(outcome, revision=0))
        return model, Decided(model.revision, path.succeeded, tuple(outcomes))

    # --- Single operations ---

    def value(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None if it is absent."""
        return next((item.value for item in self.items if item.key == key), None)

    def _range(self, start: bytes, end: bytes) -> tuple[Item, ...]:
        return tuple(item for item in self.items if start <= item.key < end)

    def _put(self, put: Put, revision: int) -> "tuple[Model, KeyOutcome]":
        if put.lease and not any(lease.identity == put.lease for lease in self._living()):
            return self, Refused(LEASE_NOT_FOUND)
        lease = PRIVATE if put.ttl_ms else put.lease
        if not put.sequential:
            return self._write(put.key, put.value, revision, lease), Written(revision)
        key = put.key + b"%016x" % revision
        return self._write(key, put.value, revision, lease), Written(revision, key)

    def _write(self, key: bytes, value: bytes, revision: int, lease: int) -> "Model":
        old = next((item for item in self.items if item.key == key), None)
        created = old.create_revision if old else revision
        item = Item(key, value, created, revision, old.version + 1 if old else 1, lease)
        others = [other for other in self.items if other.key != key]
        return self._with(tuple(sorted([*others, item], key=lambda item: item.key)))

    def _with(self, items: tuple[Item, ...]) -> "Model":
        """Return a model with `items`, without the revoked leases that have no keys left."""
        leases = self.leases
        if any(lease.is_ending for lease in leases):
            held = {item.lease for item in items}
            leases = tuple(one for one in leases if not one.is_ending or one.identity in held)
        return replace(self, items=items, leases=leases)

    def _delete(
        self, start: bytes, end: bytes, limit: int, revision: int
    ) -> "tuple[Model, KeyOutcome]":
        gone = self._range(start, end)[:limit]
        if not gone:
            return self, Deleted(self.revision, 0)
        return self._without(gone), Deleted(revision, len(gone))

    def _without(self, gone: tuple[Item, ...]) -> "Model":
        return self._with(tuple(item for item in self.items if item not in gone))

    def _increment(self, operation: Increment, revision: int) -> "tuple[Model, KeyOutcome]":
        old = next((item for item in self.items if item.key == operation.key), None)
        try:
            total = int(old.value if old else b"0") + operation.by
        except ValueError:
            return self, Refused(NOT_AN_INTEGER)
        if not operation.minimum <= total <= operation.maximum:
            return self, Refused(OUT_OF_BOUNDS)
        after = self._write(operation.key, b"%d" % total, revision, old.lease if old else 0)
        return after, Incremented(revision, total)

    def _compact(self, revision: int) -> "tuple[Model, Outcome]":
        if revision <= self.compacted_revision:
            return self, Refused(COMPACTED)
        if revision > self.revision:
            return self, Refused(FUTURE_REVISION)
        return replace(self, compacted_revision=revision), Forgotten(self.revision)

    # --- Leases ---

    def _living(self) -> list[Lease]:
        return [lease for lease in self.leases if not lease.is_ending]

    def _change_leases(self, operation: LeaseOperation, revision: int) -> "tuple[Model, Outcome]":
        exists = {lease.identity for lease in self.leases}
        match operation:
            case Grant(lease, ttl_ms):
                if lease in exists:
                    return self, Refused(LEASE_EXISTS)
                leases = sorted([*self.leases, Lease(lease, ttl_ms)], key=lambda one: one.identity)
                return replace(self, leases=tuple(leases)), Granted(lease, ttl_ms)
            case KeepAlive(leases):
                living = {lease.identity: lease.ttl_ms for lease in self._living()}
                return self, Renewed(tuple(living.get(lease, 0) for lease in leases))
            case Revoke(lease, limit):
                if lease not in exists:
                    return self, Refused(LEASE_NOT_FOUND)
                after, count = self._end(lease, limit)
                after = self._numbered(after, revision)
                is_ending = any(one.identity == lease for one in after.leases)
                return after, Revoked(after.revision, count, is_ending)
            case Expire(names, limit):
                return self._numbered(self._expire(names, limit), revision), Expired()
            case _:
                assert_never(operation)

    def keys_under(self, name: LeaseName) -> tuple[Item, ...]:
        """Return the items attached to a lease."""
        if isinstance(name, bytes):
            return tuple(one for one in self.items if (one.key, one.lease) == (name, PRIVATE))
        return tuple(one for one in self.items if one.lease == name)

    def _expire(self, names: tuple[LeaseName, ...], limit: int) -> "Model":
        model, left = self, limit
        for name in names:
            keys = len(model.keys_under(name))
            if left < limit and keys > left:
                break
            model, count = model._end(name, left)
            left -= count
        return model

    def _end(self, name: LeaseName, limit: int) -> "tuple[Model, int]":
        """Delete up to `limit` keys of a lease, and the lease if no key remains."""
        gone = self.keys_under(name)[:limit]
        leases = tuple(
            replace(one, is_ending=True) if one.identity == name else one for one in self.leases
        )
        ending = replace(self, leases=leases)
        return (ending._without(gone) if gone else ending._with(self.items)), len(gone)
