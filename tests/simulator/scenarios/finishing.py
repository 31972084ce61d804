"""A queue scenario with batches that end, time limits, and jobs that crash their consumers."""

import asyncio
from collections import defaultdict
from contextlib import suppress
from itertools import count

from kvorum import DeadlineExceeded, JobsFailed, KvorumError, LeaseLost
from kvorum._io.logger import LOGGER
from tests.simulator.checks.checkers import require

NAME = "finishing"
TTL = 1.0
DELIVERIES_MAX = 4
TIME_LIMIT = 0.5
KINDS = ("plain", "plain", "parent", "hanging", "crashing", "failing")

LOGGER.addFilter(lambda record: repr(NAME) not in (record.args or ()))


class Finishing:
    """A batch ends only after all its jobs, and a job that may crash its consumer runs alone."""

    def __init__(self, run):
        self._run, self._generator = run, run.generator
        self._numbers = count(1)
        self._added = set()
        """The values of the acknowledged jobs."""
        self._completed = set()
        self._unreported = defaultdict(set)
        """The deliveries of each job that are known to have ended without a report."""

    def _queue(self, kv):
        return kv.queue(NAME, ttl=TTL, retry_delay=0.05, deliveries_max=DELIVERIES_MAX)

    async def act(self, kv, process):
        queue = self._queue(kv)
        choice = self._generator.random()
        if choice < 0.2:
            await self._add(kv, queue, self._generator.choice(KINDS))
        elif choice < 0.5:
            await self._until_end(queue, process.require, lambda: queue.join(timeout=0.3))
        else:
            await self._work(kv, queue, process)

    async def _add(self, kv, queue, kind):
        value = f"{kind} {next(self._numbers)}"
        options = self._generator.choice(({}, {"delay": 0.2}, {"group": "g"}))
        if self._generator.random() < 0.5:
            async with kv.transaction() as t:
                t.put(value, "")  # usually in another partition
                t.enqueue(queue, value, **options)
        else:
            await queue.put(value, **options)
        self._added.add(value)

    async def _until_end(self, queue, require, wait):
        """Check the jobs after `wait`, which returns False if it has given up."""
        earlier = set(self._added)
        try:
            if await wait() is not False:
                missing = earlier - self._completed
                require(not missing, f"the batch has ended before the jobs {sorted(missing)}")
        except JobsFailed:
            await queue.retry()
        except DeadlineExceeded as error:
            if "jobs remained" not in str(error):
                raise

    async def _work(self, kv, queue, process):
        stop, running = asyncio.Event(), {}

        async def handle(job):
            crashes = self._unreported[job.id]
            running[job] = {job.deliveries - 1, job.deliveries - 2} <= crashes
            active = [
                is_suspect for other, is_suspect in running.items() if not other.lost.is_set()
            ]
            process.require(len(active) < 2 or not any(active), "a crashing job is not alone")
            try:
                await self._perform(kv, queue, job, process)
            finally:
                del running[job]

        async def work():
            await queue.work(
                handle, stop=stop, concurrency=3, until_empty=True, time_limit=TIME_LIMIT
            )
            return not stop.is_set()

        timer = asyncio.get_running_loop().call_later(self._generator.expovariate(1), stop.set)
        try:
            await self._until_end(queue, process.require, work)
        finally:
            timer.cancel()

    async def _perform(self, kv, queue, job, process):
        kind = "plain" if process.faults_stopped else job.text.split()[0]
        await asyncio.sleep(self._generator.expovariate(1 / 0.03))
        if self._generator.random() < 0.1:
            self._run.maybe_inject_fault(process)
        if kind == "parent":
            await self._add(kv, queue, "plain")
        elif kind == "failing" and self._generator.random() < 0.8:
            raise KvorumError("the work failed")
        elif kind == "hanging" and job.deliveries == 1:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(10 * TIME_LIMIT)
            if job.lost.is_set():
                with suppress(LeaseLost):
                    await kv.put("late/" + job.text, "")
            raise asyncio.CancelledError
        elif kind == "crashing" and job.deliveries <= 2:
            await kv.revoke_lease(job._taken.contender.kept_lease.lease)
            # After its time limit, the worker may have reported the job first.
            if job._overrun is None:
                self._unreported[job.id].add(job.deliveries)
            return
        self._completed.add(job.text)

    async def check(self, kv):
        queue = self._queue(kv)
        for job in [job async for job in queue.jobs("delayed")]:
            await queue.retry(job.id)  # a clock may have been wrong
        for _ in range(len(self._added) + 1):
            await queue.retry()
            with suppress(JobsFailed):  # a job had used its deliveries in crashes
                await queue.work(lambda job: self._completed.add(job.text), until_empty=True)
                break
        await queue.join(timeout=0)
        missing = self._added - self._completed
        require(not missing, f"the jobs {sorted(missing)} were added but never completed")
        late = [item.key async for item in kv.scan(prefix="late/")]
        require(not late, f"{late} were written after the time limit")
