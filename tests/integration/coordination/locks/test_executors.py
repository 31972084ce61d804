"""Locks that calls in a `ThreadPoolExecutor` acquire and release."""

import contextvars
import functools
import operator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest

from kvorum import (
    LockLost,
)
from tests.integration.coordination.locks.callers import (
    acquire_in_function,
    in_copied_context,
    in_other_thread,
)


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize("is_same_thread", [False, True])
def test_pool_thread_of_the_successor_does_not_lend_its_hold(blocking, is_wrapped, is_same_thread):
    lock = blocking.lock("pooled")
    acquire = functools.partial(acquire_in_function, lock) if is_wrapped else lock.acquire
    with ThreadPoolExecutor(1) as pool:
        token = pool.submit(acquire).result() if is_same_thread else in_other_thread(acquire)
        blocking.break_lock("pooled", token)
        pool.submit(acquire).result()
        with pytest.raises(LockLost):
            pool.submit(in_copied_context, blocking.put, "k", "late", holding=lock).result()
        with pytest.raises(LockLost):
            pool.submit(blocking.put, "k", "late", holding=lock).result()
        with pytest.warns(UserWarning, match="'owned' is false"):
            assert not pool.submit(lambda: lock.owned).result()
        with pytest.warns(UserWarning, match="several acquisitions"):
            pool.submit(lock.release).result()
        assert lock.locked()
        pool.submit(lock.release).result()
    assert not lock.locked()


def test_context_that_moves_between_pool_calls_owns_its_hold_after_a_loss(blocking):
    """asgiref's `sync_to_async` runs the calls of one request like this."""
    lock = blocking.lock("carried")
    blocking.break_lock("carried", in_other_thread(lock.acquire))
    context = contextvars.Context()

    def in_request(function):
        return context.run(function)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(in_request, lock.acquire).result()
        assert pool.submit(in_request, lambda: lock.owned).result()
        pool.submit(in_request, lock.release).result()
    assert not lock.locked()


def test_other_thread_of_the_same_pool_does_not_lend_its_hold(blocking):
    lock = blocking.lock("two threads")

    def acquire_first():
        token = lock.acquire()
        blocking.break_lock("two threads", token)
        # This thread is busy, so the pool starts its second one.
        pool.submit(lock.acquire).result()
        with pytest.raises(LockLost):
            pool.submit(blocking.put, "k", "late", holding=lock).result()

    with ThreadPoolExecutor(2) as pool:
        pool.submit(acquire_first).result()
    with pytest.warns(UserWarning, match="several acquisitions"):
        lock.release()
    lock.release()
    assert not lock.locked()


def test_workers_with_an_executor_each_own_their_holds_after_a_loss(blocking):
    lock = blocking.lock("dedicated")
    with ThreadPoolExecutor(1) as broken, ThreadPoolExecutor(1) as successor:
        blocking.break_lock("dedicated", broken.submit(acquire_in_function, lock).result())
        successor.submit(acquire_in_function, lock).result()
        with pytest.raises(LockLost):
            broken.submit(blocking.put, "k", "late", holding=lock).result()
        assert not broken.submit(lambda: lock.owned).result()
        assert successor.submit(lambda: lock.owned).result()
        successor.submit(lock.release).result()
    assert not lock.locked()


@pytest.mark.parametrize("run", [operator.call, in_copied_context])
def test_exit_in_a_pool_after_a_loss_keeps_both_holds_until_the_second_exit(blocking, run):
    lock = blocking.lock("exited")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(run, lock.__enter__).result()
        blocking.break_lock("exited", lock.holder().token)
        pool.submit(run, lock.__enter__).result()
        for is_last in (False, True):
            with pytest.raises(LockLost):
                pool.submit(run, blocking.put, "k", "late", holding=lock).result()
            warns = nullcontext() if is_last else pytest.warns(UserWarning, match="several acq")
            with warns, pytest.raises(LockLost):
                pool.submit(run, lock.__exit__, None, None, None).result()
            assert lock.locked() != is_last


def test_submitted_call_owns_its_acquisition_until_it_returns(blocking):
    lock = blocking.lock("running")
    blocking.break_lock("running", lock.acquire())

    def work():
        acquire_in_function(lock)
        blocking.put("k", "successor", holding=lock)
        lock.release()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(work).result()
    assert not lock.locked()
    lock.release()
