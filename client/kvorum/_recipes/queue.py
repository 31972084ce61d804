"""Queues: jobs that are done at least once, in their order, by whoever is there.

Jobs are ordered as they were put, and consumers that wait as they came. *The k-th consumer gets the
k-th job that is free.* All of them see both, so thirty consumers who come together ask for thirty
different jobs. A job is taken in one step that fails if it is no longer free, and deleted in one
that fails if it is no longer ours. When the consumer dies its lease ends, and the job is free
again, at its old place and with its deliveries counted.
"""

import asyncio
from collections.abc import Iterable
from contextlib import aclosing
from types import TracebackType
from typing import NamedTuple, Self

from kvorum._blocking import (
    Blocking,
    BlockingContext,
    BlockingEvent,
    attribute,
    blocking,
    plain,
)
from kvorum._core.results import TXN
from kvorum._errors import (
    DeadlineExceeded,
    InvalidRequest,
    LeaseLost,
    Unavailable,
    UnknownOutcome,
)
from kvorum._io.caller import Pending
from kvorum._kv.guard import LossGuard
from kvorum._kv.reentry_check import ReentryCheck
from kvorum._operations import (
    Delete,
    Field,
    Get,
    Increment,
    Put,
    RecipeKey,
    Txn,
    as_bytes,
    as_ttl_ms,
    write_txn,
)
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.contender import Contender, contend, while_held
from kvorum._recipes.mirror import mirrored, until_deleted
from kvorum._recipes.wait_timeout import Begin, wait_timeout
from kvorum._types import Bytes, Item
from kvorum_proto.command_pb2 import CommandBatch, TxnResult

FOLLOWERS = 8
"""How many of the consumers who wait follow what happens. Each of the others sleeps until the one
that is so many ahead has left: a job wakes a handful of consumers, however many are idle."""
KEYS_READ = 32
"""How many keys of jobs and consumers a consumer reads at first; half as much again when that was
too little."""


class Taken(NamedTuple):
    """What a consumer has got."""

    contender: Contender
    token: int
    job: bytes
    value: bytes
    deliveries: int


class Keys:
    """Where a queue keeps what, behind its prefix::

        line/consumer/<token>    leased      waits
        line/held/<job>          leased      somebody works on the job
        line/job/<job>                       is not done yet
        payload/<job>                        what is to be done; apart, because nobody watches it
        deliveries/<job>                     how often it was taken

    Priorities, and jobs that wait for a time, would be other orders than this one.
    """

    def __init__(self, prefix: RecipeKey) -> None:
        self.lines = prefix + b"line/"
        self.consumer = self.lines + b"consumer/"
        self.held = self.lines + b"held/"
        self.job = self.lines + b"job/"
        self.payload = prefix + b"payload/"
        self.deliveries = prefix + b"deliveries/"


def match(lines: Iterable[bytes], consumer: bytes) -> tuple[bytes, list[bytes]]:
    """The job for a consumer who waits, empty for none yet, and who waits ahead of it.

    >>> lines = b"consumer/3 consumer/5 consumer/7 held/1 job/1 job/2 job/4".split()
    >>> match(lines, b"consumer/5"), match(lines, b"consumer/7")
    ((b'4', [b'consumer/3']), (b'', [b'consumer/3', b'consumer/5']))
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
    return jobs[len(ahead)] if len(jobs) > len(ahead) else b"", ahead


class Job:
    """A job of a :class:`Queue`, from the first line of its ``async with`` on.

    The job is done when the body ends. If the body raises, the job is free again at once, at its
    old place. ``lost`` is set, and the ``async with`` ends with LeaseLost, when somebody else may
    have the job because we were away for too long.
    """

    __module__ = "kvorum"

    def __init__(
        self, queue: "Queue", name: str, *, timeout: float | None, cancel_on_loss: bool
    ) -> None:
        self._queue = queue
        self._name = name
        self._timeout = timeout
        self._guard = LossGuard(LeaseLost, f"the job of {name}", cancel=cancel_on_loss)
        self._reentry = ReentryCheck("the job is taken already; take another one for each body")
        self._taken: Taken | None = None

    def __repr__(self) -> str:
        return f"<Job of {self._name}>"

    def _present(self) -> Taken:
        if self._taken is None:
            raise InvalidRequest("there is no job yet; take it with 'async with'")
        return self._taken

    @property
    def id(self) -> int:
        """What ``put`` answered."""
        return int(self._present().job, 16)

    @property
    def token(self) -> int:
        """The fencing token: greater than that of everybody who had the job before."""
        return self._present().token

    @property
    def value(self) -> bytes:
        """What is to be done."""
        return self._present().value

    @property
    def deliveries(self) -> int:
        """How often the job was taken, this time included: 1 unless somebody failed before."""
        return self._present().deliveries

    @property
    def remaining(self) -> float:
        """For how many seconds nobody else can have the job, even if the cluster is out of reach
        from now on.
        """
        return self._present().contender.remaining

    @property
    def lost(self) -> asyncio.Event:
        """Set when somebody else may have the job."""
        return self._guard.lost

    async def __aenter__(self) -> Self:
        complaint = f"no job came to {self._name}"
        with self._reentry:
            async with wait_timeout(self._timeout, DeadlineExceeded, complaint) as begin:
                while self._taken is None:
                    self._taken = await self._queue._take(begin)
        self._guard.reset(self._taken.contender.loss)
        self._taken.contender.ended.add_done_callback(
            lambda ended: self._guard.lose(ended.result())
        )
        self._guard.enter()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        failure = self._guard.exit(error)
        taken, self._taken = self._present(), None
        self._reentry.leave()
        try:
            if error is None and failure is None and not await self._queue._finish(taken):
                taken.contender.lose()
                await self.lost.wait()
                failure = self._guard.failure()
        finally:
            await taken.contender.leave()
        if failure is not None:
            raise failure from error


class Queue:
    """Jobs for whoever is there, in their order; made by :meth:`AsyncClient.queue`.

    Every job is done at least once: twice, if a consumer dies after the work and before the end of
    its body. A consumer that is killed holds its job for ``ttl`` seconds.

    Example::

        mail = kv.queue("mail", ttl=10)
        await mail.put("to: ada")
        await mail.put_many(["to: grace", "to: edsger"])
        async with mail.take() as job:
            assert job.value == b"to: ada"
            if job.deliveries > 5:
                await kv.put(f"failed/{job.id}", job.value)
        assert await mail.size() == 2
    """

    __module__ = "kvorum"

    def __init__(self, client: RecipeClient, name: Bytes, ttl: float, cancel_on_loss: bool) -> None:
        self._client = client
        self._name = name
        self._keys = Keys(client.prefix_of("queue", name))
        self._ttl_ms = as_ttl_ms(ttl)
        self._cancel_on_loss = cancel_on_loss
        self._keys_read = KEYS_READ

    def __repr__(self) -> str:
        return f"<Queue {self._name!r}>"

    async def put(self, value: Bytes, *, timeout: float | None = None) -> int:
        """Puts a job behind all others; answers its id."""
        (identity,) = await self.put_many([value], timeout=timeout)
        return identity

    async def put_many(self, values: Iterable[Bytes], *, timeout: float | None = None) -> list[int]:
        """Puts many jobs, each a write of its own, in one go; answers their ids.

        They are in the order of ``values`` unless a leader fails on the way. Errors and
        ``timeout`` are handled as in :meth:`AsyncClient.put_many`.
        """
        caller = self._client.caller
        contents = [as_bytes(value, "value") for value in values]
        table = await caller.table("put", timeout)
        route = caller.dispatcher.route(table.group_of(self._keys.job))

        def start(content: bytes) -> Pending[TxnResult]:
            batch = CommandBatch()
            txn = batch.submissions.add().txn
            for key, value in ((self._keys.payload, content), (self._keys.job, b"")):
                put = txn.success.add().put
                put.key, put.value, put.sequential = key, value, True
            return caller.start_command(route, batch, TXN, timeout)

        return [answer.revision for answer in await caller.finish_each(start, contents)]

    def take(self, *, timeout: float | None = None) -> Job:
        """The next job, to be taken with ``async with``, which waits for one.

        Raises DeadlineExceeded when none comes for ``timeout`` seconds; None = for ever.
        """
        return Job(self, repr(self._name), timeout=timeout, cancel_on_loss=self._cancel_on_loss)

    async def size(self, *, timeout: float | None = None) -> int:
        """How many jobs are not done; those that somebody has taken count, too."""
        return await self._client.count(prefix=self._keys.job, timeout=timeout)

    # --- For jobs ---

    async def _take(self, begin: Begin) -> Taken | None:
        """Waits until our job is there, and takes it; None when our lease was lost."""
        contender = await contend(self._client.leases, self._keys.consumer, ttl_ms=self._ttl_ms)
        try:
            taken = await while_held(contender, lambda: self._wait(contender, begin))
        except BaseException as error:
            contender.abandon()
            if isinstance(error, UnknownOutcome):
                raise Unavailable(f"could not take a job: {error}") from error
            raise
        if taken is None:
            contender.lose()
        elif not contender.is_held:  # we were away, and it may be somebody else's next
            self._client.leases.revoke(contender.kept_lease.group, contender.kept_lease.lease)
            return None
        return taken

    async def _wait(self, contender: Contender, begin: Begin) -> Taken | None:
        """Follows jobs and consumers until our job is there; None when our key is gone. ``begin``
        is called when there is no job for us yet.
        """
        while True:
            keys_read = self._keys_read  # others who take from this object may go further meanwhile
            async with aclosing(
                mirrored(self._client, self._keys.lines, limit=keys_read)
            ) as mirror:
                async for lines in mirror:
                    job, ahead = match(lines, contender.key)
                    if job:
                        taken = await self._claim(contender, job)
                        if taken is not None:
                            return taken
                    elif len(lines) >= keys_read:  # there may be free jobs further on
                        break
                    else:
                        begin()
                        if len(ahead) >= FOLLOWERS:
                            break
                    if contender.key not in lines:
                        return None
            if len(lines) >= keys_read:
                self._keys_read = max(self._keys_read, keys_read + keys_read // 2)
            else:
                await until_deleted(
                    self._client, ahead[-FOLLOWERS], ahead[-FOLLOWERS], lines.revision
                )

    async def _claim(self, contender: Contender, job: bytes) -> Taken | None:
        """Takes a job for ourselves; None when it is not free any more, or our key is gone.

        The order matters to those who watch: nobody must see a job without a consumer in between.
        """
        keys, lease = self._keys, contender.kept_lease.lease
        answer = await self._client.txn(
            when=[
                Field("version", keys.job + job) == 1,
                Field("version", keys.held + job) == 0,
                Field("lease", contender.key) == lease,
            ],
            then=[
                Put(keys.held + job, b"", lease=lease),
                Delete(contender.key),
                Increment(keys.deliveries + job),
                Get(keys.payload + job),
            ],
        )
        if not answer.succeeded:
            return None
        *_, deliveries, payload = answer.results
        assert isinstance(deliveries, int), "an increment answers a number"
        assert isinstance(payload, Item), "a job has a payload"
        return Taken(contender, answer.revision, job, payload.value, deliveries)

    async def _finish(self, taken: Taken) -> bool:
        """Deletes a job that is done; whether it was still ours."""
        keys, job, kept_lease = self._keys, taken.job, taken.contender.kept_lease
        batch = CommandBatch()
        txn = batch.submissions.add().txn
        done = [Delete(keys.job + job), Delete(keys.payload + job), Delete(keys.deliveries + job)]
        write_txn(txn, Txn(when=[Field("lease", keys.held + job) == kept_lease.lease], then=done))
        txn.success.add().lease_revoke.lease = kept_lease.lease
        caller = self._client.caller
        seconds = max(
            taken.contender.remaining, caller.seconds(None)
        )  # else somebody does it again
        answer = await caller.command_on(keys.job, batch, TXN, seconds)
        if answer.succeeded:
            self._client.leases.forget(kept_lease)
        return answer.succeeded


class BlockingJob(BlockingContext[Job]):
    """A Job for threads; see there."""

    __module__ = "kvorum"

    id = attribute(Job.id)
    token = attribute(Job.token)
    value = attribute(Job.value)
    deliveries = attribute(Job.deliveries)
    remaining = attribute(Job.remaining)
    lost = attribute(Job.lost, BlockingEvent)


class BlockingQueue(Blocking[Queue]):
    """A Queue for threads; see there."""

    __module__ = "kvorum"

    put = blocking(Queue.put)
    put_many = blocking(Queue.put_many)
    take = plain(Queue.take, BlockingJob)
    size = blocking(Queue.size)
