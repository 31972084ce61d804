"""Finding the caller's hold among the other holds of a client."""

import asyncio
import cProfile
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from tests.simulator.scenarios.process_cluster import run_client


def function_calls_of_held(lock):
    with cProfile.Profile() as profile:
        assert lock.held
    return sum(entry.callcount for entry in profile.getstats())


@pytest.mark.parametrize("in_generator", [False, True])
def test_lookup_does_not_visit_the_other_locks_of_the_task(in_generator):
    async def measure(kv):
        async with kv.lock("first"), AsyncExitStack() as stack:
            lock = kv.lock("measured")
            await stack.enter_async_context(lock)
            before = function_calls_of_held(lock)
            for number in range(100):
                await stack.enter_async_context(kv.lock(str(number)))
            assert function_calls_of_held(lock) < before + 100

    @asynccontextmanager
    async def generator(kv):
        yield await measure(kv)

    async def measure_in_generator(kv):
        async with generator(kv):
            pass

    run_client(measure_in_generator if in_generator else measure, partitions=1)


def test_held_warns_if_an_unreleased_loss_hides_the_holder():
    async def program(kv):
        lock = kv.lock("scheduler")

        async def tick():
            return lock.held or await lock.try_acquire()

        assert await asyncio.create_task(tick())
        await kv.break_lock("scheduler", token=lock.token)
        await lock.lost.wait()
        assert await asyncio.create_task(tick())
        with pytest.warns(UserWarning, match="lost but not released"):
            assert not await asyncio.create_task(tick())

    run_client(program, partitions=1)
