"""Claim a job with one command. A consumer without a job waits in a query, and writes nothing."""

import asyncio
from functools import partial
from math import ceil, inf
from typing import NamedTuple

from kvorum._core.results import TXN, Decoder
from kvorum._errors import ClusterFrozen, DeadlineExceeded, Locked, Stopped, Unavailable
from kvorum._io.logger import LOGGER
from kvorum._io.tasks import ignore_error, shielded, start_task
from kvorum._kv.jobs import Completion
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.contender import PAUSE_SECONDS, Contender, send_grant
from kvorum._recipes.queues.keys import Keys
from kvorum._recipes.stop import Stop, unless_stopped
from kvorum._recipes.wait_timeout import timed_out
from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import CommandBatch, Query, Submission
from kvorum_proto.wire.queue_keys import digits_of

WAIT_SECONDS_MAX = 30.0
"""How long one query waits in the leader."""
MARGIN_SHARE = 0.1
"""The fraction of the client's timeout by which an outage may prolong a take's `timeout`."""
UNCOUNTED_MAX = 3
"""The number of interruptions of a job that do not count as failures. Without a limit, a job that
always exceeds its worker's time limit would be delivered indefinitely.
"""
FROZEN_PAUSE_SECONDS = 1.0
RETRYING = "cannot take a job from the queue %s, retrying: %s"

_CLAIMED: Decoder[wire.ClaimResult] = Decoder("claim", lambda result: result.claim)
_HAS_JOB: Decoder[bool] = Decoder(
    "await_job", lambda result: result.await_job.has_job, waits_for_locks=False, request="take"
)


class Taken(NamedTuple):
    contender: Contender
    """Has the lease of the claim, and its fencing token."""
    job: bytes
    """The job's id, as it appears in keys."""
    claim: wire.ClaimResult
    completion: Completion
    clock_offset: float
    """The leader's Unix time minus the client's clock, in seconds."""


def raise_if_stopped(stop: Stop | None) -> None:
    if stop is not None and stop.is_set():
        raise _stopped()


def _stopped() -> Stopped:
    return Stopped("no job was taken, because the event 'stop' is set")


def _unavailable(error: Exception) -> Unavailable:
    # The application would take `DeadlineExceeded` for the end of its wait.
    kind = ClusterFrozen if isinstance(error, ClusterFrozen) else Unavailable
    return kind(f"could not take a job from the queue: {error}")


class Wait:
    """The `timeout` and `stop` of one take. The timeout starts when the take finds no job."""

    def __init__(self, name: str, seconds: float | None, stop: Stop | None) -> None:
        self.name = name
        self._seconds = inf if seconds is None else seconds
        self.stop = stop
        self.has_begun = False
        self.deadline = inf
        self.round_trip = 0.0
        self._started_at = asyncio.get_running_loop().time()

    def begin(self) -> None:
        if not self.has_begun:
            now = asyncio.get_running_loop().time()
            self.has_begun = True
            self.deadline = now + self._seconds
            self.round_trip = now - self._started_at

    @property
    def remaining(self) -> float:
        return self.deadline - asyncio.get_running_loop().time()

    def expire(self, grace_seconds: float = 0.0) -> None:
        """Raise `DeadlineExceeded` if the deadline has passed by `grace_seconds`."""
        if self.remaining <= -grace_seconds:
            raise timed_out(DeadlineExceeded, f"no job arrived in {self.name}", self._seconds)


class Claims:
    """The claims of one `Queue` object."""

    def __init__(self, client: RecipeClient, keys: Keys, ttl_ms: int) -> None:
        self._client = client
        self._keys = keys
        self._ttl_ms = ttl_ms
        self.expects_job = True
        """Whether a take starts with a claim. After a wait, that would probably waste a write."""

    async def next(self, wait: Wait) -> Taken:
        """Wait for a job and claim it. Neither the timeout nor `stop` interrupts a claim."""
        is_offered = self.expects_job or await self._has_job(wait)
        while True:
            if is_offered:
                raise_if_stopped(wait.stop)
                try:
                    if taken := await self.claim():
                        return taken
                except (Unavailable, DeadlineExceeded, Locked) as error:
                    if not (wait.has_begun or isinstance(error, Locked)):
                        raise _unavailable(error) from error
                    wait.begin()
                    wait.expire()
                    if isinstance(error, ClusterFrozen):  # the job is offered again immediately
                        LOGGER.error(RETRYING, wait.name, error)
                        await asyncio.sleep(FROZEN_PAUSE_SECONDS)
                self.expects_job = False
            wait.begin()
            if wait.stop is None:
                await self._until_offered(wait)
            elif await unless_stopped(wait.stop, self._until_offered(wait)) is None:
                raise _stopped()
            # Other consumers may keep winning the jobs.
            wait.expire(self._client.caller.seconds(None))
            is_offered = True

    async def _has_job(self, wait: Wait) -> bool:
        """Check for a job without waiting, which also reports an outage at the start of a take."""
        try:
            self.expects_job = await self._await_job(0.0, None)
        except Locked:
            return False
        except DeadlineExceeded as error:
            raise _unavailable(error) from error
        return self.expects_job

    async def _until_offered(self, wait: Wait) -> bool:
        """Return True once the leader has a job for this consumer, or raise at the deadline."""
        timeout = self._client.caller.seconds(None)
        while True:
            seconds = min(max(0.0, wait.remaining), WAIT_SECONDS_MAX)
            # The query must fail quickly in an outage, but succeed on a slow link.
            margin = min(MARGIN_SHARE * timeout + 2 * wait.round_trip, timeout)
            try:
                if await self._await_job(seconds, seconds + margin):
                    return True
                wait.expire()
            except Locked:  # the transaction that adds a job may already have committed
                wait.expire(timeout)
                await asyncio.sleep(PAUSE_SECONDS)
            except (Unavailable, DeadlineExceeded) as error:
                wait.expire()
                if isinstance(error, Unavailable):  # a change of the leader can cause the other
                    LOGGER.error(RETRYING, wait.name, error)
                await asyncio.sleep(PAUSE_SECONDS)

    async def _await_job(self, seconds: float, timeout: float | None) -> bool:
        caller = self._client.caller
        query = Query()
        query.await_job.queue = self._keys.prefix
        query.await_job.wait_ms = ceil(seconds * 1000)
        route = caller.route(await caller.table("take", None), self._keys.prefix)
        return await caller.query(route, query, _HAS_JOB, timeout)

    async def claim(self) -> Taken | None:
        """Claim a job if one is free."""
        leases = self._client.leases
        caller = self._client.caller
        keys = self._keys
        lease = leases.new_id()
        batch = CommandBatch()
        command = batch.submissions.add().claim
        command.queue, command.lease, command.ttl_ms = keys.prefix, lease, self._ttl_ms
        command.worker = caller.environment.process().encode(errors="backslashreplace")
        undo = partial(self._undo, lease)
        claim, keep = await send_grant(
            leases, keys.prefix, batch, _CLAIMED, lease, self._ttl_ms, _has_granted, undo
        )
        if not claim.job:
            return None
        job = digits_of(claim.job)
        contender = Contender(leases, keys.held + job, claim.revision, (), keep)
        clock_offset = claim.time_us / 1e6 - caller.environment.clock()
        taken = Taken(contender, job, claim, Completion(keys.of_running(job)), clock_offset)
        if not contender.is_held:  # another consumer may get the job
            self.withdraw(taken)
            return None
        # Closing the client during the delivery is an interruption, not a failure of the job.
        contender.kept_lease.before_close = partial(self.uncount, taken)
        return taken

    def withdraw(self, taken: Taken) -> None:
        """Free a job that the application has not seen, so that its delivery does not count."""
        kept_lease = taken.contender.kept_lease
        kept_lease.before_close = None
        self._undo(kept_lease.lease)
        self._client.leases.forget(kept_lease)
        self._client.leases.revocations.start(kept_lease.group, kept_lease.lease)

    def _undo(self, lease: int) -> None:
        """Undo in the background the claim that `lease` may have."""
        claim = wire.Claim(queue=self._keys.prefix, lease=lease, withdraws=True)
        self._send_and_forget(Submission(claim=claim), _CLAIMED)

    def uncount(self, taken: Taken) -> asyncio.Future[wire.TxnResult] | None:
        """Free an interrupted job and undo its delivery, unless that exceeds `UNCOUNTED_MAX`.

        The txn outlives the calling task. Return its future, or None if it cannot be sent.
        """
        keys, job = self._keys, taken.job
        command = Submission()
        txn = command.txn
        txn.compares.add(key=keys.held + job, lease=taken.contender.kept_lease.lease)
        # Every claim adds 1 to the counter's value and version. Undoing a claim subtracts 1 from
        # the value, and adds 1 to the version. The version therefore exceeds the value,
        # `deliveries`, by 2 for each claim that was undone.
        version_max = taken.claim.deliveries + 2 * UNCOUNTED_MAX
        txn.compares.add(key=keys.deliveries + job, relation=wire.Compare.LESS, version=version_max)
        txn.success.add(increment=wire.Increment(key=keys.deliveries + job, by=-1))
        # Without the claim, a retry fails its compare and cannot decrement the count again.
        txn.success.add().delete.key = keys.held + job
        return self._send_and_forget(command, TXN)

    def _send_and_forget[T](
        self, command: Submission, decoder: Decoder[T]
    ) -> asyncio.Future[T] | None:
        caller = self._client.caller
        table = caller.dispatcher.table
        if table is None:  # the client was closed or forked
            return None
        return caller.send_and_forget(caller.route(table, self._keys.prefix), command, decoder)


def _has_granted(claim: wire.ClaimResult) -> bool:
    return claim.job != 0


class NextClaim:
    """The claim that a loop of `Queue.work` sends together with the end of its previous job."""

    def __init__(self, claims: Claims, stop: Stop) -> None:
        self._claims = claims
        self._stop = stop
        self._task: asyncio.Task[Taken | None] | None = None

    def start(self) -> None:
        if self._claims.expects_job and not self._stop.is_set():
            self._task = start_task(self._claims.claim(), name="kvorum claim")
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
