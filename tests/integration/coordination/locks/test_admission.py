"""Many waiters of one `Lock` object, also in successive event loops."""

import asyncio

import pytest

from kvorum import (
    AsyncClient,
    Client,
    FencedResource,
    LimitExceeded,
    Locked,
)
from kvorum._io.loop_lock import LoopLock
from kvorum._recipes.locks.admission import ADMITTED_MAX
from tests.kit.cluster import eventually
from tests.kit.guarded import guarded_cluster


async def test_deferred_waiters_keep_their_order_and_timeouts(kv):
    lock = kv.lock("crowded")
    order = []

    @lock
    async def work(number):
        order.append(number)

    async def are_admitted():
        return len(await kv.locks("crowded")) == 1 + ADMITTED_MAX

    async with kv.lock("crowded"):
        waiters = asyncio.gather(*map(work, range(3 * ADMITTED_MAX)))
        await eventually(are_admitted, "the first waiters are in the cluster")
        assert await asyncio.create_task(lock.acquire(timeout=0.01)) is False
        impatient = kv.lock("crowded", timeout=0)
        calls = [impatient.acquire() for _ in range(3 * ADMITTED_MAX)]
        assert set(map(type, await asyncio.gather(*calls, return_exceptions=True))) == {Locked}
    await waiters
    assert order == list(range(3 * ADMITTED_MAX))


@pytest.mark.parametrize("limit", ["--user-leases-max", "--user-watches-max"])
async def test_tasks_that_share_a_lock_succeed_under_a_low_user_limit(tmp_path, limit):
    async with (
        guarded_cluster(tmp_path, 1, options=[limit, "2"]) as cluster,
        cluster.client_of("team") as team,
    ):
        lock = team.lock("team/crowded")

        @lock
        async def add():
            return await team.increment("team/sum", holding=lock)

        await asyncio.gather(*(add() for _ in range(20)))
        assert (await team.get("team/sum")).value == b"20"


async def test_waiters_fail_if_other_leases_use_up_the_limit(tmp_path):
    async with (
        guarded_cluster(tmp_path, 1, options=["--user-leases-max", "1"]) as cluster,
        cluster.client_of("team") as team,
        team.lock("team/other"),
    ):
        lock = team.lock("team/crowded")
        errors = await asyncio.gather(*(lock.acquire() for _ in range(20)), return_exceptions=True)
        assert set(map(type, errors)) == {LimitExceeded}


def test_waiter_that_ends_with_its_loop_leaves_the_queue(cluster):
    kv = AsyncClient(cluster.endpoints, timeout=30)
    lock = kv.lock("left over", ttl=600, timeout=30)

    async def is_waiting():
        return len(await kv.locks("left over")) == 2

    async def first():
        await lock.acquire()
        waiter = asyncio.create_task(lock.acquire())
        await eventually(is_waiting, "the waiter is in the queue")
        return waiter

    async def second():
        async with kv:
            await lock.release()
            async with lock:
                return lock.owned

    waiter = asyncio.run(first())
    assert waiter.cancelled()
    assert not asyncio.all_tasks(waiter.get_loop())
    with Client(cluster.endpoints, timeout=30) as operator:
        assert len(operator.locks("left over")) == 1
    assert asyncio.run(second())


@pytest.mark.parametrize("kind", ["resource", "loop lock"])
def test_contended_local_lock_works_in_successive_loops(kind):
    resource = FencedResource()
    enter = LoopLock().current if kind == "loop lock" else lambda: resource.access_async(1)
    events = []

    async def use():
        async with enter():
            events.append("in")
            await asyncio.sleep(0)
            events.append("out")

    async def contend():
        await asyncio.gather(use(), use())

    asyncio.run(contend())
    asyncio.run(contend())
    assert events == ["in", "out"] * 4
