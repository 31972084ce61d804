"""Finding the hold of a task among the other holds of a client."""

import asyncio
import cProfile
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from kvorum import FencedResource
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


def test_tasks_do_not_own_a_lock_through_the_generator_that_runs_their_loop():
    async def fail():
        raise KeyError

    async def acquire(lock):
        with pytest.raises(KeyError):
            await asyncio.create_task(fail())
        return await lock.try_acquire()

    async def acquire_in_expression(lock):
        # After the exception, the expression's parent frame is that of the event loop.
        results = (await acquire(lock) for _ in range(1))
        async for result in results:
            acquired.append(result)

    async def program(kv):
        lock = kv.lock("l", reentrant=True)
        for _ in range(2):
            await asyncio.create_task(acquire_in_expression(lock))
        await lock.release()

    def run():
        yield run_client(program, partitions=1)

    acquired = []
    list(run())
    assert acquired == [True, False]


def test_leader_campaigns_again_after_a_resource_rejects_its_token():
    async def program(kv):
        resource = FencedResource()
        tokens = []

        async def lead(leadership):
            tokens.append(leadership.token)
            if len(tokens) == 1:
                await kv.break_lock("job", leadership.token)
                async with kv.election("job").campaign() as rival:
                    with resource.access(rival.token):
                        tokens.append(rival.token)
            with resource.access(leadership.token):
                return len(tokens)

        assert await kv.run_as_leader("job", lead) == 3

    run_client(program, partitions=1)
