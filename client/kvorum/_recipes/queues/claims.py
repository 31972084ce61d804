"""Claim a job with one command, and wait for one if there is none."""

import asyncio
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from kvorum._core.results import Decoder
from kvorum._errors import ClusterFrozen, DeadlineExceeded, Locked, Unavailable
from kvorum._io.logger import LOGGER
from kvorum._io.tasks import ignore_error, shielded, start_task
from kvorum._kv.jobs import Completion
from kvorum._operations import RecipeKey
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.contender import Contender, send_grant
from kvorum._recipes.queues.turns import Turn, Turns
from kvorum._recipes.queues.waiting import RETRYING, TAKE, Wait, raise_if_stopped, stopped
from kvorum._recipes.stop import Stop, unless_stopped
from kvorum_proto.command_pb2 import Claim, ClaimResult, CommandBatch, Submission

FROZEN_PAUSE_SECONDS = 1.0

_CLAIMED: Decoder[ClaimResult] = Decoder("claim", lambda result: result.claim)


class Taken(NamedTuple):
    contender: Contender
    """Has the lease of the claim, and its fencing token."""
    claim: ClaimResult
    completion: Completion
    turn: Turn | None

    def end_turn(self) -> None:
        if self.turn is not None:
            self.turn.end()


@dataclass(frozen=True, slots=True)
class Consumer:
    """The options of one `Queue.take`, or of all loops of one `Queue.work`."""

    stop: Stop | None = None
    until_empty: bool = False
    """Whether the end of the queue sets `stop`."""
    turns: Turns | None = None
    """Set if several jobs run at a time."""
    time_limit: float | None = None

    @property
    def is_stopped(self) -> bool:
        return self.stop is not None and self.stop.is_set()


class Claims:
    """The claims of one `Queue` object."""

    def __init__(
        self, client: RecipeClient, prefix: RecipeKey, ttl_ms: int, deliveries_max: int
    ) -> None:
        self._client = client
        self._prefix = prefix
        self._ttl_ms = ttl_ms
        self._deliveries_max = deliveries_max
        self.expects_job = True
        """Whether a take starts with a claim. After a wait, that would probably waste a write."""

    async def next(self, consumer: Consumer, wait: Wait) -> Taken:
        """Wait for a job and claim it. Neither the timeout nor `stop` interrupts a claim."""
        if not self.expects_job:
            self.expects_job = (await wait.check()).has_job
        is_offered = self.expects_job
        while True:
            if is_offered:
                raise_if_stopped(consumer.stop)
                try:
                    if taken := await self.claim(consumer):
                        return taken
                except (Unavailable, DeadlineExceeded, Locked) as error:
                    if not (wait.has_begun or isinstance(error, Locked)):
                        raise wait.unavailable(error) from error
                    wait.obstacle = f"the claim has failed: {error}"
                    wait.begin()
                    wait.expire()
                    if isinstance(error, ClusterFrozen):  # the job is offered again immediately
                        LOGGER.error(RETRYING, TAKE, wait.name, error)
                        await asyncio.sleep(FROZEN_PAUSE_SECONDS)
                self.expects_job = False
            await self._until_offered(consumer, wait)
            is_offered = True

    async def _until_offered(self, consumer: Consumer, wait: Wait) -> None:
        wait.begin()
        if consumer.stop is None:
            await wait.complete()
        elif (result := await unless_stopped(consumer.stop, wait.complete())) is None:
            raise stopped()
        elif result.has_ended:
            await wait.check_leftovers(result)
            consumer.stop.set()
            raise stopped()
        # Other consumers may keep winning the jobs.
        wait.expire(self._client.caller.seconds(None))

    async def claim(self, consumer: Consumer) -> Taken | None:
        """Claim a job if one is free."""
        turns = consumer.turns
        if turns is None:
            return (await self._claim(None, shares_process=False))[0]
        taken, must_run_alone = None, False
        while turn := await (turns.exclusive() if must_run_alone else turns.shared()):
            try:
                if consumer.is_stopped:  # the wait for the turn may have been long
                    return None
                taken, must_run_alone = await self._claim(turn, shares_process=not must_run_alone)
            finally:
                if taken is None:
                    turn.end()
            if not must_run_alone:
                return taken
        return await self.claim(consumer)  # after another loop has run the job

    async def _claim(self, turn: Turn | None, *, shares_process: bool) -> tuple[Taken | None, bool]:
        """Return the claimed job, if any, and whether the next job must run alone."""
        leases = self._client.leases
        caller = self._client.caller
        lease = leases.new_id()
        batch = CommandBatch()
        command = batch.submissions.add().claim
        command.queue, command.lease, command.ttl_ms = self._prefix, lease, self._ttl_ms
        command.worker = caller.environment.process().encode(errors="backslashreplace")
        command.deliveries_max, command.shares_process = self._deliveries_max, shares_process
        undo = partial(self._undo, lease)
        claim, keep = await send_grant(
            leases, self._prefix, batch, _CLAIMED, lease, self._ttl_ms, _has_granted, undo
        )
        if not claim.job:
            return None, claim.must_run_alone
        contender = Contender(leases, claim.key, claim.revision, (), keep)
        taken = Taken(contender, claim, Completion(), turn)
        if not contender.is_held:  # another consumer may get the job
            self.withdraw(taken)
            return None, False
        # Until the application has seen the job, closing the client must not count a delivery.
        contender.kept_lease.before_close = undo
        return taken, False

    def withdraw(self, taken: Taken) -> None:
        """Free a job that the application has not seen, so that its delivery does not count."""
        kept_lease = taken.contender.kept_lease
        kept_lease.before_close = None
        self._undo(kept_lease.lease)
        self._client.leases.forget(kept_lease)
        self._client.leases.revocations.start(kept_lease.group, kept_lease.lease)
        taken.end_turn()

    def _undo(self, lease: int) -> None:
        """Undo in the background the claim that `lease` may have."""
        caller = self._client.caller
        table = caller.dispatcher.table
        if table is not None:  # otherwise the client was closed or forked
            command = Submission(claim=Claim(queue=self._prefix, lease=lease, withdraws=True))
            caller.send_and_forget(caller.route(table, self._prefix), command, _CLAIMED)


def _has_granted(claim: ClaimResult) -> bool:
    return claim.job != 0


class NextClaim:
    """The claim that a loop of `Queue.work` sends together with the end of its previous job."""

    def __init__(self, claims: Claims, consumer: Consumer) -> None:
        self._claims = claims
        self._consumer = consumer
        self._task: asyncio.Task[Taken | None] | None = None

    def start(self) -> None:
        if self._claims.expects_job and not self._consumer.is_stopped:
            self._task = start_task(self._claims.claim(self._consumer), name="kvorum claim")
            self._task.add_done_callback(ignore_error)

    async def take(self) -> Taken | None:
        """Return the job of the claim that `start` has sent, if there is one and it is held."""
        task = self._task
        if task is None:
            return None
        try:
            await shielded(task)
        except BaseException:
            self.discard()
            raise
        self._task = None
        taken = task.result()
        if taken is None:
            self._claims.expects_job = False
        return taken

    def discard(self) -> None:
        task, self._task = self._task, None
        if task is None:
            return
        if task.done():
            self._withdraw(task)
        else:  # a cancellation could not undo a claim that is applied late
            task.add_done_callback(self._withdraw)

    def _withdraw(self, task: asyncio.Task[Taken | None]) -> None:
        if not task.cancelled() and task.exception() is None and (taken := task.result()):
            self._claims.withdraw(taken)
