"""The arguments of `acquire`, and the warnings about mistakes."""

import contextvars
import gc

import pytest

from kvorum import (
    InvalidRequest,
)

pytestmark = pytest.mark.filterwarnings("error::UserWarning")


def test_acquire_returns_false_if_taken(blocking):
    lock, other = blocking.lock("taken"), blocking.lock("taken", timeout=60)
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


def test_reader_that_waits_to_write_is_warned(blocking):
    shared = blocking.read_write_lock("upgrade")
    with shared.read(), shared.read(), pytest.warns(UserWarning, match="already holds"):
        assert not shared.write().acquire(timeout=0.05)


def test_collected_lock_warns_and_stays_held(blocking):
    def forget():
        blocking.lock("forgotten").acquire()
        blocking.get("k")
        gc.collect()

    with pytest.warns(UserWarning, match="garbage collected while held"):
        forget()
    assert blocking.lock("forgotten").locked()


async def test_blocking_wait_for_another_task_of_the_thread_warns(blocking):
    lock = blocking.lock("same loop")
    with lock, pytest.warns(UserWarning, match="blocks its event loop"):
        assert not contextvars.Context().run(lock.acquire, timeout=0.01)
