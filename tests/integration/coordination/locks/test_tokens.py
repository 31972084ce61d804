"""Rule 2 of `ownership`: `release(token)` ends one acquisition, from any thread or task."""

import asyncio
import contextvars
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from kvorum import InvalidRequest
from tests.integration.coordination.locks.callers import in_other_thread, lose


@pytest.mark.parametrize("kind", ["permit", "read lock"])
@pytest.mark.parametrize("released", range(3))
def test_release_ends_only_the_acquisition_with_the_token(blocking, kind, released):
    if kind == "permit":
        create = blocking.semaphore("named", permits=3).permit
    else:
        create = blocking.read_write_lock("named").read
    lock, *_ = locks = [create() for _ in range(3)]
    tokens = [one.acquire() for one in locks]
    in_other_thread(partial(lock.release, tokens.pop(released)))
    assert [info.token for info in blocking.locks("named")] == tokens
    for token in tokens:
        lock.release(token)
    assert not blocking.locks("named")


@pytest.mark.parametrize("kind", ["lock", "leadership"])
def test_release_of_a_broken_acquisition_keeps_its_successor(blocking, kind):
    create = (
        partial(blocking.lock, "jobs") if kind == "lock" else blocking.election("jobs").campaign
    )
    broken, lock = create(), create()
    hung = in_other_thread(broken.acquire)
    blocking.break_lock("jobs", hung)
    successor = lock.acquire()
    lock.release(hung)
    blocking.put("k", "v", holding=lock)
    in_other_thread(partial(lock.release, successor))
    assert not lock.locked()


def test_release_rejects_the_lost_token_of_another_lock(blocking):
    lock = blocking.lock("mistaken")
    lost = lock.acquire()
    lose(blocking, lock, "mistaken")
    assert not lock.owned
    with blocking.lock("unrelated") as other, pytest.raises(InvalidRequest, match="no acquisition"):
        other.release(lost)


def test_release_accepts_the_token_of_another_object_with_the_same_name(blocking):
    acquired = blocking.lock("same name")
    token = acquired.acquire()
    with pytest.raises(InvalidRequest, match=f"no acquisition with the token {token}"):
        blocking.lock("other name").release(token)
    blocking.lock("same name").release(token)
    assert not acquired.held
    assert not acquired.locked()


def test_second_release_of_a_token_fails_and_keeps_the_next_holder(blocking):
    lock = blocking.lock("twice")
    token = lock.acquire()
    lock.release(token)
    with lock, pytest.raises(InvalidRequest, match="release it only once"):
        lock.release(token)


def test_release_with_a_token_undoes_one_reentry(blocking):
    lock = blocking.lock("entered twice", reentrant=True)
    with lock:
        in_other_thread(partial(lock.release, lock.acquire()))
        assert lock.owned
    assert not lock.locked()


@pytest.mark.parametrize("token", [False, True, "7", 7.0])
def test_release_rejects_a_value_that_is_not_a_token(blocking, token):
    with blocking.lock("typed") as lock, pytest.raises(TypeError, match="successful acquire"):
        lock.release(token)


async def in_executor(function):
    with ThreadPoolExecutor(1) as pool:
        return await asyncio.get_running_loop().run_in_executor(pool, function)


async def in_thread_and_back(function):
    """Copy the call's context back to the caller, as asgiref's `sync_to_async` does."""
    context = contextvars.copy_context()
    result = await in_executor(partial(context.run, function))
    for variable, value in context.items():
        variable.set(value)
    return result


@pytest.mark.parametrize("offload", [asyncio.to_thread, in_executor, in_thread_and_back])
async def test_owned_warns_after_an_acquisition_in_a_thread(blocking, offload):
    lock = blocking.lock("offloaded")
    token = await offload(lock.acquire)
    with pytest.warns(UserWarning, match=r"'owned' is false.*release\(token\)"):
        assert not lock.owned
    await offload(partial(lock.release, token))
    assert not lock.locked()


async def test_owned_warns_after_an_acquisition_in_another_task(kv):
    lock = kv.lock("wrapped")
    token = await asyncio.shield(lock.acquire())  # acquires in another task
    with pytest.warns(UserWarning, match=r"'owned' is false.*release\(token\)"):
        assert not lock.owned
    await lock.release(token)
    assert not await lock.locked()
