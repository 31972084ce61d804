"""Time limits with the default options, in simulated time.

The integration tests cover the same behaviour with real processes, but assert no durations.
"""

import asyncio
import cProfile
from dataclasses import replace

import pytest

from kvorum import DeadlineExceeded, LockLost, Put, Unavailable, UnknownOutcome
from kvorum_server.config.options import Config
from kvorum_server.consensus import PROTOCOLS
from kvorum_server.discovery.members import view_of
from tests.kit.cases import rotated_after
from tests.simulator.clients.process import ProcessClient
from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, quiet_cluster, run_processes
from tests.simulator.world.scheduler import MILLISECOND, SECOND

TTL = 1.5


@pytest.fixture(params=PROTOCOLS)
def consensus(request):
    return request.param


@pytest.fixture(params=rotated_after(1, [1, 2, 3]), ids="seed {}".format)
def setup(request, consensus):
    with quiet_cluster(seed=request.param, nodes=3, config=Config(consensus=consensus)) as setup:
        yield setup


def run(setup, program):
    """Run ``program(kv)`` with a connected client."""

    async def connect(process):
        async with process.client(timeout=30) as kv:
            await kv.put("ready", "yes")
            await program(kv)

    setup.enter(connect).start()
    setup.finish()


def leader_of(setup):
    return next(node for node in setup.cluster.nodes if node.manager.replicas[1].is_leader)


def crash(setup, *nodes):
    for node in nodes:
        node.crash(power_loss=False)
    setup.cluster.links_changed()


def restart(setup, *nodes):
    for node in nodes:
        node.start()
    setup.cluster.links_changed()


def now():
    return asyncio.get_running_loop().time()


def test_lease_lock_and_leadership_with_short_ttl_survive_leader_crash(setup):
    async def program(kv):
        async with (
            kv.lease(ttl=TTL) as lease,
            kv.election("scheduler", ttl=TTL).campaign("first") as leadership,
        ):
            await kv.put("service", "here", lease=lease)
            second = kv.lock("nightly", ttl=TTL)
            async with kv.lock("nightly", ttl=TTL) as lock:
                token, waiter = lock.token, asyncio.create_task(second.acquire())
                crash(setup, leader := leader_of(setup))
                await asyncio.sleep(3 * TTL)
                assert not any(held.lost.is_set() for held in (lease, leadership, lock))
                assert not waiter.done()
                assert await kv.get("service") is not None
            assert await waiter > token
            await second.release()
        restart(setup, leader)

    run(setup, program)


def test_lock_holder_is_interrupted_within_the_ttl_of_an_outage(setup):
    async def program(kv):
        began = []

        async def hold():
            async with kv.lock("nightly", ttl=4, cancel_on_loss=True):
                began.append(now())
                for node in setup.cluster.nodes:
                    node.pause()
                await asyncio.Event().wait()

        with pytest.raises(LockLost):
            await hold()
        assert now() - began[0] <= 4
        for node in setup.cluster.nodes:
            node.resume()

    run(setup, program)


def test_take_never_returns_a_job_that_is_already_lost(setup):
    """The consumer gives up its lease during the outage, although the restarted nodes keep it."""

    async def program(kv):
        queue = kv.queue("away", ttl=TTL)

        async def work():
            async with queue.take() as job:
                assert job.remaining > 0
                assert not job.lost.is_set()
                return job.deliveries

        working = asyncio.create_task(work())
        await asyncio.sleep(0.3)
        crash(setup, *setup.cluster.nodes)
        await asyncio.sleep(1.5 * TTL)
        restart(setup, *setup.cluster.nodes)
        await queue.put("to: ada")
        assert await working > 0
        assert await queue.size() == 0

    run(setup, program)


def test_crashed_leader_leaves_dns_within_two_seconds(setup):
    def published(node):
        return {one.name for one in view_of(node.manager).nodes if one.is_healthy}

    async def program(kv):
        await asyncio.sleep(1)
        leader = leader_of(setup)
        others = [node for node in setup.cluster.nodes if node is not leader]
        assert all(leader.name in published(node) for node in others)
        crash(setup, leader)
        await asyncio.sleep(2)
        assert all(published(node) == {one.name for one in others} for node in others)
        restart(setup, leader)

    run(setup, program)


def test_stopping_leader_can_exit_within_one_second(setup):
    async def program(kv):
        leader = leader_of(setup)
        leader.stop()
        await asyncio.sleep(1)
        assert not leader.manager.leads
        assert leader.manager.has_saved_log_time
        assert leader_of(setup) is not leader

    run(setup, program)


def test_calls_to_unreachable_cluster_fail_at_their_timeout(setup):
    async def program(process):
        crash(setup, *setup.cluster.nodes)
        async with process.client(timeout=0.6) as kv:
            for call in (
                lambda: kv.get("x"),
                lambda: kv.put("x", "1"),
                lambda: anext(aiter(kv.scan())),
                lambda: kv.increment("x"),
                kv.members,
            ):
                began = now()
                with pytest.raises(Unavailable):
                    await call()
                assert now() - began == pytest.approx(0.6, abs=0.1)
        restart(setup, *setup.cluster.nodes)

    setup.enter(program).start()
    setup.finish()


# --- The first connection and the grant of a `Lease` count towards the timeout of a call ---

TIMEOUT = 3

CALLS = {
    "put": lambda kv: kv.put("k", "v", timeout=TIMEOUT),
    "put with ttl": lambda kv: kv.put("k", "v", ttl=9, timeout=TIMEOUT),
    "put_many": lambda kv: kv.put_many({"k": "v"}, timeout=TIMEOUT),
    "get": lambda kv: kv.get("k", timeout=TIMEOUT),
    "count": lambda kv: kv.count(prefix="k", timeout=TIMEOUT),
    "txn": lambda kv: kv.txn(then=[Put("k", "v")], timeout=TIMEOUT),
    "grant_lease": lambda kv: kv.grant_lease(9, timeout=TIMEOUT),
    "members": lambda kv: kv.members(timeout=TIMEOUT),
    "holder": lambda kv: kv.lock("k").holder(timeout=TIMEOUT),
    "transaction get": lambda kv: kv.run_transaction(lambda t: t.get("k"), timeout=TIMEOUT),
}


async def check_times_out(call):
    began = now()
    with pytest.raises((DeadlineExceeded, Unavailable, UnknownOutcome)):
        await call
    assert now() - began == pytest.approx(TIMEOUT, abs=0.4)


@pytest.mark.parametrize("name", CALLS)
def test_call_that_connects_late_ends_by_its_deadline(name):
    async def program(process):
        first, *others = setup.cluster.nodes
        crash(setup, first, *others)
        process.loop.call_later(1, restart, setup, first)  # reachable, but without a quorum
        async with ProcessClient(process, list(process.nodes), timeout=30) as kv:
            await check_times_out(CALLS[name](kv))
        restart(setup, *others)

    with quiet_cluster(nodes=3) as setup:
        setup.enter(program).start()


def test_concurrent_writes_that_grant_a_lease_end_by_their_deadlines():
    async def program(process):
        async with process.client(timeout=30) as kv, kv.lease(ttl=60) as lease:
            crash(setup, *setup.cluster.nodes)
            await check_times_out(kv.put("k", "v", lease=lease, timeout=TIMEOUT))
            slow = asyncio.create_task(kv.put("k", "v", lease=lease))
            await asyncio.sleep(1)
            await check_times_out(kv.txn(then=[Put("k", "v", lease=lease)], timeout=TIMEOUT))
            restart(setup, *setup.cluster.nodes)
            await slow

    with quiet_cluster(partitions=2) as setup:
        setup.enter(program).start()


def test_pause_during_the_first_connection_does_not_use_up_the_timeout():
    async def program(process):
        async with process.client() as kv:
            connecting = asyncio.create_task(kv._caller.connect("put", TIMEOUT))
            await asyncio.sleep(0)
            setup.scheduler.after(2 * TIMEOUT * SECOND, process.resume)
            process.pause()
            _, remaining = await connecting
            assert remaining == pytest.approx(TIMEOUT, abs=0.4)

    with quiet_cluster() as setup:
        setup.enter(program).start()


def test_calls_that_wait_for_a_connection_or_a_grant_do_not_poll():
    async def count_timers(start_call):
        with cProfile.Profile() as profile:
            await asyncio.gather(*(start_call() for _ in range(200)), return_exceptions=True)
        code = asyncio.TimerHandle.__init__.__code__
        return sum(entry.callcount for entry in profile.getstats() if entry.code is code)

    async def program(process):
        async with process.client() as kv, kv.lease(ttl=60) as lease:
            crash(setup, *setup.cluster.nodes)
            assert 0 < await count_timers(lambda: kv.put("k", "v", lease=lease)) < 1000
            async with ProcessClient(process, list(process.nodes)) as unconnected:
                assert 0 < await count_timers(lambda: unconnected.get("k")) < 1000
            restart(setup, *setup.cluster.nodes)

    with quiet_cluster(partitions=2) as setup:
        setup.enter(program).start()


def test_waiting_writes_take_over_the_grant_of_a_cancelled_write():
    async def program(process):
        async with process.client() as kv, kv.lease() as lease:
            puts = [asyncio.create_task(kv.put("k", "v", lease=lease)) for _ in range(5)]
            await asyncio.sleep(0)
            for put in puts[:2]:
                put.cancel()
            await asyncio.gather(*puts[2:])
            assert (await kv.get("k")).version == 3

    with quiet_cluster(partitions=2) as setup:
        setup.enter(program).start()


def test_lock_is_released_behind_a_backlog_that_exceeds_the_timeout():
    async def program(process):
        async with process.client(timeout=1) as kv:
            lock = kv.lock("lock", ttl=60)
            await lock.acquire()

            async def load(writer):
                while True:
                    puts = [Put(f"{writer}/{key}", "") for key in range(40)]
                    await kv.txn(then=puts, timeout=60)

            writers = [asyncio.create_task(load(writer)) for writer in range(60)]
            await asyncio.sleep(1)
            await lock.release()
            await asyncio.sleep(4)  # the backlog takes 2.4 s
            is_locked = await kv.lock("lock").locked()
            for writer in writers:
                writer.cancel()
            await asyncio.wait(writers)
            assert not is_locked

    config = replace(QUIET_CONFIG, entry_commands_max=40)
    run_processes(program, partitions=1, config=config, row_time=MILLISECOND)
