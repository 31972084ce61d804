"""Failing jobs are delayed, and their deliveries are counted and limited."""

import asyncio
import itertools
from contextlib import suppress

import pytest

from kvorum import (
    InvalidRequest,
    LeaseLost,
)
from kvorum._recipes.queues.deliveries import JITTER_SHARE
from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, run_client, run_processes
from tests.simulator.scenarios.queues.steps import SLACK, consume, fail, hang, now, states


def test_failing_job_waits_longer_each_time_while_others_proceed():
    async def program(kv):
        queue = kv.queue("q", retry_delay=1, deliveries_max=4)
        job_id, _ = await queue.put_many(["webhook", "healthy"])
        times = []
        for delivery in range(4):
            assert await fail(queue) == b"webhook"
            times.append(now())
            if not delivery:
                assert await queue.size() == 2
                assert await consume(queue, timeout=0) == b"healthy"
        for pause, (earlier, later) in zip((1, 2, 4), itertools.pairwise(times), strict=True):
            assert pause - 0.1 <= later - earlier <= pause * (1 + JITTER_SHARE) + SLACK
        (job,) = [job async for job in queue.jobs("failed")]
        assert (job.id, job.deliveries, job.error) == (job_id, 4, "ConnectionError: down")
        assert await queue.size() == 0
        assert await queue.retry() == 1
        async with queue.take(timeout=0) as again:
            assert (again.id, again.deliveries) == (job_id, 1)

    run_client(program, namespace="team")


def test_deliveries_that_lose_their_consumer_count():
    async def program(kv):
        queue = kv.queue("q", deliveries_max=2)
        await queue.put_many(["killer", "next"])
        for _ in range(2):
            with pytest.raises(LeaseLost):
                async with queue.take() as job:
                    await kv.revoke_lease(job._taken.contender.kept_lease.lease)
        assert await consume(queue, timeout=0) == b"next"
        assert await states(queue) == [(b"killer", "failed", 2)]

    run_client(program)


@pytest.mark.parametrize(
    ("error", "expected"),
    [(asyncio.CancelledError(), ("waiting", 0)), (SystemExit(1), ("failed", 1))],
)
def test_only_a_cancellation_keeps_the_deliveries_of_a_job(error, expected):
    async def program(kv):
        queue = kv.queue("q", retry_delay=60, deliveries_max=1)
        await queue.put("job")
        await fail(queue, error)
        assert await states(queue) == [(b"job", *expected)]

    run_client(program)


@pytest.mark.parametrize("cancellations", [0, 1, 2])
def test_worker_that_stops_without_awaiting_its_task_keeps_the_deliveries(cancellations):
    async def program(process):
        async with process.client() as kv:
            await kv.queue("q").put("job")
            working = asyncio.create_task(hang(kv.queue("q", deliveries_max=1)))
            await asyncio.sleep(1)
            for _ in range(cancellations):  # AnyIO cancels a task again at every await
                await asyncio.sleep(0)
                working.cancel()
            if cancellations == 2:
                await asyncio.wait([working])
        await asyncio.gather(working, return_exceptions=True)
        async with process.client() as kv:
            assert await states(kv.queue("q")) == [(b"job", "waiting", 0)]

    run_processes(program)


def test_time_limit_around_the_block_does_not_retry_a_job_forever():
    async def program(process):
        expected = [("waiting", 0)] * 3 + [("waiting", 1), ("failed", 2)]
        async with process.client() as operator:
            await operator.queue("q").put("job")
            for _ in range(2):
                for state in expected:
                    # Each run has a new client, as with `timeout 1 kvorum queue pop`.
                    async with process.client() as kv:
                        with suppress(TimeoutError):
                            await asyncio.wait_for(
                                hang(kv.queue("q", retry_delay=0, deliveries_max=2)), 1
                            )
                    assert await states(operator.queue("q")) == [(b"job", *state)]
                assert await operator.queue("q").retry() == 1

    run_processes(program, config=QUIET_CONFIG)


@pytest.mark.parametrize("is_registered", [False, True])
def test_cancelled_claim_does_not_count_a_delivery(is_registered):
    async def program(kv):
        outcomes = set()
        for step in range(30):
            queue = kv.queue(str(step))
            await queue.put("job")
            queue._deliveries.claims.expects_job = not is_registered
            job = queue.take()
            taking = asyncio.create_task(job.__aenter__())
            await asyncio.sleep(step * 0.0007)
            outcomes.add(taking.cancel())
            with suppress(asyncio.CancelledError):
                await taking
                await job.__aexit__(None, None, None)
            await asyncio.sleep(0.1)
            assert await states(queue) in ([], [(b"job", "waiting", 0)])
        assert outcomes == {True, False}

    run_client(program, partitions=1)


def test_failing_job_is_delayed_by_default_so_that_later_jobs_proceed():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put_many(["bad", "good"])
        await fail(queue)
        assert await consume(queue, timeout=0) == b"good"
        assert await states(queue) == [(b"bad", "delayed", 1)]
        assert await consume(queue, timeout=1.5) == b"bad"

    run_client(program)


def test_invalid_options_are_rejected():
    async def program(kv):
        for options in ({"deliveries_max": 0}, {"retry_delay": -1}, {"retry_delay": float("nan")}):
            with pytest.raises(InvalidRequest, match=next(iter(options))):
                kv.queue("q", **options)
        with pytest.raises(InvalidRequest, match="at most ten years"):
            await kv.queue("q").put("job", delay=1_800_000_000)
        with pytest.raises(InvalidRequest, match="state is 'dead'"):
            await kv.queue("q").clear("dead")

    run_client(program)
