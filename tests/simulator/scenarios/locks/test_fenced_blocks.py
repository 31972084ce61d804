"""Which code a block fences, and which blocks a loss cancels."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from kvorum import LockLost, unfenced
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
