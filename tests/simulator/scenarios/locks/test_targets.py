"""The target of a block stands for the hold of that block."""

import asyncio
from contextlib import suppress

import pytest

from kvorum import InvalidRequest, LockLost
from tests.simulator.scenarios.locks.callers import lose, unrelated
from tests.simulator.scenarios.process_cluster import run_client


async def state_of(lock):
    return lock.held, lock.lost.is_set(), lock.token


def test_target_of_a_lost_block_never_describes_its_successor():
    async def program(kv):
        shared = kv.election("job").campaign()
        with suppress(LockLost):
            async with shared as stale:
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
            assert earlier.owned
        async with shared:
            with pytest.raises(InvalidRequest, match="not held"):
                await unrelated(state_of(earlier))
        async with earlier:
            assert (earlier.held, shared.held) == (True, False)

    run_client(program, partitions=1)


def test_event_of_a_target_follows_only_its_own_block():
    async def program(kv):
        shared = kv.lock("job")
        with suppress(LockLost):
            async with shared as held:
                event = held.lost
                monitor = unrelated(event.wait())
                await kv.break_lock("job", held.token)
        async with shared:
            assert await monitor
            assert event.is_set()
        async with held:
            assert not event.is_set()

    run_client(program, partitions=1)


def test_shielded_manual_exit_is_not_taken_for_the_statement_of_another_task():
    async def program(kv):
        lock = kv.lock("job")
        await lock.__aenter__()
        entering = unrelated(lock.__aenter__())  # starts between the lookup and the exit
        leaving = lock.__aexit__(None, None, None)
        await asyncio.shield(leaving)
        second = await entering
        assert [info.token for info in await kv.locks("job")] == [second.token]
        await lock.__aexit__(None, None, None)
        assert not await lock.locked()

    run_client(program, partitions=1)
