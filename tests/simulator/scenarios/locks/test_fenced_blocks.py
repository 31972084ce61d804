"""Which code a block fences, and which blocks a loss cancels."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from kvorum import LockLost, unfenced
from tests.simulator.scenarios.partition_keys import key_for
from tests.simulator.scenarios.process_cluster import run_client

BLOCKS = {
    "lock": lambda kv: kv.lock("job"),
    "write lock": lambda kv: kv.read_write_lock("job").write(),
    "leadership": lambda kv: kv.election("job", cancel_on_loss=False).campaign(),
    "read lock": lambda kv: kv.read_write_lock("job").read(),
    "permit": lambda kv: kv.semaphore("job", permits=1).permit(),
}


async def is_written(kv):
    try:
        await kv.put("k", "v")
    except LockLost as error:
        assert "unfenced()" in str(error)  # noqa: PT017 - either outcome is returned
        return False
    return True


@pytest.mark.parametrize("kind", BLOCKS)
def test_only_exclusive_blocks_fence_their_writes(kind):
    async def program(kv):
        outcomes = []
        with suppress(LockLost):
            async with AsyncExitStack() as stack:
                lock = await stack.enter_async_context(BLOCKS[kind](kv))
                await kv.break_lock("job", lock.token)
                outcomes.append(await is_written(kv))
                with unfenced():
                    outcomes.append(await is_written(kv))
                outcomes.append(await is_written(kv))
        is_shared = kind in ("read lock", "permit")
        assert outcomes == [is_shared, True, is_shared]
        assert await is_written(kv)

    run_client(program)


@pytest.mark.parametrize("is_lost", [False, True])
def test_task_that_outlives_its_block_is_rejected_only_after_a_loss(is_lost):
    async def program(kv):
        async def write_later():
            await asyncio.sleep(5)
            before = await is_written(kv)
            async with kv.lock("job"):
                return before, await is_written(kv)

        with suppress(LockLost):
            async with kv.lock("job") as lock:
                leftover = asyncio.create_task(write_later())
                if is_lost:
                    await kv.break_lock("job", lock.token)
        assert await asyncio.create_task(is_written(kv))
        assert await leftover == (not is_lost, True)

    run_client(program)


def test_lock_inside_unfenced_fences_its_block():
    async def program(kv):
        outcomes = []
        with suppress(LockLost), unfenced():
            async with kv.lock("job") as lock:
                await kv.break_lock("job", lock.token)
                outcomes.append(await is_written(kv))
        assert outcomes == [False]

    run_client(program)


@pytest.mark.parametrize("is_leader", [False, True])
def test_loss_cancels_a_leader_but_not_a_lock(is_leader):
    async def block(kv):
        async with kv.election("job").campaign() if is_leader else kv.lock("job") as held:
            await kv.break_lock("job", held.token)
            await asyncio.sleep(20)
            steps.append("continued")

    async def program(kv):
        with pytest.raises(LockLost):
            await block(kv)
        assert not asyncio.current_task().cancelling()

    steps = []
    run_client(program, partitions=1)
    assert steps == ([] if is_leader else ["continued"])


def test_release_waits_for_a_write_to_another_partition_that_the_block_has_started():
    async def program(kv):
        key = await key_for(kv, is_near=False)
        async with kv.lock("{l}"):
            writing = asyncio.create_task(kv.put(key, "running"))
            await asyncio.sleep(0)
        await kv.put(key, "done")
        await writing
        assert (await kv.get(key)).text == "done"

    run_client(program)


def test_call_that_outlives_a_reentry_keeps_the_outer_fence():
    async def program(kv):
        async def change(old):
            await asyncio.sleep(1)
            return b"stale"

        with suppress(LockLost):
            async with kv.lock("job", reentrant=True) as lock:
                async with lock:
                    updating = asyncio.create_task(kv.update("k", change))
                    await asyncio.sleep(0.5)
                await kv.break_lock("job", lock.token)
                await updating
        assert await kv.get("k") is None

    run_client(program)


def test_worker_in_a_lost_block_ends_instead_of_failing_every_job():
    async def program(kv):
        async def record(job):
            await kv.put("k", job.value)

        jobs = kv.queue("jobs", deliveries_max=1)
        await jobs.put_many(["a", "b", "c"])
        with suppress(LockLost):
            async with kv.lock("job") as lock:
                await kv.break_lock("job", lock.token)
                await jobs.work(record)
        assert await jobs.size() == 2

    run_client(program)
