"""One round of a queue workload: ``python -m bench.queue_load ENDPOINTS JOB QUEUE [TARGET]``.

JOB is a `Job` as JSON. Each worker adds a job to QUEUE and takes one. With TARGET, it forwards that
job in a transaction, and then finishes a job of TARGET in a second one.
The operation "lookup" instead reads one job
at the end of QUEUE by its id, and "drain" only takes jobs from a backlog. "work" does that with
`Queue.work`, and "groups" with jobs of `GROUPS` groups. "keyed" gives each job a new key, and
"clear" deletes one backlog.
"""

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import count, repeat

import uvloop

from bench.load import Costs, Job, Measurement, measurement_of
from kvorum import AsyncClient, Queue
from kvorum_cli.commands.closed_loop import Samples, run_workers

CLIENTS = 4
TIMEOUT_SECONDS = 60
GROUPS = 16
CLEARED_JOBS = 20_000
BACKLOG_PER_SECOND = 10_000
"""The jobs that "drain" adds for each second of its round, which no consumer can exhaust."""


async def _plain(queue: Queue) -> None:
    await queue.put("job")
    async with queue.take():
        pass


async def _keyed(queue: Queue, numbers: Iterator[int]) -> None:
    await queue.put("job", key=str(next(numbers)))
    async with queue.take():
        pass


async def _clear(endpoints: str, job: Job, name: str) -> Measurement:
    async with AsyncClient(endpoints, timeout=TIMEOUT_SECONDS) as kv:
        queue, samples = kv.queue(name), Samples()
        await queue.put_many(["job"] * CLEARED_JOBS)
        before = Costs.until_now(job.servers)
        await run_workers([iter([queue.clear])], job.seconds, (), samples)
        costs = Costs.until_now(job.servers) - before
        return replace(measurement_of(samples, costs), per_second=CLEARED_JOBS / costs.seconds)


async def _take(queue: Queue) -> None:
    async with queue.take(timeout=TIMEOUT_SECONDS):
        pass


class _Working:
    """One loop of `Queue.work`. A call returns when the loop has started its next job."""

    def __init__(self, queue: Queue) -> None:
        self._started = asyncio.Event()
        self._stop = asyncio.Event()
        self._task = asyncio.create_task(queue.work(self._process, stop=self._stop))

    def _process(self, job: object) -> None:
        self._started.set()

    async def __call__(self) -> None:
        self._started.clear()
        await self._started.wait()

    async def close(self) -> None:
        self._stop.set()
        await self._task


async def _fill(queue: Queue, job: Job) -> None:
    wanted = round(BACKLOG_PER_SECOND * (job.warm_up_seconds + job.seconds + 1))
    missing = max(0, wanted - await queue.size())
    if job.operation != "groups":
        await queue.put_many(["job"] * missing)
        return
    for group in range(GROUPS):
        await queue.put_many(["job"] * (missing // GROUPS), group=str(group))


async def _lookup(queue: Queue, job_id: int) -> None:
    assert await queue.job(job_id) is not None, "the job was not found"


async def _pipeline(kv: AsyncClient, source: Queue, target: Queue) -> None:
    await source.put("job")
    async with source.take() as job, kv.transaction() as t:
        t.finish(job)
        t.increment(f"forwarded/{job.id}")
        t.enqueue(target, job.value)
    async with target.take() as job, kv.transaction() as t:
        t.finish(job)
        t.increment(f"done/{job.id}")


async def _measure(endpoints: str, job: Job, names: list[str]) -> Measurement:
    if job.operation == "clear":
        return await _clear(endpoints, job, *names)
    numbers = count()
    async with contextlib.AsyncExitStack() as stack:
        calls: list[Callable[[], Awaitable[None]]] = []
        queues = []
        for _ in range(CLIENTS):
            kv = await stack.enter_async_context(AsyncClient(endpoints, timeout=TIMEOUT_SECONDS))
            source, *targets = (kv.queue(name, ttl=TIMEOUT_SECONDS) for name in names)
            if job.operation == "lookup":
                job_id = await source.put("job")
                stack.push_async_callback(source.remove, job_id)
                calls.append(partial(_lookup, source, job_id))
            elif job.operation in ("drain", "work", "groups"):
                await _fill(source, job)
                queues.append(source)
                calls.append(partial(_take, source))
            elif job.operation == "keyed":
                calls.append(partial(_keyed, source, numbers))
            elif targets:
                calls.append(partial(_pipeline, kv, source, *targets))
            else:
                calls.append(partial(_plain, source))
        workers = [repeat(calls[number % CLIENTS]) for number in range(job.in_flight)]
        if job.operation in ("work", "groups"):
            loops = [_Working(queues[number % CLIENTS]) for number in range(job.in_flight)]
            for loop in loops:
                stack.push_async_callback(loop.close)
            workers = [repeat(loop) for loop in loops]
        await run_workers(workers, job.warm_up_seconds, (), Samples())
        samples = Samples()
        before = Costs.until_now(job.servers)
        await run_workers(workers, job.seconds, (), samples)
        return measurement_of(samples, Costs.until_now(job.servers) - before)


if __name__ == "__main__":
    measurement = uvloop.run(_measure(sys.argv[1], Job.of(sys.argv[2]), sys.argv[3:]))
    sys.stdout.buffer.write(measurement.line())
