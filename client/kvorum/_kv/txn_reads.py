"""Fetch the read results that a node left out of its response to a txn.

The response to a txn has a size limit, which can truncate two kinds of reads:

- A truncated count looks like the total, but is too low.
- A truncated scan reports the key at which to continue.

This module repeats truncated counts, and continues truncated scans, at the revision that the txn
saw. A get is never truncated: a node rejects a txn whose get does not fit into the response.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from kvorum._core.results import Decoder
from kvorum._core.route import Route
from kvorum._errors import KvorumError, UnknownOutcome
from kvorum._io.caller import Caller
from kvorum._operations import TO_THE_END
from kvorum_proto import command_pb2 as wire

_RANGE: Decoder[wire.RangeResult] = Decoder("range", lambda result: result.range, request="txn")


class _Write(NamedTuple):
    """A key or range that a txn modified. `position` is the index in `_executed`'s result."""

    position: int
    key: bytes
    range_end: bytes = b""


class _Read(NamedTuple):
    """A truncated `result`, and the `query` whose response replaces it."""

    query: wire.Query
    result: wire.RangeResult


async def complete_reads(
    caller: Caller,
    route: Route,
    txn: wire.Txn,
    response: wire.TxnResult,
    *,
    deadline: float,
    with_scans: bool = True,
) -> None:
    """Complete the truncated reads of `txn`, and store their results in `response`.

    `deadline` is a time of the event loop. Without `with_scans`, scans stay truncated. A count that
    cannot be repeated, or a scan whose data is in no revision, also stays marked as truncated,
    without an error.

    Raises:
        UnknownOutcome: A missing value could not be fetched, and the txn changed a key.
        KvorumError: A missing value could not be fetched, and the txn changed nothing.
    """
    steps = list(_executed(txn, response))
    truncated = list(_truncated(steps, with_scans=with_scans))
    if not truncated:
        return
    writes = list(_writes(steps))
    counts: list[_Read] = []
    scans: list[_Read] = []
    for position, read, result in truncated:
        revision = read.revision or _revision_seen(read, position, writes, response.revision)
        if revision:
            query = wire.Query(range=read)
            query.range.revision = revision
            if read.count_only:
                counts.append(_Read(query, result))
            else:
                scans.append(_Read(query, result))
    try:
        for scan in scans:
            await _continue(caller, route, scan, deadline)
    except KvorumError as error:
        if not writes:
            raise
        # Every other error class guarantees that nothing was written.
        raise UnknownOutcome(
            f"txn was applied at revision {response.revision}, so do not retry it, but some of the "
            f"values that it read could not be fetched ({error}); to get them, read those keys at "
            f"revision {response.revision - 1} (before the txn's writes) or {response.revision} "
            "(after them)"
        ) from error
    for count in counts:
        with suppress(KvorumError):
            await _repeat(caller, route, count, deadline)


def has_truncated_counts(txn: wire.Txn, response: wire.TxnResult) -> bool:
    """Return whether a count of `txn` is truncated."""
    return any(_truncated(list(_executed(txn, response)), with_scans=False))


async def _repeat(caller: Caller, route: Route, count: _Read, deadline: float) -> None:
    seconds = deadline - asyncio.get_running_loop().time()
    page = await caller.query(route, count.query, _RANGE, seconds)
    page.revision = count.result.revision  # keep the revision of the txn
    count.result.CopyFrom(page)


async def _continue(caller: Caller, route: Route, scan: _Read, deadline: float) -> None:
    request, result = scan.query.range, scan.result
    request.allows_short_page = True
    limit = request.limit
    while _lacks_items(result, limit):
        if request.reverse:
            request.range_end = result.next_key + b"\x00"  # the end is exclusive
        else:
            request.key = result.next_key
        request.limit = limit - len(result.items) if limit else 0
        seconds = deadline - asyncio.get_running_loop().time()
        page = await caller.query(route, scan.query, _RANGE, seconds)
        result.items.extend(page.items)
        result.count, result.next_key = len(result.items), page.next_key


def _lacks_items(result: wire.RangeResult, limit: int) -> bool:
    """Return whether a scan has ended before both its `limit` and the end of its range."""
    return bool(result.next_key) and not 0 < limit <= len(result.items)


def _executed(
    txn: wire.Txn, response: wire.TxnResult
) -> Iterator[tuple[wire.Operation, wire.Result]]:
    """Yield each executed operation with its result, in order, and flatten nested txns."""
    branch = txn.success if response.succeeded else txn.failure
    for operation, result in zip(branch, response.results, strict=False):
        if operation.HasField("txn"):
            yield from _executed(operation.txn, result.txn)
        else:
            yield operation, result


def _truncated(
    steps: Sequence[tuple[wire.Operation, wire.Result]], *, with_scans: bool
) -> Iterator[tuple[int, wire.Range, wire.RangeResult]]:
    """Yield the position, the request and the result of each truncated read."""
    for position, (operation, result) in enumerate(steps):
        read = operation.range
        if _lacks_items(result.range, read.limit) and (with_scans or read.count_only):
            yield position, read, result.range


def _writes(steps: Sequence[tuple[wire.Operation, wire.Result]]) -> Iterator[_Write]:
    for position, (operation, result) in enumerate(steps):
        if operation.HasField("put"):
            yield _Write(position, result.put.key or operation.put.key)
        elif operation.HasField("increment"):
            yield _Write(position, operation.increment.key)
        elif result.delete.deleted:
            yield _Write(position, operation.delete.key)
        elif result.delete_range.deleted:
            deleted = operation.delete_range
            yield _Write(position, deleted.key, result.delete_range.next_key or deleted.range_end)


def _revision_seen(
    read: wire.Range, position: int, writes: Sequence[_Write], txn_revision: int
) -> int:
    """Return the revision that has the data that `read` saw at `position` in its txn.

    The result depends on when the txn wrote the keys that `read` covers:

    - never, or only before `read`: `txn_revision`, the revision in the txn's response;
    - only after `read`: `txn_revision - 1`;
    - both before and after `read`: 0, because no revision has that data.
    """
    if not writes:
        return txn_revision
    positions = [
        write.position
        for write in writes
        if _starts_before_end(write.key, read) and _starts_before_end(read.key, write)
    ]
    if all(other < position for other in positions):
        return txn_revision
    # Even a single key can be written before and after the read, by two nested txns.
    return txn_revision - 1 if all(other > position for other in positions) else 0


def _starts_before_end(key: bytes, span: wire.Range | _Write) -> bool:
    if not span.range_end:
        return key <= span.key
    return span.range_end == TO_THE_END or key < span.range_end
