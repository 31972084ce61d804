"""Transactions over any keys, for users: methods of AsyncClient and the object they work with.

Reads are *optimistic*: the leader of a group answers without asking the others whether it still
leads, because everything that was read is judged in the end anyhow. A transaction that wrote
nothing asks the groups whether all that it read is still so and not about to change (``validate``);
then it was true at one moment. One that meets a lock at the end releases its own and tries again.
After a *conflict* the body has to read again.
"""

import asyncio
import functools
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import closing
from types import TracebackType
from typing import Literal, Self, TypeAlias, TypeVar, cast

from kvorum._blocking import Blocking, BlockingContext, attribute, blocking, iterating, plain
from kvorum._core import scan as _scan
from kvorum._core.results import GET_AT, RANGE, RECOVERED, TRANSACTIONS, VALIDATED, Decoder
from kvorum._errors import (
    Compacted,
    Conflict,
    DeadlineExceeded,
    InvalidRequest,
    LimitExceeded,
    Locked,
    TransactionAborted,
)
from kvorum._io.caller import Caller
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
    described,
    identity_of,
    joined,
    primary_of,
)
from kvorum._transactions.early_locks import early_locks
from kvorum._transactions.parts import Parts, Scanned, Write, written_item
from kvorum._transactions.retries import Retries
from kvorum._transactions.round import new_identity, send_last_message, send_round
from kvorum._transactions.three_phases import ThreePhaseCoordinator
from kvorum._types import Bytes, Item, ScanResult, TransactionInfo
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
LATE_READS_MAX = 3
"""Failed attempts after which a read-only transaction without a reservation takes early locks."""
PAGE_ITEMS = 1000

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


class Transaction:
    """Reads and writes that happen at one moment or not at all; see
    :meth:`AsyncClient.transaction`.
    """

    __module__ = "kvorum"

    def __init__(
        self,
        caller: Caller,
        protocol: Protocol,
        timeout: float,
        *,
        retries: Retries | None = None,
        is_repeated: bool = False,
    ) -> None:
        if protocol not in COORDINATORS:
            raise InvalidRequest(f"protocol is {protocol!r}; it must be '2pc' or '3pc'")
        self._protocol = protocol
        self._caller = caller
        self._timeout_max = timeout
        self._retries = retries
        """Those of ``run_transaction``; None for a transaction that is run once."""
        self._parts = Parts()
        self._attempted: dict[int, TransactionPart] = {}
        """What the transaction has tried to commit or validate, by group."""
        self._is_repeated = is_repeated
        """Whether its caller will begin again when others are in the way."""
        self._is_over = False
        self._identity: TransactionId | None = None

    def __repr__(self) -> str:
        return f"<Transaction of {len(self._parts.writes)} writes{' (over)' * self._is_over}>"

    @property
    def id(self) -> str:
        """What :meth:`AsyncClient.transaction_outcome` wants to know. There is one as soon as the
        commit has begun; InvalidRequest before, and for a transaction that wrote nothing.
        """
        if self._identity is None:
            raise InvalidRequest("a transaction gets its id when it commits what it has written")
        return text_of(self._identity)

    @property
    def _timeout(self) -> float:
        """What is left for the next step."""
        if self._retries is None:
            return self._timeout_max
        return max(0.0, self._retries.budget.deadline - asyncio.get_running_loop().time())

    # --- Reading ---

    async def get(self, key: Bytes) -> Item | None:
        """The item under a key, None when it is absent.

        An item that this transaction has written itself has no revisions yet: they are 0, and so is
        its version.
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
        """The items of [start, end), or all with a prefix, or all, in the order of their keys.

        With the writes of this transaction as they are when the scan begins. Nobody can add a key
        to what was seen before the commit: leave the scan early, or give a ``limit``, to watch over
        less. A transaction may see about 1000 keys of each partition in this way.
        """
        self._check_open()
        key, range_end = range_of(start, end, prefix)
        if limit < 0:
            raise InvalidRequest("limit must be at least 0")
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
        """A page of a scan, at the revision at which the group is read."""
        while True:
            query.range.revision = self._parts.revision_of(group)
            page = await self._read(group, query, RANGE)
            if query.range.revision or self._parts.agree(group, page.revision):
                return page

    async def _read(self, group: int, query: Query, decoder: Decoder[T]) -> T:
        """What the leader of a group says. Conflict when the moment at which the group is read is
        not kept any more.
        """
        query.consistency = Query.OPTIMISTIC
        route = self._caller.dispatcher.route(group)
        try:
            return await self._caller.query(route, query, decoder, self._timeout)
        except Compacted as error:
            raise Conflict(f"the transaction reads too old a state: {error}", None) from error

    # --- Writing ---

    def put(self, key: Bytes, value: Bytes) -> None:
        """Will store a value."""
        name = as_key(key)
        self._write(name, Put(name, as_bytes(value, "value")))

    def delete(self, key: Bytes) -> None:
        """Will delete a key; an absent one is no error."""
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
        """Will add to the decimal integer under a key (absent = 0), whatever it is by then.

        So two transactions that count the same do not conflict for long, as they would if they had
        read it. The end of the block raises NotAnInteger for another value, and OutOfBounds when
        the sum would be below ``minimum`` or above ``maximum``; nothing is written then.
        """
        name = as_key(key)
        self._write(name, Increment(name, as_int64(by, "by"), minimum, maximum))

    def _write(self, key: bytes, write: Write) -> None:
        self._check_open()
        self._parts.write(key, write)

    def _check_open(self) -> None:
        if self._is_over:
            raise InvalidRequest("the transaction is over; begin another one")

    # --- The end ---

    async def __aenter__(self) -> Self:
        self._check_open()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._is_over = True
        if kind is not None or self._parts.is_empty:
            return
        retries = self._retries or Retries(self._caller, self._timeout)
        try:
            await self._end(retries)
        finally:
            if self._retries is None:
                retries.close()

    async def _end(self, retries: Retries) -> None:
        """Commit or validate, and retry while other transactions hold locks."""
        loop, budget = asyncio.get_running_loop(), retries.budget
        parts = self._parts.by_group(await self._caller.table("transaction", self._timeout))
        _check_sizes(parts)
        self._attempted = parts
        if self._parts.writes and budget.is_exhausted:
            raise DeadlineExceeded("no time is left to commit the transaction; nothing was written")
        while True:
            started_at = loop.time()
            try:
                if self._parts.writes:
                    return await self._commit(parts, retries)
                return await self._validate(parts, budget.deadline)
            except (Conflict, Locked, TransactionAborted) as error:
                budget.record_failure(loop.time() - started_at)
                # The holder of the lock is probably about to change what was read.
                must_read_again = self._is_repeated and self._parts.writes and self._parts.has_reads
                if (
                    not isinstance(error, Locked)
                    or must_read_again
                    or not await retries.wait(parts)
                ):
                    raise

    async def _validate(self, parts: dict[int, TransactionPart], deadline: float) -> None:
        """Everything was so at one moment, or Conflict, or Locked."""
        calls, seconds = [], max(0.0, deadline - asyncio.get_running_loop().time())
        for group, part in parts.items():
            query = Query()
            query.validate.part.CopyFrom(part)
            route = self._caller.dispatcher.route(group)
            calls.append(self._caller.start_query(route, query, VALIDATED, seconds))
        await self._caller.finish_all(calls)

    async def _commit(self, parts: dict[int, TransactionPart], retries: Retries) -> None:
        """One attempt, under an id of its own."""
        deadline = retries.budget.deadline
        clock, primary = self._caller.environment.clock, primary_of(parts)
        until = clock() + deadline - asyncio.get_running_loop().time()
        self._identity = await new_identity(self._caller, primary, deadline, retries.ticket)
        # Where there is nobody else to agree with, one step is enough.
        protocol: Protocol = self._protocol if len(parts) > 1 else "2pc"
        coordinator = COORDINATORS[protocol](self._identity, parts)
        try:
            while messages := coordinator.messages():
                # Who was suspended between two rounds may not go on: the others have given up.
                seconds = until - clock()
                if seconds <= 0:
                    raise coordinator.late()
                coordinator.answered(await send_round(self._caller, messages, seconds))
        finally:
            send_last_message(self._caller, primary, coordinator.last_message())


def _check_sizes(parts: Mapping[int, TransactionPart]) -> None:
    """Refuses what one partition would refuse, before any other is asked to lock anything."""
    size = max(part.ByteSize() for part in parts.values())
    if size > REQUEST_BYTES_MAX:
        raise LimitExceeded(
            f"the transaction takes {size} bytes in one partition; it may take {REQUEST_BYTES_MAX}"
        )


class BlockingTransaction(BlockingContext[Transaction]):
    """A Transaction for threads; see there."""

    __module__ = "kvorum"

    id = attribute(Transaction.id)
    get = blocking(Transaction.get)
    scan = iterating(Transaction.scan)
    put = plain(Transaction.put)
    delete = plain(Transaction.delete)
    increment = plain(Transaction.increment)


class TransactionMethods(KeyValue):
    """Transaction methods of `AsyncClient`."""

    def transaction(
        self, *, protocol: Protocol = "2pc", timeout: float | None = None
    ) -> Transaction:
        """Reads and writes over any keys that happen at one moment, or not at all: ``async with``.

        What you write is kept until the block ends, and committed then; an exception inside gives it
        up. The end raises Conflict when something that was read has changed, Locked when others had
        locked it until the timeout, TransactionAborted when the time was over: nothing was written
        then, begin again (``run_transaction`` does). After UnknownOutcome ask ``transaction_outcome``.

        ``timeout`` is for each read and for the commit. That is also how long others may have to wait
        for a client that dies while it commits; with ``protocol="3pc"`` they do not, and every commit
        over several partitions takes a round trip more.

        Example::

            await kv.put_many({"account/a": "100", "account/b": "0"})
            async with kv.transaction() as t:
                balance = int((await t.get("account/a")).value)
                t.put("account/a", str(balance - 10))
                t.increment("account/b", by=10)
            assert (await kv.get("account/b")).value == b"10"
        """
        return Transaction(self._caller, protocol, self._caller.seconds(timeout))

    async def run_transaction(
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        protocol: Protocol = "2pc",
        attempts_max: int = ATTEMPTS_MAX,
        timeout: float | None = None,
    ) -> T:
        """Runs a coroutine function in a transaction, again if others were faster; answers what it
        answers.

        The function gets the transaction and may be called many times, so it should do nothing else.
        The first retries follow a random pause. Later ones queue for their keys, so that every
        client makes progress on a contended key.

        Raises the last Conflict, Locked or TransactionAborted after ``attempts_max`` attempts or when
        ``timeout`` leaves no time for another commit, and UnknownOutcome at once: the transaction may
        be committed. What the function raises ends it, and nothing is written.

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
        caller, attempts, late_reads, refusal = self._caller, 1, 0, None
        attempted: dict[int, TransactionPart] = {}
        with closing(Retries(caller, caller.seconds(timeout))) as retries:
            while True:
                may_repeat = attempts < attempts_max
                t = Transaction(caller, protocol, math.inf, retries=retries, is_repeated=may_repeat)
                try:
                    if late_reads < LATE_READS_MAX or retries.ticket:
                        async with t:
                            return await function(t)
                    async with early_locks(caller, attempted, t._timeout) as release, t:
                        answer = await function(t)
                        if t._parts.writes:
                            release()
                        return answer
                except (Conflict, Locked, TransactionAborted) as error:
                    refusal, attempted = error, t._attempted
                    late_reads = late_reads + 1 if attempted and not t._parts.writes else 0
                    if not may_repeat or not await retries.wait(attempted):
                        raise
                    attempts += 1
                except DeadlineExceeded as error:
                    if refusal is not None and retries.budget.is_exhausted:
                        raise refusal from error  # it says what was in the way
                    raise

    async def transaction_outcome(
        self, transaction: str, *, timeout: float | None = None
    ) -> Outcome:
        """How a transaction ended, by its ``id``: after UnknownOutcome, or found in a log.

        "pending" means that it may yet be committed; it is decided at the latest when its time is over.
        "unknown" means that the cluster has forgotten it, by default ten minutes later.
        """
        identity = identity_of(transaction)
        batch = CommandBatch()
        batch.submissions.add().recover.transaction.CopyFrom(identity)
        table = await self._caller.table("transaction", timeout)
        route = self._caller.dispatcher.route(table.known(identity.primary))
        call = self._caller.start_idempotent(route, batch, RECOVERED, timeout)
        return _OUTCOMES[await self._caller.finish(call)]

    async def transactions(self, *, timeout: float | None = None) -> tuple[TransactionInfo, ...]:
        """The transactions that are not over everywhere, oldest first; seldom any for long.

        Every group is asked at about the same time: what ends meanwhile may look as if it went on.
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
                info = described(part, group, log_time)
                found[name] = joined(found[name], info) if name in found else info
        return tuple(sorted(found.values(), key=lambda info: -info.age))


_run_transaction = blocking(TransactionMethods.run_transaction)


def blocking_run_transaction(
    self: Blocking[TransactionMethods],
    function: Callable[[BlockingTransaction], T],
    *,
    protocol: Protocol = "2pc",
    attempts_max: int = ATTEMPTS_MAX,
    timeout: float | None = None,
) -> T:
    """The same for threads: a plain function, which gets the twin of the transaction."""

    def with_twin(t: Transaction) -> T:
        return function(BlockingTransaction(t, self._thread))

    # What runs in the thread of the caller is awaited by the loop, see ``_blocking``.
    awaitable = cast("Callable[[Transaction], Awaitable[T]]", with_twin)
    return _run_transaction(
        self, awaitable, protocol=protocol, attempts_max=attempts_max, timeout=timeout
    )


functools.update_wrapper(blocking_run_transaction, TransactionMethods.run_transaction)
