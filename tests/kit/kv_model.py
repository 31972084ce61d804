"""The reference model of the key-value state machine. It keeps a full dict per revision.

Property tests compare the state machine with it. The simulator and the chaos tests use it, through
``simulator/checks/model_state.py``, to check logs and client histories. It shares only the protobuf
messages with the product.

The model has no rows, history, garbage collection or undo. A transaction works on a copy, which is
discarded on rejection. Lease attachments are stored only on the keys. Agreement on random scenarios
shows that the optimizations of the real machine preserve its semantics. Byte limits are not
modeled; they have explicit tests.
"""

from dataclasses import dataclass, field, replace

from kvorum_proto.command_pb2 import (
    Compare,
    Delete,
    DeleteRange,
    Error,
    ErrorCode,
    Get,
    Increment,
    Item,
    LeaseExpire,
    LeaseInfo,
    LeaseRevoke,
    Operation,
    Put,
    Range,
    Result,
    Submission,
    Txn,
)
from kvorum_server.kv.sessions.generated_ids import first_lease_id
from tests.kit.kv_model_state import (
    Budget,
    Lease,
    State,
    Version,
    compare_one,
    contains,
    item,
    keys_of,
    page,
    single_keys,
)


class Refused(Exception):
    """The command was rejected and has no effect."""

    def __init__(self, code: ErrorCode) -> None:
        super().__init__(code)
        self.code = code


Change = tuple[Item, Item | None]
"""A watch event: the item after the change and the item before it."""


@dataclass
class Model:
    """The map at every revision."""

    range_keys_max: int
    page_keys_max: int
    leases_max: int
    lease_keys_max: int
    revision: int = 1
    """The current revision. If it is 0, revisions are not counted and all stay 0."""
    compacted: int = 0
    states: dict[int, State] = field(default_factory=lambda: {1: {}})
    changes: list[Change] = field(default_factory=list)
    """All changes, in order."""
    stamp: int = 0
    leases: dict[int, Lease] = field(default_factory=dict)
    next_lease: int = 0
    level: int = 1

    @property
    def next_revision(self) -> int:
        """The revision that the next change will get."""
        return self.revision + 1 if self.revision else 0

    # --- Commands ---

    def begin_entry(self, index: int, stamp: int, level: int, seed: int = 0) -> None:
        """Start the entry to which the following commands belong."""
        self.level = level
        self.stamp = stamp
        self.next_lease = first_lease_id(index, 0, seed)

    def apply(self, submission: Submission) -> Result:
        """Apply a command and return its result."""
        overdue = sorted(self.overdue_keys(self.stamp) & single_keys(submission))
        if overdue:
            attempt = Attempt(self)
            for key in overdue:
                attempt.remove(key)
            self._keep(attempt)
        result = Result()
        arm = submission.WhichOneof("command")
        try:
            if arm == "compact":
                self._compact(submission.compact.revision, result)
                return result
            attempt = Attempt(self)
            command = _command(submission)
            if isinstance(command, Txn):
                attempt.txn(command, attempt.choose(command), result)
            elif isinstance(command, LeaseExpire):
                attempt.expire(command, result)
            else:
                attempt.operation(command, result)
            for key in attempt.swept:
                attempt.remove(key)
        except Refused as refused:
            return Result(error=Error(code=refused.code))
        self._keep(attempt)
        return result

    def overdue_keys(self, log_time: int) -> set[bytes]:
        """Return the keys that a request must expire before it uses them."""
        if self.level < 8:
            return set()
        leases = self.leases.items()
        overdue = {name for name, one in leases if one.private and one.deadline <= log_time}
        return {key for key, one in self.states[self.revision].items() if one.lease in overdue}

    def _keep(self, attempt: Attempt) -> None:
        if attempt.changed:
            self.revision = self.next_revision
            self.states[self.revision] = attempt.state
            self.changes += attempt.changes
        self.leases = attempt.leases

    def _compact(self, revision: int, result: Result) -> None:
        if revision <= self.compacted:
            raise Refused(ErrorCode.COMPACTED)
        if revision > self.revision:
            raise Refused(ErrorCode.FUTURE_REVISION)
        self.compacted = revision
        result.compact.revision = self.revision

    # --- Queries ---

    def readable(self) -> range:
        """Return the readable revisions."""
        return range(max(self.compacted, 1), self.revision + 1)

    def get(self, query: Get) -> Result:
        """Return the result of a point read."""
        result = Result()
        result.get.revision = self.revision
        version = self.states[query.revision or self.revision].get(query.key)
        if version is not None:
            result.get.item.CopyFrom(item(query.key, version))
        return result

    def range(self, query: Range) -> Result:
        """Return the first page of a range read."""
        result = Result()
        result.range.revision = self.revision
        budget = Budget(self.range_keys_max, self.page_keys_max)
        state = self.states[query.revision or self.revision]
        page(query, state, result, None if query.count_only else budget)
        return result

    def infos(self, log_time: int) -> list[LeaseInfo]:
        """Return all leases, sorted by ID."""
        state = self.states[self.revision]
        return [
            LeaseInfo(
                lease=identity,
                ttl_ms=lease.ttl_ms,
                remaining_ms=max(0, lease.deadline - log_time),
                keys=len(keys_of(identity, state)),
                ending=lease.ending,
                private=lease.private,
            )
            for identity, lease in sorted(self.leases.items())
        ]


class Attempt:
    """The execution of one command on a copy of the model's state, to be discarded if it fails."""

    def __init__(self, model: Model) -> None:
        self.model = model
        self.state = dict(model.states[model.revision])
        self.leases = dict(model.leases)
        self.changes: list[Change] = []
        self.written: set[bytes] = set()
        self.in_transaction = False
        self.budget = Budget(model.range_keys_max, model.page_keys_max)
        self.sweeps = model.level >= 6
        self.step_keys = model.range_keys_max
        self.swept: list[bytes] = []
        """The keys of large deletes. They count as absent, but their events come last."""

    def visible(self) -> State:
        """Return the keys that the next operation sees."""
        return {key: one for key, one in self.state.items() if key not in self.swept}

    def sweep(self, keys: list[bytes], *, has_own_budget: bool = False) -> None:
        """Delete `keys` atomically. Tests never reach the limit, which is 100 times the budget."""
        count = self.step_keys if has_own_budget else self.budget.keys
        now, later = keys[:count], keys[count:]
        if has_own_budget:
            self.step_keys -= len(now)
        else:
            self.budget.keys -= len(now)
        self.swept += later
        for key in now:
            self.remove(key)

    def revision(self) -> int:
        """Return the revision that the group would have now."""
        return self.model.next_revision if self.changed else self.model.revision

    @property
    def changed(self) -> bool:
        """Whether the command creates a new revision."""
        return bool(self.written)

    def choose(self, txn: Txn) -> tuple[bool, list[object]]:
        """Select the branches to run, before any write."""
        succeeded = all(self.holds(compare) for compare in txn.compares)
        branch = txn.success if succeeded else txn.failure
        return succeeded, [self.choose(one.txn) for one in branch if one.HasField("txn")]

    def holds(self, compare: Compare) -> bool:
        """Return whether a compare holds for every key in its range."""
        if not compare.range_end:
            return compare_one(compare, self.state.get(compare.key))
        found = False
        for key in sorted(self.state):
            if not contains(compare.key, compare.range_end, key):
                continue
            if not self.sweeps:
                if self.budget.keys == 0:
                    raise Refused(ErrorCode.RANGE_TOO_LARGE)
                self.budget.keys -= 1
            found = True
            if not compare_one(compare, self.state[key]):
                return False
        return found or compare_one(compare, None)

    def txn(self, txn: Txn, path: tuple[bool, list[object]], result: Result) -> None:
        """Run the selected branch in order."""
        self.in_transaction = True
        succeeded, nested = path
        result.txn.succeeded = succeeded
        paths = iter(nested)
        for operation in txn.success if succeeded else txn.failure:
            one = result.txn.results.add()
            if operation.HasField("txn"):
                inner = next(paths)
                assert isinstance(inner, tuple)
                self.txn(operation.txn, inner, one)
            else:
                self.operation(operation, one)
        result.txn.revision = self.revision()

    def operation(self, operation: Operation, result: Result) -> None:
        """Run any operation other than a transaction."""
        match operation.WhichOneof("operation"):
            case "put":
                self.put(operation.put, result)
            case "delete":
                self.delete(operation.delete, result)
            case "delete_range":
                self.delete_range(operation.delete_range, result)
            case "increment":
                self.increment(operation.increment, result)
            case "range":
                self.range(operation.range, result)
            case "lease_grant":
                grant = operation.lease_grant
                result.lease_grant.ttl_ms = grant.ttl_ms
                result.lease_grant.lease = self.grant(grant.lease, grant.ttl_ms)
            case "lease_keep_alive":
                result.lease_keep_alive.SetInParent()
                result.lease_keep_alive.ttl_ms.extend(
                    map(self.renew, operation.lease_keep_alive.leases)
                )
            case "lease_revoke":
                self.revoke(operation.lease_revoke, result)
            case other:
                raise AssertionError(other)

    def write(self, key: bytes, value: bytes, lease: int) -> None:
        """Write a new version of a key."""
        self.touch(key)
        old = self.state.get(key)
        revision = self.model.next_revision
        if old is None:
            self.state[key] = Version(value, revision, revision, 1, lease)
        else:
            self.state[key] = Version(value, old.create_revision, revision, old.version + 1, lease)
        self.changes.append((item(key, self.state[key]), None if old is None else item(key, old)))
        self.forget_leases()

    def remove(self, key: bytes) -> Version:
        """Delete a key and return its last version."""
        self.touch(key)
        old = self.state.pop(key)
        deleted = Item(key=key, mod_revision=self.model.next_revision)
        self.changes.append((deleted, item(key, old)))
        self.forget_leases()
        return old

    def touch(self, key: bytes) -> None:
        """Record that the command writes `key`. Raise Refused if it already wrote that key."""
        if key in self.written:
            raise Refused(ErrorCode.INVALID_REQUEST)
        self.written.add(key)

    def put(self, put: Put, result: Result) -> None:
        key = put.key
        if put.sequential:
            key += f"{self.model.next_revision:016x}".encode()
            result.put.key = key
        if key in self.written:
            raise Refused(ErrorCode.INVALID_REQUEST)
        old = self.state.get(key)
        if old is None and (put.ignore_value or put.ignore_lease):
            raise Refused(ErrorCode.KEY_NOT_FOUND)
        if put.lease:
            self.check_lease(put.lease, old)
        lease = old.lease if old is not None and put.ignore_lease else put.lease
        if put.previous and old is not None:
            self.spend()
            result.put.previous.CopyFrom(item(key, old))
        if put.ttl_ms:
            lease = self.grant(0, put.ttl_ms, private=True)
        value = old.value if old is not None and put.ignore_value else put.value
        self.write(key, value, lease)
        result.put.revision = self.revision()

    def delete(self, delete: Delete, result: Result) -> None:
        old = self.visible().get(delete.key)
        if old is not None:
            self.remove(delete.key)
            if delete.previous:
                self.spend()
                result.delete.previous.CopyFrom(item(delete.key, old))
        result.delete.deleted = old is not None
        result.delete.revision = self.revision()

    def delete_range(self, delete: DeleteRange, result: Result) -> None:
        """Delete the keys of a range in ascending order, up to the command's limit on keys.

        If the whole range does not fit, an atomic delete raises Refused.
        """
        keys = [
            one for one in sorted(self.visible()) if contains(delete.key, delete.range_end, one)
        ]
        if self.sweeps and delete.atomic and delete.range_end and not delete.previous:
            self.sweep(keys, has_own_budget=self.model.level >= 7)
            result.delete_range.deleted = len(keys)
            result.delete_range.revision = self.revision()
            return
        doomed: list[bytes] = []
        for key in keys:
            if len(doomed) == self.budget.keys or (delete.previous and not self.budget.take()):
                if delete.atomic:
                    raise Refused(ErrorCode.RANGE_TOO_LARGE)
                result.delete_range.next_key = key
                break
            doomed.append(key)
        self.budget.keys -= len(doomed)
        for key in doomed:
            old = self.remove(key)
            if delete.previous:
                result.delete_range.previous.append(item(key, old))
        result.delete_range.deleted = len(doomed)
        result.delete_range.revision = self.revision()

    def increment(self, increment: Increment, result: Result) -> None:
        if increment.key in self.written:
            raise Refused(ErrorCode.INVALID_REQUEST)
        old = self.state.get(increment.key)
        text = b"0" if old is None else old.value
        try:
            number = int(text)
        except ValueError:
            raise Refused(ErrorCode.NOT_AN_INTEGER) from None
        if str(number).encode() != text or not -(2**63) <= number < 2**63:
            raise Refused(ErrorCode.NOT_AN_INTEGER)
        number += increment.by
        low = increment.minimum if increment.HasField("minimum") else -(2**63)
        high = increment.maximum if increment.HasField("maximum") else 2**63 - 1
        if not low <= number <= high:
            raise Refused(ErrorCode.OUT_OF_BOUNDS)
        self.write(increment.key, str(number).encode(), 0 if old is None else old.lease)
        result.increment.value = number
        result.increment.revision = self.revision()

    # --- Leases ---

    def grant(self, identity: int, ttl_ms: int, *, private: bool = False) -> int:
        """Create a lease and return its ID."""
        if identity in self.leases:
            raise Refused(ErrorCode.LEASE_EXISTS)
        exempts = self.model.level >= 7
        counted = sum(not (exempts and lease.private) for lease in self.leases.values())
        if counted == self.model.leases_max and not (exempts and private):
            raise Refused(ErrorCode.LIMIT_EXCEEDED)
        if not identity:
            while self.model.next_lease in self.leases:
                step = 1
                while self.model.level >= 8 and self.model.next_lease + step in self.leases:
                    self.model.next_lease += step
                    step *= 2
                self.model.next_lease += 1
            identity = self.model.next_lease
            self.model.next_lease += 1
        self.leases[identity] = Lease(ttl_ms, self.model.stamp + ttl_ms, private=private)
        return identity

    def renew(self, identity: int) -> int:
        """Renew a lease and return its TTL, or 0 if it has ended."""
        lease = self.leases.get(identity)
        if lease is None or lease.ending:
            return 0
        if self.model.level >= 8 and lease.private and lease.deadline <= self.model.stamp:
            return 0
        self.leases[identity] = replace(lease, deadline=self.model.stamp + lease.ttl_ms)
        return lease.ttl_ms

    def check_lease(self, identity: int, old: Version | None) -> None:
        """Raise Refused unless a key may be attached to the lease."""
        lease = self.leases.get(identity)
        if lease is None or lease.ending:
            raise Refused(ErrorCode.LEASE_NOT_FOUND)
        if old is not None and old.lease == identity:
            return
        if lease.private:
            raise Refused(ErrorCode.INVALID_REQUEST)
        if len(keys_of(identity, self.state)) == self.model.lease_keys_max:
            raise Refused(ErrorCode.LIMIT_EXCEEDED)

    def forget_leases(self) -> None:
        """Delete leases that have no keys left and are either private or ending.

        A private lease was created by a put with a TTL. An ending lease has expired or been
        revoked.
        """
        alive = {version.lease for version in self.state.values()}
        for identity, lease in list(self.leases.items()):
            if (lease.private or lease.ending) and identity not in alive:
                del self.leases[identity]

    def revoke(self, revoke: LeaseRevoke, result: Result) -> None:
        """Revoke a lease.

        Inside a txn, raise Refused if the lease has more keys than the command may still delete.
        """
        if revoke.lease not in self.leases:
            raise Refused(ErrorCode.LEASE_NOT_FOUND)
        if self.in_transaction and len(keys_of(revoke.lease, self.state)) > self.budget.keys:
            raise Refused(ErrorCode.RANGE_TOO_LARGE)
        keys = len(keys_of(revoke.lease, self.state))
        result.lease_revoke.deleted = self.end(revoke.lease)
        result.lease_revoke.ending = not self.in_transaction and result.lease_revoke.deleted < keys
        result.lease_revoke.revision = self.revision()

    def end(self, identity: int) -> int:
        """Mark a lease as ending, delete its keys, and return how many were deleted.

        Keys are deleted in ascending order. Below level 6, the command's limit on keys applies.
        """
        doomed = keys_of(identity, self.state)[: None if self.sweeps else self.budget.keys]
        lease = self.leases[identity]
        deadline = min(lease.deadline, self.model.stamp)
        self.leases[identity] = replace(lease, deadline=deadline, ending=True)
        counted = sum(key in self.swept for key in doomed)
        self.swept = [key for key in self.swept if key not in doomed]
        self.sweep(doomed)
        self.forget_leases()
        return len(doomed) - counted

    def expire(self, expire: LeaseExpire, result: Result) -> None:
        """End the overdue leases in `expire`, up to the command's limit on deleted keys."""
        result.done.SetInParent()
        for identity in expire.leases:
            lease = self.leases.get(identity)
            if lease is None or lease.deadline > self.model.stamp:
                continue
            left = self.budget.keys
            # A lease that does not fit is left for the next command, so that its keys are deleted
            # together. It is split only if it does not fit even into an unused budget.
            if left < self.model.range_keys_max and left < len(keys_of(identity, self.state)):
                return
            self.end(identity)

    # --- Reading ---

    def range(self, query: Range, result: Result) -> None:
        """Read inside a transaction: the current state, or one key at a past revision."""
        model = self.model
        if query.revision:
            if query.range_end:
                raise Refused(ErrorCode.INVALID_REQUEST)
            if query.revision > model.revision:
                raise Refused(ErrorCode.FUTURE_REVISION)
            if query.revision < model.compacted:
                raise Refused(ErrorCode.COMPACTED)
        result.range.revision = self.revision()
        state = model.states[query.revision] if query.revision else self.visible()
        page(query, state, result, self.budget)
        if model.level >= 5 and result.range.next_key and not (query.range_end or query.count_only):
            raise Refused(ErrorCode.LIMIT_EXCEEDED)

    def spend(self) -> None:
        """Count one returned item against the command's limit. Raise Refused if it is exceeded."""
        if not self.budget.take():
            raise Refused(ErrorCode.LIMIT_EXCEEDED)


def _command(submission: Submission) -> Operation | Txn | LeaseExpire:
    """Convert a command to an Operation; Txn and LeaseExpire are returned unchanged."""
    operation = Operation()
    arm = submission.WhichOneof("command")
    assert arm is not None
    if arm == "txn":
        return submission.txn
    if arm == "lease_expire":
        return submission.lease_expire
    getattr(operation, arm).CopyFrom(getattr(submission, arm))
    return operation
