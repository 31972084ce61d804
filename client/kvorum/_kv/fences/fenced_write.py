"""Send puts, deletes, increments and txns that apply only while their fences are held.

A command carries the fences of its own partition, which the node checks. The key of any other fence
is read-locked by a transaction whose primary is the command's partition. The command applies only
while that transaction is pending (`Submission.within`), and the client then ends the transaction.

The client normally sends the transaction's decision directly after the command, without waiting for
the response. The two then share a log entry, and the fence's key is unlocked before the holder can
release its lock. If the decision overtakes the command, the command applies nothing and is retried.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import cast

from kvorum._core.results import Decoder
from kvorum._core.routing import RoutingTable
from kvorum._errors import (
    DeadlineExceeded,
    KvorumError,
    Locked,
    TransactionAborted,
    Unavailable,
)
from kvorum._io.caller import Caller, Pending, results_of, steps
from kvorum._io.commit_budget import CommitBudget
from kvorum._kv.fences.fence_locks import join_locks
from kvorum._kv.fences.fencing import LOCK_SECONDS, Fencing, is_about_fence
from kvorum._types import Duration
from kvorum_proto.command_pb2 import CommandBatch, TransactionId

type Command = tuple[int, CommandBatch]
"""A group, and a batch of one command for it."""

EARLY_END_WRITES_MAX = 64
"""If more writes than this share a transaction, its decision waits for responses. A busy node may
reject part of a large burst, and each rejected write would otherwise need a new transaction.
"""


def write_key[T](
    caller: Caller,
    key: bytes,
    batch: CommandBatch,
    decoder: Decoder[T],
    fencing: Fencing | None,
    timeout: Duration | None,
) -> Awaitable[T]:
    """Send the command in `batch` to the partition of `key`, and return its result."""
    if fencing is None:
        return caller.command_on(key, batch, decoder, timeout)
    return fenced_write(caller, key, batch, decoder, fencing, timeout)


async def fenced_write[T](
    caller: Caller,
    target: bytes | int,
    batch: CommandBatch,
    decoder: Decoder[T],
    fencing: Fencing,
    timeout: Duration | None,
) -> T:
    """Like `write_key`, where `target` is a key or a group."""
    dispatcher = caller.dispatcher
    table = dispatcher.table
    if table is None:
        table, timeout = await caller.connect(decoder.arm, timeout)
    group = target if isinstance(target, int) else table.group_of(target)
    fences = fencing.by_group(caller, table)
    # A write in the partition of all its fences needs none of the state of `_Writes`.
    if len(fences) == 1 and group in fences:
        batch.submissions[0].fences = fences[group]
        pending = caller.start_command(dispatcher.route(group), batch, decoder, timeout)
        try:
            return await caller.finish(pending)
        except KvorumError as error:
            deadline = pending[0].deadline
            await fencing.outlast(caller, error, deadline)
        timeout = deadline - asyncio.get_running_loop().time()
    with fencing.before_release():
        (outcome,) = await _Writes(caller, table, group, decoder, fencing, timeout).send([batch])
    if isinstance(outcome, BaseException):
        raise outcome
    return outcome


async def write_each[K, T](
    caller: Caller,
    command_of: Callable[[K], Command],
    subjects: Sequence[K],
    decoder: Decoder[T],
    fencing: Fencing | None,
    timeout: Duration | None,
    *,
    has_written: bool = False,
) -> list[T]:
    """Send a command for each of `subjects`, in `steps`, and return the results in order.
    If a step fails, raise as `results_of` does, and start no further step.
    """
    table = await caller.table(decoder.arm, timeout)
    results: list[T] = []
    for step in steps(subjects):
        commands = [command_of(subject) for subject in step]
        caller.check_step(len(commands), has_written=has_written)
        outcomes = await write_step(caller, table, commands, decoder, fencing, timeout)
        results += results_of(decoder.request or decoder.arm, outcomes, has_written=has_written)
        has_written = True
    return results


async def write_step[T](
    caller: Caller,
    table: RoutingTable,
    commands: Sequence[Command],
    decoder: Decoder[T],
    fencing: Fencing | None,
    timeout: Duration | None,
) -> list[T | BaseException]:
    """Send `commands` concurrently, and return the result or the error of each."""
    if fencing is None:
        calls = [
            caller.start_command(caller.dispatcher.route(group), batch, decoder, timeout)
            for group, batch in commands
        ]
        return await caller.outcomes(calls)
    batches: dict[int, list[CommandBatch]] = {}
    for group, batch in commands:
        batches.setdefault(group, []).append(batch)
    sends = [
        _Writes(caller, table, group, decoder, fencing, timeout).send(batches[group])
        for group in batches
    ]
    with fencing.before_release():
        by_group = dict(zip(batches, map(iter, await asyncio.gather(*sends)), strict=True))
    return [next(by_group[group]) for group, _ in commands]


class _Writes[T]:
    """The attempts to apply commands in one group."""

    def __init__(
        self,
        caller: Caller,
        table: RoutingTable,
        group: int,
        decoder: Decoder[T],
        fencing: Fencing,
        timeout: Duration | None,
    ) -> None:
        self._caller = caller
        self._table = table
        self._group = group
        self._decoder = decoder
        self._fencing = fencing
        self._timeout = caller.seconds(timeout)
        self._budget = CommitBudget(self._timeout)
        self._time = asyncio.get_running_loop().time
        self._failures = 0
        self._lifetime = LOCK_SECONDS
        self._has_locked = False
        self._has_waited = False
        """Whether a command of the last attempt had to wait, for example for a locked key."""

    async def send(self, batches: Sequence[CommandBatch]) -> list[T | BaseException]:
        """Return the result or the error of each command."""
        started_at = self._time()
        outcomes = await self._attempt(batches)
        while rejected := self._retryable(outcomes):
            try:
                errors = [cast("KvorumError", outcomes[at]) for at in rejected]
                await self._prepare_retry(errors, self._time() - started_at)
            except KvorumError as error:
                for at in rejected:
                    outcomes[at] = error
                break
            started_at = self._time()
            retried = await self._attempt([batches[at] for at in rejected])
            for at, outcome in zip(rejected, retried, strict=True):
                outcomes[at] = outcome
        return outcomes

    def _retryable(self, outcomes: Sequence[object]) -> list[int]:
        """Return the positions of the errors after which a command is resent."""
        waits_for_locks = self._decoder.waits_for_locks
        transient = (Locked, TransactionAborted) if waits_for_locks else TransactionAborted
        return [
            at
            for at, outcome in enumerate(outcomes)
            if isinstance(outcome, KvorumError)
            and (isinstance(outcome, transient) or is_about_fence(outcome))
        ]

    async def _prepare_retry(self, errors: list[KvorumError], seconds: float) -> None:
        """Wait until commands that failed with `errors` can be resent, or raise their error."""
        budget = self._budget
        error = next(filter(is_about_fence, errors), errors[0])
        if is_about_fence(error):
            await self._fencing.outlast(self._caller, error, budget.deadline)
            return
        self._failures += 1
        budget.record_failure(seconds)
        if isinstance(error, TransactionAborted) and not self._has_waited:
            self._lifetime *= 2
        # After a wait, the transaction has merely expired. A pause would cost the write its place
        # in the lock queue.
        if not self._has_waited:
            await self._caller.back_off(self._failures, budget.last_start - self._time())
        if budget.is_exhausted:
            error_type = Locked if isinstance(error, Locked) else DeadlineExceeded
            request = self._decoder.request or self._decoder.arm
            raise error_type(
                f"the fenced {request} timed out, and nothing was written: {error}"
            ) from error

    async def _attempt(self, batches: Sequence[CommandBatch]) -> list[T | BaseException]:
        caller = self._caller
        deadline = self._budget.deadline
        self._has_waited = False
        try:
            remote = self._fencing.by_group(caller, self._table)
            local = remote.pop(self._group, b"")
            if not remote:
                return await self._finish(self._start(batches, local, None, self._decoder))
            self._fencing.require_sessions(caller)
            self._has_locked = True
            locks = join_locks(caller, self._group, remote, len(batches), self._lifetime, deadline)
            try:
                try:
                    identity = await locks.acquired()
                except (DeadlineExceeded, Unavailable) as error:
                    if locks.deadline <= self._time() < self._budget.last_start:
                        # The deadline was that of another write.
                        raise TransactionAborted(str(error)) from error
                    raise
                # Leaving ends the transaction, but a command that has to wait, for example for a
                # locked key, needs the transaction to stay pending. The first attempt assumes that
                # the command will not wait, and leaves before the response.
                if self._failures or locks.writes > EARLY_END_WRITES_MAX:
                    return await self._finish(self._start(batches, local, identity, self._decoder))
                calls = self._start(batches, local, identity, _without_waiting(self._decoder))
            finally:
                locks.leave(len(batches))
            return await self._finish(calls)
        except KvorumError as error:
            return [error] * len(batches)

    def _start(
        self,
        batches: Sequence[CommandBatch],
        fences: bytes,
        within: TransactionId | None,
        decoder: Decoder[T],
    ) -> list[Pending[T]]:
        caller = self._caller
        # All commands must start or none, because an error here counts for all of them.
        caller.dispatcher.pending.check_capacity(len(batches))
        route = caller.dispatcher.route(self._group)
        seconds = round(self._budget.deadline - self._time(), 6)
        calls = []
        for batch in batches:
            submission = batch.submissions[0]
            submission.fences = fences
            if within is not None:
                submission.within.CopyFrom(within)
            elif self._has_locked:  # a release has ended the remote fence of an earlier attempt
                submission.ClearField("within")
            calls.append(caller.start_command(route, batch, decoder, seconds))
        return calls

    async def _finish(self, calls: list[Pending[T]]) -> list[T | BaseException]:
        try:
            return await self._caller.outcomes(calls)
        finally:
            self._has_waited = calls[-1][0].attempts > 0


def _without_waiting[T](decoder: Decoder[T]) -> Decoder[T]:
    return Decoder(decoder.arm, decoder.decode, False, decoder.request, decoder.waits_for_space)
