"""A txn that does not fit one step of one partition, run as a transaction of the SDK.

Its keys lie in several partitions, or it has more operations than a step may have. The same text
can be followed here: the conditions are judged on what the transaction reads, and the branch that
they choose is written by it. It happens at one moment all the same, because the commit insists that
everything is still as it was read; if not, all of it is done again.

What a transaction cannot do is refused before anything is written: leases and ttls, which belong to
one partition, and a txn in the txn, whose conditions would be about items that are not written yet.
There is no revision to tell either, because each partition counts its own.
"""

from __future__ import annotations

import operator
from typing import TYPE_CHECKING

from kvorum import (
    Compare,
    Delete,
    DeleteRange,
    DeleteRangeResult,
    DeleteResult,
    Get,
    Increment,
    Item,
    Operation,
    OperationResult,
    Put,
    PutResult,
    Scan,
    ScanResult,
    TxnResult,
)
from kvorum_cli.exits import Exit, Stop

if TYPE_CHECKING:
    from kvorum import AsyncClient, Transaction, Txn

NO_REVISION = 0
SPREAD = "the keys lie in several partitions"


async def run_across(client: AsyncClient, program: Txn, reason: str) -> TxnResult:
    """What ``AsyncClient.txn`` would answer, with revisions 0; ``reason`` is why it does not."""
    for operation in (*program.then, *program.otherwise):
        check_operation(operation, reason)

    async def follow(t: Transaction) -> TxnResult:
        items = [(compare, await t.get(compare.message.key)) for compare in program.when]
        succeeded = all(holds(compare, item) for compare, item in items)
        branch = program.then if succeeded else program.otherwise
        results = [await _run(t, operation) for operation in branch]
        return TxnResult(succeeded, NO_REVISION, tuple(results))

    return await client.run_transaction(follow)


def check_operation(operation: Operation, reason: str) -> None:
    """Refuses what only a single partition can do."""
    match operation:
        case Put(lease=None, ttl=None) | Get() | Delete() | DeleteRange() | Scan() | Increment():
            return
        case Put():
            problem = "a lease or a ttl"
        case _:
            problem = "a txn in a txn"
    if reason == SPREAD:
        remedy = f"{problem} cannot span them; give the keys a common {{tag}}, or leave it out"
    else:
        remedy = f"{problem} has to fit one step; do it in several, or leave it out"
    raise Stop(Exit.REFUSED, f"txn: {reason}, and {remedy}")


def holds(compare: Compare, item: Item | None) -> bool:
    """Whether a condition is true, as the cluster would judge it.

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
            t.put(key, value)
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
    """Return the result that a single partition would: a count ignores the limit, and a scan that
    stops at its limit reports the next key.
    """
    limit = 0 if scan.count_only else scan.limit
    found = t.scan(
        scan.start, scan.end, prefix=scan.prefix, limit=limit and limit + 1, reverse=scan.reverse
    )
    items = [item async for item in found]
    next_key = items.pop().key if 0 < limit < len(items) else b""
    return ScanResult(NO_REVISION, () if scan.count_only else tuple(items), len(items), next_key)
