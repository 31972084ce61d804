"""Rule 3 of `ownership`: the hold in a context, and losses that are not released."""

import asyncio
import gc
import sys

import pytest

from kvorum import (
    AsyncClient,
    LockLost,
)
from kvorum._recipes.locks.hold import Hold
from kvorum._recipes.locks.owner import _recorded
from kvorum.testing import Cluster
from tests.integration.coordination.locks.callers import in_other_thread, lose
from tests.simulator.scenarios.partition_keys import key_for


def test_context_forgets_failed_and_released_acquisitions(blocking):
    def poll():
        with blocking.lock("polled"):
            for _ in range(20):
                assert not blocking.lock("polled").try_acquire()
                with blocking.lock("inner"):
                    pass
        return len(_recorded.get())

    assert in_other_thread(poll) == 2


def count_holds():
    gc.collect()
    return sum(type(one) is Hold for one in gc.get_objects())


async def test_task_does_not_retain_released_locks(cluster):
    before = count_holds()
    async with AsyncClient(cluster.endpoints, timeout=30) as kv:
        for _ in range(20):
            async with kv.lock("repeated"):
                pass
        assert count_holds() - before <= 1


async def test_leader_job_owns_its_leadership(kv, blocking):
    async def is_owner(leadership):
        return leadership.owned

    assert await kv.run_as_leader("job", is_owner)
    assert blocking.run_as_leader("job", lambda leadership: leadership.owned)


def test_lost_reentrant_lock_can_be_acquired_once_each_entry_has_checked_owned(blocking):
    lock = blocking.lock("nested", reentrant=True)
    lock.acquire()
    lock.acquire()
    lose(blocking, lock, "nested")
    assert not lock.owned
    with pytest.raises(LockLost, match="release it first"):
        lock.acquire()
    assert not lock.owned
    with lock:
        assert in_other_thread(lambda: lock.held)


def test_plain_lock_can_be_entered_after_owned_has_reported_its_loss(blocking):
    lock = blocking.lock("plain")
    lock.acquire()
    lose(blocking, lock, "plain")
    assert not lock.owned
    with lock:
        assert lock.owned


def test_holder_that_saw_its_loss_does_not_affect_its_successor(blocking):
    lock = blocking.lock("succeeded")
    lock.acquire()
    lose(blocking, lock, "succeeded")
    assert not lock.owned
    in_other_thread(lock.acquire)
    assert lock.lost.is_set()
    lock.release()
    assert lock.locked()


@pytest.mark.skipif(sys.version_info < (3, 12), reason="eager tasks need Python 3.12")
def test_fenced_write_to_another_partition_works_with_eager_tasks():
    async def program():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        async with AsyncClient(cluster.endpoints, timeout=30) as kv, kv.lock("{l}") as lock:
            key = await key_for(kv, is_near=False)
            await asyncio.gather(*(kv.increment(key, holding=lock) for _ in range(3)))
            assert (await kv.get(key)).text == "3"

    with Cluster(1, partitions=2) as cluster:
        asyncio.run(program())


def test_reentry_through_another_object_has_a_fence_and_an_event_of_its_own(blocking):
    inner = blocking.lock("two objects", reentrant=True)
    lost = inner.lost
    blocking.lock("two objects", reentrant=True).acquire()
    inner.acquire()
    blocking.put("k", "v", holding=inner)
    lose(blocking, inner, "two objects")
    assert lost.is_set()


def test_suspended_generator_does_not_hide_the_hold_of_its_caller(blocking):
    permit = blocking.semaphore("suspended", permits=2).permit()

    def steps():
        token = permit.acquire()
        yield
        assert permit.token == token
        permit.release()

    with permit as held:
        for _ in steps():
            assert permit.token == held.token
        assert [info.token for info in blocking.locks("suspended")] == [held.token]
