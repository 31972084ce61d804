"""Holds of generators that move between threads, tasks and contexts."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from kvorum import InvalidRequest, LockLost
from tests.integration.coordination.locks.callers import in_other_thread


def stream(rows):
    """Return the items of `rows`, each produced in a new thread and context, as in FastAPI."""
    return list(iter(lambda: in_other_thread(lambda: next(rows, None)), None))


def test_streamed_block_owns_its_lock_in_every_step(blocking):
    def rows():
        with blocking.lock("export") as lock:
            for number in range(3):
                if not lock.owned:
                    return
                yield number

    assert stream(rows()) == [0, 1, 2]


def hold_with_statement(lock):
    with lock:
        yield


def test_dropped_generator_releases_its_lock(blocking):
    lock = blocking.lock("abandoned")
    steps = [hold_with_statement(lock)]
    in_other_thread(lambda: next(steps[0]))
    assert lock.locked()
    steps.clear()
    assert not lock.locked()


def test_pool_thread_waits_for_the_block_of_a_suspended_generator(blocking):
    def request():
        with blocking.lock("balance"):
            pass

    first = hold_with_statement(blocking.lock("balance"))
    with ThreadPoolExecutor(1) as pool:
        pool.submit(next, first).result()
        second = pool.submit(request)
        while not second.done() and len(blocking.locks("balance")) < 2:
            pass
        list(first)
        second.result()


def test_generator_in_the_thread_of_its_successor_does_not_get_that_token(blocking):
    shared = blocking.lock("moved")

    def rows():
        with suppress(LockLost), shared:
            yield shared.token
            yield shared.token

    stale, successor = rows(), hold_with_statement(shared)
    blocking.break_lock("moved", in_other_thread(lambda: next(stale)))
    next(successor)
    assert list(stale) == []
    successor.close()


async def test_block_waits_for_an_abandoned_async_generator(kv):
    async def rows():
        async with kv.lock("abandoned"):
            yield

    async for _ in rows():
        break
    async with kv.lock("abandoned") as lock:
        assert lock.held


async def test_async_generator_reenters_its_lock_only_in_the_task_that_entered(kv):
    async def rows():
        async with kv.lock("ledger", reentrant=True) as lock:
            while True:
                async with kv.lock("ledger", reentrant=True, timeout=60) as inner:
                    is_reentry = inner.token == lock.token
                yield is_reentry

    async def step():
        return await anext(steps)

    steps = rows()
    assert [await step(), await step()] == [True, True]
    with pytest.raises(InvalidRequest, match="pass on the value after 'as'"):
        await asyncio.create_task(step())
    assert not await kv.locks("ledger")
