"""Callers that wait for a holder in their own client, such as a lost run of a periodic job."""

import asyncio

import pytest

from kvorum import ClientClosed, Locked
from tests.simulator.scenarios.locks.callers import lose, unrelated
from tests.simulator.scenarios.process_cluster import run_client


def test_job_that_tries_the_lock_leaves_it_free_after_an_unreleased_loss():
    async def program(kv):
        lock = kv.lock("job")

        async def run():
            return lock.held or await lock.try_acquire()

        assert await unrelated(run())
        await lose(kv, lock)
        assert not await unrelated(run())
        await asyncio.sleep(10)
        with pytest.warns(UserWarning, match="lost but not released"):
            assert not await unrelated(run())
        assert not await lock.locked()
        await lock.release()
        assert await unrelated(run())
        assert lock.held
        await lock.release()

    run_client(program, partitions=1)


def test_try_after_an_unnoticed_break_leaves_the_lock_free():
    async def program(kv):
        lock = kv.lock("job")
        await kv.break_lock("job", token=await unrelated(lock.acquire()))
        assert not await unrelated(lock.try_acquire())
        assert not await lock.locked()
        await lock.release()

    run_client(program, partitions=1)


@pytest.mark.parametrize("is_queued", [False, True])
def test_acquire_waits_for_the_release_of_a_lost_one_and_leaves_the_lock_free(is_queued):
    async def program(kv):
        lock = kv.lock("job")
        lost = await unrelated(lock.acquire())
        if not is_queued:
            await lose(kv, lock)
        successor = unrelated(lock.acquire())
        await asyncio.sleep(1)
        if is_queued:
            await kv.break_lock("job", lost)
        await asyncio.sleep(1)
        assert not successor.done()
        assert not await lock.locked()
        await unrelated(lock.release())
        assert await successor == (await lock.holder()).token
        await lock.release()

    run_client(program, partitions=1)


def test_wait_for_the_release_of_a_lost_acquisition_ends_with_its_timeout_or_client():
    async def program(kv):
        lock = kv.lock("job", timeout=1)
        await kv.break_lock("job", await unrelated(lock.acquire()))
        for _ in range(2):  # the first attempt notices the loss
            with pytest.raises(Locked):
                await lock.acquire()
        waiting = unrelated(lock.acquire(timeout=-1))
        await asyncio.sleep(1)
        await kv.close()
        with pytest.raises(ClientClosed):
            await waiting

    run_client(program, partitions=1)


def test_long_wait_for_a_holder_in_the_same_client_warns():
    async def program(kv):
        lock = kv.lock("job")
        async with kv.lock("job"):
            waiting = asyncio.create_task(lock.acquire())
            await asyncio.sleep(9)
            with pytest.warns(UserWarning, match="they are deadlocked"):
                await asyncio.sleep(2)
        await lock.release(await waiting)

    run_client(program, partitions=1)
