"""One round of a queue workload: ``python -m bench.queue_load ENDPOINTS JOB QUEUE [TARGET]``.

JOB is a `Job` as JSON. Each worker adds a job to QUEUE and takes one. With TARGET, it forwards that
job in a transaction, and then finishes a job of TARGET in a second one. These workloads use only
the API of release 0.5, so that it can be the baseline. The operation "lookup" instead reads one job
at the end of QUEUE by its id, and "drain" only takes jobs from a backlog.
"""

import contextlib
import sys
from functools import partial
from itertools import repeat

import uvloop

from bench.load import Costs, Job, Measurement, measurement_of
from kvorum import AsyncClient, Queue
from kvorum_cli.commands.closed_loop import Samples, run_workers

CLIENTS = 4
TIMEOUT_SECONDS = 60
BACKLOG_PER_SECOND = 5000
"""The jobs that "drain" adds for each second of its round, which no consumer can exhaust."""


async def _plain(queue: Queue) -> None:
    await queue.put("job")
    async with queue.take():
        pass


async def _take(queue: Queue) -> None:
    async with queue.take(timeout=TIMEOUT_SECONDS):
        pass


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
    async with contextlib.AsyncExitStack() as stack:
        calls = []
        for _ in range(CLIENTS):
            kv = await stack.enter_async_context(AsyncClient(endpoints, timeout=TIMEOUT_SECONDS))
            source, *targets = (kv.queue(name, ttl=TIMEOUT_SECONDS) for name in names)
            if job.operation == "lookup":
                job_id = await source.put("job")
                stack.push_async_callback(source.remove, job_id)
                calls.append(partial(_lookup, source, job_id))
            elif job.operation == "drain":
                wanted = round(BACKLOG_PER_SECOND * (job.warm_up_seconds + job.seconds))
                await source.put_many(["job"] * (wanted - await source.size()))
                calls.append(partial(_take, source))
            elif targets:
                calls.append(partial(_pipeline, kv, source, *targets))
            else:
                calls.append(partial(_plain, source))
        workers = [repeat(calls[number % CLIENTS]) for number in range(job.in_flight)]
        await run_workers(workers, job.warm_up_seconds, (), Samples())
        samples = Samples()
        before = Costs.until_now(job.servers)
        await run_workers(workers, job.seconds, (), samples)
        return measurement_of(samples, Costs.until_now(job.servers) - before)


if __name__ == "__main__":
    measurement = uvloop.run(_measure(sys.argv[1], Job.of(sys.argv[2]), sys.argv[3:]))
    sys.stdout.buffer.write(measurement.line())
