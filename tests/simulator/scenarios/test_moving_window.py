"""Concurrent hits on the moving window of a rate limit."""

import asyncio

import pytest

from kvorum import ClientClosed
from kvorum._kv.circuit_breaker import OUTAGES
from kvorum._recipes.moving_window import MovingWindows, recent_hits
from tests.simulator.scenarios.process_cluster import quiet_cluster, run_client, run_processes
from tests.simulator.world.scheduler import SECOND

KEY = b"window"
SECONDS = 3600


def windows_of(kv):
    return MovingWindows(kv._recipes, lambda: 1e9)


async def recorded(kv):
    return [cost for _, cost in recent_hits(await kv.get(KEY), 0)]


async def until_sent(kv, request):
    while not any(call.request == request for call in kv._caller.dispatcher.pending.calls):
        await asyncio.sleep(1e-5)


def test_tasks_share_their_writes():
    async def program(process):
        async with process.client() as kv:
            windows, replica = windows_of(kv), setup.cluster.nodes[0].manager.replicas[1]

            async def hit_three_times(number):
                await asyncio.sleep(number * 1e-4)
                return sum([await windows.hit(KEY, SECONDS, 1, 90) for _ in range(3)])

            await kv.put("session", "open")
            before = replica.applied[0]
            assert sum(await asyncio.gather(*map(hit_three_times, range(32)))) == 90
            assert replica.applied[0] - before <= 16
            assert await recorded(kv) == [1] * 90
            assert not windows._active

    with quiet_cluster(partitions=1) as setup:
        setup.enter(program).start()


def test_batch_is_decided_in_order():
    async def program(kv):
        windows = windows_of(kv)
        hits = [windows.hit(KEY, SECONDS, cost, 5) for cost in (3, 3, 0, -9, 2, 1)]
        assert await asyncio.gather(*hits) == [True, False, True, True, True, False]
        assert await recorded(kv) == [3, 2]

    run_client(program)


def test_clients_share_an_exact_limit():
    accepted = []

    async def program(process):
        async with process.client() as kv:
            windows = windows_of(kv)
            for _ in range(5):
                hits = [windows.hit(KEY, SECONDS, 1, 50) for _ in range(4)]
                accepted.extend(await asyncio.gather(*hits))

    run_processes(*[program] * 4)
    assert (accepted.count(True), accepted.count(False)) == (50, 30)


@pytest.mark.parametrize(("request_name", "costs"), [("get", [2]), ("txn", [1, 2])])
def test_cancelled_hit_spares_the_others_and_counts_only_if_written(request_name, costs):
    async def program(kv):
        windows = windows_of(kv)
        await kv.get(KEY)
        first, second = (asyncio.create_task(windows.hit(KEY, SECONDS, c, 9)) for c in (1, 2))
        await until_sent(kv, request_name)
        queued = asyncio.create_task(windows.hit(KEY, SECONDS, 3, 9))
        await asyncio.sleep(0)
        first.cancel()
        queued.cancel()
        assert await second
        await asyncio.sleep(1)
        assert await recorded(kv) == costs

    run_client(program)


def test_queued_hits_fail_by_their_own_deadlines_in_an_outage():
    async def program(process):
        async with process.client(timeout=1) as kv:
            windows, loop = windows_of(kv), asyncio.get_running_loop()
            assert await windows.hit(KEY, SECONDS, 1, 99)
            for stream in process._streams.values():
                stream.deliver = lambda data: None

            async def seconds_to_fail(delay):
                await asyncio.sleep(delay)
                started_at = loop.time()
                with pytest.raises(OUTAGES):
                    await windows.hit(KEY, SECONDS, 1, 99)
                return loop.time() - started_at

            assert max(await asyncio.gather(*map(seconds_to_fail, (0, 0, 0.01, 0.02)))) < 1.1

    run_processes(program)


@pytest.mark.parametrize("request_name", ["get", "txn"])
def test_pause_beyond_the_timeout_fails_no_hit(request_name):
    async def program(process):
        async with process.client(timeout=1) as kv:
            windows = windows_of(kv)
            await kv.put("session", "open")
            first = asyncio.create_task(windows.hit(KEY, SECONDS, 1, 9))
            await until_sent(kv, request_name)
            queued = asyncio.create_task(windows.hit(KEY, SECONDS, 2, 9))
            await asyncio.sleep(0)
            setup.scheduler.after(1, process.pause)
            setup.scheduler.after(2 * SECOND, process.resume)
            assert await asyncio.gather(first, queued) == [True, True]
            assert await recorded(kv) == [1, 2]

    with quiet_cluster(partitions=1) as setup:
        setup.enter(program).start()


def test_close_fails_every_hit():
    async def program(kv):
        windows = windows_of(kv)
        await kv.get(KEY)
        reading = asyncio.create_task(windows.hit(KEY, SECONDS, 1, 9))
        await until_sent(kv, "get")
        queued = asyncio.create_task(windows.hit(KEY, SECONDS, 1, 9))
        await kv.close()
        for hit in (reading, queued):
            with pytest.raises(ClientClosed):
                await hit

    run_client(program)
