"""The fallback of ``kvorum txn`` for input that cannot be sent as one request.

The input is a txn: a list of conditions, a then branch and an else branch. If it spans partitions
or is too large, this module runs it with `AsyncClient.run_transaction` instead. The client reads
the keys, evaluates the conditions and commits the writes of the chosen branch. This is still
atomic, because the client starts again if a key that it read has changed before the commit.

Leases, TTLs and nested txns are not supported, and are rejected before anything is written. The
result has no revision, because each partition has its own.
"""

from __future__ import annotations

import operator

from kvorum import (
    AsyncClient,
    Compare,
    Delete,
    DeleteRange,
    DeleteRangeResult,
    DeleteResult,
    Fence,
    Get,
    Increment,
    Item,
    LimitExceeded,
    Operation,
    OperationResult,
    Put,
    PutResult,
    Scan,
    ScanResult,
    SeveralPartitions,
    Transaction,
    Txn,
    TxnResult,
)
from kvorum_cli.exits import Exit, Stop

NO_REVISION = 0
SPREAD = "the keys are in several partitions"


async def apply_txn(client: AsyncClient, program: Txn, holding: list[Fence] | None) -> TxnResult:
    """Run `program` atomically: as one request if possible, and otherwise as a transaction."""
    try:
        return await client.txn(
            when=program.when, then=program.then, otherwise=program.otherwise, holding=holding
        )
    except SeveralPartitions:
        return await run_across(client, program, SPREAD, holding)
    except LimitExceeded as error:
        return await run_across(client, program, str(error).partition(";")[0], holding)


async def run_across(
    client: AsyncClient, program: Txn, reason: str, holding: list[Fence] | None = None
) -> TxnResult:
    """Run `program`, the parsed input of ``kvorum txn``, in a transaction that may span partitions.
    This is the fallback when the program cannot be sent as a single request.

    `reason` states why the single request failed, for use in error messages. The returned
    `TxnResult` does not report revisions: its revision fields are 0.
    """
    for operation in (*program.then, *program.otherwise):
        check_operation(operation, reason)

    async def follow(t: Transaction) -> TxnResult:
        items = [(compare, await t.get(compare.message.key)) for compare in program.when]
        succeeded = all(holds(compare, item) for compare, item in items)
        branch = program.then if succeeded else program.otherwise
        results = [await _run(t, operation) for operation in branch]
        return TxnResult(succeeded, NO_REVISION, tuple(results))

    return await client.run_transaction(follow, holding=holding)


def check_operation(operation: Operation, reason: str) -> None:
    """Raise Stop if `operation` is not supported in a transaction that spans partitions."""
    match operation:
        case Put(lease=None, ttl=None) | Get() | Delete() | DeleteRange() | Scan() | Increment():
            return
        case Put():  # a lease or a TTL belongs to one partition
            problem = "a lease or a ttl"
        case _:  # its conditions could depend on earlier writes, which are not committed yet
            problem = "a nested txn"
    if reason == SPREAD:
        raise Stop(
            Exit.REFUSED,
            f"txn: the keys are in several partitions, but {problem} requires all keys to be in "
            f"one partition; give the keys a common {{tag}} (a hash tag), or do not use {problem}",
        )
    raise Stop(
        Exit.REFUSED,
        f"txn: {reason}; a txn that uses {problem} must fit in one request, so split it into "
        f"smaller txns or do not use {problem}",
    )


def holds(compare: Compare, item: Item | None) -> bool:
    """Evaluate one condition of a txn on the client, with the same rules as the server. `item` is
    the current state of the compared key, or None if that key does not exist.

    >>> from kvorum import AsyncClient
    >>> item = Item(b"a", b"5", 2, 7, 3)
    >>> holds(AsyncClient.value("a") == "5", item), holds(AsyncClient.version("a") > 3, item)
    (True, False)
    >>> holds(AsyncClient.version("a") == 0, None), holds(AsyncClient.value("a") != "5", None)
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
        case Put(key=key, value=value):
            t.put(key, value, keep_ttl=False)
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
            assert item is not None, "a number is there now"
            return int(item.value)
        case DeleteRange():
            found = t.scan(operation.start, operation.end, prefix=operation.prefix)
            keys = [item.key async for item in found]
            for key in keys:
                t.delete(key)
            return DeleteRangeResult(NO_REVISION, len(keys))
        case _:
            assert isinstance(operation, Scan), "the rest was refused"
            return await _scan(t, operation)


async def _scan(t: Transaction, scan: Scan) -> ScanResult:
    """Run the range read `scan` in the transaction `t`, which may span partitions.

    The result has the same form as in ``AsyncClient.txn``. If `scan.count_only` is set,
    `scan.limit` is ignored. If the limit truncates the result, its `next_key` is the first key that
    was omitted.
    """
    limit = 0 if scan.count_only else scan.limit
    found = t.scan(
        scan.start, scan.end, prefix=scan.prefix, limit=limit and limit + 1, reverse=scan.reverse
    )
    items = [item async for item in found]
    next_key = items.pop().key if 0 < limit < len(items) else b""
    return ScanResult(NO_REVISION, () if scan.count_only else tuple(items), len(items), next_key)
