"""Consumers of release 0.6 and of the current release share a queue."""

import asyncio
from contextlib import suppress

from kvorum import Stopped
from tests.integration.support.released import RELEASES, installed
from tests.kit.cluster import Program, eventually

OLD_CONSUMER = """
import kvorum
queue = kv.queue("shared", retry_delay=0.05, deliveries_max=2)
while True:
    try:
        with queue.take() as job, kv.transaction() as t:
            if job.value == b"poison" or (job.value == b"flaky" and job.deliveries == 1):
                raise OSError(kvorum.__version__)
            t.increment(f"done/{job.id}/{kvorum.__version__}")
            t.finish(job)
    except OSError:
        pass
"""
OLD_OPERATOR = """
queue = kv.queue("shared")
print(sorted({job.error.splitlines()[0] for job in queue.jobs("failed")}))
print(queue.clear())
"""


async def consume(kv, stop):
    queue = kv.queue("shared", retry_delay=0.05, deliveries_max=2)
    with suppress(Stopped):
        while True:
            with suppress(ConnectionError):
                async with queue.take(stop=stop) as job, kv.transaction() as t:
                    if job.text == "poison" or (job.text == "flaky" and job.deliveries == 1):
                        raise ConnectionError("current")
                    t.increment(f"done/{job.id}/current")
                    t.finish(job)


async def test_every_job_is_done_once_or_failed(cluster, kv):
    modules = await asyncio.to_thread(installed, RELEASES[5])
    queue, stop = kv.queue("shared", retry_delay=0), asyncio.Event()
    values = {}

    async def add_jobs():
        for delay in (0, 0.1):
            batch = ["plain", "flaky", "poison"] * 2
            values.update(zip(await queue.put_many(batch, delay=delay), batch, strict=True))

    async def until_drained(consumers):
        async def check():
            return not await queue.size() and (await queue.counts()).consumers == consumers

        await eventually(check, f"{consumers} consumers wait at the empty queue")

    # Each release also works alone, so that both certainly finish and fail some jobs.
    with Program(cluster, OLD_CONSUMER, modules=modules):
        await add_jobs()
        await until_drained(1)
        consumers = [asyncio.create_task(consume(kv, stop)) for _ in range(2)]
        await until_drained(3)
        await add_jobs()
        await until_drained(3)
    # The killed consumer would delay one job until its lease expires.
    async for item in kv._recipes.scan(prefix=queue._keys.consumer):
        await kv.revoke_lease(item.lease)
    await add_jobs()
    await until_drained(2)
    stop.set()
    await asyncio.gather(*consumers)

    done = [(*item.key.split(b"/")[1:], item.value) async for item in kv.scan(prefix="done/")]
    failed = [job async for job in queue.jobs()]
    assert sorted(int(job) for job, _, _ in done) == sorted(
        job for job, value in values.items() if value != "poison"
    )
    assert {(release, count) for _, release, count in done} == {
        (b"0.6.0", b"1"),
        (b"current", b"1"),
    }
    assert [job.id for job in failed] == sorted(job for job in values if values[job] == "poison")
    assert {(job.state, job.deliveries, job.error, job.worker is None) for job in failed} == {
        ("failed", 2, "OSError: 0.6.0", True),
        ("failed", 2, "ConnectionError: current", False),
    }
    with Program(cluster, OLD_OPERATOR, modules=modules) as operator:
        assert await operator.line() == "['ConnectionError: current', 'OSError: 0.6.0']"
        assert await operator.line() == str(len(failed))
    assert b"shared" not in [info.name for info in await kv.queues()]
