"""Start and end the deliveries of a queue's jobs.

A consumer reports the outcome of a delivery with one command. Without that command, the claim is
deleted with its lease. The job is then free again, ahead of newer jobs, and keeps its delivery
count. That is the fallback for every error here, so a job is never lost.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from traceback import format_exception_only

from kvorum._core.results import Decoder
from kvorum._errors import DeadlineExceeded, InvalidRequest, KvorumError
from kvorum._interrupts import is_from_signal_handler
from kvorum._io.tracing import traced
from kvorum._kv.levels import require_level
from kvorum._operations import RecipeKey, as_timeout
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.queues.claims import Claims, Consumer, NextClaim, Taken
from kvorum._recipes.queues.waiting import Wait, raise_if_stopped
from kvorum._types import Duration
from kvorum_proto.command_pb2 import AwaitJob, CommandBatch, EndJob
from kvorum_proto.levels import JOB_COMMANDS_LEVEL
from kvorum_proto.runtime.backoff import backoff
from kvorum_proto.wire.job_failure import RECORD_BYTES_MAX

PAUSE_MS_MAX = 600_000
"""The pause between deliveries doubles up to this value, unless `retry_delay` is longer."""
JITTER_SHARE = 0.25
"""The largest random addition to a pause, as a fraction of that pause."""
CLOSED = "the client was closed during the job"

_ENDED: Decoder[bool] = Decoder(
    "end_job", lambda result: result.end_job.was_held, request="acknowledgement"
)


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """A queue's `retry_delay` and `deliveries_max`. 0 disables an option."""

    delay_ms: int = 0
    deliveries_max: int = 0

    def is_last(self, deliveries: int) -> bool:
        return 0 < self.deliveries_max <= deliveries

    def pause_ms(self, deliveries: int) -> int:
        """Return the pause after a job has failed in its delivery number `deliveries`.

        >>> [RetryPolicy(1000).pause_ms(deliveries) for deliveries in (1, 2, 3, 10**9)]
        [1000, 2000, 4000, 600000]
        """
        return int(backoff(deliveries - 1, self.delay_ms, max(self.delay_ms, PAUSE_MS_MAX)))


@traced("queue.", "client.caller", finish="queue.acknowledge", take=None, join=None, give_back=None)
class Deliveries:
    """The deliveries of one `Queue` object, with its options."""

    def __init__(
        self,
        client: RecipeClient,
        name: str,
        prefix: RecipeKey,
        ttl_ms: int,
        policy: RetryPolicy,
        *,
        cancel_on_loss: bool,
    ) -> None:
        self.client = client
        self.name = name
        self.prefix = prefix
        self.policy = policy
        self.cancel_on_loss = cancel_on_loss
        self.claims = Claims(client, prefix, ttl_ms, policy.deliveries_max)

    def check_client(self, caller: object) -> None:
        if caller is not self.client.caller:
            raise InvalidRequest(
                f"the queue {self.name} belongs to another client; create it with the "
                "transaction's client"
            )

    async def _start_wait(
        self, action: str, timeout: Duration | None, until: AwaitJob.Until
    ) -> Wait:
        seconds = None if timeout is None else as_timeout(timeout)
        wait = Wait(self.client, self.name, self.prefix, seconds, until)
        try:
            await require_level(self.client.caller, JOB_COMMANDS_LEVEL, action, self.prefix, None)
        except DeadlineExceeded as error:
            raise wait.unavailable(error) from error
        return wait

    async def join(self, timeout: Duration | None) -> None:
        """Implement `Queue.join`."""
        wait = await self._start_wait("waiting for a queue", timeout, AwaitJob.END)
        result = await wait.check()
        if not result.has_ended:
            wait.begin()
            result = await wait.complete()
        await wait.check_leftovers(result)

    async def take(
        self, timeout: Duration | None, consumer: Consumer, next_claim: NextClaim | None
    ) -> Taken:
        """Wait for a job, and claim it."""
        until = AwaitJob.JOB_OR_END if consumer.until_empty else AwaitJob.JOB
        wait = None
        while True:
            taken = None if next_claim is None else await next_claim.take()
            if taken is None:
                raise_if_stopped(consumer.stop)
                wait = wait or await self._start_wait("taking a job", timeout, until)
                taken = await self.claims.next(consumer, wait)
            if taken.contender.is_held and not consumer.is_stopped:
                taken.contender.kept_lease.before_close = partial(self._interrupt, taken, CLOSED)
                return taken
            self.claims.withdraw(taken)

    async def finish(self, taken: Taken) -> bool:
        """Delete a completed job. Return False, and delete nothing, if its claim has been lost."""
        # Keep trying while the lease lasts, because a failure causes another delivery.
        seconds = max(taken.contender.remaining, self.client.caller.seconds(None))
        return await self._end(taken, self._command(taken), seconds)

    async def give_back(self, taken: Taken, error: BaseException) -> None:
        """Apply the policy to a job whose delivery has ended with `error`."""
        if not taken.contender.is_held:
            return
        taken.contender.kept_lease.before_close = None
        # The caller is about to raise `error`, which a failure here must not replace.
        with suppress(KvorumError):
            if not _is_cancellation(error):
                await self._end(taken, self._failure(taken, EndJob.FAILED, _text_of(error)))
            elif response := self._interrupt(taken, _text_of(error)):
                await asyncio.wait([response])  # a second cancellation does not cancel the command
                if response.result():
                    self.client.leases.forget(taken.contender.kept_lease)

    def _interrupt(self, taken: Taken, error: str) -> asyncio.Future[bool] | None:
        """Free a job in the background. Return the command's future, or None if it is not sent."""
        caller = self.client.caller
        table = caller.dispatcher.table
        if table is None:  # the client was closed or forked
            return None
        (command,) = self._failure(taken, EndJob.INTERRUPTED, error).submissions
        return caller.send_and_forget(caller.route(table, self.prefix), command, _ENDED)

    def _command(self, taken: Taken) -> CommandBatch:
        batch = CommandBatch()
        command = batch.submissions.add().end_job
        command.queue, command.job = self.prefix, taken.claim.job
        command.lease = taken.contender.kept_lease.lease
        return batch

    def _failure(self, taken: Taken, outcome: EndJob.Outcome, error: str) -> CommandBatch:
        jitter = 1 + JITTER_SHARE * self.client.caller.environment.randomness.random()
        batch = self._command(taken)
        command = batch.submissions[0].end_job
        command.outcome = outcome
        command.error = error.encode(errors="backslashreplace")[:RECORD_BYTES_MAX]
        command.delay_ms = round(self.policy.pause_ms(taken.claim.deliveries) * jitter)
        command.is_last = self.policy.is_last(taken.claim.deliveries)
        return batch

    async def _end(self, taken: Taken, batch: CommandBatch, timeout: float | None = None) -> bool:
        was_held = await self.client.caller.command_on(self.prefix, batch, _ENDED, timeout)
        if was_held:
            self.client.leases.forget(taken.contender.kept_lease)
        return was_held


def _text_of(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):  # a `TaskGroup` hides the cause
        error = error.exceptions[0]
    return "".join(format_exception_only(error)).strip()


def _is_cancellation(error: BaseException) -> bool:
    """Return whether `error` stops a worker for a reason that is unrelated to its job."""
    if isinstance(error, SystemExit):  # from a handler of SIGTERM, or from the job itself
        return is_from_signal_handler(error)
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_cancellation, error.exceptions))
    return isinstance(error, (asyncio.CancelledError, KeyboardInterrupt))
