"""The work that a block leaves running, and the end of the fence of `acquire`."""

import asyncio
import gc
from contextlib import suppress
from threading import Event

import pytest
from apscheduler.schedulers.asyncio import AsyncIOScheduler

from kvorum import Client, InvalidRequest, LeaseLost, LockLost, unfenced
from kvorum_proto.wire.fences import FENCES_MAX


class OwnError(Exception):
    pass


@pytest.fixture
def name(request):
    return request.node.name


@pytest.fixture(params=["lock", "leadership", "grouped job"])
async def block(request, kv, name):
    if request.param == "grouped job":
        await kv.queue(name).put("", group="g")
        return kv.queue(name).take()
    return kv.lock(name) if request.param == "lock" else kv.election(name).campaign()


async def test_thread_behind_a_timeout_is_rejected_and_logged_once(
    kv, blocking, block, name, caplog
):
    may_write = Event()

    def write():
        may_write.wait()
        for _ in range(2):
            with pytest.raises(LeaseLost, match=r"ended with an exception.*unfenced"):
                blocking.put(name, "stale")

    with suppress(TimeoutError):
        async with block, asyncio.timeout(0):
            thread = asyncio.ensure_future(asyncio.to_thread(write))
            await asyncio.shield(thread)
    await kv.put(name, "next")
    may_write.set()
    await thread
    assert (await kv.get(name)).text == "next"
    assert sum("unfenced" in record.message for record in caplog.records) == 1


async def test_descendant_of_a_leftover_task_is_rejected_unless_exempt(kv, block, name):
    has_exited = asyncio.Event()

    async def start_child():
        await has_exited.wait()
        return asyncio.create_task(kv.put(f"{name}/stale", ""))

    async def audit():
        await has_exited.wait()
        await kv.put(f"{name}/audit", "")

    with suppress(OwnError):
        async with block:
            parent = asyncio.create_task(start_child())
            with unfenced():
                exempt = asyncio.create_task(audit())
            raise OwnError
    has_exited.set()
    with pytest.raises(LeaseLost):
        await (await parent)
    await exempt
    assert [item.key async for item in kv.scan(prefix=f"{name}/")] == [f"{name}/audit".encode()]


async def test_task_left_by_a_blocking_block_is_rejected(kv, blocking, name):
    with suppress(OwnError), blocking.lock(name):
        task = asyncio.create_task(kv.put(name, "stale"))
        raise OwnError
    with pytest.raises(LockLost):
        await task


async def test_scheduler_that_a_failed_block_has_touched_keeps_working(kv, blocking, name):
    outcome = asyncio.get_running_loop().create_future()

    async def job():
        try:
            await kv.put(name, "async")
            outcome.set_result(blocking.put(name, "blocking"))
        except LockLost as error:
            outcome.set_exception(error)

    scheduler = AsyncIOScheduler()
    scheduler.start()
    try:
        with suppress(OwnError):
            async with kv.lock(name):
                leftover = asyncio.create_task(asyncio.wait([outcome]))
                scheduler.add_job(job, "interval", seconds=1, misfire_grace_time=None)
                raise OwnError
        await leftover
        await outcome
    finally:
        scheduler.shutdown()


async def test_task_of_a_closed_generator_writes_freely(kv, name):
    has_exited = asyncio.Event()

    async def write():
        await has_exited.wait()
        await kv.put(name, "")

    async def tasks():
        async with kv.lock(name):
            yield asyncio.create_task(write())

    generator = tasks()
    task = await anext(generator)
    await generator.aclose()
    has_exited.set()
    await task


async def test_dispatcher_acquires_shards_for_tasks_that_do_not_affect_each_other(kv, name):
    locks = [kv.lock(f"{name}/{shard}") for shard in range(16)]
    with unfenced():
        tokens = [await lock.acquire() for lock in locks]
    await kv.break_lock(f"{name}/0", tokens[0])
    writes = [kv.put(f"{name}/{shard}", "", holding=lock) for shard, lock in enumerate(locks)]
    results = await asyncio.gather(*writes, return_exceptions=True)
    assert [isinstance(result, LockLost) for result in results] == [True] + [False] * 15
    for lock in locks:
        await lock.release()


@pytest.mark.slow
async def test_write_under_too_many_locks_names_the_remedy(kv, name):
    locks = [kv.lock(f"{{{name}}}{number}", ttl=60) for number in range(FENCES_MAX + 1)]
    for lock in locks:
        await lock.acquire()
    with pytest.raises(InvalidRequest, match=r"acquire further locks in 'with kvorum\.unfenced"):
        await kv.put(name, "")
    await asyncio.gather(*(lock.release() for lock in locks))
    await kv.put(name, "")


@pytest.mark.parametrize("end", ["release", "acquire again", "drop"])
def test_lost_acquisition_fences_nothing_once_the_program_has_given_it_up(blocking, name, end):
    lock = blocking.lock(name)
    blocking.break_lock(name, lock.acquire())
    with pytest.raises(LockLost, match=r"to acquire a lock for other code"):
        blocking.put(name, "stale")
    assert not lock.owned
    with pytest.raises(LockLost):
        blocking.put(name, "stale")
    if end == "release":
        lock.release()
    elif end == "acquire again":
        lock.acquire()
        lock.release()
    else:
        del lock
        gc.collect()
    blocking.put(name, "")


def test_closing_the_client_ends_the_fence_of_its_acquisition(cluster, blocking, name):
    with Client(cluster.endpoints) as other:
        lock = other.lock(name)
        lock.acquire()
    blocking.put(name, "")
    assert not lock.held
