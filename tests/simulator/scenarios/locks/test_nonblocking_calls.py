"""Non-blocking acquisitions."""

import asyncio
from dataclasses import replace

import pytest

from kvorum._recipes.locks.wait_queue import FAILED_TRIES_MAX
from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, run_client, run_processes

KINDS = {
    "lock": lambda kv: (kv.lock("a"), kv.lock("a")),
    "reader": lambda kv: (kv.read_write_lock("a").write(), kv.read_write_lock("a").read()),
    "writer": lambda kv: (kv.read_write_lock("a").read(), kv.read_write_lock("a").write()),
}


def commit_index(kv):
    return kv._caller.dispatcher.route(1).commit


@pytest.mark.parametrize("namespace", [None, "team"])
@pytest.mark.parametrize("kind", KINDS)
def test_failed_tries_create_no_revision_and_one_entry(kind, namespace):
    async def program(kv):
        holder, other = KINDS[kind](kv)
        token, before = await holder.acquire(), commit_index(kv)
        for _ in range(10):
            assert not await other.try_acquire()
        assert commit_index(kv) == before + 1
        await holder.release()
        assert await other.acquire(blocking=False) == token + 2
        await other.release()

    run_client(program, partitions=1, namespace=namespace)


def test_repeated_try_of_full_semaphore_only_reads():
    async def program(kv):
        pool = kv.semaphore("a", permits=2)
        last = pool.permit()
        async with pool.permit():
            async with pool.permit():
                assert not await last.try_acquire()
                before = commit_index(kv)
                assert not await last.try_acquire()
                assert commit_index(kv) == before
            assert await last.try_acquire()
            await last.release()

    run_client(program, partitions=1)


def test_concurrent_tries_after_a_failure_admit_exactly_one():
    async def program(kv):
        locks = [kv.lock("a") for _ in range(5)]
        async with kv.lock("a"):
            assert not await locks[0].try_acquire()
        results = await asyncio.gather(*(lock.try_acquire() for lock in locks))
        assert results.count(True) == 1
        await locks[results.index(True)].release()

    run_client(program)


def test_record_of_failed_tries_is_bounded():
    async def program(kv):
        async def fail(name):
            async with kv.lock(name):
                assert not await kv.lock(name).try_acquire()

        await asyncio.gather(*(fail(str(name)) for name in range(FAILED_TRIES_MAX + 1)))
        assert 0 < len(kv._recipes.failed_tries) <= FAILED_TRIES_MAX

    run_client(program, partitions=1)


def test_concurrent_tries_of_free_locks_share_an_entry():
    async def program(kv):
        await kv.put("session", "open")
        locks, before = [kv.lock(str(name)) for name in range(50)], commit_index(kv)
        assert all(await asyncio.gather(*(lock.try_acquire() for lock in locks)))
        assert commit_index(kv) == before + 1
        await asyncio.gather(*(lock.release() for lock in locks))

    run_client(program, partitions=1)


def test_full_semaphore_with_more_holders_than_one_page_is_locked():
    async def program(process):
        async with process.client() as kv:
            pool = kv.semaphore("a", permits=3)
            async with pool.permit(), pool.permit():
                assert not await pool.permit().locked()
                async with pool.permit():
                    assert await pool.permit().locked()

    run_processes(program, config=replace(QUIET_CONFIG, scan_page_keys_max=2))
