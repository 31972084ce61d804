"""The transaction methods of `AsyncClient`."""

import functools
import math
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Any, Literal, cast

from kvorum._blocking import Blocking, blocking
from kvorum._core.results import RECOVERED, TRANSACTIONS
from kvorum._errors import (
    DeadlineExceeded,
    InvalidRequest,
    LeaseLost,
)
from kvorum._interrupts import is_interrupt
from kvorum._kv.fences.fence import Holding
from kvorum._kv.fences.fencing import Fencing, fencing_of
from kvorum._kv.key_value import KeyValue
from kvorum._transactions.commit import RETRIED, Protocol
from kvorum._transactions.coordinator import (
    identity_of,
    joined,
    transaction_info_of,
)
from kvorum._transactions.early_locks import early_locks
from kvorum._transactions.retries import Retries
from kvorum._transactions.transactions import BlockingTransaction, Transaction
from kvorum._types import Duration
from kvorum._types.coordination import TransactionInfo
from kvorum_proto.command_pb2 import (
    ABORTED,
    COMMITTED,
    FORGOTTEN,
    PENDING,
    CommandBatch,
    Query,
    TransactionOutcome,
    TransactionPart,
)
from kvorum_proto.wire.transaction_ids import text_of

ATTEMPTS_MAX = 100
READ_FAILURES_MAX = 3
"""The number of consecutive failed attempts after which a read-only transaction locks its keys
before reading them; see `early_locks.py`.
"""

type Outcome = Literal["committed", "aborted", "pending", "unknown"]

_OUTCOMES: dict[TransactionOutcome, Outcome] = {
    COMMITTED: "committed",
    ABORTED: "aborted",
    PENDING: "pending",
    FORGOTTEN: "unknown",
}


class TransactionMethods(KeyValue):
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
        error is `UnknownOutcome`, nothing was written. `run_transaction` retries automatically
        after `Conflict`, `Locked` and `TransactionAborted`.

        Args:
            protocol: `"2pc"` or `"3pc"`, for two-phase or three-phase commit across partitions.
                With 3PC, a client that dies while committing blocks others only briefly (0.5
                seconds by default), but each commit keeps its keys locked for longer.
            holding: Commit only while this lock or job is held, as in `put`.
            timeout: The deadline for each read and for the commit, in seconds. Defaults to the
                client's `timeout`. With 2PC, it also limits how long a client that dies while
                committing blocks others.

        Returns:
            A `Transaction` to enter with `async with`.

        Raises:
            Conflict: Data that the transaction read has changed.
            Locked: Other transactions held locks on its keys until the deadline.
            TransactionAborted: The transaction expired before it was decided.
            LeaseLost: A job or lock (`LockLost`) that fences it has been lost. Do not retry.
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
        fencing, loss = self._fencing_or_loss(holding)
        return Transaction(self._caller, protocol, seconds, fencing=fencing, loss=loss)

    def _fencing_or_loss(self, holding: Holding) -> tuple[Fencing | None, LeaseLost | None]:
        try:
            return fencing_of(holding, by_default=False), None  # the commit finds the blocks
        except LeaseLost as loss:
            if not self._caller.running_jobs:
                raise
            # Leave the loss to the commit. An error here would skip `Transaction.finish`, so a job
            # whose block catches that error would be deleted without its effects.
            return None, loss

    async def run_transaction[T](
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
        the writes. It propagates if the reads were valid; otherwise `function` runs again. An
        exception from a signal handler, such as Celery's soft time limit, is never retried. When
        the attempts or the time run out, the error of the last attempt is raised.

        Args:
            function: A coroutine function (a plain function for `Client`) that receives the
                transaction. It may be called many times, so it should have no side effects.
            protocol: `"2pc"` or `"3pc"`; see `transaction`.
            attempts_max: The maximum number of attempts; 100 by default.
            holding: Commit only while this lock or job is held, as in `put`.
            timeout: The deadline for all attempts together, in seconds. Defaults to the client's
                `timeout`.

        Returns:
            The return value of `function`.

        Raises:
            Conflict: Data that the last attempt read has changed.
            Locked: Other transactions held locks during the last attempt.
            TransactionAborted: The last attempt expired before it could commit.
            LeaseLost: A job or lock (`LockLost`) that fences it has been lost. Do not retry.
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
        caller = self._caller
        attempts = 1
        read_failures = 0
        last_error = None
        attempted: dict[int, TransactionPart] = {}
        fencing, loss = self._fencing_or_loss(holding)
        retries = Retries(caller, caller.seconds(timeout))
        with closing(retries), retries.running_function():
            while True:
                may_repeat = attempts < attempts_max
                t = Transaction(
                    caller,
                    protocol,
                    # No timeout of its own: `retries` has the deadline of all attempts.
                    math.inf,
                    retries=retries,
                    is_repeated=may_repeat,
                    fencing=fencing,
                    loss=loss,
                )
                try:
                    # A ticket means that the keys are reserved, so writers wait even without locks.
                    if read_failures < READ_FAILURES_MAX or retries.ticket:
                        async with t:
                            return await function(t)
                    async with early_locks(caller, attempted, t._commit.timeout) as release, t:
                        result = await function(t)
                        if t._parts.has_writes:
                            # The locks have their own transaction id, and would block the commit.
                            release()
                        return result
                except RETRIED as error:
                    if error.__context__ is not None and is_interrupt(error):
                        raise  # the function's cleanup after an interrupt has failed
                    last_error = error
                    attempted = t._commit.attempted
                    if attempted and not t._parts.has_writes:
                        read_failures += 1
                    else:
                        read_failures = 0
                    if not may_repeat or not await retries.wait(attempted, error):
                        error._is_timeout = may_repeat
                        raise
                    attempts += 1
                except DeadlineExceeded as error:
                    if last_error is not None and retries.budget.is_exhausted:
                        last_error._is_timeout = True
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
            commit. It is decided at the latest when it expires, unless an outage delays that. The
            outcome is unknown once the cluster has deleted the record, by default after ten
            minutes.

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
        table, timeout = await self._caller.connect("transaction", timeout)
        route = self._caller.dispatcher.route(table.known(identity.primary))
        call = self._caller.start_idempotent(route, batch, RECOVERED, timeout)
        return _OUTCOMES[await self._caller.finish(call)]

    async def transactions(self, *, timeout: Duration | None = None) -> tuple[TransactionInfo, ...]:
        """List the transactions that are still in progress in at least one partition.

        A transaction that finishes during this call may still be listed. Each partition reports at
        most 10,000 transactions that hold locks there, and 10,000 that it has decided. When auth is
        enabled, the call requires the `members` capability.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The transactions, oldest first. Usually there are none.

        Example::

            for info in await kv.transactions():
                print(info.id, info.outcome, info.age)
        """
        table, timeout = await self._caller.connect("transactions", timeout)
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


def with_twin[ItemT, ValueT, T](
    client: Blocking[Any], function: Callable[[BlockingTransaction[ItemT, ValueT]], T]
) -> Callable[[Transaction[ItemT, ValueT]], Awaitable[T]]:
    """Adapt the synchronous `function` of a blocking `client` to the async `run_transaction`."""

    def call(t: Transaction[ItemT, ValueT]) -> T:
        retries = t._commit.retries
        assert retries is not None
        with retries.running_function():  # this thread has its own context
            return function(BlockingTransaction(t, client._local()._thread))

    # `_blocking` runs the function in the caller's thread and makes it awaitable.
    return cast("Callable[[Transaction[ItemT, ValueT]], Awaitable[T]]", call)


def blocking_run_transaction[T](
    self: Blocking[TransactionMethods],
    function: Callable[[BlockingTransaction], T],
    *,
    protocol: Protocol = "2pc",
    attempts_max: int = ATTEMPTS_MAX,
    holding: Holding = None,
    timeout: Duration | None = None,
) -> T:
    return _run_transaction(
        self,
        with_twin(self, function),
        protocol=protocol,
        attempts_max=attempts_max,
        holding=holding,
        timeout=timeout,
    )


functools.update_wrapper(blocking_run_transaction, TransactionMethods.run_transaction)
