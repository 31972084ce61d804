"""Tests of many waiters whose timeouts are shorter than the wait queue, in simulated time."""

import asyncio
from contextlib import AsyncExitStack, suppress
from itertools import pairwise

import pytest

from kvorum import ClientClosed, Locked
from kvorum_server.config.options import Config
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.process_cluster import quiet_cluster
from tests.simulator.world.scheduler import MILLISECOND

LOCKS = {
    "lock": lambda kv: kv.lock("job"),
    "permit": lambda kv: kv.semaphore("job", permits=2).permit(),
}


@pytest.mark.parametrize("timeout", [0, 0.03])
@pytest.mark.parametrize("kind", LOCKS)
@pytest.mark.rotated(after=1)
def test_waiters_that_time_out_in_succession_do_not_keep_a_lock_idle(kind, timeout) -> None:
    holders = []
    tokens = []

    async def request(kv, delay: float) -> None:
        await asyncio.sleep(delay)
        lock = LOCKS[kind](kv)
        if token := await lock.acquire(timeout=timeout):
            tokens.append(token)
            holders.append(token)
            await asyncio.sleep(0.05)
            assert holders == [token]
            holders.clear()
            await lock.release()

    async def program(process: Process) -> None:
        async with process.client() as kv, LOCKS["permit"](kv):  # one permit remains
            await asyncio.gather(*(request(kv, 0.003 * number) for number in range(300)))
            await asyncio.sleep(1)
            assert not await LOCKS[kind](kv).locked()

    with quiet_cluster(delay_min=5 * MILLISECOND) as setup:
        setup.enter(program).start()
    assert len(tokens) >= 6, "a hold and its round trips take less than 0.15 s"
    assert tokens == sorted(tokens)


def test_waiter_that_is_cancelled_around_its_timeout_does_not_keep_the_lock() -> None:
    async def program(process: Process) -> None:
        async with process.client() as kv:
            for milliseconds in range(30):
                lock = kv.lock("job")
                async with kv.lock("job"):
                    waiting = asyncio.create_task(lock.acquire(timeout=0.05))
                    await asyncio.sleep(0.055)
                await asyncio.sleep(milliseconds / 1000)
                if waiting.cancel():
                    with pytest.raises(asyncio.CancelledError):
                        await waiting
                else:
                    assert waiting.result()
                    await lock.release()
                await asyncio.sleep(0.1)
                assert not await lock.locked()

    with quiet_cluster(delay_min=5 * MILLISECOND) as setup:
        setup.enter(program).start()


def test_overloaded_pessimistic_counter_keeps_counting() -> None:
    async def add(kv, delay: float) -> int:
        await asyncio.sleep(delay)
        with suppress(Locked):
            await kv.counter("hits", mode="pessimistic").add(timeout=0.1)
            return 1
        return 0

    async def program(process: Process) -> None:
        async with process.client() as kv:
            added = await asyncio.gather(*(add(kv, 0.003 * number) for number in range(300)))
            assert int((await kv.get("hits")).value) == sum(added) >= 6

    with quiet_cluster(delay_min=5 * MILLISECOND) as setup:
        setup.enter(program).start()


def test_overloaded_shared_lock_object_keeps_admitting_holders() -> None:
    acquired_at = []

    async def program(process: Process) -> None:
        async def request(delay: float) -> None:
            await asyncio.sleep(delay)
            started_at = process.loop.time()
            with suppress(Locked):
                async with lock:
                    acquired_at.append(process.loop.time())
            assert process.loop.time() - started_at < 1.5

        async with process.client() as kv:
            await kv.put("key", "connected")
            lock = kv.lock("job", timeout=1)
            await asyncio.gather(*(request(number / 300) for number in range(1200)))

    with quiet_cluster(delay_min=25 * MILLISECOND) as setup:
        setup.enter(program).start()
    assert max(later - earlier for earlier, later in pairwise(acquired_at)) < 0.5


def test_readers_of_a_shared_object_do_not_time_out_behind_each_other() -> None:
    async def program(process: Process) -> None:
        async with process.client() as kv:
            lock = kv.read_write_lock("config", timeout=2)

            @lock.read()
            async def read() -> bool:
                return True

            async with lock.write():
                readers = asyncio.gather(*(read() for _ in range(500)), return_exceptions=True)
                await asyncio.sleep(0.1)
            async with lock.write():  # must not overtake the readers
                await asyncio.sleep(3)
            assert (await readers).count(True) == 500

    with quiet_cluster(delay_min=25 * MILLISECOND, config=Config()) as setup:
        setup.enter(program).start()


def test_permits_of_one_semaphore_object_share_the_limit_of_waiters() -> None:
    async def program(process: Process) -> None:
        async def work() -> int:
            async with semaphore.permit() as permit:
                return permit.token

        async with process.client() as kv:
            semaphore = kv.semaphore("api", permits=100)
            async with AsyncExitStack() as stack:
                for _ in range(100):
                    await stack.enter_async_context(semaphore.permit())
                waiters = asyncio.gather(*(work() for _ in range(530)))
                await asyncio.sleep(1)
                assert len(await kv.locks("api")) == 100 + 512
            tokens = await waiters
            assert tokens == sorted(set(tokens))

    with quiet_cluster(config=Config()) as setup:
        setup.enter(program).start()


def test_close_at_any_moment_of_an_acquisition_leaves_the_lock_free() -> None:
    async def program(process: Process) -> None:
        async with process.client() as observer:
            for milliseconds in range(0, 80, 3):
                async with process.client() as kv:
                    lock = kv.lock("job", ttl=60)
                    acquiring = asyncio.create_task(lock.acquire())
                    await asyncio.sleep(milliseconds / 1000)
                with suppress(ClientClosed):
                    await acquiring
                await asyncio.sleep(0.1)
                assert not await observer.lock("job").locked()

    with quiet_cluster(delay_min=5 * MILLISECOND) as setup:
        setup.enter(program).start()


def test_second_cancellation_of_a_waiter_keeps_its_message() -> None:
    async def program(process: Process) -> None:
        async with process.client() as kv, kv.lock("job"):
            for iterations in range(1, 10):
                waiting = asyncio.create_task(kv.lock("job").acquire())
                await asyncio.sleep(0.1)
                waiting.cancel("first")
                for _ in range(iterations):
                    await asyncio.sleep(0)
                expected = "second" if waiting.cancel("second") else "first"
                with pytest.raises(asyncio.CancelledError, match=expected):
                    await waiting

    with quiet_cluster() as setup:
        setup.enter(program).start()
