"""Rule 4 of `ownership`: an ambiguous release is safe, and does not block the cluster."""

import asyncio

import pytest

from kvorum import LockLost
from tests.simulator.scenarios.locks.callers import unrelated
from tests.simulator.scenarios.process_cluster import run_client

TTL = 6

pytestmark = pytest.mark.filterwarnings("ignore:.* has several acquisitions")


async def tokens_of(kv):
    return [info.token for info in await kv.locks("job")]


def test_workers_keep_their_permits_until_all_have_released():
    async def program(kv):
        permit = kv.semaphore("job", permits=3, ttl=TTL).permit()
        tokens = [await permit.acquire() for _ in range(2)]
        await unrelated(permit.release())
        tokens.append(await permit.acquire())
        await unrelated(permit.release())
        await asyncio.sleep(3 * TTL)
        assert await tokens_of(kv) == tokens
        await unrelated(permit.release())
        assert await tokens_of(kv) == []

    run_client(program, partitions=1)


def test_release_with_a_token_resolves_an_ambiguous_one():
    async def program(kv):
        permit = kv.semaphore("job", permits=2).permit()
        first = await permit.acquire()
        await permit.acquire()
        await unrelated(permit.release())
        await permit.release(first)
        assert await tokens_of(kv) == []

    run_client(program, partitions=1)


def test_successor_of_a_hung_job_is_reported_as_lost_before_its_lock_expires():
    async def program(kv):
        lock = kv.lock("job", ttl=TTL)
        await kv.break_lock("job", await unrelated(lock.acquire()))
        successor = await lock.acquire()
        await unrelated(lock.release())
        assert lock.lost.is_set()
        with pytest.raises(LockLost, match="without a token"):
            await kv.put("k", "v", holding=lock)
        assert await tokens_of(kv) == [successor]
        await asyncio.sleep(TTL + 1)
        assert await tokens_of(kv) == []

    run_client(program, partitions=1)


def test_every_job_after_a_hung_one_frees_the_lock():
    async def program(kv):
        lock = kv.lock("job", ttl=TTL, timeout=TTL + 1)
        await kv.break_lock("job", await unrelated(lock.acquire()))
        for _ in range(3):
            await unrelated(lock.acquire())
            await unrelated(lock.release())
        await unrelated(lock.release())  # the hung job ends
        assert await tokens_of(kv) == []
        await unrelated(lock.acquire())
        await unrelated(lock.release())
        assert await tokens_of(kv) == []

    run_client(program, partitions=1)


def test_breaking_a_hung_permit_frees_the_permits_that_were_released():
    async def program(kv):
        permit = kv.semaphore("job", permits=3, ttl=TTL).permit()
        hung, *others = [await permit.acquire() for _ in range(3)]
        await unrelated(permit.release())
        await kv.break_lock("job", hung)
        await asyncio.sleep(3 * TTL)
        assert await tokens_of(kv) == others  # at least one worker is still running
        await unrelated(permit.release())
        await asyncio.sleep(TTL + 1)
        assert await tokens_of(kv) == []

    run_client(program, partitions=1)


def test_permit_that_is_broken_after_the_last_release_frees_the_others():
    async def program(kv):
        permit = kv.semaphore("job", permits=2, ttl=TTL).permit()
        hung = await permit.acquire()
        await permit.acquire()
        await unrelated(permit.release())
        await kv.break_lock("job", hung)
        await asyncio.sleep(2 * TTL)
        assert await tokens_of(kv) == []

    run_client(program, partitions=1)
