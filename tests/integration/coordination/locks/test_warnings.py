"""The arguments of `acquire`, and the warnings about mistakes."""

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
    assert other.acquire(timeout=0.05) is False
    with pytest.raises(InvalidRequest):
        other.acquire(blocking=False, timeout=1)
    with pytest.raises(TypeError, match="use timeout="):
        other.acquire(30)
    lock.release()
    assert other.acquire(timeout=-1) == other.token
    other.release()


def test_collected_lock_warns_and_stays_held(blocking):
    def forget():
        blocking.lock("forgotten").acquire()
        blocking.get("k")
        gc.collect()

    with pytest.warns(UserWarning, match="garbage collected while held"):
        forget()
    assert blocking.lock("forgotten").locked()
