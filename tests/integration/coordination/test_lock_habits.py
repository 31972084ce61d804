"""Tests of the parts of a lock that follow `threading`, and of its warnings."""

import asyncio
import gc
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import JSON, AsyncClient, Client, InvalidRequest, LockLost
from kvorum._recipes.locks.hold import Hold
from kvorum.testing import Cluster

pytestmark = pytest.mark.filterwarnings("error::UserWarning")


@pytest.fixture(scope="module")
def endpoints():
    with Cluster(1, partitions=4) as cluster:
        yield cluster.endpoints


@pytest.fixture
def kv(endpoints):
    with Client(endpoints, timeout=30) as client:
        yield client


def test_acquire_returns_false_if_taken(kv):
    lock, other = kv.lock("taken"), kv.lock("taken", timeout=60)
    assert not lock.locked()
    assert lock.acquire(blocking=False) == lock.token
    assert other.locked()
    assert other.acquire(blocking=False) is False
    with pytest.warns(UserWarning, match="already holds") as caught:
        assert other.acquire(timeout=0.05) is False
    assert caught[0].filename == __file__
    with pytest.raises(InvalidRequest):
        other.acquire(blocking=False, timeout=1)
    with pytest.raises(TypeError, match="use timeout="):
        other.acquire(30)
    lock.release()
    assert other.acquire(timeout=-1) == other.token
    other.release()


def test_reader_that_waits_to_write_is_warned(kv):
    shared = kv.read_write_lock("upgrade")
    with shared.read(), shared.read(), pytest.warns(UserWarning, match="already holds"):
        assert not shared.write().acquire(timeout=0.05)


def test_collected_lock_warns_and_stays_held(kv):
    def forget():
        kv.lock("forgotten").acquire()
        kv.get("k")
        gc.collect()

    with pytest.warns(UserWarning, match="garbage collected while held"):
        forget()
    assert kv.lock("forgotten").locked()


def test_decorated_function_excludes_other_threads(kv):
    lock, numbers = kv.lock("decorated"), kv.typed(JSON)

    @lock
    def add(amount):
        numbers.put("sum", numbers.get("sum").value + amount, holding=lock)

    kv.put("sum", "0")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, range(12)))
    assert (add.__name__, kv.get("sum").value) == ("add", b"66")
    with pytest.raises(TypeError, match="AsyncClient"):
        lock(asyncio.sleep)
    with pytest.raises(TypeError, match="generator"):
        lock(lambda: (yield))


def test_decorating_permit_admits_several_threads(kv):
    meet = kv.semaphore("decorating", permits=2).permit()(threading.Barrier(2).wait)
    with ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(meet, [30, 30])) == [0, 1]


async def test_decorated_async_function_holds_the_lock(endpoints):
    async with AsyncClient(endpoints) as kv:
        is_locked = kv.lock("async").locked
        assert await kv.lock("async")(is_locked)()
        assert not await is_locked()
        with pytest.raises(TypeError, match="plain function"):
            kv.lock("async")(print)


def test_other_thread_needs_the_fence_of_a_reused_lock(kv):
    lock = kv.lock("shared")
    with ThreadPoolExecutor(1) as pool:
        with lock:
            pool.submit(kv.put, "k", "1", holding=lock).result()
        with lock:
            pool.submit(kv.put, "k", "2", holding=lock.fence).result()
            with pytest.raises(LockLost, match="another thread"):
                pool.submit(kv.put, "k", "3", holding=lock).result()
            kv.run_transaction(lambda t: t.increment("k", 10), holding=lock)
    assert kv.get("k").value == b"12"


def test_decorating_permit_stands_for_the_hold_of_each_call(kv):
    permit, both = kv.semaphore("fencing", permits=2).permit(), threading.Barrier(2)

    @permit
    def write(key):
        both.wait(30)
        kv.put(key, str(permit.token), holding=permit)
        return permit.held

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(write, ["first", "second"])) == [True, True]
    assert kv.get("first").value != kv.get("second").value
    assert not permit.held


async def test_decorating_read_lock_reports_the_loss_to_its_call(endpoints):
    async with AsyncClient(endpoints, timeout=30) as kv:
        reader = kv.read_write_lock("broken").read()

        @reader
        async def write():
            await kv.break_lock("broken", reader.token)
            with pytest.raises(LockLost):
                await kv.put("k", "late", holding=reader)
            await reader.lost.wait()

        with pytest.raises(LockLost):
            await write()


def count_holds():
    gc.collect()
    return sum(type(one) is Hold for one in gc.get_objects())


async def test_task_does_not_retain_released_locks(endpoints):
    before = count_holds()
    async with AsyncClient(endpoints, timeout=30) as kv:
        for _ in range(20):
            async with kv.lock("repeated"):
                pass
        assert count_holds() - before <= 1
