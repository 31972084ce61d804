"""Start and end the deliveries of a queue's jobs.

A consumer deletes or delays its job, or marks it as failed, in a txn that checks that the claim is
still valid. Without such a txn, the claim is deleted with its lease. The job is then free again,
ahead of newer jobs, and keeps its delivery count. That is the fallback for every error here, so a
job is never lost.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from kvorum._core.results import TXN
from kvorum._errors import DeadlineExceeded, InvalidRequest, KvorumError, UnknownOutcome
from kvorum._interrupts import is_from_signal_handler
from kvorum._io.tracing import traced
from kvorum._operations import Delete, Increment, Operation, as_timeout, write_operation
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.queues.claims import Claims, NextClaim, Taken, Wait, raise_if_stopped
from kvorum._recipes.queues.failure import PAYLOAD_LOST, encode_failure, text_of
from kvorum._recipes.queues.keys import Keys
from kvorum._recipes.stop import Stop
from kvorum._types import Duration
from kvorum_proto.command_pb2 import CommandBatch
from kvorum_proto.runtime.backoff import backoff

PAUSE_MS_MAX = 600_000
"""The pause between deliveries doubles up to this value, unless `retry_delay` is longer."""
JITTER_SHARE = 0.25
"""The largest random addition to a pause, as a fraction of that pause."""
UNFINISHED = "the job has used its deliveries; its last consumer may have crashed"


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """A queue's `retry_delay` and `deliveries_max`. 0 disables an option."""

    delay_ms: int = 0
    deliveries_max: int = 0

    def pause_ms(self, deliveries: int) -> int:
        """Return the pause after a job has failed in its delivery number `deliveries`.

        >>> [RetryPolicy(1000).pause_ms(deliveries) for deliveries in (1, 2, 3, 10**9)]
        [1000, 2000, 4000, 600000]
        """
        return int(backoff(deliveries - 1, self.delay_ms, max(self.delay_ms, PAUSE_MS_MAX)))


@traced("queue.", "client.caller", finish="queue.acknowledge", take=None, give_back=None)
class Deliveries:
    """The deliveries of one `Queue` object, with its options."""

    def __init__(
        self,
        client: RecipeClient,
        name: str,
        keys: Keys,
        ttl_ms: int,
        policy: RetryPolicy,
        *,
        cancel_on_loss: bool,
    ) -> None:
        self.client = client
        self.name = name
        self.keys = keys
        self.policy = policy
        self.cancel_on_loss = cancel_on_loss
        self.claims = Claims(client, keys, ttl_ms)

    def check_client(self, caller: object) -> None:
        if caller is not self.client.caller:
            raise InvalidRequest(
                f"the queue {self.name} belongs to another client; create it with the "
                "transaction's client"
            )

    async def take(
        self, timeout: Duration | None, stop: Stop | None, next_claim: NextClaim | None
    ) -> Taken:
        """Wait for a job that has its payload and a delivery left, and claim it."""
        wait = Wait(self.name, None if timeout is None else as_timeout(timeout), stop)
        while True:
            taken = None if next_claim is None else await next_claim.take()
            if taken is None:
                raise_if_stopped(stop)
                taken = await self.claims.next(wait)
            is_stopped = stop is not None and stop.is_set()
            if is_stopped or not taken.contender.is_held:
                self.claims.withdraw(taken)
                continue
            # A consumer that crashes cannot apply `deliveries_max`, so the next claim checks the
            # limit too.
            is_exhausted = 0 < self.policy.deliveries_max < taken.claim.deliveries
            if taken.claim.HasField("payload") and not is_exhausted:
                return taken
            await self._give_up(taken)

    async def _give_up(self, taken: Taken) -> None:
        """Mark a job as failed, because its payload is lost or it exceeds `deliveries_max`."""
        caller = self.client.caller
        taken.contender.kept_lease.before_close = None
        uncount = Increment(self.keys.deliveries + taken.job, -1)
        try:
            if taken.claim.HasField("payload"):
                # The job has failed in another worker, whose name was deleted with its claim.
                failure = encode_failure(UNFINISHED, None, self._leader_time_ms(taken))
            else:
                # This record has no time, because the time of the loss is unknown.
                failure = PAYLOAD_LOST.encode()
                caller.environment.log.warning(
                    "job %d of the queue %s has lost its payload, and is marked as failed",
                    int(taken.job, 16),
                    self.name,
                )
            await self._end(taken, [*self.keys.fail(taken.job, failure), uncount])
        except DeadlineExceeded, UnknownOutcome:
            pass  # the next claim tries again, and reports an outage as `Unavailable`
        finally:
            taken.contender.abandon()

    async def finish(self, taken: Taken) -> bool:
        """Delete a completed job. Return False, and delete nothing, if its claim has been lost."""
        *stored, _claim = taken.completion.keys  # the claim is deleted with its lease
        # Keep trying while the lease lasts, because a failure causes another delivery.
        seconds = max(taken.contender.remaining, self.client.caller.seconds(None))
        return await self._end(taken, [Delete(key) for key in stored], seconds)

    async def give_back(self, taken: Taken, error: BaseException) -> None:
        """Apply the policy to a job whose delivery has ended with `error`."""
        if not taken.contender.is_held:
            return
        taken.contender.kept_lease.before_close = None
        # The caller is about to raise `error`, which a failure here must not replace.
        with suppress(KvorumError):
            if _is_cancellation(error):
                response = self.claims.uncount(taken)
                if response is None:
                    return
                await asyncio.wait([response])  # a second cancellation does not cancel the txn
                if response.result().succeeded:
                    return
            if changes := self._after(taken, error):
                await self._end(taken, changes)

    def _after(self, taken: Taken, error: BaseException) -> list[Operation]:
        """Return the changes to a job after `error`; none if the job just becomes free."""
        policy = self.policy
        is_last = 0 < policy.deliveries_max <= taken.claim.deliveries
        if not (is_last or policy.delay_ms):
            return []
        environment = self.client.caller.environment
        now_ms = self._leader_time_ms(taken)
        failure = encode_failure(text_of(error), environment.process(), now_ms)
        if is_last:
            return self.keys.fail(taken.job, failure)
        jitter = 1 + JITTER_SHARE * environment.randomness.random()
        pause_ms = round(policy.pause_ms(taken.claim.deliveries) * jitter)
        return self.keys.delay(taken.job, now_ms + pause_ms, failure)

    def _leader_time_ms(self, taken: Taken) -> int:
        return max(0, round((self.client.caller.environment.clock() + taken.clock_offset) * 1000))

    async def _end(
        self, taken: Taken, changes: Sequence[Operation], timeout: float | None = None
    ) -> bool:
        """Apply `changes` and revoke the claim, or only return False if the claim is lost."""
        kept_lease = taken.contender.kept_lease
        batch = CommandBatch()
        txn = batch.submissions.add().txn
        txn.compares.add(key=self.keys.held + taken.job, lease=kept_lease.lease)
        for change in changes:
            write_operation(txn.success.add(), change)
        txn.success.add().lease_revoke.lease = kept_lease.lease
        response = await self.client.caller.command_on(self.keys.job, batch, TXN, timeout)
        if response.succeeded:
            self.client.leases.forget(kept_lease)
        return response.succeeded


def _is_cancellation(error: BaseException) -> bool:
    """Return whether `error` stops a worker for a reason that is unrelated to its job."""
    if isinstance(error, SystemExit):  # from a handler of SIGTERM, or from the job itself
        return is_from_signal_handler(error)
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_cancellation, error.exceptions))
    return isinstance(error, (asyncio.CancelledError, KeyboardInterrupt))
