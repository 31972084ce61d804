"""Apply the CLI's txns and range deletes atomically, even if one request cannot carry them.

A txn that spans partitions or is too large runs as a transaction: the client reads the keys,
evaluates the conditions and commits the writes of the chosen branch. The client starts again if
one of those keys has changed. Such results have no revision, because each partition has its own.
"""

import operator
from contextlib import suppress
from dataclasses import replace

from kvorum._errors import (
    Conflict,
    DiskFull,
    InvalidRequest,
    LimitExceeded,
    Locked,
    PermissionDenied,
    RangeTooLarge,
    SeveralPartitions,
    TransactionAborted,
)
from kvorum._kv.fences.fence import Holding
from kvorum._operations import (
    Compare,
    Delete,
    DeleteRange,
    Get,
    Increment,
    Operation,
    Put,
    Scan,
    Txn,
)
from kvorum._transactions.methods import TransactionMethods
from kvorum._transactions.transactions import Transaction
from kvorum._types import (
    DeleteRangeResult,
    DeleteResult,
    Item,
    OperationResult,
    PutResult,
    ScanResult,
    TxnResult,
)

NO_REVISION = 0
DELETED_KEYS_MAX = 1000
"""The largest range in several partitions that `delete_atomically` deletes."""


async def apply_txn(client: TransactionMethods, txn: Txn, holding: Holding = None) -> TxnResult:
    """Apply `txn` as one request if possible, and otherwise as a transaction.

    A transaction returns no `previous` items and cannot run a nested txn. It evaluates each
    condition for a single key, so the conditions must not have an `end`.
    """
    # The conditions of a nested txn could depend on earlier writes, which are not committed yet.
    has_nested = any(isinstance(operation, Txn) for operation in (*txn.then, *txn.otherwise))
    try:
        return await client.txn(
            when=txn.when, then=txn.then, otherwise=txn.otherwise, holding=holding
        )
    except SeveralPartitions:
        if has_nested:
            raise SeveralPartitions(
                "the keys are in several partitions, but a nested txn requires all keys to be in "
                "one partition; give the keys a common {tag} (a hash tag), or do not use a nested "
                "txn"
            ) from None
    except LimitExceeded as error:
        if has_nested:
            problem = str(error).partition(";")[0]  # without its remedy
            raise LimitExceeded(
                f"{problem}; a txn that uses a nested txn must fit in one request, so split it "
                "into smaller txns or do not use a nested txn"
            ) from None

    assert not any(compare.message.range_end for compare in txn.when), "a condition has a range"

    async def run_branch(t: Transaction) -> TxnResult:
        items = [(compare, await t.get(compare.message.key)) for compare in txn.when]
        succeeded = all(_holds(compare, item) for compare, item in items)
        branch = txn.then if succeeded else txn.otherwise
        results = [await _run(t, operation) for operation in branch]
        return TxnResult(succeeded, NO_REVISION, tuple(results))

    return await client.run_transaction(run_branch, holding=holding)


async def delete_atomically(
    client: TransactionMethods, keys: DeleteRange, holding: Holding = None
) -> DeleteRangeResult | None:
    """Delete all of `keys`, or delete nothing and return None if the caller must delete them in
    batches.
    """
    try:
        return await client.delete_range(
            start=keys.start,
            end=keys.end,
            prefix=keys.prefix,
            everything=keys.everything,
            atomic=True,
            holding=holding,
        )
    except RangeTooLarge:
        return None
    except SeveralPartitions:
        found = client.scan(
            start=keys.start,
            end=keys.end,
            prefix=keys.prefix,
            keys_only=True,
            limit=DELETED_KEYS_MAX + 1,
        )
    # Each of these errors guarantees that nothing was deleted, and batches may still succeed.
    with suppress(Conflict, DiskFull, InvalidRequest, Locked, PermissionDenied, TransactionAborted):
        # Read outside of the transaction, so that a busy key causes no conflict. A key that is
        # added after this scan is not deleted.
        names = [item.key async for item in found]
        if 0 < len(names) <= DELETED_KEYS_MAX:  # an empty range is left to the caller too
            async with client.transaction(holding=holding) as t:
                for name in names:
                    t.delete(name)
            return DeleteRangeResult(NO_REVISION, len(names))
    return None


def _holds(compare: Compare, item: Item | None) -> bool:
    """Evaluate `compare` as a node does. `item` is None if the compared key is absent.

    >>> from kvorum import AsyncClient
    >>> item = Item(b"a", b"5", 2, 7, 3)
    >>> _holds(AsyncClient.value("a") == "5", item), _holds(AsyncClient.version("a") > 3, item)
    (True, False)
    >>> _holds(AsyncClient.version("a") == 0, None), _holds(AsyncClient.value("a") != "5", None)
    (True, False)
    """
    message = compare.message
    field = message.WhichOneof("target") or ""
    if item is None and field == "value":
        return False
    present = 0 if item is None else getattr(item, field)
    relation = {
        message.EQUAL: operator.eq,
        message.NOT_EQUAL: operator.ne,
        message.LESS: operator.lt,
        message.GREATER: operator.gt,
    }[message.relation]
    return bool(relation(present, getattr(message, field)))


async def _run(t: Transaction, operation: Operation) -> OperationResult:
    match operation:
        case Put(key=key, value=value, lease=lease, ttl=ttl):
            t.put(key, value, lease=lease, ttl=ttl, keep_ttl=False)
            return PutResult(NO_REVISION)
        case Get(key=key):
            return await t.get(key)
        case Delete(key=key):
            item = await t.get(key)
            t.delete(key)
            return DeleteResult(NO_REVISION, item is not None)
        case Increment(key=key, by=by, minimum=minimum, maximum=maximum):
            t.increment(key, by, minimum=minimum, maximum=maximum)
            item = await t.get(key)
            assert item is not None, "the increment creates the key"
            return int(item.value)
        case DeleteRange():
            found = t.scan(start=operation.start, end=operation.end, prefix=operation.prefix)
            keys = [item.key async for item in found]
            for key in keys:
                t.delete(key)
            return DeleteRangeResult(NO_REVISION, len(keys))
        case _:
            assert isinstance(operation, Scan), "nested txns were rejected"
            return await _scan(t, operation)


async def _scan(t: Transaction, scan: Scan) -> ScanResult:
    """Return the result that `scan` would have in a single request."""
    limit = 0 if scan.count_only else scan.limit
    # One more item shows whether the limit truncates the result, and at which key.
    read_limit = limit + 1 if limit else 0
    found = t.scan(
        start=scan.start, end=scan.end, prefix=scan.prefix, limit=read_limit, reverse=scan.reverse
    )
    items = [item async for item in found]
    if scan.count_only:
        return ScanResult(NO_REVISION, (), len(items), b"")
    next_key = items.pop().key if 0 < limit < len(items) else b""
    if scan.keys_only:
        items = [replace(item, value=b"") for item in items]
    return ScanResult(NO_REVISION, tuple(items), len(items), next_key)
