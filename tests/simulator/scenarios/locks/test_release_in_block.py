"""Blocks that release their lock and acquire it again."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from kvorum import InvalidRequest, Locked, LockLost
from tests.simulator.scenarios.locks.callers import lose, unrelated, wait_for
from tests.simulator.scenarios.process_cluster import run_client


def wait_for_shield(call):
    return wait_for(asyncio.shield(call))


@pytest.mark.parametrize("wrap", [wait_for, wait_for_shield, asyncio.gather, asyncio.create_task])
def test_block_releases_and_acquires_through_a_wrapper(wrap):
    async def program(kv):
        async with kv.lock("job") as lock:
            for _ in range(2):
                await wrap(lock.release())
                assert not await lock.locked()
                await wrap(lock.acquire())
                await kv.put("k", "v", holding=lock)
        assert not await lock.locked()

    run_client(program, partitions=1)


def test_wrapped_release_of_a_lost_block_keeps_the_successors_lock():
    async def program(kv):
        lock = await kv.lock("job").__aenter__()
        await lose(kv, lock)
        await unrelated(lock.acquire())
        await wait_for(lock.release())
        assert await lock.locked()
        with pytest.raises(LockLost):
            await kv.put("k", "late", holding=lock)
        await unrelated(lock.release())

    run_client(program, partitions=1)


@pytest.mark.parametrize("start", [unrelated, asyncio.create_task])
def test_other_task_releases_an_acquisition_after_a_block_that_never_exits(start):
    async def program(kv):
        async def release():
            await lock.release()

        lock = await kv.lock("job").__aenter__()
        await lock.release()
        for _ in range(2):
            await lock.acquire()
            await start(release())
            assert not await lock.locked()

    run_client(program, partitions=1)


@pytest.mark.parametrize("wrap", [wait_for, asyncio.shield])
def test_block_that_acquires_again_through_a_wrapper_is_cancelled_on_loss(wrap):
    async def block(kv):
        async with kv.lock("job", cancel_on_loss=True) as lock:
            await lock.release()
            await kv.break_lock("job", token=await wrap(lock.acquire()))
            await asyncio.sleep(20)
            raise AssertionError("the block was not cancelled")

    async def program(kv):
        with pytest.raises(LockLost):
            await block(kv)

    run_client(program, partitions=1)


def test_exit_of_a_released_block_keeps_the_lock_of_a_running_child():
    async def program(kv):
        async def work():
            await lock.acquire()
            await asyncio.sleep(5)
            assert lock.owned
            await lock.release()

        with suppress(Locked):
            async with kv.lock("job", timeout=1) as lock:
                child = asyncio.create_task(work())
                await lock.release()
                await asyncio.sleep(1)
                await lock.acquire()
        await child

    run_client(program, partitions=1)


@pytest.mark.parametrize("acquires_again", [False, True])
@pytest.mark.parametrize("is_also_cancelled", [False, True])
def test_block_that_releases_when_cancelled_on_loss_reports_the_loss(
    acquires_again, is_also_cancelled
):
    async def block(kv):
        async with kv.lock("job", cancel_on_loss=True) as lock:
            try:
                await kv.break_lock("job", token=lock.token)
                await asyncio.sleep(20)
            finally:
                await lock.release()
                if acquires_again:
                    await lock.acquire()
                if is_also_cancelled:
                    asyncio.current_task().cancel()
                    await asyncio.sleep(1)

    async def program(kv):
        (error,) = await asyncio.gather(block(kv), return_exceptions=True)
        assert type(error) is (asyncio.CancelledError if is_also_cancelled else LockLost)
        assert not await kv.lock("job").locked()

    run_client(program, partitions=1)


def test_block_that_fails_to_acquire_again_keeps_the_lock_of_an_ended_task():
    async def program(kv):
        lock = kv.lock("job")

        async def block():
            async with lock:
                await lock.release()
                await unrelated(lock.acquire())  # like another task's `wait_for` in Python 3.11
                assert not await lock.acquire(timeout=1)

        with pytest.raises(InvalidRequest, match="not held"):
            await block()
        assert await lock.locked()
        await lock.release()

    run_client(program, partitions=1)


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_block_that_fails_to_acquire_again_keeps_the_wrapped_acquisition_of_a_child(is_wrapped):
    async def program(kv):
        async def work():
            await asyncio.shield(lock.acquire())
            await asyncio.sleep(20)
            assert await lock.locked()
            await lock.release()

        with suppress(Locked, TimeoutError):
            async with kv.lock("job", timeout=10) as lock:
                child = asyncio.create_task(work())
                await lock.release()
                await asyncio.sleep(1)
                await (wait_for(lock.acquire()) if is_wrapped else lock.acquire())
        await child

    run_client(program, partitions=1)


def test_block_releases_an_acquisition_of_a_child_that_follows_a_failed_try():
    async def program(kv):
        async def acquire():
            await lock.acquire()

        async with kv.lock("job") as lock:
            await lock.release()
            async with kv.lock("job"):
                assert not await lock.try_acquire()
            await asyncio.create_task(acquire())
        assert not await lock.locked()

    run_client(program, partitions=1)


@pytest.mark.parametrize("start", [asyncio.create_task, unrelated])
def test_helper_from_before_a_release_cannot_write_after_the_block_acquires_again(start):
    async def program(kv):
        async def write(delay):
            await asyncio.sleep(delay)
            await kv.put("k", str(delay), holding=held)

        async with kv.lock("job") as held:
            stale = start(write(5))
            await held.release()
            await held.acquire()
            await asyncio.create_task(write(0))
            with pytest.raises(LockLost):
                await stale

    run_client(program, partitions=1)


def test_helper_of_a_reentrant_block_can_write_only_while_the_token_is_unchanged():
    async def program(kv):
        async def write(target):
            await kv.put("k", "v", holding=target)

        shared = kv.lock("job", reentrant=True)
        async with shared as outer:
            async with shared as inner:
                await shared.release()
                await shared.acquire()
                await unrelated(write(inner))
            await shared.release()
            await shared.acquire()
            async with shared:
                await shared.release()
                with pytest.raises(LockLost):
                    await unrelated(write(outer))
                await shared.acquire()

    run_client(program, partitions=1)


def balanced_programs(length, count=0, blocks=0):
    """Yield the valid `RLock` programs: "[" and "]" are a block, "a" acquires and "r" releases."""
    if length == count == blocks == 0:
        yield ""
    elif min(count, blocks) >= 0 and max(count, blocks) <= length:
        for step, counted, nested in (("[", 1, 1), ("]", -1, -1), ("a", 1, 0), ("r", -1, 0)):
            for rest in balanced_programs(length - 1, count + counted, blocks + nested):
                yield step + rest


def test_reentrant_lock_counts_like_an_rlock():
    async def program(kv):
        for steps in ["[r[raar]a]", *balanced_programs(8)]:
            lock = kv.lock(steps, reentrant=True)
            leave = partial(lock.__aexit__, None, None, None)
            calls = {"[": lock.__aenter__, "]": leave, "a": lock.acquire, "r": lock.release}
            count = 0
            for step in steps:
                await calls[step]()
                count += 1 if step in "[a" else -1
                assert lock.held == (count > 0), steps
        assert not await kv.locks()

    run_client(program, partitions=1)


def test_release_undoes_the_latest_acquire_although_it_resumed_an_outer_block():
    async def program(kv):
        lock = kv.lock("job", reentrant=True)
        async with lock:
            await lock.release()
            with suppress(KeyError):
                async with lock:
                    for step in (lock.release, lock.acquire, lock.acquire, lock.release):
                        await step()
                    raise KeyError
            assert not lock.held
            await lock.acquire()

    run_client(program, partitions=1)


def test_wrapped_release_ends_the_permit_that_a_wrapper_has_acquired_for_the_block():
    async def program(kv):
        permit = kv.semaphore("pool", permits=2).permit()
        other = await unrelated(permit.acquire())
        async with permit:
            for _ in range(2):
                await asyncio.shield(permit.release())
                assert [info.token for info in await kv.locks("pool")] == [other]
                await asyncio.shield(permit.acquire())
        await permit.release(other)

    run_client(program, partitions=1)


def test_block_ends_the_hold_that_a_wrapper_has_acquired_after_a_loss():
    async def program(kv):
        async with kv.lock("job") as lock:
            await lock.release()
            await kv.break_lock("job", await asyncio.shield(lock.acquire()))
            await asyncio.shield(lock.acquire())
        assert not await lock.locked()

    run_client(program, partitions=1)
