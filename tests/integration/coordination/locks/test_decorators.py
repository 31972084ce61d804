"""Locks as function decorators."""

import asyncio
import functools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager

import pytest

from kvorum import (
    JSON,
    AsyncClient,
    LockLost,
)
from kvorum._recipes.locks.decorator import decorate_async
from tests.lock_model.idioms import transparent


def test_decorated_function_excludes_other_threads(blocking):
    lock, numbers = blocking.lock("decorated"), blocking.typed(JSON)

    @lock
    def add(amount):
        numbers.put("sum", numbers.get("sum").value + amount, holding=lock)

    blocking.put("sum", "0")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, range(12)))
    assert (add.__name__, blocking.get("sum").value) == ("add", b"66")
    with pytest.raises(TypeError, match="AsyncClient"):
        lock(asyncio.sleep)
    with pytest.raises(TypeError, match="generator"):
        lock(lambda: (yield))


def test_decorating_permit_admits_several_threads(blocking):
    meet = blocking.semaphore("decorating", permits=2).permit()(threading.Barrier(2).wait)
    with ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(meet, [30, 30])) == [0, 1]


async def test_decorated_async_function_holds_the_lock(cluster):
    async with AsyncClient(cluster.endpoints) as kv:
        is_locked = kv.lock("async").locked
        assert await kv.lock("async")(is_locked)()
        assert not await is_locked()
        with pytest.raises(TypeError, match="plain function"):
            kv.lock("async")(print)


def test_decorating_permit_stands_for_the_hold_of_each_call(blocking):
    permit, both = blocking.semaphore("fencing", permits=2).permit(), threading.Barrier(2)

    @permit
    def write(key):
        both.wait(30)
        blocking.put(key, str(permit.token), holding=permit)
        return permit.held

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(write, ["first", "second"])) == [True, True]
    assert blocking.get("first").value != blocking.get("second").value
    assert not permit.held


async def test_decorating_read_lock_reports_the_loss_to_its_call(cluster):
    async with AsyncClient(cluster.endpoints, timeout=30) as kv:
        reader = kv.read_write_lock("broken").read()

        @reader
        async def write():
            await kv.break_lock("broken", reader.token)
            with pytest.raises(LockLost):
                await kv.put("k", "late", holding=reader)
            await reader.lost.wait()

        with pytest.raises(LockLost):
            await write()


def test_decorator_rejects_deferred_bodies_but_accepts_finished_ones(blocking):
    lock = blocking.lock("wrapped")

    async def is_held():
        return lock.held

    async def stream():
        yield

    deferred = transparent(is_held), asynccontextmanager(stream), contextmanager(lambda: (yield))
    for function in deferred:
        with pytest.raises(TypeError, match="would run after the lock is released"):
            lock(function)()
    assert lock(functools.wraps(is_held)(lambda: asyncio.run(is_held())))()
    assert list(lock(lambda: (2 * number for number in (1, 2)))()) == [2, 4]


async def test_async_decorator_rejects_a_wrapper_that_does_not_await(kv):
    async def wrapper():
        return kv.put("k", "unprotected")

    with pytest.raises(TypeError, match="returned a coroutine"):
        await decorate_async(kv.lock("wrapped"), wrapper)()


def test_submitted_decorated_call_owns_its_hold_after_a_loss(blocking):
    lock = blocking.lock("decorated")
    blocking.break_lock("decorated", lock.acquire())
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(lock(lambda: lock.owned)).result()
    lock.release()
