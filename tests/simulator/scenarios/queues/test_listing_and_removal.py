"""Listing, clearing and removing jobs."""

import asyncio
import random
from contextlib import suppress

import pytest

from kvorum import (
    LeaseLost,
)
from kvorum._recipes.queues.inspection import LISTED_PAGE_JOBS
from kvorum_proto.wire.queue_keys import CHANGED_JOBS_MAX
from tests.simulator.scenarios.process_cluster import run_client
from tests.simulator.scenarios.queues.steps import fail, hang, now, states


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
        ids = await queue.put_many(["job"] * (CHANGED_JOBS_MAX + 1), delay=100)
        limit = LISTED_PAGE_JOBS + 1
        assert [job.id async for job in queue.jobs("delayed", limit=limit)] == ids[:limit]
        assert await queue.clear() == len(ids)
        assert await queue.size() == 0

    run_client(program, partitions=1)


@pytest.mark.parametrize("state", [None, "waiting", "running", "delayed", "blocked", "failed"])
@pytest.mark.rotated(after=2)
def test_clear_of_a_mixed_queue_leaves_the_keys_that_single_removals_leave(state):
    async def fill(queue):
        generator = random.Random(1)
        while await queue.size() < 300:  # more than one txn can list
            count = generator.choice([1, 1, 2, 30, 150])
            group = generator.choice([None, None, "a", "b", str(generator.random())])
            delay = 0 if group else generator.choice([0, 999])
            await queue.put_many(["job"] * count, group=group, delay=delay)
            await queue.put("job", key=str(generator.random()))
            for _ in range(generator.randrange(3) if (await queue.counts()).waiting > 8 else 0):
                await fail(queue)
        workers = [asyncio.create_task(hang(queue)) for _ in range(3)]
        await asyncio.sleep(1)
        return workers

    async def program(kv):
        left = []
        for name in ("cleared", "removed"):
            queue = kv.queue(name, deliveries_max=1, ttl=60)
            workers = await fill(queue)
            jobs = [job async for job in queue.jobs()]
            chosen = [job.id for job in jobs if state in (None, job.state)]
            assert chosen
            if name == "cleared":
                assert await queue.clear(state) == len(chosen)
            else:
                assert all([await queue.remove(job) for job in chosen])
            position = {job.id: number for number, job in enumerate(jobs)}
            remaining = [(position[job.id], job.state) async for job in queue.jobs()]
            assert len(remaining) == len(jobs) - len(chosen)
            keys = await kv.count(prefix=kv._recipes.prefix_of("queue", name))
            assert remaining or keys == 0
            left.append((remaining, keys))
            for worker in workers:
                worker.cancel()
            await asyncio.gather(*workers, return_exceptions=True)
        assert left[0] == left[1]

    run_client(program, partitions=1)


def test_clear_deletes_a_page_of_jobs_in_one_revision():
    async def program(kv):
        queue = kv.queue("q")
        ids = await queue.put_many(["job"] * (2 * CHANGED_JOBS_MAX))
        assert await queue.clear("waiting") == len(ids)
        assert await queue.put("job") == ids[-1] + 3

    run_client(program, partitions=1)


def test_clear_of_more_keys_than_a_node_deletes_directly_unblocks_a_group():
    async def program(kv):
        queue = kv.queue("q", deliveries_max=1)
        await queue.put("first", group="g")
        await queue.put_many(["job"] * (CHANGED_JOBS_MAX - 1))
        await queue.put("second", group="g")
        await asyncio.gather(*(fail(queue) for _ in range(CHANGED_JOBS_MAX)))
        assert await queue.clear("failed") == CHANGED_JOBS_MAX
        assert await states(queue) == [(b"second", "waiting", 0)]
        assert await queue.clear() == 1
        assert await kv.count(prefix=kv._recipes.prefix_of("queue", "q")) == 0

    run_client(program, partitions=1)


def test_clear_ends_although_consumers_keep_delaying_its_jobs():
    async def program(kv):
        queue = kv.queue("q", retry_delay=0.001, deliveries_max=10_000)
        ids = await queue.put_many(["job"] * 40)

        async def keep_failing():
            while True:
                with suppress(LeaseLost):
                    await fail(queue)

        workers = [asyncio.create_task(keep_failing()) for _ in range(8)]
        await asyncio.sleep(0.05)
        started = now()
        assert await queue.clear() == len(ids)
        assert now() - started < 2
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)
        assert await kv.count(prefix=kv._recipes.prefix_of("queue", "q")) == 0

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
