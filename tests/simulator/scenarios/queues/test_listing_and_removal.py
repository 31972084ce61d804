"""Listing, clearing and removing jobs."""

import asyncio
from contextlib import suppress

import pytest

from kvorum import (
    LeaseLost,
)
from kvorum._recipes.queues.inspection import LISTED_PAGE_JOBS
from kvorum._recipes.queues.repair import CHANGED_PAGE_JOBS
from tests.simulator.scenarios.process_cluster import run_client
from tests.simulator.scenarios.queues.steps import fail, hang, states


@pytest.mark.parametrize("state", [None, "waiting", "running", "delayed", "failed"])
def test_clear_removes_the_jobs_in_a_state_with_all_their_keys(state):
    async def program(kv):
        queue = kv.queue("q", deliveries_max=1)
        await queue.put_many(["failed", "running", "waiting"])
        await queue.put("delayed", delay=100)
        await fail(queue)
        with suppress(LeaseLost):
            async with queue.take():
                before = {job.state: job.value.decode() async for job in queue.jobs()}
                assert list(before) == list(before.values())
                assert await queue.clear(state) == (1 if state else 4)
                left = [job.state async for job in queue.jobs()]
                assert left == [name for name in before if state not in (None, name)]
        await queue.clear()
        assert await kv.count(prefix=kv._recipes.prefix_of("queue", "q")) == 0

    run_client(program)


def test_listing_and_clearing_span_pages():
    async def program(kv):
        queue = kv.queue("q")
        ids = await queue.put_many(["job"] * (CHANGED_PAGE_JOBS + 1), delay=100)
        limit = LISTED_PAGE_JOBS + 1
        assert [job.id async for job in queue.jobs("delayed", limit=limit)] == ids[:limit]
        assert await queue.clear() == len(ids)
        assert await queue.size() == 0

    run_client(program, partitions=1)


def test_removal_of_a_running_job_cancels_its_block():
    async def program(kv):
        queue = kv.queue("q", ttl=3, cancel_on_loss=True)
        job_id = await queue.put("job")
        working = asyncio.create_task(hang(queue))
        await asyncio.sleep(0.5)
        assert await queue.remove(job_id)
        with pytest.raises(LeaseLost):
            await asyncio.wait_for(working, 3)

    run_client(program)


def test_removed_running_job_has_no_effects():
    async def program(kv):
        queue = kv.queue("q", retry_delay=1)
        job_id = await queue.put("job")

        async def work():
            async with queue.take() as job, kv.transaction() as t:
                t.finish(job)
                t.put("effect", "")
                assert await queue.remove(job_id)

        with pytest.raises(LeaseLost):
            await work()
        assert await kv.get("effect") is None
        assert await states(queue) == []
        assert not await queue.remove(job_id)

    run_client(program)
