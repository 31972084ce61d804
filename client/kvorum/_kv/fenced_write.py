"""Send a put, delete, increment or txn that applies only while its fences are held.

The command is wrapped in a txn, which has a compare for each fence in the command's partition. The
key of any other fence is read-locked by a transaction whose primary is the command's partition. The
command applies only while that transaction is pending (`Submission.within`), and the client then
ends the transaction. Below feature level 7, `_FencedWrite._commit` is used instead.

The client normally sends the transaction's decision directly after the command, without waiting for
the response. The two then share a log entry, and the fence's key is unlocked before the holder can
release its lock. If the decision overtakes the command, the command applies nothing and is retried.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import TypeVar

from kvorum._core.results import TXN, Decoder
from kvorum._core.routing import RoutingTable
from kvorum._errors import (
    Conflict,
    DeadlineExceeded,
    InvalidRequest,
    KvorumError,
    LimitExceeded,
    Locked,
    TransactionAborted,
    UnknownOutcome,
)
from kvorum._io.caller import Caller, Pending
from kvorum._io.commit_budget import CommitBudget
from kvorum._io.transaction_ids import abort_if_log_time_went_back
from kvorum._kv.fence import Fence, check_cluster, find_loss
from kvorum._kv.fence_locks import fence_locks, reads_of
from kvorum._operations import INT64_MAX
from kvorum._types import Duration
from kvorum_proto import command_pb2 as wire
from kvorum_proto.levels import FENCED_COMMANDS_LEVEL, level_rejection

T = TypeVar("T")

EARLY_END_WRITES_MAX = 64
"""If more writes than this share a transaction, its decision waits for responses. A busy node may
reject part of a large burst, and each rejected write would otherwise need a new transaction.
"""

_GET: Decoder[wire.GetResult] = Decoder("get", lambda result: result.get)
_COMMITTED: Decoder[int] = Decoder(
    "decide", lambda result: result.decide.revision, waits_for_locks=False
)


async def fenced_write(
    caller: Caller,
    batch: wire.CommandBatch,
    decoder: Decoder[T],
    fences: Sequence[Fence],
    timeout: Duration | None,
) -> T:
    """Send the command in `batch` and return its result, or raise the loss of one of `fences`."""
    table, timeout = await caller.connect(decoder.arm, timeout)
    check_cluster(caller, fences)
    budget = CommitBudget(caller.seconds(timeout))
    loop = asyncio.get_running_loop()
    write = _FencedWrite(caller, table, batch.submissions[0], fences, budget.deadline)
    failures = 0
    while True:
        started_at = loop.time()
        try:
            return decoder.decode(await write.attempt(is_retry=failures > 0))
        except (Conflict, Locked, TransactionAborted) as error:
            failures += 1
            if isinstance(error, Conflict):
                write.is_contended = True
            budget.record_failure(loop.time() - started_at)
            if loss := await find_loss(caller, fences, write.remaining):
                raise loss from None
            await caller.back_off(failures, budget.last_start - loop.time())
            if budget.is_exhausted:
                error_type = Locked if isinstance(error, Locked) else DeadlineExceeded
                raise error_type(
                    f"the fenced {decoder.arm} timed out, and nothing was written: {error}"
                ) from error


class _FencedWrite:
    """The attempts to apply one command. Local fences are those in the command's partition."""

    def __init__(
        self,
        caller: Caller,
        table: RoutingTable,
        submission: wire.Submission,
        fences: Sequence[Fence],
        deadline: float,
    ) -> None:
        self._caller = caller
        self._deadline = deadline
        arm = submission.WhichOneof("command") or ""
        command = getattr(submission, arm)
        self._arm = arm
        """The name of the command's field in `Submission`, such as "put"."""
        self._command = command
        self._operation = wire.Operation(**{arm: command})
        group = table.group_of_txn(command) if arm == "txn" else table.group_of(command.key)
        self._route = caller.dispatcher.route(group)
        self._remote: dict[int, list[Fence]] = {}
        for fence in fences:
            self._remote.setdefault(table.group_of(fence._key), []).append(fence)
        self._local = self._remote.pop(group, [])
        self.is_contended = False
        """Whether an attempt has conflicted. See `_commit`."""

    @property
    def remaining(self) -> float:
        return max(0.0, self._deadline - asyncio.get_running_loop().time())

    async def attempt(self, *, is_retry: bool) -> wire.Result:
        if not self._remote:
            return await self._finish(self._start(None, may_wait=True))
        caller = self._caller
        is_old = not caller.supports(FENCED_COMMANDS_LEVEL)
        self._check_support(is_old)
        with fence_locks(caller, self._route.group, self._remote, is_read_only=not is_old) as locks:
            identity = await locks.acquired(self._deadline)
            if is_old:
                return await self._commit(identity)
            # Leaving the block ends the transaction, but a command that has to wait, for example
            # for a locked key, needs the transaction to stay pending. The first attempt assumes
            # that the command will not wait, and leaves the block before the response.
            may_wait = is_retry or locks.writes > EARLY_END_WRITES_MAX
            pending = self._start(identity, may_wait=may_wait)
            if may_wait:
                return await self._finish(pending)
        return await self._finish(pending)

    def _check_support(self, is_old: bool) -> None:
        put = self._operation.put
        is_unsupported_by_commit = self._arm == "txn" or put.lease or put.ttl_ms
        action = "the key and the lock are in different partitions, so this write"
        if not self._caller.dispatcher.has_sessions:
            problem = f"{action} needs a client without sessions=False"
        elif is_old and is_unsupported_by_commit:
            problem = level_rejection(action, FENCED_COMMANDS_LEVEL)
        else:
            return
        raise InvalidRequest(f"{problem}; alternatively, give both a common {{tag}}")

    def _start(
        self, within: wire.TransactionId | None, *, may_wait: bool
    ) -> Pending[wire.TxnResult]:
        batch = wire.CommandBatch()
        txn = batch.submissions.add(within=within).txn
        txn.success.append(self._operation)
        for fence in self._local:
            txn.compares.append(fence._compare())
            if len(self._local) > 1:  # the failure branch then reports which fence was lost
                txn.failure.add().txn.compares.append(fence._compare())
        decoder = replace(TXN, request=self._arm, waits_for_locks=may_wait)
        return self._caller.start_command(self._route, batch, decoder, self.remaining)

    async def _finish(self, pending: Pending[wire.TxnResult]) -> wire.Result:
        response = await self._caller.finish(pending)
        if response.succeeded:
            return response.results[0]
        are_held = [result.txn.succeeded for result in response.results]
        lost = self._local[are_held.index(False)] if are_held else self._local[0]
        raise lost._report_loss(self._caller)

    async def _commit(self, identity: wire.TransactionId) -> wire.Result:
        """Commit the command as the write of the transaction `identity`.

        A commit returns only a revision. The rest of the command's result is computed from a read
        of the key.
        """
        caller = self._caller
        command = self._command
        part = reads_of(self._local)
        key = command.key
        found = wire.GetResult()
        must_reread = False
        if self._arm != "put" or command.previous:
            found = await self._get(revision=0)
            # Normally the commit validates this read. That validation keeps failing for a key that
            # is written often. After a conflict, the commit therefore omits it, and the key is read
            # again afterwards, at the revision before the commit.
            if not self.is_contended:
                part.reads.add(key=key, mod_revision=found.item.mod_revision)
            elif self._arm == "delete":
                # Deleting an absent key creates no revision, so the commit must validate whether
                # the key exists.
                count = 1 if found.HasField("item") else 0
                part.scans.add(key=key, range_end=key + b"\x00", revision=INT64_MAX, count=count)
                must_reread = count > 0 and command.previous
            else:
                must_reread = True
        part.writes.append(self._operation)
        if self._arm == "put":
            part.writes[0].put.previous = False  # a transaction rejects this option
        batch = wire.CommandBatch()
        others = sorted(self._remote)
        batch.submissions.add(
            decide=wire.Decide(transaction=identity, commit=True, part=part, participants=others)
        )
        result = wire.Result()
        response = getattr(result, self._arm)
        try:
            # The session makes a retry return the revision of the first copy.
            response.revision = await caller.command(self._route, batch, _COMMITTED, self.remaining)
        except LimitExceeded as error:
            await abort_if_log_time_went_back(caller, identity, self._deadline, error)
            raise
        if must_reread:
            try:
                found = await self._get(response.revision - 1)
            except KvorumError as error:
                # The write was applied. Any other error class would say that a retry is safe.
                raise UnknownOutcome(
                    f"the {self._arm} was applied, but its result could not be read: {error}"
                ) from error
        if self._arm == "increment":
            response.value = int(found.item.value or 0) + command.by
        elif command.previous and found.HasField("item"):
            response.previous.CopyFrom(found.item)
        if self._arm == "delete":
            response.deleted = found.HasField("item")
        return result

    async def _get(self, revision: int) -> wire.GetResult:
        query = wire.Query()
        query.get.key = self._command.key
        query.get.revision = revision
        return await self._caller.query(self._route, query, _GET, self.remaining)
