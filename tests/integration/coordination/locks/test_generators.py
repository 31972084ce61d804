"""Holds of generators that move between threads, tasks and contexts."""

import asyncio
import contextvars
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import Locked
from tests.integration.coordination.locks.callers import in_other_thread


def stream(rows):
    """Return the items of `rows`, each produced in a new thread and context, as in FastAPI."""
    return list(iter(lambda: in_other_thread(lambda: next(rows, None)), None))


def test_streamed_block_reenters_its_lock_in_a_helper(blocking):
    def row():
        with blocking.lock("ledger", reentrant=True, timeout=0) as inner:
            return inner.token

    def rows():
        with blocking.lock("ledger", reentrant=True) as lock:
            for _ in range(3):
                yield row() == lock.token

    assert stream(rows()) == [True] * 3
    assert not blocking.locks("ledger")


def test_streamed_block_owns_its_lock_in_every_step(blocking):
    def rows():
        with blocking.lock("export") as lock:
            for number in range(3):
                if not lock.owned:
                    return
                yield number

    assert stream(rows()) == [0, 1, 2]


def test_streamed_block_writes_with_and_releases_a_shared_object(blocking):
    shared = blocking.lock("shared")

    def rows():
        with shared:
            yield "entered"
            blocking.put("row", "written", holding=shared)
            shared.release()
            yield shared.locked()
            shared.acquire()
            yield shared.locked()

    for _ in range(2):  # rule 4 gives a fence only for the first acquisition
        assert stream(rows()) == ["entered", False, True]
    assert not shared.locked()


async def test_async_block_resumed_in_other_tasks_owns_and_reenters_its_lock(kv):
    async def rows():
        async with kv.lock("async ledger", reentrant=True) as lock:
            for _ in range(3):
                async with kv.lock("async ledger", reentrant=True, timeout=0) as inner:
                    is_reentry = inner.token == lock.token
                yield is_reentry and lock.owned

    async def step():
        return await anext(steps, None)

    steps = rows()
    results = [await asyncio.create_task(step(), context=contextvars.Context()) for _ in range(4)]
    assert results == [True, True, True, None]


def hold_with_statement(lock):
    with lock:
        yield


def hold_with_acquire(lock):
    lock.acquire()
    yield
    lock.release()


@pytest.mark.parametrize("hold", [hold_with_statement, hold_with_acquire])
def test_pool_thread_does_not_reenter_the_lock_of_a_suspended_generator(blocking, hold):
    def request():
        return hold(blocking.lock("balance", reentrant=True, timeout=0))

    with ThreadPoolExecutor(1) as pool:
        first = request()
        pool.submit(next, first).result()
        with pytest.raises(Locked):
            pool.submit(next, request()).result()
        assert not pool.submit(blocking.lock("balance", reentrant=True).try_acquire).result()
        pool.submit(list, first).result()
        assert pool.submit(list, request()).result() == [None]


def test_block_in_a_helper_of_a_generator_means_its_own_permit(blocking):
    permit = blocking.semaphore("nested permits", permits=2).permit()

    def helper():
        with permit as inner:
            return permit.token == inner.token

    def rows():
        with permit as outer:
            for _ in range(2):
                yield helper() and permit.token == outer.token

    assert stream(rows()) == [True, True]


def test_dropped_generator_releases_its_lock(blocking):
    lock = blocking.lock("abandoned")
    steps = [hold_with_statement(lock)]
    in_other_thread(lambda: next(steps[0]))
    assert lock.locked()
    steps.clear()
    assert not lock.locked()
