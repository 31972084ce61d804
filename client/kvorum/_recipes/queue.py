"""FIFO job queues with at-least-once delivery.

Jobs and waiting consumers are both ordered by arrival, and the k-th consumer gets the k-th free
job. Every consumer sees both lists, so consumers that arrive together claim different jobs. A
consumer that finds free jobs and no waiting consumer claims one without registering.

A consumer claims a job with a txn that checks that the job is still free. After processing the job,
the consumer deletes it with a txn that checks that the claim is still valid. If the consumer dies,
its lease expires and the job becomes free again, keeping its position and delivery count.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import aclosing
from types import TracebackType
from typing import NamedTuple, Self

from kvorum._blocking import (
    Blocking,
    BlockingContext,
    BlockingEvent,
    attribute,
    blocking,
    factory,
)
from kvorum._core.results import TXN
from kvorum._errors import (
    DeadlineExceeded,
    InvalidRequest,
    LeaseLost,
    LimitExceeded,
    Locked,
    Unavailable,
    UnknownOutcome,
)
from kvorum._io.caller import Caller, Pending
from kvorum._io.tracing import traced
from kvorum._io.user_warning import warn_if_string
from kvorum._kv.fence import Fence
from kvorum._kv.guard import LossGuard
from kvorum._kv.jobs import Completion
from kvorum._kv.reentry_check import ReentryCheck
from kvorum._operations import (
    Delete,
    Field,
    RecipeKey,
    Txn,
    as_bytes,
    as_ttl_ms,
    prefix_end,
    write_txn,
)
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.contender import Contender, NotEmpty, contend, send_grant, while_held
from kvorum._recipes.mirror import mirrored, read_state, until_deleted
from kvorum._recipes.wait_timeout import Begin, wait_timeout
from kvorum._types import Bytes, Duration
from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import CommandBatch, Result, TxnResult
from kvorum_proto.levels import CLAIM_CHAIN_LEVEL

FOLLOWERS = 8
"""The number of waiting consumers that watch a queue for new jobs.

Any further consumers sleep until they are near the front of the waiting list, so that a new job
does not wake all consumers.
"""
KEYS_READ = 32
"""The initial limit on the number of keys that a consumer reads when it searches the queue for a
free job. If a search reaches the limit without finding a job, the `Queue` object raises its own
limit by 50%.
"""
CANDIDATES = 4
"""The number of free jobs that a direct claim tries, because concurrent consumers compete."""
FIRST_READ_SHARE = 0.1
"""The share of the client's timeout after which a consumer stops reading and registers."""


class Taken(NamedTuple):
    """A job that a consumer has claimed."""

    contender: Contender
    token: int
    job: bytes
    value: bytes
    deliveries: int
    completion: Completion


class Keys:
    """The names of the keys in which a job queue stores its state, under the queue's prefix.

    Key                   Meaning
    line/consumer/<id>    A consumer is waiting for a job.
    line/held/<job>       A consumer is working on the job.
    line/job/<job>        The job is unfinished.
    payload/<job>         Stores the job's value.
    deliveries/<job>      Stores the number of times the job was claimed.

    Consumers watch only the keys under `line/`. The first two kinds of keys are attached to the
    consumer's lease, so they are deleted if the consumer dies.
    """

    def __init__(self, prefix: RecipeKey) -> None:
        self.lines = prefix + b"line/"
        self.consumer = self.lines + b"consumer/"
        self.held = self.lines + b"held/"
        self.job = self.lines + b"job/"
        self.payload = prefix + b"payload/"
        self.deliveries = prefix + b"deliveries/"

    def start_claim(self, txn: wire.Txn, job: bytes) -> None:
        """Make `txn` require that `job` is free, count the delivery and read the payload."""
        txn.compares.add(key=self.job + job, version=1)
        txn.compares.add(key=self.held + job, version=0)
        increment = txn.success.add().increment
        increment.key, increment.by = self.deliveries + job, 1
        txn.success.add().range.key = self.payload + job

    def taken(self, contender: Contender, token: int, results: Sequence[Result]) -> Taken:
        """Decode the `results` of a successful claim."""
        deliveries, payload = results[0].increment.value, results[1].range.items[0]
        job = payload.key.removeprefix(self.payload)
        # The claim is deleted last, so that watching consumers never see the job as free.
        prefixes = self.job, self.payload, self.deliveries, self.held
        completion = Completion(tuple(prefix + job for prefix in prefixes))
        return Taken(contender, token, job, payload.value, deliveries, completion)


def match(lines: Iterable[bytes], consumer: bytes) -> tuple[list[bytes], list[bytes]]:
    """Return the free jobs that are left for `consumer`, and the consumers ahead of it.

    >>> lines = b"consumer/3 consumer/5 consumer/7 held/1 job/1 job/2 job/4".split()
    >>> match(lines, b"consumer/5"), match(lines, b"consumer/7")
    (([b'4'], [b'consumer/3']), ([], [b'consumer/3', b'consumer/5']))
    """
    ahead, held, jobs = [], set(), []
    for key in sorted(lines):
        kind, _, token = key.rpartition(b"/")
        if kind.endswith(b"consumer"):
            if key < consumer:
                ahead.append(key)
        elif kind.endswith(b"held"):
            held.add(token)
        elif token not in held:
            jobs.append(token)
    return jobs[len(ahead) :], ahead


@traced("queue.", "_queue._client.caller", __aenter__="queue.take")
class Job:
    """A job from a `Queue`, held for the duration of an `async with` block.

    Created by `Queue.take`; do not construct it directly. The job is deleted when the block ends
    normally. If the block raises, the job immediately returns to its position in the queue. If the
    consumer's lease is lost, another consumer may get the job; `lost` is then set and the block
    raises `LeaseLost` on exit.

    Outside the block, all properties except `lost` raise `InvalidRequest`.
    """

    def __init__(
        self, queue: "Queue", name: str, *, timeout: Duration | None, cancel_on_loss: bool
    ) -> None:
        self._queue = queue
        self._name = name
        self._timeout = timeout
        self._guard = LossGuard(
            LeaseLost, f"the job of {name}", queue._client.leases.resume, cancel=cancel_on_loss
        )
        self._reentry = ReentryCheck(
            "this Job object is already in use; call take() for each 'async with'"
        )
        self._taken: Taken | None = None

    def __repr__(self) -> str:
        return f"<Job of {self._name}>"

    def _require_taken(self) -> Taken:
        if self._taken is None:
            raise InvalidRequest(
                "this Job was used before or after its 'async with' block; use it only inside "
                "'async with queue.take() as job'"
            )
        return self._taken

    @property
    def id(self) -> int:
        """The id that `Queue.put` returned."""
        return int(self._require_taken().job, 16)

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier delivery of the job."""
        return self._require_taken().token

    @property
    def fence(self) -> Fence:
        """This delivery, as a `holding` argument for another process.

        Raises:
            LeaseLost: The job has been lost.
        """
        taken = self._require_taken()
        if taken.completion.is_committed:
            raise InvalidRequest("a transaction has finished this job; write in that transaction")
        if self.lost.is_set():
            raise self._guard.failure()
        return taken.contender.fence(self._queue._keys.held + taken.job, taken.token)

    @property
    def value(self) -> bytes:
        """The value that was passed to `Queue.put`."""
        return self._require_taken().value

    @property
    def deliveries(self) -> int:
        """The number of times that this job was delivered, including this time; 1 unless an earlier
        consumer failed.
        """
        return self._require_taken().deliveries

    @property
    def remaining(self) -> float:
        """The seconds left on this consumer's lease on the job. No other consumer can get the job
        during this time, even if the client fails to renew the lease.
        """
        return self._require_taken().contender.remaining

    @property
    def lost(self) -> asyncio.Event:
        """An event that is set when this consumer loses its claim on the job, which another
        consumer may then receive.
        """
        return self._guard.lost

    def _completion(self, caller: Caller) -> tuple[Fence, Completion]:
        self._queue._check_client(caller)
        return self.fence, self._require_taken().completion

    async def __aenter__(self) -> Self:
        message = f"no job arrived in {self._name}"
        with self._reentry:
            async with wait_timeout(self._timeout, DeadlineExceeded, message) as begin:
                while self._taken is None:
                    self._taken = await self._queue._take(begin)
        contender, completion = self._taken.contender, self._taken.completion
        lose = self._guard.reset(lambda: None if completion.is_committed else contender.loss())
        contender.on_loss(lambda reason: None if completion.is_committed else lose(reason))
        self._guard.enter()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        failure = self._guard.exit(error)
        taken, self._taken = self._require_taken(), None
        self._reentry.leave()
        if error is None and taken.completion.is_committed:
            failure = None
        # If a transaction's outcome is unknown, finishing the job here could lose its effects.
        should_finish = error is None and failure is None and not taken.completion.transactions
        try:
            if should_finish and not await self._queue._finish(taken):
                taken.contender.lose()
                failure = self._guard.failure(taken.contender.loss())
        finally:
            await taken.contender.leave()
        if failure is not None:
            raise failure from error


@traced("queue.", "_client.caller", _finish="queue.acknowledge")
class Queue:
    """A FIFO job queue with at-least-once delivery.

    Created by `AsyncClient.queue`; do not construct it directly. A job is delivered again if its
    consumer dies before the end of the `async with` block. A crashed consumer holds its job for
    `ttl` seconds.

    Example::

        mail = kv.queue("mail", ttl=10)
        await mail.put("to: ada")
        await mail.put_many(["to: grace", "to: edsger"])
        async with mail.take() as job:
            assert job.value == b"to: ada"
            if job.deliveries > 5:
                await kv.put(f"failed/{job.id}", job.value, holding=job)
        assert await mail.size() == 2
    """

    def __init__(
        self, client: RecipeClient, name: Bytes, ttl: Duration, cancel_on_loss: bool
    ) -> None:
        self._client = client
        self._name = name
        self._keys = Keys(client.prefix_of("queue", name))
        self._ttl_ms = as_ttl_ms(ttl)
        self._cancel_on_loss = cancel_on_loss
        self._keys_read = KEYS_READ
        self._expects_free_job = True
        """False while takes have to wait, when trying a direct claim would waste a read."""

    def __repr__(self) -> str:
        return f"<Queue {self._name!r}>"

    async def put(self, value: Bytes, *, timeout: Duration | None = None) -> int:
        """Append a job to the queue.

        Args:
            value: The job's payload.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The id of the job.

        Example::

            reports = kv.queue("reports")
            job_id = await reports.put("monthly")
            async with reports.take() as job:
                assert job.id == job_id
        """
        (identity,) = await self.put_many([value], timeout=timeout)
        return identity

    async def put_many(
        self, values: Iterable[Bytes], *, timeout: Duration | None = None
    ) -> list[int]:
        """Append many jobs concurrently, each in a separate write.

        The jobs keep the order of `values` unless the leader fails during the call. Errors are
        handled as in `AsyncClient.put_many`.

        Args:
            values: The payloads.
            timeout: The deadline in seconds. Jobs are sent in batches of up to 16,384, and the
                deadline applies to each batch separately.

        Returns:
            The ids of the jobs.

        Raises:
            UnknownOutcome: Only some of the jobs may have been added.

        Example::

            assert len(await kv.queue("imports").put_many(["a.csv", "b.csv"])) == 2
        """
        caller = self._client.caller
        warn_if_string(values, "values")
        contents = [as_bytes(value, "value") for value in values]
        table = await caller.table("put", timeout)
        route = caller.dispatcher.route(table.group_of(self._keys.job))

        def start(content: bytes) -> Pending[TxnResult]:
            batch = CommandBatch()
            txn = batch.submissions.add().txn
            for key, value in self._appends(caller, content):
                put = txn.success.add().put
                put.key, put.value, put.sequential = key, value, True
            return caller.start_command(route, batch, TXN, timeout)

        return [answer.revision for answer in await caller.finish_each(start, contents)]

    def take(self, *, timeout: Duration | None = None) -> Job:
        """Return a context manager that waits for the next job and claims it on entry.

        Args:
            timeout: The time to wait for a job, in seconds; None waits forever.

        Returns:
            The `Job` to enter with `async with`.

        Raises:
            DeadlineExceeded: No job arrived in time. Raised on entering the job.

        Example::

            exports = kv.queue("exports")
            await exports.put("users.csv")
            async with exports.take(timeout=10) as job:
                assert job.value == b"users.csv"
        """
        return Job(self, repr(self._name), timeout=timeout, cancel_on_loss=self._cancel_on_loss)

    async def size(self, *, timeout: Duration | None = None) -> int:
        """Count the jobs in the queue that are not finished yet.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The number of jobs, including those that consumers currently hold.

        Example::

            assert await kv.queue("idle").size() == 0
        """
        return await self._client.count(prefix=self._keys.job, timeout=timeout)

    # --- Used by Job and Transaction ---

    def _appends(self, caller: Caller, value: bytes) -> list[tuple[bytes, bytes]]:
        """Return the prefixes and values of the sequential puts that add a job."""
        self._check_client(caller)
        return [(self._keys.payload, value), (self._keys.job, b"")]

    def _check_client(self, caller: Caller) -> None:
        if caller is not self._client.caller:
            raise InvalidRequest(
                f"the queue {self._name!r} belongs to another client; create it with the "
                "transaction's client"
            )

    async def _take(self, begin: Begin) -> Taken | None:
        """Claim a job; call `begin` before waiting for one. Return None if the lease is lost."""
        taken = await self._take_directly(begin) if self._expects_free_job else None
        if taken is None:
            self._expects_free_job = False
            taken = await self._take_in_turn(begin)
        if taken is not None and not taken.contender.is_held:  # another consumer may get the job
            kept_lease = taken.contender.kept_lease
            self._client.leases.revoke(kept_lease.group, kept_lease.lease)
            return None
        return taken

    async def _take_directly(self, begin: Begin) -> Taken | None:
        """Claim a free job with one read and one write. Return None if the caller must register."""
        client, keys = self._client, self._keys
        seconds = FIRST_READ_SHARE * client.caller.seconds(None)
        try:
            lines = await read_state(client, keys.lines, limit=self._keys_read, timeout=seconds)
        except (Unavailable, DeadlineExceeded, Locked):
            return None
        jobs, waiting = match(lines, prefix_end(keys.consumer))
        if waiting or not jobs:
            return None
        # A consumer that registers from now on is behind this one, so the claim ignores it.
        batch, lease, txn = CommandBatch(), client.leases.new_id(), None
        may_chain = client.caller.dispatcher.directory.level >= CLAIM_CHAIN_LEVEL
        for job in jobs[: CANDIDATES if may_chain else 1]:
            txn = batch.submissions.add().txn if txn is None else txn.failure.add().txn
            keys.start_claim(txn, job)
            txn.success.add(lease_grant=wire.LeaseGrant(lease=lease, ttl_ms=self._ttl_ms))
            txn.success.add(put=wire.Put(key=keys.held + job, lease=lease))
        try:
            holder, results = await send_grant(client.leases, keys.held, batch, lease, self._ttl_ms)
        except (NotEmpty, LimitExceeded):  # low txn limits may still admit a single claim
            return None
        except (DeadlineExceeded, Locked):
            begin()
            return None
        return keys.taken(holder, holder.token, results)

    async def _take_in_turn(self, begin: Begin) -> Taken | None:
        """Register as a consumer, and wait for a job. Return None if the lease is lost first."""
        contender = await contend(self._client.leases, self._keys.consumer, ttl_ms=self._ttl_ms)

        async def wait() -> Taken | None:
            try:
                return await self._wait(contender, begin)
            except (DeadlineExceeded, Locked):
                # A stalled transaction must not suspend the caller's timeout.
                begin()
                raise

        try:
            taken = await while_held(contender, wait)
        except BaseException as error:
            contender.abandon()
            if isinstance(error, UnknownOutcome):
                raise Unavailable(f"could not take a job from the queue: {error}") from error
            raise
        if taken is None:
            contender.lose()
        return taken

    async def _wait(self, contender: Contender, begin: Begin) -> Taken | None:
        """Wait for the job of `contender`, and claim it. Return None if its key is deleted."""
        is_first = True
        while True:
            keys_read = self._keys_read  # other tasks may increase it during the loop
            async with aclosing(
                mirrored(self._client, self._keys.lines, limit=keys_read)
            ) as mirror:
                async for lines in mirror:
                    jobs, ahead = match(lines, contender.key)
                    is_first = is_first and bool(jobs) and not ahead
                    if jobs:
                        taken = await self._claim(contender, jobs[0])
                        if taken is not None:
                            self._expects_free_job = is_first
                            return taken
                    # Events cannot reveal the jobs beyond the keys read, so read again.
                    if len(lines) >= keys_read and (not jobs or contender.key in lines):
                        break
                    if not jobs:
                        begin()
                        if len(ahead) >= FOLLOWERS:
                            break
                    if contender.key not in lines:
                        return None
            if jobs:  # another consumer was faster
                continue
            if len(lines) >= keys_read:
                self._keys_read = max(self._keys_read, keys_read + keys_read // 2)
            else:
                # Sleep until the consumer that is `FOLLOWERS` positions ahead has stopped waiting.
                await until_deleted(
                    self._client, ahead[-FOLLOWERS], ahead[-FOLLOWERS], lines.revision
                )

    async def _claim(self, contender: Contender, job: bytes) -> Taken | None:
        """Replace the key of `contender` with a claim. Return None if that key or `job` is gone."""
        keys, lease, batch = self._keys, contender.kept_lease.lease, CommandBatch()
        txn = batch.submissions.add().txn
        keys.start_claim(txn, job)
        txn.compares.add(key=contender.key, lease=lease)
        # Other consumers receive these changes as separate watch events, in this order. If the
        # delete came first, the next consumer would try to claim the same job.
        txn.success.add(put=wire.Put(key=keys.held + job, lease=lease))
        txn.success.add().delete.key = contender.key
        answer = await self._client.caller.command_on(keys.job, batch, TXN, None)
        return keys.taken(contender, answer.revision, answer.results) if answer.succeeded else None

    async def _finish(self, taken: Taken) -> bool:
        """Delete a completed job from the queue, and return True. If this consumer has lost its
        claim on the job, delete nothing and return False.
        """
        keys, job, kept_lease = self._keys, taken.job, taken.contender.kept_lease
        batch = CommandBatch()
        txn = batch.submissions.add().txn
        done = [Delete(keys.job + job), Delete(keys.payload + job), Delete(keys.deliveries + job)]
        write_txn(txn, Txn(when=[Field("lease", keys.held + job) == kept_lease.lease], then=done))
        txn.success.add().lease_revoke.lease = kept_lease.lease
        caller = self._client.caller
        # Keep trying while the lease lasts, because a failure causes another delivery.
        seconds = max(taken.contender.remaining, caller.seconds(None))
        answer = await caller.command_on(keys.job, batch, TXN, seconds)
        if answer.succeeded:
            self._client.leases.forget(kept_lease)
        return answer.succeeded


class BlockingJob(BlockingContext[Job]):
    """Blocking version of `Job`, with the same methods and properties.

    Created by the methods of `Client` and its objects; do not construct it directly.
    """

    id = attribute(Job.id)
    token = attribute(Job.token)
    fence = attribute(Job.fence)
    value = attribute(Job.value)
    deliveries = attribute(Job.deliveries)
    remaining = attribute(Job.remaining)
    lost = attribute(Job.lost, BlockingEvent)


class BlockingQueue(Blocking[Queue]):
    """Blocking version of `Queue`, with the same methods and properties.

    Created by the methods of `Client` and its objects; do not construct it directly.
    """

    put = blocking(Queue.put)
    put_many = blocking(Queue.put_many)
    take = factory(Queue.take, BlockingJob)
    size = blocking(Queue.size)
