"""Blocks that release their lock and acquire it again."""

import asyncio
import contextvars
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from kvorum import (
    AsyncClient,
    InvalidRequest,
    Locked,
)
from tests.integration.coordination.locks.callers import in_other_thread


def test_block_that_released_early_does_not_free_the_next_holder(blocking):
    lock = blocking.lock("early")
    lock.__enter__()
    lock.release()
    in_other_thread(lock.__enter__)
    with pytest.raises(InvalidRequest, match="is not held"):
        lock.__exit__(None, None, None)
    assert lock.locked()


async def test_block_releases_a_lock_that_a_child_task_has_acquired_again(kv):
    async with kv.lock("again") as lock:
        await lock.release()
        await asyncio.create_task(lock.acquire())
    assert not await lock.locked()


def test_block_that_acquires_again_in_an_executor_releases_on_exit(blocking):
    with blocking.lock("resumed in a pool") as lock, ThreadPoolExecutor(1) as pool:
        lock.release()
        pool.submit(lock.acquire).result()
    assert not lock.locked()


@pytest.mark.parametrize("is_lost", [False, True])
def test_released_block_that_is_lost_or_fails_keeps_an_acquisition_in_an_executor(
    blocking, is_lost
):
    lock = blocking.lock("taken in a pool", timeout=0)

    def block():
        with lock, ThreadPoolExecutor(1) as pool:
            if is_lost:
                blocking.break_lock("taken in a pool", token=lock.token)
            lock.release()
            pool.submit(lock.acquire).result()
            if not is_lost:
                lock.acquire()

    with pytest.raises(InvalidRequest if is_lost else Locked):
        block()
    assert lock.locked()
    lock.release()


def test_block_that_acquires_again_in_a_temporary_thread_releases_on_exit(blocking):
    with blocking.lock("resumed in a thread") as lock:
        lock.release()
        thread = threading.Thread(target=lock.acquire)
        thread.start()
        thread.join()
    assert not lock.locked()


def test_released_block_that_fails_keeps_the_lock_of_a_running_call_with_its_context(blocking):
    lock = blocking.lock("held by a running call")
    step = threading.Barrier(2, timeout=60)

    def work():
        lock.acquire()
        step.wait()
        step.wait()
        assert lock.locked()
        lock.release()

    with ThreadPoolExecutor(1) as pool:
        with suppress(KeyError), lock:
            lock.release()
            call = pool.submit(contextvars.copy_context().run, work)  # like `asyncio.to_thread`
            step.wait()
            raise KeyError
        step.wait()
        call.result()


@pytest.mark.skipif(sys.version_info < (3, 12), reason="eager tasks need Python 3.12")
def test_block_releases_through_shield_with_eager_tasks(cluster):
    async def program():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        async with AsyncClient(cluster.endpoints, timeout=30) as kv:
            async with kv.lock("eager release") as lock:
                await asyncio.shield(lock.release())
                assert not await lock.locked()
                await asyncio.shield(lock.acquire())
            assert not await lock.locked()

    asyncio.run(program())


def test_target_follows_a_block_that_acquires_again_in_an_executor(blocking):
    lock = blocking.lock("followed")
    with lock as held:
        lock.release()
        with lock as nested:
            assert nested.token == held.token
        lock.acquire()
        lock.release()
        assert in_other_thread(lock.acquire) == held.token
    assert not lock.locked()
    with lock:
        assert not held.held


def test_failed_try_does_not_detach_a_manual_entry_from_its_released_block(blocking):
    lock = blocking.lock("entered again")
    with lock:
        lock.__exit__(None, None, None)
        lock.__enter__()
        assert not lock.try_acquire()
    assert not lock.locked()
