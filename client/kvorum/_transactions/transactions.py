"""The public `Transaction` class and the transaction methods of `AsyncClient`.

Reads are optimistic: a leader responds without confirming its leadership, because all reads are
validated at the end. A read-only transaction validates that its reads are unchanged and not locked,
which proves that they were all current at one moment.

Other clients can make a commit fail in two ways:

- Another transaction has locked one of the keys (`Locked`). The client releases the locks that it
  has acquired so far, and can retry the commit.
- A key that the transaction read has changed (`Conflict`). The whole transaction, including its
  reads, must then run again.
"""

import asyncio
import functools
import math
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import closing
from types import TracebackType
from typing import Literal, Self, TypeAlias, TypeVar, cast

from kvorum._blocking import Blocking, BlockingContext, attribute, blocking, iterating, plain
from kvorum._core import scan as _scan
from kvorum._core.results import GET_AT, RANGE, RECOVERED, TRANSACTIONS, VALIDATED, Decoder
from kvorum._errors import (
    ClientClosed,
    Compacted,
    Conflict,
    DeadlineExceeded,
    InvalidRequest,
    KvorumError,
    LeaseLost,
    LimitExceeded,
    Locked,
    NotAnInteger,
    OutOfBounds,
    TransactionAborted,
    Unavailable,
    UnknownOutcome,
)
from kvorum._io.caller import Caller
from kvorum._io.tracing import traced
from kvorum._io.transaction_ids import new_identity
from kvorum._io.user_warning import prepare_warning
from kvorum._kv.fence import Fence, Holding, check_cluster, fences_of, find_loss
from kvorum._kv.key_value import KeyValue
from kvorum._operations import (
    REQUEST_BYTES_MAX,
    Delete,
    Increment,
    Put,
    as_bytes,
    as_int64,
    as_key,
    range_of,
)
from kvorum._transactions.coordinator import (
    Coordinator,
    identity_of,
    joined,
    primary_of,
    transaction_info_of,
)
from kvorum._transactions.early_locks import early_locks
from kvorum._transactions.parts import Parts, Scanned, Write, written_item
from kvorum._transactions.retries import Retries
from kvorum._transactions.round import send_last_message, send_round
from kvorum._transactions.three_phases import ThreePhaseCoordinator
from kvorum._types import Bytes, Duration, Item, ScanResult, TransactionInfo
from kvorum_proto.command_pb2 import (
    ABORTED,
    COMMITTED,
    FORGOTTEN,
    PENDING,
    CommandBatch,
    Query,
    TransactionId,
    TransactionOutcome,
    TransactionPart,
)
from kvorum_proto.wire.transaction_ids import text_of

T = TypeVar("T")

ATTEMPTS_MAX = 100
READ_FAILURES_MAX = 3
"""The number of consecutive failed attempts after which a read-only transaction locks its keys
before reading them, unless it is already making writers wait through a `Reservation`.
"""
PAGE_ITEMS = 1000
NOTE_SECONDS_MAX = 1.0
"""How long a `with` block delays its exception to find out whether its reads were stale."""

RETRIED = (Conflict, Locked, TransactionAborted)
_UNRELATED_TO_READS = (*RETRIED, ClientClosed, LeaseLost, TimeoutError, Unavailable, UnknownOutcome)
_USE_RUN_TRANSACTION = "run_transaction() retries automatically"

Protocol: TypeAlias = Literal["2pc", "3pc"]
COORDINATORS: dict[Protocol, type[Coordinator] | type[ThreePhaseCoordinator]] = {
    "2pc": Coordinator,
    "3pc": ThreePhaseCoordinator,
}

Outcome: TypeAlias = Literal["committed", "aborted", "pending", "unknown"]

_OUTCOMES: dict[TransactionOutcome, Outcome] = {
    COMMITTED: "committed",
    ABORTED: "aborted",
    PENDING: "pending",
    FORGOTTEN: "unknown",
}


@traced("transaction.", "_caller", _end="transaction.commit")
class Transaction:
    """A serializable transaction over keys in any partitions.

    Created by `AsyncClient.transaction` and `AsyncClient.run_transaction`; do not construct it
    directly. Writes are buffered and committed when the `async with` block ends. After that, its
    methods raise `InvalidRequest`. A transaction that has writes but is never entered causes a
    warning when it is garbage collected.
    """

    def __init__(
        self,
        caller: Caller,
        protocol: Protocol,
        timeout: float,
        *,
        retries: Retries | None = None,
        is_repeated: bool = False,
        fences: tuple[Fence, ...] = (),
    ) -> None:
        if protocol not in COORDINATORS:
            raise InvalidRequest(f"protocol is {protocol!r}; it must be '2pc' or '3pc'")
        self._protocol = protocol
        self._caller = caller
        self._timeout_max = timeout
        self._retries = retries
        """The retry state of `run_transaction`; None for a transaction that runs once."""
        self._parts = Parts()
        self._fences = fences
        self._attempted: dict[int, TransactionPart] = {}
        """The reads and writes that this transaction tried to commit, by Raft group. Empty until
        the commit starts.
        """
        self._is_repeated = is_repeated
        """Whether the caller reruns the transaction after a conflict."""
        self._is_entered = False
        self._warning: weakref.finalize[[], Transaction] | None = None
        self._is_over = False
        self._identity: TransactionId | None = None

    def __repr__(self) -> str:
        return f"<Transaction of {len(self._parts.writes)} writes{' (over)' * self._is_over}>"

    @property
    def id(self) -> str:
        """The id to pass to `AsyncClient.transaction_outcome`.

        Raises:
            InvalidRequest: The commit has not started, or the transaction wrote nothing.
        """
        if self._identity is None:
            raise InvalidRequest(
                "this transaction has no id, because it has not tried to commit any writes; read "
                "the id after the transaction's block has ended (a read-only transaction never "
                "has an id)"
            )
        return text_of(self._identity)

    @property
    def _timeout(self) -> float:
        """The timeout in seconds for this transaction's next request. With automatic retries, this
        is the time left for all attempts together. Otherwise it is the transaction's configured
        timeout.
        """
        if self._retries is None:
            return self._timeout_max
        return max(0.0, self._retries.budget.deadline - asyncio.get_running_loop().time())

    # --- Reading ---

    async def get(self, key: Bytes) -> Item | None:
        """Read a key, including this transaction's own writes.

        Args:
            key: The key.

        Returns:
            The item, or None if the key is absent. An item written by this transaction has 0 for
            its revisions and version.

        Raises:
            Conflict: The transaction's snapshot has been compacted.

        Example::

            await kv.put("color", "red")
            async with kv.transaction() as t:
                assert (await t.get("color")).value == b"red"
        """
        self._check_open()
        name = as_key(key)
        write = self._parts.writes.get(name)
        if isinstance(write, (Put, Delete)):
            return written_item(name, write, None)
        table = await self._caller.table("get", self._timeout)
        group = table.group_of(name)
        while True:
            query = Query()
            query.get.key, query.get.revision = name, self._parts.revision_of(group)
            revision, item = await self._read(group, query, GET_AT)
            if query.get.revision or self._parts.agree(group, revision):
                return self._parts.remember(name, item)

    def scan(
        self,
        start: Bytes | None = None,
        end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        limit: int = 0,
        reverse: bool = False,
    ) -> AsyncIterator[Item]:
        """Iterate over a range in key order, including this transaction's earlier writes.

        The commit fails if another client changes the part of the range that was consumed, or adds
        a key to it. Stop early or set `limit` to reduce conflicts. A transaction can scan about
        1000 keys per partition.

        Args:
            start: The first key of the range. Defaults to the start of the key space.
            end: The end of the range (exclusive). Defaults to the end of the key space.
            prefix: Select the keys with this prefix, instead of `start` and `end`.
            limit: The maximum number of items; 0 means no limit.
            reverse: Iterate in descending key order.

        Returns:
            An iterator over the items.

        Raises:
            Conflict: The transaction's snapshot has been compacted.

        Example::

            await kv.put("cart/tea", "1")
            async with kv.transaction() as t:
                t.put("cart/milk", "2")
                assert [item.value async for item in t.scan(prefix="cart/")] == [b"2", b"1"]
        """
        self._check_open()
        key, range_end = range_of(start, end, prefix)
        if limit < 0:
            raise InvalidRequest(f"limit must be at least 0, not {limit}; 0 means no limit")
        query = Query()
        query.range.key, query.range.range_end, query.range.reverse = key, range_end, reverse
        query.range.limit = min(limit, PAGE_ITEMS) or PAGE_ITEMS

        async def pages() -> AsyncIterator[Iterable[Item]]:
            table = await self._caller.table("scan", self._timeout)
            groups = table.groups_of_range(key, range_end)
            scanned = Scanned(key, range_end, groups, reverse=reverse)
            found = _scan.items(self._read_page, groups, query, 0)
            async for page in self._parts.scan(found.pages, scanned, table, limit):
                yield page

        return _scan.Paged(pages())

    async def _read_page(self, group: int, query: Query) -> ScanResult:
        """Read one page of a scan, at the revision at which this transaction reads from `group`."""
        while True:
            query.range.revision = self._parts.revision_of(group)
            page = await self._read(group, query, RANGE)
            if query.range.revision or self._parts.agree(group, page.revision):
                return page

    async def _read(self, group: int, query: Query, decoder: Decoder[T]) -> T:
        """Send a transaction's read to the leader of `group`. Raise `Conflict` if the revision at
        which the transaction reads has been compacted.
        """
        query.consistency = Query.OPTIMISTIC
        route = self._caller.dispatcher.route(group)
        try:
            return await self._caller.query(route, query, decoder, self._timeout)
        except Compacted as error:
            raise Conflict(
                f"the transaction's snapshot is too old ({error}); retry the transaction", None
            ) from error

    # --- Writing ---

    def put(self, key: Bytes, value: Bytes) -> None:
        """Store a value when the transaction commits.

        Args:
            key: The key.
            value: The value.

        Raises:
            InvalidRequest: The key is reserved, or the transaction has ended.

        Example::

            async with kv.transaction() as t:
                t.put("color", "red")
            assert (await kv.get("color")).value == b"red"
        """
        name = as_key(key)
        self._write(name, Put(name, as_bytes(value, "value")))

    def delete(self, key: Bytes) -> None:
        """Delete a key when the transaction commits. Deleting an absent key is not an error.

        Args:
            key: The key.

        Raises:
            InvalidRequest: The key is reserved, or the transaction has ended.

        Example::

            await kv.put("color", "red")
            async with kv.transaction() as t:
                t.delete("color")
            assert await kv.get("color") is None
        """
        name = as_key(key)
        self._write(name, Delete(name))

    def increment(
        self,
        key: Bytes,
        by: int = 1,
        *,
        minimum: int | None = None,
        maximum: int | None = None,
    ) -> None:
        """Add to a decimal integer when the transaction commits.

        This does not read the key, so concurrent increments do not invalidate each other. The
        errors below are usually raised at the end of the block; nothing is written then.

        Args:
            key: The key. An absent key counts as 0.
            by: The number to add; may be negative.
            minimum: The lowest allowed result.
            maximum: The highest allowed result.

        Raises:
            NotAnInteger: The stored value is not a decimal integer.
            OutOfBounds: The sum would exceed the bounds.

        Example::

            async with kv.transaction() as t:
                t.increment("stock", by=5)
            assert (await kv.get("stock")).value == b"5"
        """
        name = as_key(key)
        self._write(name, Increment(name, as_int64(by, "by"), minimum, maximum))

    def _write(self, key: bytes, write: Write) -> None:
        self._check_open()
        self._parts.write(key, write)
        if not self._is_entered and self._warning is None:
            message = (
                f"the transaction that writes {key[:60]!r} was never committed, so its writes were "
                "discarded; use it in a 'with' or 'async with' block, which commits when it ends"
            )
            self._warning = weakref.finalize(self, prepare_warning(message))

    def _check_open(self) -> None:
        if self._is_over:
            raise InvalidRequest("the transaction has ended; start a new one")

    # --- Committing ---

    async def __aenter__(self) -> Self:
        self._check_open()
        self._is_entered = True
        if self._warning is not None:
            self._warning.detach()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._is_over = True
        if error is not None:
            await self._check_cause(error)
            return
        if self._parts.is_empty and not self._fences:
            return
        is_blind = not self._parts.has_reads
        retries = self._retries or Retries(self._caller, self._timeout, may_reserve=is_blind)
        try:
            await self._end(retries)
        except (NotAnInteger, OutOfBounds) as failure:
            if len(self._attempted) > 1:  # the rejecting group has validated only its own reads
                await self._check_fences()
                await self._check_cause(failure)
            raise
        except Conflict as conflict:
            if self._retries is None:
                conflict.args = (f"{conflict}; {_USE_RUN_TRANSACTION}",)
            raise
        finally:
            if self._retries is None:
                retries.close()

    async def _check_cause(self, error: BaseException) -> None:
        """Validate the reads that may have caused `error`. If that fails, raise the failure for
        `run_transaction`, or add a note to `error` for a `with` block, which cannot retry.
        """
        is_unrelated = isinstance(error, _UNRELATED_TO_READS) or not isinstance(error, Exception)
        if is_unrelated or not self._parts.has_observed:
            return
        self._parts.writes.clear()
        try:
            if self._retries is not None:
                await self._end(self._retries)
            else:
                seconds = min(self._timeout, NOTE_SECONDS_MAX)
                parts = self._parts.by_group(await self._caller.table("transaction", seconds))
                await self._validate(parts, asyncio.get_running_loop().time() + seconds)
        except KvorumError as failure:
            if self._retries is not None:
                raise failure from error
            verb = "were" if isinstance(failure, Conflict) else "may have been"
            error.add_note(
                f"The transaction's reads {verb} stale, so this error may describe a state that "
                f"never existed; {_USE_RUN_TRANSACTION}."
            )

    async def _check_fences(self) -> None:
        if self._fences and (loss := await find_loss(self._caller, self._fences, self._timeout)):
            raise loss from None

    async def _end(self, retries: Retries) -> None:
        """Commit the transaction's writes. For a read-only transaction, verify instead that the
        reads are consistent.

        Raise `Locked` if another transaction has locked a key and waiting does not help.
        """
        loop, budget = asyncio.get_running_loop(), retries.budget
        table = await self._caller.table("transaction", self._timeout)
        check_cluster(self._caller, self._fences)
        parts = self._parts.by_group(table)
        for fence in self._fences:
            part = parts.setdefault(table.group_of(fence._key), TransactionPart())
            part.scans.append(fence._read())
        _check_sizes(parts)
        self._attempted = parts
        if self._parts.writes and budget.is_exhausted:
            raise DeadlineExceeded(
                "the timeout expired before the transaction could commit; nothing was written"
            )
        while True:
            started_at = loop.time()
            try:
                if self._parts.writes:
                    return await self._commit(parts, retries)
                return await self._validate(parts, budget.deadline)
            except RETRIED as error:
                budget.record_failure(loop.time() - started_at)
                await self._check_fences()  # a node reports a lost hold as a conflict
                # The holder of the lock is probably about to change the keys that were read. In
                # that case, retrying only the commit is futile, so let `run_transaction` rerun the
                # whole transaction.
                must_read_again = self._is_repeated and self._parts.writes and self._parts.has_reads
                if (
                    not isinstance(error, Locked)
                    or must_read_again
                    or not await retries.wait(parts, error)
                ):
                    raise

    async def _validate(self, parts: dict[int, TransactionPart], deadline: float) -> None:
        """Verify that this transaction's reads form a consistent snapshot across Raft groups. Raise
        `Conflict` if a key that it read has changed, or `Locked` if another transaction has locked
        one.
        """
        calls, seconds = [], max(0.0, deadline - asyncio.get_running_loop().time())
        for group, part in parts.items():
            query = Query()
            query.validate.part.CopyFrom(part)
            route = self._caller.dispatcher.route(group)
            calls.append(self._caller.start_query(route, query, VALIDATED, seconds))
        await self._caller.finish_all(calls)

    async def _commit(self, parts: dict[int, TransactionPart], retries: Retries) -> None:
        """Make one commit attempt, with a new transaction id."""
        deadline = retries.budget.deadline
        clock, primary = self._caller.environment.clock, primary_of(parts)
        until = clock() + deadline - asyncio.get_running_loop().time()
        self._identity = await new_identity(self._caller, primary, deadline, retries.ticket)
        # A single group commits in one step, which the 2PC coordinator does.
        protocol: Protocol = self._protocol if len(parts) > 1 else "2pc"
        coordinator = COORDINATORS[protocol](self._identity, parts)
        try:
            while messages := coordinator.messages():
                # A client that was suspended between rounds must stop: the groups may have aborted.
                seconds = until - clock()
                if seconds <= 0:
                    raise coordinator.late()
                for message in messages.values():
                    message.may_reserve = retries.may_reserve
                coordinator.answered(await send_round(self._caller, messages, seconds))
        finally:
            send_last_message(self._caller, primary, coordinator.last_message())


def _check_sizes(parts: Mapping[int, TransactionPart]) -> None:
    """Raise `LimitExceeded` if a transaction's reads and writes in any one partition exceed the
    request size limit. This check runs before any key is locked.
    """
    size = max(part.ByteSize() for part in parts.values())
    if size > REQUEST_BYTES_MAX:
        raise LimitExceeded(
            f"the transaction has {size} bytes in one partition; the limit is {REQUEST_BYTES_MAX}"
        )


class BlockingTransaction(BlockingContext[Transaction]):
    """Blocking version of `Transaction`, with the same methods and properties.

    Created by the methods of `Client` and its objects; do not construct it directly.
    """

    id = attribute(Transaction.id)
    get = blocking(Transaction.get)
    scan = iterating(Transaction.scan)
    put = plain(Transaction.put)
    delete = plain(Transaction.delete)
    increment = plain(Transaction.increment)


class TransactionMethods(KeyValue):
    """Transaction methods of `AsyncClient`."""

    def transaction(
        self,
        *,
        protocol: Protocol = "2pc",
        holding: Holding = None,
        timeout: Duration | None = None,
    ) -> Transaction:
        """Create a serializable transaction over keys in any partitions.

        Writes are buffered and committed atomically when the `async with` block ends. An exception
        in the block discards them. The errors below are raised at the end of the block. Unless the
        error is `UnknownOutcome`, nothing was written and the transaction can be retried;
        `run_transaction` does that automatically.

        Args:
            protocol: `"2pc"` or `"3pc"`. With 3PC, a client that dies while committing does not
                block others, but a commit across partitions takes one more round trip.
            holding: Commit only while this lock or job is held, as in `put`.
            timeout: The deadline for each read and for the commit, in seconds. With 2PC, it also
                limits how long a client that dies while committing blocks others.

        Returns:
            A `Transaction` to enter with `async with`.

        Raises:
            Conflict: Data that the transaction read has changed.
            Locked: Other transactions held locks on its keys until the deadline.
            TransactionAborted: The transaction expired before it was decided.
            LeaseLost: A job or lock (`LockLost`) in `holding` has been lost. Do not retry.
            UnknownOutcome: The transaction may be committed; call `transaction_outcome`.

        Example::

            await kv.put_many({"account/a": "100", "account/b": "0"})
            async with kv.transaction() as t:
                balance = int((await t.get("account/a")).value)
                t.put("account/a", str(balance - 10))
                t.increment("account/b", by=10)
            assert (await kv.get("account/b")).value == b"10"
        """
        seconds = self._caller.seconds(timeout)
        return Transaction(self._caller, protocol, seconds, fences=fences_of(holding))

    async def run_transaction(
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        protocol: Protocol = "2pc",
        attempts_max: int = ATTEMPTS_MAX,
        holding: Holding = None,
        timeout: Duration | None = None,
    ) -> T:
        """Run a function in a transaction, and retry it after conflicts.

        The first retries follow a random delay. After that, transactions that compete for the same
        keys take turns, so that every client makes progress. An exception from `function` discards
        the writes. It propagates if the reads were valid; otherwise `function` runs again. When the
        attempts or the time run out, the error of the last attempt is raised.

        Args:
            function: A coroutine function (a plain function for `Client`) that receives the
                transaction. It may be called many times, so it should have no side effects.
            protocol: `"2pc"` or `"3pc"`; see `transaction`.
            attempts_max: The maximum number of attempts.
            holding: Commit only while this lock or job is held, as in `put`.
            timeout: The deadline for all attempts together, in seconds.

        Returns:
            The return value of `function`.

        Raises:
            Conflict: Data that the last attempt read has changed.
            Locked: Other transactions held locks during the last attempt.
            TransactionAborted: The last attempt expired before it could commit.
            LeaseLost: A job or lock (`LockLost`) in `holding` has been lost. Do not retry.
            UnknownOutcome: The transaction may be committed. It is not retried.

        Example::

            async def move(t):
                box = await t.get("box/1")
                if box is not None:
                    t.put("box/2", box.value)
                    t.delete("box/1")
                return box

            await kv.put("box/1", "a hat")
            assert (await kv.run_transaction(move)).value == b"a hat"
            assert (await kv.get("box/1")) is None
        """
        if attempts_max < 1:
            raise InvalidRequest(f"attempts_max is {attempts_max}; it must be at least 1")
        caller, attempts, read_failures, last_error = self._caller, 1, 0, None
        attempted: dict[int, TransactionPart] = {}
        fences = fences_of(holding)
        with closing(Retries(caller, caller.seconds(timeout))) as retries:
            while True:
                may_repeat = attempts < attempts_max
                t = Transaction(
                    caller,
                    protocol,
                    math.inf,
                    retries=retries,
                    is_repeated=may_repeat,
                    fences=fences,
                )
                try:
                    # A ticket means that the keys are reserved, so writers wait even without locks.
                    if read_failures < READ_FAILURES_MAX or retries.ticket:
                        async with t:
                            return await function(t)
                    async with early_locks(caller, attempted, t._timeout) as release, t:
                        result = await function(t)
                        if t._parts.writes:
                            release()
                        return result
                except RETRIED as error:
                    last_error, attempted = error, t._attempted
                    read_failures = read_failures + 1 if attempted and not t._parts.writes else 0
                    if not may_repeat or not await retries.wait(attempted, error):
                        raise
                    attempts += 1
                except DeadlineExceeded as error:
                    if last_error is not None and retries.budget.is_exhausted:
                        raise last_error from error  # more informative than the timeout
                    raise

    async def transaction_outcome(
        self, transaction: str, *, timeout: Duration | None = None
    ) -> Outcome:
        """Look up the outcome of a transaction, for example after `UnknownOutcome`.

        Args:
            transaction: The id, from `Transaction.id` or `UnknownOutcome.transaction`.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            `"committed"`, `"aborted"`, `"pending"` or `"unknown"`. A pending transaction may still
            commit, and is decided at the latest when it expires. The outcome is unknown once the
            cluster has deleted the record, by default after ten minutes.

        Raises:
            InvalidRequest: `transaction` is not a valid id.

        Example::

            async with kv.transaction() as t:
                t.put("color", "red")
            assert await kv.transaction_outcome(t.id) == "committed"
        """
        identity = identity_of(transaction)
        batch = CommandBatch()
        batch.submissions.add().recover.transaction.CopyFrom(identity)
        table = await self._caller.table("transaction", timeout)
        route = self._caller.dispatcher.route(table.known(identity.primary))
        call = self._caller.start_idempotent(route, batch, RECOVERED, timeout)
        return _OUTCOMES[await self._caller.finish(call)]

    async def transactions(self, *, timeout: Duration | None = None) -> tuple[TransactionInfo, ...]:
        """List the transactions that are still in progress in at least one partition.

        A transaction that finishes during this call may still be listed.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The transactions, oldest first. Usually there are none.

        Example::

            for info in await kv.transactions():
                print(info.id, info.outcome, info.age)
        """
        table = await self._caller.table("transactions", timeout)
        query = Query()
        query.transactions.SetInParent()
        calls = [
            self._caller.start_query(
                self._caller.dispatcher.route(group), query, TRANSACTIONS, timeout
            )
            for group in table.groups
        ]
        found: dict[str, TransactionInfo] = {}
        for group, parts in zip(table.groups, await self._caller.finish_all(calls), strict=True):
            for part in parts:
                name = text_of(part.transaction)
                log_time = await self._caller.log_time(part.transaction.primary, timeout)
                info = transaction_info_of(part, group, log_time)
                found[name] = joined(found[name], info) if name in found else info
        return tuple(sorted(found.values(), key=lambda info: -info.age))


_run_transaction = blocking(TransactionMethods.run_transaction)


def blocking_run_transaction(
    self: Blocking[TransactionMethods],
    function: Callable[[BlockingTransaction], T],
    *,
    protocol: Protocol = "2pc",
    attempts_max: int = ATTEMPTS_MAX,
    holding: Holding = None,
    timeout: Duration | None = None,
) -> T:
    """Run the synchronous `function` in a transaction, and retry it after conflicts. This is the
    blocking version of `run_transaction`; `function` receives a `BlockingTransaction`.
    """

    def with_twin(t: Transaction) -> T:
        return function(BlockingTransaction(t, self._thread))

    # `_blocking` runs the function in the caller's thread and makes it awaitable.
    awaitable = cast("Callable[[Transaction], Awaitable[T]]", with_twin)
    return _run_transaction(
        self,
        awaitable,
        protocol=protocol,
        attempts_max=attempts_max,
        holding=holding,
        timeout=timeout,
    )


functools.update_wrapper(blocking_run_transaction, TransactionMethods.run_transaction)
