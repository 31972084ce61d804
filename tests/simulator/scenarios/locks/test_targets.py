"""The target of a block stands for the hold of that block."""

import asyncio
from contextlib import suppress

import pytest

from kvorum import InvalidRequest, LockLost
from tests.simulator.scenarios.locks.callers import lose, unrelated
from tests.simulator.scenarios.process_cluster import run_client


async def state_of(lock):
    return lock.held, lock.lost.is_set(), lock.token


@pytest.mark.parametrize("is_resumed", [False, True])
def test_target_of_a_lost_block_never_describes_its_successor(is_resumed):
    async def program(kv):
        shared = kv.election("job").campaign()
        with suppress(LockLost):
            async with shared as stale:
                if is_resumed:
                    await stale.release()
                    await stale.acquire()
                await lose(kv, stale)
        async with shared as successor:
            assert await unrelated(state_of(successor)) == (True, False, shared.token)
            assert (stale.held, stale.lost.is_set()) == (False, True)
            for call in (state_of(stale), stale.proclaim("late")):
                with pytest.raises(InvalidRequest, match="not held"):
                    await unrelated(call)

    run_client(program, partitions=1)


def test_target_of_an_ended_block_is_not_held_until_it_is_acquired_itself():
    async def program(kv):
        shared = kv.lock("job")
        async with shared as earlier:
            assert earlier in {shared}
        async with shared:
            with pytest.raises(InvalidRequest, match="not held"):
                await unrelated(state_of(earlier))
        async with earlier:
            assert earlier.token == shared.token

    run_client(program, partitions=1)


def test_target_of_a_reentry_stays_valid_in_the_outer_block():
    async def program(kv):
        shared = kv.lock("job", reentrant=True)
        async with shared:
            async with shared as inner:
                token = inner.token
            assert await unrelated(state_of(inner)) == (True, False, token)

    run_client(program, partitions=1)


def test_event_of_a_target_follows_only_its_own_block():
    async def program(kv):
        shared = kv.lock("job")
        with suppress(LockLost):
            async with shared as held:
                event = held.lost
                monitor = unrelated(event.wait())
                await shared.release()
                await shared.acquire()
                await kv.break_lock("job", held.token)
        async with shared:
            assert await monitor
            assert event.is_set()
        async with held:
            assert not event.is_set()

    run_client(program, partitions=1)


def test_target_reports_the_loss_of_an_acquisition_by_a_child_task():
    async def program(kv):
        async def acquire():
            await shared.acquire()

        shared = kv.read_write_lock("job").read()
        with suppress(LockLost):
            async with shared as held:
                monitor = unrelated(held.lost.wait())
                await shared.release()
                await asyncio.create_task(acquire())
                await unrelated(shared(asyncio.sleep)(0))  # another reader
                await kv.break_lock("job", held.token)
        assert await monitor
        assert held.lost.is_set()

    run_client(program, partitions=1)


def test_helper_releases_the_permit_of_its_target():
    async def program(kv):
        shared = kv.semaphore("pool", permits=2).permit()
        token = await unrelated(shared.acquire())
        async with shared as held:
            await held.release()
            await held.acquire()
            await unrelated(held.release())
            assert [info.token for info in await kv.locks("pool")] == [token]
            await held.acquire()
        await shared.release()

    run_client(program, partitions=1)


def test_shielded_manual_exit_is_not_taken_for_the_statement_of_another_task():
    async def program(kv):
        permit = kv.semaphore("pool", permits=2).permit()
        await permit.__aenter__()
        entering = unrelated(permit.__aenter__())  # starts between the lookup and the exit
        leaving = permit.__aexit__(None, None, None)
        second = await entering
        await asyncio.shield(leaving)
        assert [info.token for info in await kv.locks("pool")] == [second.token]
        await second.release()

    run_client(program, partitions=1)


def test_target_that_a_wrapper_acquires_again_does_not_describe_an_earlier_loss():
    async def program(kv):
        shared = kv.lock("job")
        await kv.break_lock("job", await unrelated(shared.acquire()))
        async with shared as held:
            await held.release()
            token = await asyncio.shield(held.acquire())
            assert await unrelated(state_of(held)) == (True, False, token)

    run_client(program, partitions=1)
