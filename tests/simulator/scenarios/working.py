"""A queue scenario, in which every job must be completed even if workers crash.

Each step of a client adds jobs to the queue or processes one. Some workers raise an exception
during a job, some are partitioned, and some are killed before they acknowledge a finished job.
"""

import asyncio
from collections import defaultdict

from kvorum._client import AsyncClient
from kvorum._errors import KvorumError
from kvorum._recipes.queues.job import Job
from tests.simulator.checks.checkers import require
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun
from tests.simulator.scenarios.shared_resource import Visitor

TTL = 1.0
NAME = "mill"


class Working:
    """A scenario in which clients add jobs to a work queue and process them; none may be lost."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._clocks_agree = run.clocks_agree
        self._put: set[bytes] = set()
        """The jobs whose put was acknowledged."""
        self._maybe_put: set[bytes] = set()
        self._worked_on: set[bytes] = set()
        self._done: set[bytes] = set()
        self._inside: dict[int, list[Visitor]] = defaultdict(list)
        self._deliveries: dict[int, int] = defaultdict(int)
        self._tokens: dict[int, int] = defaultdict(int)

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Add some jobs, or process one."""
        queue = kv.queue(NAME, ttl=TTL, retry_delay=0)
        if len(self._put) - len(self._done) <= self._generator.randrange(4):
            first = len(self._maybe_put)
            jobs = [b"%d" % number for number in range(first, first + 3)]
            self._maybe_put.update(jobs)
            await queue.put_many(jobs)
            self._put.update(jobs)
        else:
            timeout = 3.0 if process.faults_stopped else self._generator.choice((None, 0.1, 3.0))
            async with queue.take(timeout=timeout) as job:
                value = await self._work(process, job)
            self._done.add(value)

    async def _work(self, process: Process, job: Job) -> bytes:
        visitor = Visitor(process, f"do job {job.id}", job.token, job.lost.is_set)
        inside = self._inside[job.id]
        others = [str(one) for one in inside if one.counts]
        process.require(
            not others or not self._clocks_agree, f"{visitor} concurrently with {others}"
        )
        process.require(
            job.value in self._maybe_put, f"the job {job.value!r} was never added to the queue"
        )
        process.require(
            job.value not in self._done,
            f"the job {job.value!r} was delivered again after its acknowledgement",
        )
        process.require(
            job.deliveries > self._deliveries[job.id], f"{visitor}: a delivery was not counted"
        )
        process.require(
            job.token > self._tokens[job.id],
            f"{visitor} has an older token than the previous holder",
        )
        self._deliveries[job.id], self._tokens[job.id] = job.deliveries, job.token
        inside.append(visitor)
        try:
            await asyncio.sleep(self._generator.expovariate(1 / 0.1))
            if self._generator.random() < 0.1 and not process.faults_stopped:
                raise KvorumError("the work failed")
            self._worked_on.add(job.value)
            return job.value
        except asyncio.CancelledError:
            # A consumer that is stopped, unlike one that is killed, may undo its delivery's count.
            if process.alive and self._tokens[job.id] == job.token:
                self._deliveries[job.id] -= 1
            raise
        finally:
            inside.remove(visitor)

    async def check(self, kv: AsyncClient) -> None:
        """Check that the remaining jobs are in order and that no job was lost."""
        queue = kv.queue(NAME, ttl=TTL, retry_delay=0)
        left: dict[int, bytes] = {}
        while await queue.size():
            async with queue.take(timeout=10.0) as job:
                left[job.id] = job.value
        require(list(left) == sorted(left), f"the remaining jobs are out of order: {list(left)}")
        again = self._done & set(left.values())
        require(not again, f"the acknowledged jobs {again} are still queued")
        missing = self._put - self._worked_on - set(left.values())
        require(not missing, f"the jobs {missing} were added but never completed")
