"""Rule 4 of `ownership`: calls from a thread or task without a hold."""

import contextvars
import functools
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import (
    InvalidRequest,
    LockLost,
)
from tests.integration.coordination.locks.callers import in_other_thread


def test_other_thread_needs_the_fence_of_a_reused_lock(blocking):
    lock = blocking.lock("shared")
    with ThreadPoolExecutor(1) as pool:
        with lock:
            pool.submit(blocking.put, "k", "1", holding=lock).result()
        with lock:
            pool.submit(blocking.put, "k", "2", holding=lock.fence).result()
            with pytest.raises(LockLost, match="another thread"):
                pool.submit(blocking.put, "k", "3", holding=lock).result()
            blocking.run_transaction(lambda t: t.increment("k", 10), holding=lock)
    assert blocking.get("k").value == b"12"


def test_route_that_names_the_shared_object_is_rejected_or_warned(blocking):
    lock = blocking.lock("dependency")
    write = functools.partial(blocking.increment, "requests", holding=lock)
    lock(write)()
    with lock:
        with pytest.raises(LockLost, match="the value after 'as'"):
            in_other_thread(write)
        with pytest.warns(UserWarning, match="in another context"):
            contextvars.Context().run(write)
    assert blocking.get("requests").value == b"2"


def test_helper_thread_of_lost_holder_does_not_get_the_successors_hold(blocking):
    lock = blocking.lock("helped")
    lost = in_other_thread(lock.acquire)
    blocking.break_lock("helped", lost)
    lock.acquire()
    assert in_other_thread(lambda: lock.token) == lost
    with pytest.warns(UserWarning, match="several acquisitions"):
        in_other_thread(lock.release)
    # The release may have been the successor's, which must not continue unnoticed.
    assert lock.lost.is_set()
    assert lock.locked()
    lock.release()
    assert not lock.locked()
    with pytest.raises(InvalidRequest, match="is not held"):
        lock.release()


@pytest.mark.parametrize("is_loss_known", [True, False])
def test_release_for_the_successor_does_not_hide_the_loss(blocking, is_loss_known):
    lock = blocking.lock("overtaken", ttl=600)
    lost = lock.acquire()
    blocking.break_lock("overtaken", lost)
    if is_loss_known:
        with pytest.raises(LockLost):
            blocking.put("k", "late", holding=lock)
    in_other_thread(lock.acquire)
    with pytest.warns(UserWarning, match="several acquisitions"):
        in_other_thread(lock.release)
    assert (lock.token, lock.held, lock.owned, lock.lost.is_set()) == (lost, False, False, True)
    lock.release()
    assert not lock.locked()


@pytest.mark.parametrize("is_handed_over", [False, True])
def test_release_after_owned_has_reported_a_loss_keeps_the_successors_lock(
    blocking, is_handed_over
):
    lock = blocking.lock("disowned")
    blocking.break_lock("disowned", lock.acquire())
    in_other_thread(lock.acquire)
    assert not lock.owned
    assert not lock.acquire(timeout=0.01)
    if is_handed_over:
        with pytest.warns(UserWarning, match="several acquisitions"):
            in_other_thread(lock.release)
    else:
        lock.release()
    assert lock.locked()
    in_other_thread(lock.release)
    assert not lock.locked()


def test_ambiguous_releases_free_the_permits_when_all_have_arrived(blocking):
    permit = blocking.semaphore("pool", permits=2).permit()
    in_other_thread(permit.acquire)
    in_other_thread(permit.acquire)
    with pytest.warns(UserWarning, match="several acquisitions"):
        permit.release()
    assert len(blocking.locks("pool")) == 2
    with pytest.warns(UserWarning, match=r"call release\(token\)"):
        permit.release()
    assert not blocking.locks("pool")


def test_ambiguous_release_frees_its_last_candidate_beside_a_later_permit(blocking):
    permit = blocking.semaphore("candidates", permits=3).permit()
    _, second = permit.acquire(), permit.acquire()
    with pytest.warns(UserWarning, match="several acquisitions"):
        in_other_thread(permit.release)
    later = permit.acquire()
    permit.release(second)
    assert [info.token for info in blocking.locks("candidates")] == [later]
    permit.release(later)


def test_manual_exit_after_an_ambiguous_one_keeps_the_permit_of_a_later_block(blocking):
    """FastAPI's `contextmanager_in_threadpool` enters and exits like this."""
    permit = blocking.semaphore("manual", permits=3).permit()

    def leave():
        with pytest.warns(UserWarning, match="several acquisitions"):
            in_other_thread(lambda: permit.__exit__(None, None, None))

    in_other_thread(permit.__enter__)
    in_other_thread(permit.__enter__)
    leave()
    later = in_other_thread(permit.__enter__)
    leave()
    assert later.held
    leave()
    assert not blocking.locks("manual")
