"""The end of a batch, time limits, and jobs that crash their workers."""

import asyncio
from contextlib import suppress

import pytest

from kvorum import DeadlineExceeded, InvalidRequest, JobsFailed, LeaseLost
from tests.simulator.scenarios.process_cluster import run_client
from tests.simulator.scenarios.queues.steps import SLACK, consume, now, states


@pytest.mark.parametrize("concurrency", [1, 4])
def test_batch_ends_after_its_delayed_retried_and_added_jobs(concurrency):
    async def program(kv):
        async def handle(job):
            await asyncio.sleep(1)
            if job.text == "flaky" and job.deliveries == 1:
                raise ConnectionError
            if job.text == "parent":
                await queue.put("child", delay=40)
            ends[job.text] = now()

        async def join():
            await queue.join()
            return now()

        queue, ends = kv.queue("q", deliveries_max=2), {}
        await queue.put_many(["flaky", "parent"], group="g")
        joined = asyncio.create_task(join())
        await queue.work(handle, concurrency=concurrency, until_empty=True)
        assert list(ends) == ["flaky", "parent", "child"]
        assert now() - ends["child"] < SLACK
        assert 0 < await joined - ends["child"] < 0.05

    run_client(program)


def test_batch_with_a_failed_job_raises_after_the_others():
    async def program(kv):
        queue, done = kv.queue("q", deliveries_max=1), []
        await queue.put_many(["0", "1", "2"], group="g")
        await queue.put("4", delay=5)
        with pytest.raises(JobsFailed, match="1 failed jobs and 2 jobs behind"):
            await queue.work(lambda job: done.append(4 // int(job.text)), until_empty=True)
        with pytest.raises(JobsFailed) as caught:
            await queue.join()
        assert (done, caught.value.failed, caught.value.blocked) == ([1], 1, 2)

    run_client(program)


def test_paused_queue_with_jobs_is_not_empty():
    async def program(kv):
        queue = kv.queue("q")
        await queue.pause()
        await queue.join(timeout=0)
        await queue.put("job")
        with pytest.raises(DeadlineExceeded, match=r"jobs remained in 'q' for 2 s.* paused"):
            await queue.join(timeout=2)
        with pytest.raises(DeadlineExceeded, match=r"no job arrived.* paused"):
            await consume(queue, timeout=1)

    run_client(program)


def generator(job):
    yield


@pytest.mark.parametrize(
    ("function", "options", "error", "message"),
    [
        (print, {"until_empty": True}, InvalidRequest, "pass deliveries_max"),
        (print, {"time_limit": 0}, InvalidRequest, "above 0"),
        (generator, {}, TypeError, "generator"),
    ],
)
def test_invalid_work_takes_no_job(function, options, error, message):
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("job")
        with pytest.raises(error, match=message):
            await queue.work(function, **options)
        assert await states(queue) == [(b"job", "waiting", 0)]

    run_client(program)


@pytest.mark.parametrize("cancel_on_loss", [False, True])
def test_time_limit_cancels_a_job_and_rejects_its_writes(cancel_on_loss):
    async def program(kv):
        async def handle(job):
            try:
                await asyncio.sleep(float(job.text))
            finally:
                await kv.put(f"result/{job.text}", "")

        queue = kv.queue("q", deliveries_max=2, cancel_on_loss=cancel_on_loss)
        await queue.put_many(["100", "2"])
        started = now()
        with pytest.raises(JobsFailed):
            await queue.work(handle, until_empty=True, time_limit=3)
        assert now() - started < 3 + 2 + 3 + 1
        (job,) = [job async for job in queue.jobs()]
        assert (job.state, job.deliveries) == ("failed", 2)
        assert "exceeded its time limit of 3 s" in job.error
        assert [item.key async for item in kv.scan()] == [b"result/2"]

    run_client(program)


@pytest.mark.parametrize(
    ("crashes", "deliveries_max", "is_alone"), [(1, 5, False), (2, 5, True), (1, 2, True)]
)
def test_job_runs_alone_after_crashes(crashes, deliveries_max, is_alone):
    async def program(kv):
        async def handle(job):
            await asyncio.sleep(1)
            running[job.text] = (await queue.counts()).running
            await asyncio.sleep(1)

        queue, running = kv.queue("q", deliveries_max=deliveries_max), {}
        await queue.put_many(["suspect", *"abcdef"])
        for _ in range(crashes):
            with suppress(LeaseLost):
                async with queue.take() as job:
                    await kv.revoke_lease(job._taken.contender.kept_lease.lease)
        await queue.work(handle, concurrency=3, until_empty=True)
        assert (running["suspect"], running["a"]) == (1 if is_alone else 3, 3)

    run_client(program)


def test_age_of_a_queue_shows_a_group_behind_endless_retries():
    async def program(kv):
        queue, stop = kv.queue("q"), asyncio.Event()
        await queue.put_many(["0", "1"], group="g")
        asyncio.get_running_loop().call_later(100, stop.set)
        await queue.work(lambda job: 1 / int(job.text), stop=stop)
        (info,) = await kv.queues()
        assert info.age > 99

    run_client(program)
