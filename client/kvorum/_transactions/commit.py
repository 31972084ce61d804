"""Commit the writes of a transaction, or validate its reads.

Other clients can make a commit fail in two ways:

- Another transaction has locked one of the keys (`Locked`). The client releases the locks that it
  has acquired so far, and can retry the commit.
- A key that the transaction read has changed (`Conflict`). The whole transaction, including its
  reads, must then run again.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Literal

from kvorum._core.results import VALIDATED
from kvorum._core.routing import RoutingTable
from kvorum._errors import (
    ClientClosed,
    Conflict,
    DeadlineExceeded,
    InvalidRequest,
    KvorumError,
    LeaseLost,
    LimitExceeded,
    Locked,
    NotAnInteger,
    OutOfBounds,
    RangeTooLarge,
    TransactionAborted,
    Unavailable,
    UnknownOutcome,
)
from kvorum._interrupts import is_interrupt
from kvorum._io.caller import Caller
from kvorum._io.tracing import traced
from kvorum._io.transaction_ids import (
    LIFETIME_SECONDS_MAX,
    abort_if_log_time_went_back,
    new_identity,
)
from kvorum._kv.fences.enclosing import FencedBlock, State
from kvorum._kv.fences.fence import Fence, check_cluster, find_loss
from kvorum._kv.fences.fencing import (
    LOCK_SECONDS,
    Fencing,
    default_blocks,
    is_about_fence,
    lock_seconds,
)
from kvorum._kv.jobs import Completion
from kvorum._kv.leases.lease import grant_in
from kvorum._kv.new_jobs import require_keys_level
from kvorum._operations import (
    REQUEST_BYTES_MAX,
    Put,
)
from kvorum._transactions.appends import until_appended
from kvorum._transactions.coordinator import (
    Coordinator,
    primary_of,
    record_contention,
)
from kvorum._transactions.parts import (
    Parts,
)
from kvorum._transactions.retries import Retries
from kvorum._transactions.round import send_round
from kvorum._transactions.three_phases import ThreePhaseCoordinator
from kvorum_proto.command_pb2 import (
    Query,
    TransactionId,
    TransactionPart,
)
from kvorum_proto.wire.txns import has_write_options

NOTE_SECONDS_MAX = 1.0
"""How long a `with` block delays its exception to find out whether its reads were stale."""

RETRIED = (Conflict, Locked, TransactionAborted)
_UNRELATED_TO_READS = (*RETRIED, ClientClosed, LeaseLost, TimeoutError, Unavailable, UnknownOutcome)
_USE_RUN_TRANSACTION = "run_transaction() retries automatically"
_USE_SNAPSHOT = "snapshot() reads a range of any size consistently, without a transaction"

Protocol = Literal["2pc", "3pc"]
COORDINATORS: dict[Protocol, type[Coordinator] | type[ThreePhaseCoordinator]] = {
    "2pc": Coordinator,
    "3pc": ThreePhaseCoordinator,
}


@traced("transaction.", "_caller", _end="transaction.commit", conclude=None, check_cause=None)
class Commit:
    """Ends the transaction that has the reads and writes `parts`."""

    def __init__(
        self,
        caller: Caller,
        parts: Parts,
        protocol: Protocol,
        timeout: float,
        *,
        retries: Retries | None,
        is_repeated: bool,
        fencing: Fencing | None,
        loss: LeaseLost | None,
    ) -> None:
        if protocol not in COORDINATORS:
            raise InvalidRequest(f"protocol is {protocol!r}; it must be '2pc' or '3pc'")
        self._caller = caller
        self._parts = parts
        self._protocol = protocol
        self._timeout_max = timeout
        self.retries = retries
        """The retry state of `run_transaction`; None for a transaction that runs once."""
        self._is_repeated = is_repeated
        """Whether the caller reruns the transaction after a conflict."""
        self._fencing = fencing
        """The explicit fences. The commit adds those of the blocks that enclose it."""
        self._loss = loss
        """The error to raise, if a hold was lost before the transaction started."""
        self._spans_groups = False
        """Whether several groups take part, including those whose writes were then discarded."""
        self.inner_holds: dict[FencedBlock, None] = {}
        """The holds that have started after the transaction, and have enclosed a write of it."""
        self.claims: list[Fence] = []
        """The fences that are validated as reads, such as those of the jobs to finish."""
        self.completions: list[Completion] = []
        self.attempted: dict[int, TransactionPart] = {}
        """The reads and writes by group. Empty until the commit starts."""
        self.identity: TransactionId | None = None

    @property
    def timeout(self) -> float:
        """The seconds for the next request. Under `run_transaction`, all attempts share one
        deadline.
        """
        if self.retries is None:
            return self._timeout_max
        return max(0.0, self.retries.budget.deadline - asyncio.get_running_loop().time())

    async def conclude(self) -> None:
        """End a transaction whose block has raised no exception."""
        if self._parts.is_empty and self._fencing is None and self._loss is None:
            return
        # Without `run_transaction`, only the commit is retried. If the transaction has read single
        # keys, a reservation is then its last resort; see `RANDOM_RETRIES_OF_READS`.
        is_blind = not self._parts.has_reads
        retries = self.retries or Retries(self._caller, self.timeout, may_reserve=is_blind)
        try:
            await self._end(retries)
        except (NotAnInteger, OutOfBounds) as failure:
            if self._spans_groups:  # the rejecting group has validated only its own reads
                await self._check_fences()
                await self.check_cause(failure)
            raise
        except RangeTooLarge as error:
            error.args = (f"{error}; {_USE_SNAPSHOT}",)
            raise
        except Conflict as conflict:
            if self.retries is None:
                conflict.args = (f"{conflict}; {_USE_RUN_TRANSACTION}",)
            raise
        finally:
            if self.retries is None:
                retries.close()

    async def check_cause(self, error: BaseException) -> None:
        """Validate the reads that may have caused `error`.

        If the validation fails under `run_transaction`, raise that failure instead of `error`. A
        plain `with` block cannot retry, so in that case only add a note to `error`.
        """
        is_unrelated = isinstance(error, _UNRELATED_TO_READS) or is_interrupt(error)
        if is_unrelated or not self._parts.has_observed:
            return
        # Discard the writes, so that `_end` cannot commit them.
        self._parts.writes.clear()
        self._parts.jobs.clear()
        try:
            if self.retries is not None:
                await self._end(self.retries)
            else:
                seconds = min(self.timeout, NOTE_SECONDS_MAX)
                parts = self._parts.by_group(await self._caller.table("transaction", seconds))
                await self._validate(parts, asyncio.get_running_loop().time() + seconds)
        except KvorumError as failure:
            if self.retries is not None:
                raise failure from error
            were = "were" if isinstance(failure, Conflict) else "may have been"
            with suppress(AttributeError):  # a frozen dataclass accepts no notes
                error.add_note(
                    f"The transaction's reads {were} stale, so this error may describe a state "
                    f"that never existed; {_USE_RUN_TRANSACTION}."
                )

    async def _check_fences(self) -> None:
        """Raise the loss of a claim or of an explicit fence."""
        fences = [*self.claims, *(self._fencing or ())]
        if fences and (loss := await find_loss(self._caller, fences, self.timeout)):
            raise loss from None

    async def _end(self, retries: Retries) -> None:
        """Commit the writes, or validate the reads if there are no writes.

        After `Locked`, retry until the deadline, unless `run_transaction` should repeat the reads.
        """
        if self._loss is not None:
            raise self._loss
        loop = asyncio.get_running_loop()
        budget = retries.budget
        table = await self._caller.table("transaction", self.timeout)
        for job in self._parts.jobs:
            if job.options.key:
                await require_keys_level(self._caller, job.queue, self.timeout)
        # A transaction that only reads sends no command that could carry its fences.
        claims = self.claims if self._parts.has_writes else [*self.claims, *(self._fencing or ())]
        check_cluster(self._caller, claims)
        parts = self._parts.by_group(table)
        for fence in claims:
            part = parts.setdefault(table.group_of(fence._key), TransactionPart())
            part.scans.append(fence._read())
        _check_sizes(parts)
        if any(map(has_write_options, parts.values())):
            await self._grant_leases(table, budget.deadline - loop.time())
        self.attempted = parts
        self._spans_groups |= len(parts) > 1
        if self._parts.has_writes and budget.is_exhausted:
            raise DeadlineExceeded(
                "the timeout expired before the transaction could commit; nothing was written"
            )
        while True:
            started_at = loop.time()
            try:
                if self._parts.has_writes:
                    return await self._commit_fenced(table, parts, retries)
                return await self._validate(parts, budget.deadline)
            except RETRIED as error:
                retries.record_rejection(started_at)
                if claims:
                    await self._check_fences()  # a node reports a lost claim as a conflict
                # After `Locked`, the transaction that has locked the keys is probably about to
                # change those that were read. Retrying only the commit is then futile, so let
                # `run_transaction` rerun the whole transaction. Scanned ranges often stay valid.
                must_read_again = (
                    self._is_repeated and self._parts.has_writes and self._parts.has_reads
                )
                if must_read_again or not isinstance(error, Locked):
                    raise
                if not await retries.wait(parts, error):
                    raise

    async def _grant_leases(self, table: RoutingTable, seconds: float) -> None:
        """Grant each put's `Lease` in the partition of its key, unless the lease exists there."""
        try:
            for key, write in self._parts.writes.items():
                if isinstance(write, Put):
                    seconds = await grant_in(table.group_of(key), write.lease, seconds)
        except UnknownOutcome as error:
            raise Unavailable(f"could not grant a lease; nothing was written: {error}") from error

    async def _validate(self, parts: dict[int, TransactionPart], deadline: float) -> None:
        """Raise `Conflict` if a read has changed, or `Locked` if one of its keys is locked."""
        calls = []
        seconds = max(0.0, deadline - asyncio.get_running_loop().time())
        for group, part in parts.items():
            query = Query()
            query.validate.part.CopyFrom(part)
            # The groups validate reads, or reject an increment, at different moments.
            if len(parts) > 1 or self._spans_groups:
                query.validate.revision = self._parts.revision_of(group)
            route = self._caller.dispatcher.route(group)
            calls.append(self._caller.start_query(route, query, VALIDATED, seconds))
        await self._caller.finish_all(calls)

    def _fencing_of_commit(self) -> Fencing | None:
        """Return all fences of the writes. Raise InvalidRequest if an inner hold has ended."""
        given = self._fencing or Fencing((), ())
        blocks = dict.fromkeys([*given.blocks, *default_blocks()]) | self.inner_holds
        for completion in self.completions:  # `claims` covers these blocks
            if completion.block is not None:
                blocks.pop(completion.block, None)
        for block in blocks.keys() & self.inner_holds:
            is_here = block.fence._cluster == self._caller.dispatcher.cluster_id
            if is_here and block.state is not State.RUNNING:
                raise InvalidRequest(
                    f"{block.fence._name} was released before the transaction could commit, so "
                    "nothing was written; put the transaction inside the lock's block, or make "
                    "the writes in 'with kvorum.unfenced():'"
                )
        return Fencing(given.fences, list(blocks)) if given.fences or blocks else None

    async def _commit_fenced(
        self, table: RoutingTable, parts: dict[int, TransactionPart], retries: Retries
    ) -> None:
        """Commit, and retry if the fences alone have made the attempt fail."""
        caller = self._caller
        budget = retries.budget
        fencing = self._fencing_of_commit()
        lifetime = LOCK_SECONDS
        while fencing is not None and (fences := fencing.by_group(caller, table)):
            fenced = {group: TransactionPart() for group in fences} | parts
            if len(parts) == 1 < len(fenced):
                fencing.require_sessions(caller)
            self._spans_groups |= len(fenced) > 1
            try:
                with fencing.before_release():
                    if len(fenced) > 1:
                        started_at = asyncio.get_running_loop().time()
                        await asyncio.sleep(0)
                        iteration = asyncio.get_running_loop().time() - started_at
                        lifetime = max(lifetime, lock_seconds(iteration))
                    return await self._attempt(fenced, retries, fences, lifetime)
            except TransactionAborted:
                if lifetime >= LIFETIME_SECONDS_MAX or budget.is_exhausted:
                    raise
                lifetime *= 2
            except KvorumError as error:
                if not is_about_fence(error):
                    raise
                await fencing.outlast(caller, error, budget.deadline)
        return await self._attempt(parts, retries, {}, LIFETIME_SECONDS_MAX)

    async def _attempt(
        self,
        parts: dict[int, TransactionPart],
        retries: Retries,
        fences: Mapping[int, bytes],
        lifetime: float,
    ) -> None:
        """Make one commit attempt, whose locks expire after `lifetime` seconds."""
        deadline = retries.budget.deadline
        clock = self._caller.environment.clock
        primary = primary_of(parts, fences, self._caller.contention)
        # Convert the deadline to `clock`, which unlike the loop's clock runs during a suspend.
        until = clock() + deadline - asyncio.get_running_loop().time()
        if len(parts) == 1:  # nothing is locked
            lifetime = LIFETIME_SECONDS_MAX
        identity = await new_identity(
            self._caller, primary, deadline, retries.ticket, lifetime=lifetime
        )
        self.identity = identity
        # A single group commits in one step, which the 2PC coordinator does.
        protocol: Protocol = self._protocol if len(parts) > 1 else "2pc"
        coordinator = COORDINATORS[protocol](identity, parts)
        try:
            while messages := coordinator.messages():
                # A client that was suspended between rounds must stop: the groups may have aborted.
                seconds = until - clock()
                if seconds <= 0:
                    raise coordinator.late()
                for group, message in messages.items():
                    message.may_reserve = retries.may_reserve
                    if group in fences and (message.HasField("prepare") or message.decide.commit):
                        message.fences = fences[group]
                responses = await send_round(self._caller, messages, seconds)
                record_contention(self._caller.contention, parts, responses)
                coordinator.answered(responses)
        except LimitExceeded as error:
            if primary in messages:
                await abort_if_log_time_went_back(self._caller, identity, deadline, error)
            raise
        finally:
            self._caller.send_decision(primary, coordinator.last_message())
        # In two-phase commit, the primary has applied its part before it responds.
        unconfirmed = [group for group in parts if group != primary or protocol == "3pc"]
        appending = [group for group in unconfirmed if parts[group].shares_appends]
        await until_appended(self._caller, identity, appending, deadline)


def _check_sizes(parts: Mapping[int, TransactionPart]) -> None:
    """Reject an oversized part before any key is locked."""
    size = max((part.ByteSize() for part in parts.values()), default=0)
    if size > REQUEST_BYTES_MAX:
        raise LimitExceeded(
            f"the transaction has {size} bytes in one partition; the limit is {REQUEST_BYTES_MAX}"
        )
