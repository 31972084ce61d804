"""Give each free job of a queue to one consumer.

A waiting consumer *registers* by adding a key to the line (see `queues.keys`). Jobs and registered
consumers are both ordered by arrival, and the k-th consumer gets the k-th free job. Every consumer
sees both lists, so consumers that register together claim different jobs. A consumer that finds
free jobs and no waiting consumer claims a job without registering, which is a *direct claim*.

Each claim checks that the job is still free. The preceding reads therefore need not wait for
transactions, and a client that dies during a commit does not stop the other consumers.
"""

from asyncio import CancelledError, Future
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import NamedTuple, TypeVar

from kvorum._core.results import RANGE, TXN, Decoder
from kvorum._errors import (
    DeadlineExceeded,
    DiskFull,
    LimitExceeded,
    Locked,
    Unavailable,
    UnknownOutcome,
)
from kvorum._kv.jobs import Completion
from kvorum._operations import prefix_end
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.contender import Contender, Granted, NotEmpty, contend, send_grant, while_held
from kvorum._recipes.mirror import Mirror, mirrored, read_state, until_deleted
from kvorum._recipes.queues.keys import DIGITS, WATCHERS, Keys, match
from kvorum._recipes.queues.schedule import FIRST_READ_SHARE
from kvorum._recipes.queues.timer import TakeTimer
from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import CommandBatch, Query, Result, Submission

T = TypeVar("T")

KEYS_READ = 32
"""The initial limit on the number of keys that a consumer reads when it searches the queue for a
free job. If a search reaches the limit without finding a job, the `Queue` object raises its own
limit by 50%.
"""
CANDIDATES = 4
"""The number of free jobs that a direct claim tries, because concurrent consumers compete."""
LONE_CLAIMS = 8
"""After this many consecutive claims without a sign of another consumer, a direct claim reads and
tries only the first job. The nodes would otherwise scan, parse and check the others in vain.
"""

_RANGE_UNLESS_LOCKED = replace(RANGE, waits_for_locks=False)
_TXN_UNLESS_FULL = replace(TXN, waits_for_space=False)
_Decoder = Decoder[wire.TxnResult]


class Taken(NamedTuple):
    contender: Contender
    """Has the lease of the claim."""
    token: int
    """The fencing token, which is the revision of the claim."""
    job: bytes
    """The job's id, as it appears in keys."""
    value: bytes
    deliveries: int
    completion: Completion
    has_payload: bool
    """False if the key of the payload is lost. `value` is then empty."""


class Claims:
    def __init__(self, client: RecipeClient, keys: Keys, ttl_ms: int) -> None:
        self._client = client
        self._keys = keys
        self._ttl_ms = ttl_ms
        self._keys_read = KEYS_READ
        self._expects_free_job = True
        """Whether to try a direct claim first. It is False after a take had to wait, because the
        attempt would probably waste a read.
        """
        self._lone_claims = 0

    async def claim(self, timer: TakeTimer) -> Taken | None:
        """Claim a job, and leave `timer` paused. Return None if the lease is lost."""
        timer.resume()
        schedule = self._client.schedules.of(self._keys)
        await schedule.check()
        taken = await self._take_directly(timer) if self._expects_free_job else None
        if taken is None:
            self._expects_free_job = False
            timer.resume()
            with schedule.watching() as report_position:
                taken = await self._take_in_turn(timer, report_position)
        if taken is not None and not taken.contender.is_held:  # another consumer may get the job
            kept_lease = taken.contender.kept_lease
            self._withdraw([taken.job], kept_lease.lease)
            self._client.leases.revocations.start(kept_lease.group, kept_lease.lease)
            return None
        return taken

    async def _take_directly(self, timer: TakeTimer) -> Taken | None:
        """Claim a free job with one read and one write. Return None if the caller must register."""
        client = self._client
        keys = self._keys
        try:
            lines = await self._read_line()
        except (Unavailable, DeadlineExceeded, Locked):
            return None
        # This consumer has no key, so pass one that sorts after those of all registered consumers.
        jobs, waiting = match(lines, prefix_end(keys.consumer))
        if waiting or not jobs:
            return None
        # A consumer that registers from now on is behind this one, so the claim ignores it.
        lease = client.leases.new_id()
        candidates = jobs[:CANDIDATES]
        undo = partial(self._withdraw, candidates, lease)

        def send(worker: bytes, decoder: _Decoder) -> Awaitable[Granted]:
            batch = CommandBatch()
            txn = None
            for job in candidates:
                # Each claim is the failure branch of the previous one, so at most one succeeds.
                txn = batch.submissions.add().txn if txn is None else txn.failure.add().txn
                self._start_claim(txn, job)
                txn.success.add(lease_grant=wire.LeaseGrant(lease=lease, ttl_ms=self._ttl_ms))
                txn.success.add(put=wire.Put(key=keys.held + job, value=worker, lease=lease))
            return send_grant(client.leases, keys.held, batch, lease, self._ttl_ms, undo, decoder)

        timer.pause()
        try:
            holder, results, depth = await self._send_with_name(send)
        except (NotEmpty, LimitExceeded):
            self._lone_claims = 0
            # Other consumers were faster, or the nested claims exceed the cluster's limits on the
            # size of a txn. A registered consumer sends one claim at a time.
            return None
        except (DeadlineExceeded, Locked):
            timer.begin()  # a stalled transaction must not suspend the caller's timeout
            return None
        self._lone_claims = 0 if depth else self._lone_claims + 1
        return self._taken(holder, holder.token, candidates[depth], results)

    async def _read_line(self) -> Mirror:
        """Read the front of the line for a direct claim."""
        client = self._client
        seconds = FIRST_READ_SHARE * client.caller.seconds(None)
        read = partial(read_state, client, self._keys.lines, timeout=seconds, ignores_locks=True)
        was_alone = self._lone_claims >= LONE_CLAIMS
        lines = await read(limit=1 if was_alone else self._keys_read)
        # The keys of waiting consumers and of claims sort before those of the jobs.
        if lines and min(lines) < self._keys.job:
            self._lone_claims = 0
            if was_alone:
                lines = await read(limit=self._keys_read)
        return lines

    async def _take_in_turn(
        self, timer: TakeTimer, report_position: Callable[[int], None]
    ) -> Taken | None:
        """Register as a consumer, and wait for a job. Return None if the lease is lost first."""
        leases = self._client.leases
        started_at = leases.now()
        contender = await contend(leases, self._keys.consumer, ttl_ms=self._ttl_ms)
        round_trip = leases.now() - started_at
        timer.expects_job = partial(self._expects_job, contender, timer, started_at, round_trip)

        async def wait() -> Taken | None:
            timer.resume()
            try:
                return await self._wait(contender, timer, report_position)
            except (DeadlineExceeded, Locked):
                timer.begin()  # as in `_take_directly`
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

    async def _wait(
        self, contender: Contender, timer: TakeTimer, report_position: Callable[[int], None]
    ) -> Taken | None:
        """Wait for the job of `contender`, and claim it. Return None if its key is deleted."""
        is_direct = True  # whether a direct claim would have succeeded too
        while True:
            keys_read = self._keys_read  # other tasks may increase it during the loop
            async with aclosing(
                mirrored(self._client, self._keys.lines, limit=keys_read, ignores_locks=True)
            ) as mirror:
                async for lines in mirror:
                    jobs, ahead = match(lines, contender.key)
                    report_position(len(ahead))
                    if ahead or not jobs:
                        is_direct = False
                    if jobs:
                        timer.pause()
                        taken = await self._claim(contender, jobs[0])
                        if taken is not None:
                            self._expects_free_job = is_direct
                            return taken
                        timer.resume()
                    # Events cannot reveal the jobs beyond the keys read, so read again.
                    may_be_truncated = len(lines) >= keys_read
                    # Consumer keys sort before job keys. If a job was read but the key of
                    # `contender` was not, that key was deleted, and reading more keys cannot find
                    # it.
                    needs_more_keys = not jobs or contender.key in lines
                    if may_be_truncated and needs_more_keys:
                        break
                    if not jobs:
                        timer.begin()
                        if len(ahead) >= WATCHERS:
                            break
                    if contender.key not in lines:
                        return None
            if jobs:  # another consumer was faster
                continue
            if len(lines) >= keys_read:
                self._keys_read = max(self._keys_read, keys_read + keys_read // 2)
            else:
                # Sleep until the consumer that is `WATCHERS` positions ahead has stopped waiting.
                key = ahead[-WATCHERS]
                async with timer.sleeping():
                    await until_deleted(self._client, key, key, lines.revision)

    async def _claim(self, contender: Contender, job: bytes) -> Taken | None:
        """Replace the key of `contender` with a claim on `job`.

        Return None if that key has been deleted, or `job` is no longer free.
        """
        keys = self._keys
        lease = contender.kept_lease.lease

        def send(worker: bytes, decoder: _Decoder) -> Awaitable[wire.TxnResult]:
            batch = CommandBatch()
            txn = batch.submissions.add().txn
            self._start_claim(txn, job)
            txn.compares.add(key=contender.key, lease=lease)
            # Other consumers receive these changes as separate watch events, in this order. If the
            # delete came first, the next consumer would try to claim the same job.
            txn.success.add(put=wire.Put(key=keys.held + job, value=worker, lease=lease))
            txn.success.add().delete.key = contender.key
            return self._client.caller.command_on(keys.job, batch, decoder, None)

        try:
            result = await self._send_with_name(send)
        except (CancelledError, UnknownOutcome):
            self._withdraw([job], lease)
            raise
        if not result.succeeded:
            return None
        return self._taken(contender, result.revision, job, result.results)

    async def _send_with_name(self, send: Callable[[bytes, _Decoder], Awaitable[T]]) -> T:
        """Call `send` with the value of the claim's key, which names this worker if possible."""
        worker = self._client.caller.environment.process().encode(errors="backslashreplace")
        try:
            return await send(worker, _TXN_UNLESS_FULL)
        except DiskFull:
            # Over its storage quota, a node accepts a claim only if the key has no value.
            return await send(b"", TXN)

    def _withdraw(self, jobs: Sequence[bytes], lease: int) -> None:
        """Undo in the background the claim that `lease` may have on one of `jobs`.

        The job was never handed to the application, so its delivery must not count.
        """
        for job in jobs:
            self.uncount(job, lease)

    def uncount(
        self, job: bytes, lease: int, *conditions: wire.Compare
    ) -> Future[wire.TxnResult] | None:
        """Free `job` and decrement its deliveries, if `lease` has claimed it and `conditions` hold.

        The txn outlives the calling task. Return its future, or None if it cannot be sent.
        """
        caller = self._client.caller
        keys = self._keys
        table = caller.dispatcher.table
        if table is None:  # the client was closed or forked
            return None
        command = Submission()
        txn = command.txn
        txn.compares.add(key=keys.held + job, lease=lease)
        txn.compares.extend(conditions)
        txn.success.add(increment=wire.Increment(key=keys.deliveries + job, by=-1))
        # Without the claim, a retry fails its compare and cannot decrement the count again.
        txn.success.add().delete.key = keys.held + job
        return caller.send_and_forget(caller.route(table, keys.job), command, TXN)

    async def _expects_job(
        self, contender: Contender, timer: TakeTimer, waiting_since: float, round_trip: float
    ) -> bool:
        """Return whether a job is free for `contender`, or may be about to enter the line."""
        client = self._client
        keys = self._keys
        # The reads must fail quickly in an outage, but succeed on a slow link.
        timeout = client.caller.seconds(None)
        seconds = min(FIRST_READ_SHARE * timeout + 2 * round_trip, timeout)
        # Check the schedule first, because the reads miss a job that enters the line after them.
        is_moving = await client.schedules.of(keys).may_have_due_jobs(waiting_since)
        # This range is above all job ids, so it has no keys. A transaction that is adding a job
        # locks the range, and the read then fails with `Locked`.
        query = Query()
        query.range.key, query.range.range_end = keys.job + b"f" * DIGITS, prefix_end(keys.job)
        route = client.caller.dispatcher.route(contender.kept_lease.group)
        try:
            await client.caller.query(route, query, _RANGE_UNLESS_LOCKED, seconds)
        except Locked:
            return True
        keys_read = self._keys_read
        lines = await read_state(
            client, keys.lines, limit=keys_read, timeout=seconds, ignores_locks=True
        )
        jobs, _ahead = match(lines, contender.key)
        if jobs or len(lines) >= keys_read:  # a job may also be beyond the keys read
            timer.wake()  # a consumer behind the first `WATCHERS` does not see new jobs
            return True
        return is_moving

    def _start_claim(self, txn: wire.Txn, job: bytes) -> None:
        """Make `txn` require that `job` is free, count the delivery and read the payload."""
        keys = self._keys
        txn.compares.add(key=keys.job + job, relation=wire.Compare.GREATER, version=0)
        txn.compares.add(key=keys.held + job, version=0)
        increment = txn.success.add().increment
        increment.key, increment.by = keys.deliveries + job, 1
        txn.success.add().range.key = keys.payload + job

    def _taken(
        self, contender: Contender, token: int, job: bytes, results: Sequence[Result]
    ) -> Taken:
        """Decode the `results` of a successful claim."""
        deliveries = results[0].increment.value
        payloads = results[1].range.items
        value = payloads[0].value if payloads else b""
        completion = Completion(self._keys.of_running(job))
        return Taken(contender, token, job, value, deliveries, completion, bool(payloads))
