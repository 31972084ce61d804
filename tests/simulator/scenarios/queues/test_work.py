"""`Queue.work` accounts for every job through failing functions and outages."""

import asyncio
import logging

import pytest

from kvorum import ClientClosed
from tests.simulator.scenarios.process_cluster import run_client
from tests.simulator.scenarios.queues.steps import now, states


def test_failing_function_fails_its_job_and_the_loop_continues(caplog):
    async def program(kv):
        queue, stop = kv.queue("q", retry_delay=0, deliveries_max=3), asyncio.Event()
        started = []

        async def process(job):
            started.append(now())
            if job.text == "bad":
                raise ValueError("cannot process it")
            await kv.put("result", job.value, holding=job)
            stop.set()

        await queue.put_many(["bad", "good", "later"])
        await queue.work(process, stop=stop)
        assert await states(queue) == [(b"bad", "failed", 3), (b"later", "waiting", 0)]
        assert (await kv.get("result")).value == b"good"
        assert started[1] - started[0] >= 0.1

    run_client(program, partitions=1)
    errors = [record.exc_info[1] for record in caplog.records if record.levelno == logging.ERROR]
    assert list(map(str, errors)) == ["cannot process it"] * 3


def test_cancellation_ends_the_loop_although_the_cleanup_fails():
    async def process(job):
        try:
            await asyncio.sleep(60)
        finally:
            raise OSError("the cleanup has failed")

    async def program(kv):
        queue = kv.queue("q")
        await queue.put("job")
        working = asyncio.create_task(queue.work(process))
        await asyncio.sleep(1)
        working.cancel()
        await asyncio.wait([working], timeout=5)
        assert working.cancelled()
        assert await queue.size() == 1

    run_client(program, partitions=1)


@pytest.mark.parametrize("cause", ["task group", "cancelled child", "lost job"])
def test_cancellation_within_a_job_does_not_end_the_loop(cause):
    async def fail():
        raise ValueError("the child has failed")

    async def program(kv):
        queue, stop = kv.queue("q", deliveries_max=1, cancel_on_loss=True), asyncio.Event()

        async def process(job):
            if job.text == "last":
                stop.set()
            elif cause == "task group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(fail())
            elif cause == "cancelled child":
                child = asyncio.create_task(asyncio.sleep(1))
                child.cancel()
                await child
            else:
                await queue.remove(job.id)
                await asyncio.Event().wait()

        await queue.put_many(["first", "last"])
        await queue.work(process, stop=stop)
        assert await states(queue) == ([] if cause == "lost job" else [(b"first", "failed", 1)])

    run_client(program, partitions=1)


def test_closing_the_client_ends_the_loop():
    async def program(kv):
        working = asyncio.create_task(kv.queue("q").work(print))
        await asyncio.sleep(1)
        await kv.close()
        with pytest.raises(ClientClosed):
            await working

    run_client(program, partitions=1)


def test_invalid_arguments_are_rejected_before_a_job_is_taken():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("job")
        with pytest.raises(TypeError, match="function must be callable, not NoneType"):
            await queue.work(None)
        with pytest.raises(TypeError, match="stop must be"):
            await queue.work(print, stop=True)
        assert await states(queue) == [(b"job", "waiting", 0)]

    run_client(program, partitions=1)


def test_concurrent_loops_run_that_many_jobs_and_stop_after_them():
    async def program(kv):
        queue, stop, started = kv.queue("q"), asyncio.Event(), []

        async def process(job):
            started.append(job.value)
            await asyncio.sleep(2)

        await queue.put_many(["job"] * 10)
        asyncio.get_running_loop().call_later(3, stop.set)
        await queue.work(process, stop=stop, concurrency=3)
        assert len(started) == 6
        assert await states(queue) == [(b"job", "waiting", 0)] * 4

    run_client(program, partitions=1)


@pytest.mark.parametrize("end", ["stop", "cancel"])
def test_end_during_a_finish_returns_the_job_that_was_claimed_with_it(end):
    async def race(kv, delay):
        queue, stop, started = kv.queue(str(delay)), asyncio.Event(), []

        def halt():
            started.append("ended")
            stop.set() if end == "stop" else working.cancel()

        async def process(job):
            started.append(job.text)
            if job.text == "first":
                asyncio.get_running_loop().call_later(delay, halt)
            else:
                await asyncio.sleep(1)

        await queue.put_many(["first", "second"])
        working = asyncio.create_task(queue.work(process, stop=stop))
        await asyncio.wait([working])
        await asyncio.sleep(1)
        assert started[-1] == "ended"
        if "second" not in started:
            assert (await states(queue))[-1] == (b"second", "waiting", 0)
        assert await kv.leases() == ()
        return "second" in started

    async def program(kv):
        assert {await race(kv, step * 0.0002) for step in range(1, 30)} == {True, False}

    run_client(program, partitions=1)


def test_pause_during_a_job_keeps_the_loop_from_the_next():
    async def program(kv):
        queue, stop = kv.queue("q"), asyncio.Event()
        await queue.put_many(["first", "second"])
        asyncio.get_running_loop().call_later(5, stop.set)
        await queue.work(lambda job: queue.pause(), stop=stop)
        assert await states(queue) == [(b"second", "waiting", 0)]

    run_client(program, partitions=1)
