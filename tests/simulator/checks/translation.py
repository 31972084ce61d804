"""Translation between the operations of ``operations.py`` and the messages of ``command.proto``.

Simulated clients translate operations to messages. The reverse direction decodes the log and the
messages that the SDK generates, such as scan pages and the steps of a large delete. If a response
covers less than was requested, the history records the shorter operation that actually ran.
"""

import struct
from dataclasses import replace
from typing import assert_never

from kvorum_proto import command_pb2
from tests.simulator.checks.leases import (
    CHOSEN_MAX,
    PRIVATE,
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
    INT64_MAX,
    INT64_MIN,
    Compact,
    Compacted,
    Condition,
    Decided,
    Delete,
    Deleted,
    DeleteRange,
    Found,
    Get,
    Increment,
    Incremented,
    Item,
    Operation,
    Outcome,
    Part,
    Put,
    Rejected,
    Scan,
    Transaction,
    Written,
)

TO_THE_END = b"\x00"
"""The `range_end` that denotes the end of the key space."""

AFTER_ALL_KEYS = b"\xff" * 8
"""A key that sorts after every key in a simulation."""


NAMED = 1 << 63
"""The offset that turns a client's number into a pseudo session ID.

The history uses that ID for writes that have a request ID instead of a session. No real session ID
is this large.
"""

NUMBERS = struct.Struct(">QQ")


PartOutcome = Written | Deleted | Incremented | Found | Decided
"""The outcome of one operation in a transaction that was not rejected."""


class UnexpectedResponse(AssertionError):
    """A node sent a response that the protocol does not allow for the request."""


# --- To messages ---


def query_of(operation: Get | Scan) -> command_pb2.Query:
    """Convert a ``Get`` or ``Scan`` operation to a protobuf ``Query``."""
    if isinstance(operation, Get):
        get = command_pb2.Get(key=operation.key, revision=operation.revision)
        return command_pb2.Query(get=get)
    return command_pb2.Query(range=_range_of(operation))


def submission_of(operation: Operation) -> command_pb2.Submission:
    """Return the message for a write, without session and sequence."""
    match operation:
        case Put():
            return command_pb2.Submission(put=_put_of(operation))
        case Delete(key):
            return command_pb2.Submission(delete=command_pb2.Delete(key=key))
        case DeleteRange():
            return command_pb2.Submission(delete_range=_delete_range_of(operation))
        case Increment():
            return command_pb2.Submission(increment=_increment_of(operation))
        case Compact(revision):
            return command_pb2.Submission(compact=command_pb2.Compact(revision=revision))
        case Transaction():
            return command_pb2.Submission(txn=_txn_of(operation))
        case Grant(lease, ttl_ms):
            grant = command_pb2.LeaseGrant(lease=lease, ttl_ms=ttl_ms)
            return command_pb2.Submission(lease_grant=grant)
        case KeepAlive(leases):
            renewal = command_pb2.LeaseKeepAlive(leases=leases)
            return command_pb2.Submission(lease_keep_alive=renewal)
        case Revoke(lease):
            revoke = command_pb2.LeaseRevoke(lease=lease)
            return command_pb2.Submission(lease_revoke=revoke)
        case Expire():
            raise ValueError("only a leader proposes lease expiry")
        case Get() | Scan():
            raise ValueError(f"{operation} is a read, not a command")
        case _:
            assert_never(operation)


def _put_of(put: Put) -> command_pb2.Put:
    return command_pb2.Put(
        key=put.key,
        value=put.value,
        lease=put.lease,
        ttl_ms=put.ttl_ms,
        sequential=put.sequential,
    )


def _range_of(scan: Scan) -> command_pb2.Range:
    return command_pb2.Range(key=scan.start, range_end=scan.end, revision=scan.revision)


def _delete_range_of(delete: DeleteRange) -> command_pb2.DeleteRange:
    return command_pb2.DeleteRange(key=delete.start, range_end=delete.end, atomic=not delete.limit)


def _increment_of(increment: Increment) -> command_pb2.Increment:
    message = command_pb2.Increment(key=increment.key, by=increment.by)
    if increment.minimum != INT64_MIN:
        message.minimum = increment.minimum
    if increment.maximum != INT64_MAX:
        message.maximum = increment.maximum
    return message


def _txn_of(transaction: Transaction) -> command_pb2.Txn:
    return command_pb2.Txn(
        compares=[_compare_of(*condition) for condition in transaction.expected],
        success=[_operation_of(part) for part in transaction.success],
        failure=[_operation_of(part) for part in transaction.failure],
    )


def _compare_of(key: bytes, expected: bytes | int | None) -> command_pb2.Compare:
    match expected:
        case None:
            return command_pb2.Compare(key=key, version=0)
        case int():
            return command_pb2.Compare(key=key, mod_revision=expected)
        case bytes():
            return command_pb2.Compare(key=key, value=expected)


def _operation_of(part: Part) -> command_pb2.Operation:
    match part:
        case Put():
            return command_pb2.Operation(put=_put_of(part))
        case Delete(key):
            return command_pb2.Operation(delete=command_pb2.Delete(key=key))
        case Increment():
            return command_pb2.Operation(increment=_increment_of(part))
        case DeleteRange():
            return command_pb2.Operation(delete_range=_delete_range_of(part))
        case Scan():
            return command_pb2.Operation(range=_range_of(part))
        case Transaction():
            return command_pb2.Operation(txn=_txn_of(part))
        case _:
            assert_never(part)


def request_of(client: int, sequence: int) -> command_pb2.RequestId:
    """Return a request ID that encodes the numbers `client` and `sequence`."""
    name = NUMBERS.pack(NAMED + client, sequence)
    return command_pb2.RequestId(id=name, digest=name)


# --- From messages ---


def number_of(submission: command_pb2.Submission) -> tuple[int, int]:
    """Return the (session, sequence) pair that identifies a command, or (0, 0) if it has none.

    If the command has a request ID instead of a session, the pair is decoded from that ID.
    """
    if submission.HasField("request"):
        client, sequence = NUMBERS.unpack(submission.request.id)
        return client, sequence
    return submission.session, submission.sequence


def operation_of_query(query: command_pb2.Query) -> Get | Scan:
    """Convert a protobuf ``Query`` to a ``Get`` or ``Scan``, ignoring any limit on the results."""
    if query.WhichOneof("query") == "get":
        return Get(query.get.key, query.get.revision)
    return _scan_from(query.range)


def operation_of_submission(
    submission: command_pb2.Submission, range_keys_max: int
) -> Operation | None:
    """Return the operation in `submission`, or None for session and maintenance commands."""
    match submission.WhichOneof("command"):
        case "put":
            return _put_from(submission.put)
        case "delete":
            return Delete(submission.delete.key)
        case "delete_range":
            return _delete_range_from(submission.delete_range, range_keys_max)
        case "lease_grant":
            return Grant(submission.lease_grant.lease, submission.lease_grant.ttl_ms)
        case "lease_keep_alive":
            return KeepAlive(tuple(submission.lease_keep_alive.leases))
        case "lease_revoke":
            return Revoke(submission.lease_revoke.lease, 0)
        case "lease_expire":
            return Expire(tuple(submission.lease_expire.leases), 0)
        case "increment":
            return _increment_from(submission.increment)
        case "compact":
            return Compact(submission.compact.revision)
        case "txn":
            return _transaction_from(submission.txn, range_keys_max)
        case _:
            return None


def _put_from(message: command_pb2.Put) -> Put:
    return Put(message.key, message.value, message.lease, message.ttl_ms, message.sequential)


def _scan_from(message: command_pb2.Range) -> Scan:
    return Scan(message.key, _end(message.key, message.range_end), message.revision)


def _end(key: bytes, range_end: bytes) -> bytes:
    if not range_end:
        return key + b"\0"
    return AFTER_ALL_KEYS if range_end == TO_THE_END else range_end


def _delete_range_from(message: command_pb2.DeleteRange, limit: int) -> DeleteRange:
    end = _end(message.key, message.range_end)
    return DeleteRange(message.key, end, 0 if message.atomic and message.range_end else limit)


def _increment_from(message: command_pb2.Increment) -> Increment:
    return Increment(
        message.key,
        message.by,
        message.minimum if message.HasField("minimum") else INT64_MIN,
        message.maximum if message.HasField("maximum") else INT64_MAX,
    )


def _transaction_from(message: command_pb2.Txn, limit: int) -> Transaction:
    return Transaction(
        tuple(_condition_from(compare) for compare in message.compares),
        tuple(_part_from(part, limit) for part in message.success),
        tuple(_part_from(part, limit) for part in message.failure),
    )


def _condition_from(message: command_pb2.Compare) -> Condition:
    match message.WhichOneof("target"):
        case "value":
            return message.key, message.value
        case "mod_revision":
            return message.key, message.mod_revision
        case _:
            return message.key, None


def _part_from(message: command_pb2.Operation, limit: int) -> Part:
    match message.WhichOneof("operation"):
        case "put":
            return _put_from(message.put)
        case "delete":
            return Delete(message.delete.key)
        case "increment":
            return _increment_from(message.increment)
        case "delete_range":
            return _delete_range_from(message.delete_range, limit)
        case "range":
            return _scan_from(message.range)
        case "txn":
            return _transaction_from(message.txn, limit)
        case arm:
            raise ValueError(f"no simulated client sends {arm} in a transaction")


# --- Responses ---


def outcome_of(
    operation: Operation, result: command_pb2.Result, *, reverse: bool = False
) -> tuple[Operation, Outcome]:
    """Return the operation that actually ran and its outcome. `reverse` marks a reverse scan."""
    arm = result.WhichOneof("result")
    match operation, arm:
        case _, "error":
            return operation, Rejected(result.error.code)
        case Put(), "put":
            return operation, Written(result.put.revision, result.put.key)
        case Delete(), "delete":
            return operation, Deleted(result.delete.revision, int(result.delete.deleted))
        case DeleteRange(start, end, limit), "delete_range":
            response = result.delete_range
            executed = DeleteRange(start, response.next_key or end, limit)
            return executed, Deleted(response.revision, response.deleted)
        case Increment(), "increment":
            return operation, Incremented(result.increment.revision, result.increment.value)
        case Compact(), "compact":
            return operation, Compacted(result.compact.revision)
        case Get(), "get":
            items = (result.get.item,) if result.get.HasField("item") else ()
            return operation, Found(result.get.revision, tuple(map(item_of, items)))
        case Scan(), "range":
            return _scan_outcome(operation, result.range, reverse)
        case Transaction(), "txn":
            return _transaction_outcome(operation, result.txn)
        case Grant(), "lease_grant":
            return operation, Granted(result.lease_grant.lease, result.lease_grant.ttl_ms)
        case KeepAlive(), "lease_keep_alive":
            return operation, Renewed(tuple(result.lease_keep_alive.ttl_ms))
        case Revoke(), "lease_revoke":
            revoked = result.lease_revoke
            return operation, Revoked(revoked.revision, revoked.deleted, revoked.ending)
        case Expire(), "done":
            return operation, Expired()
        case _:
            raise UnexpectedResponse(f"unexpected response to {operation}: {result}")


def _scan_outcome(
    scan: Scan, response: command_pb2.RangeResult, reverse: bool
) -> tuple[Operation, Outcome]:
    items = tuple(map(item_of, response.items))
    if reverse:
        start = response.next_key + b"\0" if response.next_key else scan.start
        return replace(scan, start=start), Found(response.revision, items[::-1])
    return replace(scan, end=response.next_key or scan.end), Found(response.revision, items)


def _transaction_outcome(
    transaction: Transaction, response: command_pb2.TxnResult
) -> tuple[Transaction, Decided]:
    branch = transaction.success if response.succeeded else transaction.failure
    if len(branch) != len(response.results):
        raise UnexpectedResponse(f"unexpected response to {transaction}: {response}")
    executed: list[Part] = []
    outcomes: list[Outcome] = []
    for part, result in zip(branch, response.results, strict=True):
        executed_part, outcome = outcome_of(part, result)
        if not isinstance(executed_part, Part) or not isinstance(outcome, PartOutcome):
            raise UnexpectedResponse(
                f"unexpected response to {part} inside a transaction: {result}"
            )
        executed.append(executed_part)
        outcomes.append(replace(outcome, revision=0))
    decided = Decided(response.revision, response.succeeded, tuple(outcomes))
    if response.succeeded:
        return replace(transaction, success=tuple(executed)), decided
    return replace(transaction, failure=tuple(executed)), decided


def item_of(item: command_pb2.Item) -> Item:
    """Convert an item message, replacing the ID of a private lease with ``PRIVATE``."""
    lease = item.lease if item.lease <= CHOSEN_MAX else PRIVATE
    return Item(item.key, item.value, item.create_revision, item.mod_revision, item.version, lease)
