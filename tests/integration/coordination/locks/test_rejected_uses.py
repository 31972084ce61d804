"""Rule 5 of `ownership`: an unsupported use raises immediately, and leaves no lock behind."""

import asyncio
import contextvars
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from kvorum import InvalidRequest, Locked, LockLost
from tests.integration.coordination.locks.callers import in_other_thread, lose


def rejected(remedy, error=InvalidRequest):
    return pytest.raises(error, match=remedy)


@pytest.fixture(autouse=True)
def no_lock_remains(blocking):
    yield
    assert not blocking.locks("rejected")


@pytest.mark.parametrize("is_statement", [False, True])
def test_release_of_an_entered_lock_is_rejected(blocking, is_statement):
    lock = blocking.lock("rejected")

    def check(target):
        for release in (lock.release, target.release, lambda: lock.release(target.token)):
            for run in (in_other_thread, lambda function: function()):
                with rejected("use two blocks"):
                    run(release)
        assert target.held

    if is_statement:
        with lock as target:
            check(target)
            with rejected("use two blocks"):
                lock.__exit__(None, None, None)
    else:
        with ExitStack() as stack:
            check(stack.enter_context(lock))


@pytest.mark.parametrize("is_stack", [False, True])
def test_reentry_of_an_acquisition_without_a_statement_is_rejected(blocking, is_stack):
    lock = blocking.lock("rejected", reentrant=True)
    with ExitStack() as stack:
        if is_stack:
            stack.enter_context(lock)
        else:
            stack.callback(lock.release, lock.acquire())
        for enter in (lock.acquire, lock.try_acquire, lock(lambda: None)):
            with rejected("use 'with' for the outermost"):
                enter()


def test_reentrant_block_in_a_generator_is_rejected(blocking):
    @contextmanager
    def locked():
        with blocking.lock("rejected", reentrant=True):
            yield

    def rows():
        with blocking.lock("rejected", reentrant=True):
            yield

    def rows_with_helper():
        with locked():
            yield

    for generator in (rows, rows_with_helper):
        with rejected("drop reentrant=True"):
            next(generator())


def test_reentry_of_a_helper_that_a_pool_has_entered_is_rejected(blocking):
    @contextmanager
    def locked():
        with blocking.lock("rejected", reentrant=True):
            yield

    first = locked()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(first.__enter__).result()
        with rejected("use 'with' for the outermost"):
            pool.submit(locked().__enter__).result()
        pool.submit(first.__exit__, None, None, None).result()


@pytest.mark.parametrize("permits", [None, 1, 3])
def test_second_acquire_of_a_shared_lock_object_is_rejected(blocking, permits):
    if permits is None:
        lock = blocking.read_write_lock("rejected").read()
    else:
        lock = blocking.semaphore("rejected", permits=permits).permit()
    lock.acquire()
    for acquire in (lock.acquire, lock.try_acquire, lock.__enter__):
        with rejected(r"call permit\(\) or read\(\)"):
            in_other_thread(acquire)
    in_other_thread(lock.release)


async def test_concurrent_acquires_of_one_permit_object_keep_one_permit(kv):
    permit = kv.semaphore("rejected", permits=2).permit()
    outcomes = await asyncio.gather(permit.acquire(), permit.acquire(), return_exceptions=True)
    assert {type(outcome) for outcome in outcomes} == {int, InvalidRequest}
    await permit.release()


def test_acquisition_after_an_unreleased_loss_is_rejected(blocking):
    lock = blocking.lock("rejected")
    lock.acquire()
    lose(blocking, lock, "rejected")
    for acquire in (lock.acquire, lock.try_acquire, lock(lambda: None)):
        with rejected("release it first", LockLost):
            acquire()
    lock.release()
    with lock:
        assert lock.owned


def test_block_that_waits_for_its_own_lock_is_rejected(blocking):
    @contextmanager
    def locked():
        with blocking.lock("rejected"):
            yield

    with locked():
        with rejected("reentrant=True"), locked():
            pass
        with rejected("already holds", Locked), blocking.lock("rejected", timeout=0.01):
            pass
        assert not blocking.lock("rejected").try_acquire()


async def test_reader_that_waits_to_write_is_rejected(kv):
    shared = kv.read_write_lock("rejected")
    async with shared.read(), shared.read():
        with rejected("already holds"):
            await shared.write().acquire()


async def test_blocking_wait_for_another_task_of_the_thread_is_rejected(blocking):
    lock = blocking.lock("rejected")
    with lock, rejected("use kvorum.AsyncClient"):
        contextvars.Context().run(lock.acquire)
