"""A lock passes to its waiters in order."""

import asyncio

import pytest

from tests.simulator.scenarios.process_cluster import run_client


async def line_up(kv, count):
    """Return a holder that had to wait, and `count` waiting locks, each with its task."""
    first, holder = kv.lock("l"), kv.lock("l")
    await first.acquire()
    locks = [holder, *(kv.lock("l") for _ in range(count))]
    tasks = []
    for lock in locks:
        tasks.append(asyncio.create_task(lock.acquire()))
        await asyncio.sleep(0.1)
    await first.release()
    await tasks[0]
    return holder, list(zip(locks[1:], tasks[1:], strict=True))


@pytest.mark.parametrize("namespace", [None, "team"])
def test_each_release_admits_the_next_waiter(namespace):
    async def program(kv):
        holder, waiters = await line_up(kv, 3)
        for position, (lock, acquiring) in enumerate(waiters):
            await holder.release()
            await acquiring
            await asyncio.sleep(0.1)
            assert not any(task.done() for _, task in waiters[position + 1 :])
            holder = lock
        await holder.release()
        assert not await holder.locked()

    run_client(program, namespace=namespace)


def test_waiter_that_gives_up_hands_nothing_over():
    async def program(kv):
        holder, [(_, leaving), (last, acquiring)] = await line_up(kv, 2)
        leaving.cancel()
        await asyncio.sleep(1)
        assert not acquiring.done()
        await holder.release()
        await acquiring
        await last.release()

    run_client(program)


def test_waiter_whose_lease_was_revoked_rejoins_at_the_end():
    async def program(kv):
        holder, [(revoked, rejoining), (last, acquiring)] = await line_up(kv, 2)
        keys = [item async for item in kv._recipes.scan(prefix=holder._queue.prefix)]
        await asyncio.gather(kv.revoke_lease(keys[1].lease), holder.release())
        token = await acquiring
        await asyncio.sleep(1)
        assert not rejoining.done()
        await last.release()
        assert await rejoining > token
        await revoked.release()

    run_client(program)


def test_release_after_a_break_does_not_recreate_the_key():
    async def program(kv):
        holder, _ = await line_up(kv, 0)
        await kv.revoke_lease(holder._taken().kept_lease.lease)
        await holder.release()
        assert not await holder.locked()

    run_client(program)
