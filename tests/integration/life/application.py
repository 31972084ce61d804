"""A lock holder, a counter, a worker and a view that check their own results."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace

from kvorum import TLS, AsyncClient, KvorumError, LockLost
from kvorum_proto.levels import FEATURE_LEVEL
from tests.kit.cluster import LONG_TTL, WAIT_TIMEOUT_SECONDS, eventually

LOCK = "leader"
PAUSE_SECONDS = 0.2
JOB_TTL = 5.0
"""Short, because a job that a backup shows as taken is delivered again only after this time."""


@dataclass
class Progress:
    """The number of acknowledged writes of each kind."""

    count: int = 0
    reports: int = 0
    jobs: int = 0


class Application:
    """Uses a cluster continuously. Any error of the client fails the next check."""

    def __init__(self, tls: TLS) -> None:
        self._tls = tls
        self._progress = Progress()
        self._token = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._resources = AsyncExitStack()
        self._is_stopping = False
        self._should_release = False

    @property
    def progress(self) -> Progress:
        """A copy of the current progress."""
        return replace(self._progress)

    async def start(self, endpoints: str, between: tuple[Progress, Progress] | None = None) -> None:
        """Start with a new client, and check that the cluster has all acknowledged writes.

        If the cluster has returned to an earlier time, `between` has the progress before and after
        that time.
        """
        client = AsyncClient(endpoints, tls=self._tls, timeout=WAIT_TIMEOUT_SECONDS)
        self._kv = await self._resources.enter_async_context(client)
        low, high = between or (self._progress, self._progress)
        in_flight = 1 if between else 0
        found = Progress(
            await self._kv.counter("count").add(0),
            await self._number("data/reports"),
            await self._number("{jobs}/last"),
        )
        for kind, number in vars(found).items():
            assert vars(low)[kind] <= number <= vars(high)[kind] + in_flight, (low, found, high)
        self._progress = found
        self._view = await self._resources.enter_async_context(self._kv.view(prefix="data/"))
        self._is_stopping = False
        steps = [self._hold_lock, self._count, self._produce, self._work]
        self._tasks = [asyncio.create_task(self._repeat(step)) for step in steps]

    async def stop(self) -> None:
        """Finish the calls in flight, release the lock and close the client."""
        self._is_stopping = True
        await asyncio.gather(*self._tasks)
        await self._resources.aclose()

    async def abort(self) -> None:
        """Close the client of a cluster that may be unavailable."""
        self._is_stopping = True
        for task in self._tasks:
            task.cancel()
        with suppress(KvorumError):
            await self._resources.aclose()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def advance(self) -> None:
        """Wait for a new fencing token and for new writes of each kind."""
        before = self.progress
        token = self._token if await self._is_upgraded() else -1
        self._should_release = True

        async def has_advanced() -> bool:
            self.raise_errors()
            now = vars(self._progress)
            return self._token > token and all(now[kind] > vars(before)[kind] + 1 for kind in now)

        await eventually(has_advanced, "the application has made progress")

    async def check(self) -> None:
        """Check that all parts work, that each job ran once, and that the view is correct."""
        await self.advance()
        progress = self.progress

        async def jobs_are_done() -> bool:
            self.raise_errors()
            done = {one.key: one.value async for one in self._kv.scan(prefix="{jobs}/done/")}
            assert set(done.values()) <= {b"1"}, f"a job ran twice: {done}"
            return all(b"{jobs}/done/%d" % job in done for job in range(1, progress.jobs + 1))

        if await self._is_upgraded():  # until then, the jobs must outlast every procedure
            await eventually(jobs_are_done, f"the first {progress.jobs} jobs are done")
        await self._view.wait_for()
        assert int(self._view["data/reports"].value) >= progress.reports
        counts = {key for key in self._view if key.startswith(b"data/count/")}
        stored = {one.key async for one in self._kv.scan(prefix="data/count/")}
        assert counts <= stored, "the view has keys that the cluster lacks"
        await self._view.wait_for()
        assert stored <= set(self._view), "the view lacks keys"

    def raise_errors(self) -> None:
        """Raise the exception of a part that has failed."""
        for task in self._tasks:
            if task.done():
                task.result()

    async def _is_upgraded(self) -> bool:
        """Return whether the feature level allows locks and the taking of jobs."""
        await self._kv.get("{jobs}/last")  # a changed level precedes the response
        return self._kv._caller.dispatcher.directory.level >= FEATURE_LEVEL

    async def _number(self, key: str) -> int:
        item = await self._kv.get(key)
        return int(item.value) if item else 0

    async def _repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        while not self._is_stopping:
            await step()
            await asyncio.sleep(PAUSE_SECONDS)

    async def _hold_lock(self) -> None:
        if not await self._is_upgraded():
            await self._report()
            return
        async with self._kv.lock(LOCK, ttl=LONG_TTL) as lock:
            assert lock.token > self._token, "the fencing token has fallen"
            self._token = lock.token
            self._should_release = False
            while not (self._should_release or self._is_stopping):
                await self._report()
                await asyncio.sleep(PAUSE_SECONDS)

    async def _report(self) -> None:
        await self._kv.put("data/reports", str(self._progress.reports + 1))
        self._progress.reports += 1

    async def _count(self) -> None:
        count = await self._kv.counter("count").add(1)
        assert count == self._progress.count + 1, "an addition was lost or applied twice"
        self._progress.count = count
        await self._kv.put(f"data/count/{count}", "")

    # The tag keeps these transactions in the queue's partition. A forced recovery may apply only
    # a part of a transaction that spans partitions.

    async def _produce(self) -> None:
        job = str(self._progress.jobs + 1)
        async with self._kv.transaction() as transaction:
            transaction.put("{jobs}/last", job)
            transaction.enqueue(self._kv.queue("jobs"), job, group="group")
        self._progress.jobs += 1
        await asyncio.sleep(PAUSE_SECONDS)  # lets the worker catch up after an outage

    async def _work(self) -> None:
        async def process(transaction):
            transaction.increment(b"{jobs}/done/" + job.value)
            transaction.finish(job)

        if not await self._is_upgraded():
            return
        queue = self._kv.queue("jobs", ttl=JOB_TTL)
        with suppress(TimeoutError, LockLost):
            while not self._is_stopping:  # there is a backlog after an outage
                async with queue.take(timeout=1) as job:
                    await self._kv.run_transaction(process)
