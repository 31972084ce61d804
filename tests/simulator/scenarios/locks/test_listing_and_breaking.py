"""Listing and breaking locks."""

import asyncio

import pytest

from kvorum import InvalidRequest, Item, LockLost
from kvorum._recipes.locks.inspection import contenders_of
from tests.simulator.scenarios.partition_keys import key_for
from tests.simulator.scenarios.process_cluster import run_client


def test_owner_defaults_to_process_except_in_campaign():
    async def program(kv):
        shared = kv.read_write_lock("a")
        for lock, owner in [
            (kv.lock("a"), b"simulated process"),
            (shared.read(), b"simulated process"),
            (kv.semaphore("a", permits=2).permit(), b"simulated process"),
            (kv.lock("a", owner=""), b""),
            (kv.election("a").campaign(), b""),
        ]:
            async with lock:
                assert (await lock.holder()).value == owner

    run_client(program)


@pytest.mark.parametrize("namespace", [None, "team"])
@pytest.mark.filterwarnings("ignore:a call has waited")
def test_locks_lists_every_kind_with_state_and_age(namespace):
    async def program(kv):
        shared, pool = kv.read_write_lock("{c}/1"), kv.semaphore("d", permits=2)
        expected = [
            (kv.election("a").campaign(), b"a", "leader"),
            (kv.lock("b"), b"b", "holding"),
            (kv.lock("b"), b"b", "waiting"),
            (shared.read(), b"{c}/1", "holding"),
            (shared.read(), b"{c}/1", "holding"),
            (shared.write(), b"{c}/1", "waiting"),
            (shared.read(), b"{c}/1", "waiting"),
            (pool.permit(), b"d", "holding"),
            (pool.permit(), b"d", "holding or waiting"),
        ]
        tasks = []
        for lock, _, _ in expected:
            tasks.append(asyncio.create_task(hold(lock)))
            await asyncio.sleep(3)
        found = await kv.locks()
        assert [(one.name, one.state) for one in found] == [row[1:] for row in expected]
        assert [one.age for one in found] == pytest.approx(list(range(27, 0, -3)), abs=1)
        assert not any(one.is_older for one in found)
        assert [one.name for one in await kv.locks("b")] == [b"b", b"b"]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    async def hold(lock):
        async with lock:
            await asyncio.Future()

    run_client(program, namespace=namespace)


def test_age_before_retained_history_is_lower_bound():
    async def program(kv):
        async with kv.lock("a"):
            await asyncio.sleep(20)
            await kv.compact((await kv.put("k", "1")).revision)
            await asyncio.sleep(5)
            (holder,) = await kv.locks()
            assert (holder.is_older, holder.age) == (True, pytest.approx(5, abs=1))

    run_client(program, partitions=1)


def test_malformed_key_is_not_listed():
    assert contenders_of([Item(b"\x00lock\x00{a}\x00x", b"", 1, 1, 1)]) == {}


def test_break_ends_only_the_listed_hold_and_holder_notices():
    async def program(kv):
        stuck, successor = kv.lock("a", ttl=9), kv.lock("a")
        await stuck.acquire()
        waiting = asyncio.create_task(successor.acquire())
        await asyncio.sleep(1)
        holder, waiter = await kv.locks()
        assert holder.age is not None
        with pytest.raises(InvalidRequest, match="only waits"):
            await kv.break_lock("a", waiter.token)
        results = await asyncio.gather(*(kv.break_lock("a", holder.token) for _ in range(2)))
        assert [one.token for one in results if one] == [stuck.token]
        await waiting
        assert await kv.break_lock("a", holder.token) is None
        await asyncio.sleep(3)
        assert (stuck.held, successor.held) == (False, True)
        await successor.release()

    run_client(program)


def test_overlapping_fenced_writes_do_not_starve_break():
    async def program(kv):
        lock, tag = kv.lock("{l}", ttl=600), await key_for(kv, False)

        async def write(number):
            await asyncio.sleep(number / 700)
            while True:
                await kv.put(f"{{{tag}}}/{number}", "1", holding=lock)

        token = await lock.acquire()
        writers = asyncio.gather(*map(write, range(8)), return_exceptions=True)
        await asyncio.sleep(0.1)
        async with asyncio.timeout(2):
            assert await kv.break_lock("{l}", token)
            assert not await lock.locked()
            assert {type(error) for error in await writers} == {LockLost}

    run_client(program)
