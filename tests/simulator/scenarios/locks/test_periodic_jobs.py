"""Jobs that keep a lock between their runs, and do not release it after a loss."""

import asyncio

import pytest

from kvorum import LockLost
from tests.simulator.scenarios.locks.callers import lose, unrelated
from tests.simulator.scenarios.process_cluster import run_client


def test_job_that_tries_the_lock_leaves_it_free_after_an_unreleased_loss():
    async def program(kv):
        lock = kv.lock("job")

        async def run():
            return lock.held or await lock.try_acquire()

        assert await unrelated(run())
        await lose(kv, lock)
        with pytest.warns(UserWarning, match="lost but not released"):
            assert not await unrelated(run())
        assert not await lock.locked()
        await lock.release()
        assert await unrelated(run())
        assert lock.held
        await lock.release()

    run_client(program, partitions=1)


@pytest.mark.parametrize(
    ("options", "is_owner_running"),
    [({"blocking": False}, True), ({"timeout": 1}, False), ({"timeout": 1}, True)],
)
def test_job_does_not_keep_a_lock_that_its_later_runs_cannot_see(options, is_owner_running):
    async def program(kv):
        lock = kv.lock("job", ttl=5)

        async def run():
            return lock.held or await lock.acquire(**options)

        assert await (run() if is_owner_running else unrelated(run()))
        await lose(kv, lock)
        assert await asyncio.create_task(run())
        with pytest.warns(UserWarning, match="lost but not released"):
            assert not await asyncio.create_task(run())
        async with kv.lock("job", timeout=6):
            pass

    run_client(program, partitions=1)


def test_held_warns_if_an_unreleased_loss_hides_the_holder():
    async def program(kv):
        lock = kv.lock("job")
        await unrelated(lock.acquire())
        await lose(kv, lock)
        assert not lock.held
        await unrelated(lock.acquire())
        with pytest.warns(UserWarning, match="'held' is false"):
            assert not lock.held

    run_client(program, partitions=1)


@pytest.mark.filterwarnings("ignore:.* 'held' is false")
@pytest.mark.parametrize("reads_held", [False, True])
def test_reading_held_neither_delays_an_acquisition_nor_ends_another(reads_held):
    async def program(kv):
        lock = kv.lock("job")

        async def request():
            return (reads_held and lock.held) or await lock.acquire(timeout=1)

        hung = await unrelated(lock.acquire())
        await lose(kv, lock)
        await lock.release(await unrelated(request()))
        running = await unrelated(lock.acquire())
        assert not await unrelated(request())
        await asyncio.sleep(20)
        assert (await lock.holder()).token == running
        await lock.release(running)
        await lock.release(hung)

    run_client(program, partitions=1)


def test_try_after_an_unnoticed_break_leaves_the_lock_free():
    async def program(kv):
        lock = kv.lock("job")
        await kv.break_lock("job", token=await unrelated(lock.acquire()))
        assert not await unrelated(lock.try_acquire())
        assert not await lock.locked()
        await lock.release()

    run_client(program, partitions=1)


def test_lost_hold_that_has_passed_to_a_running_block_does_not_prevent_a_try():
    async def program(kv):
        lock = kv.lock("job")
        with pytest.raises(LockLost):  # noqa: PT012 - the exit raises
            async with lock:
                await lock.release()
                await kv.break_lock("job", await asyncio.shield(lock.acquire()))
                await lock.release(await unrelated(lock.acquire(blocking=False)))

    run_client(program, partitions=1)


def test_reported_loss_of_a_hold_in_a_running_block_neither_prevents_a_try_nor_warns():
    async def read_held(permit):
        return permit.held

    async def program(kv):
        permit = kv.semaphore("pool", permits=2, ttl=2).permit()
        with pytest.raises(LockLost):  # noqa: PT012 - the exit raises
            async with permit as target:
                await permit.release()
                await asyncio.shield(permit.acquire())
                (lease,) = await kv.leases()
                await kv.revoke_lease(lease.id)
                await target.lost.wait()
                token = await unrelated(permit.acquire(blocking=False))
                assert token
                assert not await unrelated(read_held(permit))
                await permit.release(token)

    run_client(program, partitions=1)
