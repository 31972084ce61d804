"""Tests of the client's search for a leader during a failover and an outage, in simulated time."""

import asyncio
import logging
from contextlib import aclosing, suppress

import click
import pytest

from kvorum import DeadlineExceeded, KvorumError, LeaseLost, Locked, Unavailable
from kvorum._core import directory
from kvorum._kv.leases import revocations
from kvorum_cli.commands.lease import _keep_alive, keep_alive
from kvorum_cli.exits import Stop
from kvorum_server.config.options import Config
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.partition_keys import key_for
from tests.simulator.scenarios.process_cluster import quiet_cluster
from tests.simulator.world.scheduler import MILLISECOND, SECOND


def failover_seconds(seed: int, fault: str) -> float:
    """Return how long a put takes that starts when the leader crashes or pauses."""
    took: list[float] = []
    with quiet_cluster(seed=seed, nodes=3, config=Config()) as setup:

        async def program(process: Process) -> None:
            async with process.client() as kv:
                await kv.put("key", "before")
                (group,) = setup.cluster.key_groups
                leader = next(n for n in setup.cluster.nodes if n.manager.replicas[group].is_leader)
                leader.pause() if fault == "pause" else leader.crash(power_loss=False)
                setup.cluster.links_changed()
                begin = process.loop.time()
                await kv.put("key", "after")
                took.append(process.loop.time() - begin)
                leader.resume() if fault == "pause" else leader.start()
                setup.cluster.links_changed()

        setup.enter(program).start()
    return took[0]


def outage(log: pytest.LogCaptureFixture, seed: int = 1) -> tuple[float, float]:
    """Stop two of three nodes for 15 s while three clients write. Return the rejected requests per
    second in the last 5 s, and the seconds from the next election to the last client's success.
    """
    log.set_level(logging.DEBUG, "kvorum")
    succeeded_at: list[float] = []
    measured: list[float] = []
    with quiet_cluster(seed=seed, nodes=3, config=Config()) as setup:

        async def write(process: Process) -> None:
            async with process.client() as kv:
                await kv.put("key", "before")
                await asyncio.sleep(2)
                while True:
                    try:
                        await kv.put("key", "after")
                    except KvorumError:
                        continue
                    succeeded_at.append(setup.scheduler.now / SECOND)
                    return

        async def operate(process: Process) -> None:
            await asyncio.sleep(1)
            for node in setup.cluster.nodes[1:]:
                node.crash(power_loss=False)
            setup.cluster.links_changed()
            await asyncio.sleep(10)
            log.clear()
            await asyncio.sleep(5)
            measured.append(sum("rejected" in line for line in log.messages) / 5)
            for node in setup.cluster.nodes[1:]:
                node.start()
            setup.cluster.links_changed()
            while not setup.has_leader:
                await asyncio.sleep(0.005)
            measured.append(setup.scheduler.now / SECOND)

        for program in (write, write, write, operate):
            setup.enter(program).start()
    return measured[0], max(succeeded_at) - measured[1]


def test_clients_back_off_without_quorum_and_resume_soon(caplog: pytest.LogCaptureFixture) -> None:
    rejections_per_second, seconds_to_resume = outage(caplog)
    assert 3 < rejections_per_second <= 15
    assert 0 < seconds_to_resume < 0.5


@pytest.mark.parametrize("fault", ["crash", "pause"])
def test_backoff_does_not_delay_failover(monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    with_backoff = [failover_seconds(seed, fault) for seed in range(3)]
    monkeypatch.setattr(directory, "SEARCH_SECONDS_MAX", directory.SEARCH_SECONDS)
    assert with_backoff == [failover_seconds(seed, fault) for seed in range(3)]


SHORT_CALLS = {
    "put": lambda kv, seconds: kv.put("key", "after", timeout=seconds),
    "get": lambda kv, seconds: kv.get("key", timeout=seconds),
    "balanced get": lambda kv, seconds: kv.get("key", max_staleness=0, timeout=seconds),
    "cancelled put": lambda kv, seconds: asyncio.wait_for(kv.put("key", "after"), seconds),
}


@pytest.mark.parametrize("seconds", [0.03, 0.3])
@pytest.mark.parametrize("name", SHORT_CALLS)
def test_calls_with_short_timeouts_leave_a_paused_leader(name: str, seconds: float) -> None:
    async def program(process: Process) -> None:
        async def repeat(duration: float) -> None:
            end = process.loop.time() + duration
            while process.loop.time() < end:
                with suppress(KvorumError, TimeoutError):
                    await SHORT_CALLS[name](kv, seconds)
                await asyncio.sleep(0.05)

        async with process.client(balancing="round_robin") as kv:
            await kv.put("key", "before")
            await repeat(0.5)
            (group,) = setup.cluster.key_groups
            leader = next(n for n in setup.cluster.nodes if n.manager.replicas[group].is_leader)
            leader.pause()
            setup.cluster.links_changed()
            await repeat(2)
            for _ in range(6):
                await SHORT_CALLS[name](kv, seconds)
            leader.resume()
            setup.cluster.links_changed()

    with quiet_cluster(nodes=3, config=Config()) as setup:
        setup.enter(program).start()


def test_cli_keeps_lease_alive_if_two_renewals_fail() -> None:
    async def program(process: Process) -> None:
        async with process.client() as kv:
            lease = await kv.grant_lease(60)
            await kv.put("service", "up", lease=lease)
            renewing = asyncio.create_task(_keep_alive(kv, lease, once=False))
            await asyncio.sleep(19)
            setup.cluster.network.split([process.endpoint], setup.cluster.endpoints.values())
            await asyncio.sleep(32)
            setup.cluster.network.heal()
            await asyncio.sleep(15)
            renewing.cancel()
            assert await kv.get("service") is not None

    with click.Context(keep_alive), quiet_cluster() as setup:
        setup.enter(program).start()


def test_cli_keeps_lease_alive_while_one_partition_is_down() -> None:
    async def program(process: Process) -> None:
        async with process.client() as kv:
            lease = await kv.grant_lease(3)
            for number in range(20):
                await kv.put(f"service/{number}", "up", lease=lease)
            renewing = asyncio.create_task(_keep_alive(kv, lease, once=False))
            await asyncio.sleep(0.5)
            (node,) = setup.cluster.holders(setup.cluster.key_groups[0])
            node.crash(power_loss=False)
            setup.cluster.links_changed()
            await asyncio.sleep(20)
            node.start()
            setup.cluster.links_changed()
            await asyncio.sleep(10)
            renewing.cancel()
            assert await kv.count(prefix="service/") == 20

    cluster = quiet_cluster(nodes=3, partitions=4, replicas=1, config=Config())
    with click.Context(keep_alive), cluster as setup:
        setup.enter(program).start()


def test_cli_reports_a_revocation_if_each_renewal_is_slow() -> None:
    async def program(process: Process) -> None:
        async with process.client() as kv:
            lease = await kv.grant_lease(2)
            renewing = asyncio.create_task(_keep_alive(kv, lease, once=False))
            await asyncio.sleep(10)
            await kv.revoke_lease(lease)
            with pytest.raises(Stop, match="has ended"):
                await asyncio.wait_for(renewing, 10)

    cluster = quiet_cluster(delay_min=375 * MILLISECOND)
    with click.Context(keep_alive), cluster as setup:
        setup.enter(program).start()


async def is_handed_over(kv, name: str) -> bool:
    """Return whether a waiter with a short timeout gets a lock that is released in time."""
    waiter = kv.lock(name)
    async with kv.lock(name):
        waiting = asyncio.create_task(waiter.acquire(timeout=0.5))
        await asyncio.sleep(0.05)
    # At its timeout, the waiter would get the lock even without a working watch.
    is_prompt, _ = await asyncio.wait([waiting], timeout=0.4)
    if token := await waiting:
        await waiter.release()
    await asyncio.sleep(1.5)
    return bool(token and is_prompt)


def isolate(cluster, node) -> None:
    others = [other.number for other in cluster.nodes if other is not node]
    cluster.network.split([node.number], others)
    cluster.links_changed()


@pytest.mark.parametrize("isolated", range(3))
def test_short_lock_waits_leave_a_node_that_is_cut_off_from_its_peers(isolated: int) -> None:
    async def program(process: Process) -> None:
        async with process.client() as kv:
            assert await is_handed_over(kv, "job")
            isolate(setup.cluster, setup.cluster.nodes[isolated])
            await is_handed_over(kv, "job")
            assert [await is_handed_over(kv, "job") for _ in range(4)] == 4 * [True]
            setup.cluster.network.heal()
            setup.cluster.links_changed()

    with quiet_cluster(nodes=3, config=Config()) as setup:
        setup.enter(program).start()


@pytest.mark.parametrize(("fault", "balancing"), [("pause", "sticky"), ("cut", "round_robin")])
def test_short_lock_waits_leave_a_failed_leader_after_timeouts(fault: str, balancing: str) -> None:
    async def work(process: Process, name: str) -> list[bool]:
        async with process.client(balancing=balancing, follower_reads=False) as kv:
            async with kv.lock(name):
                for _ in range(3):  # each timeout makes the client avoid a healthy node
                    assert not await asyncio.create_task(kv.lock(name).acquire(timeout=0.2))
                    await asyncio.sleep(1.1)
            async with kv.watch(prefix="a"), kv.watch(prefix="b"):
                await asyncio.sleep(8)
                return [await is_handed_over(kv, name) for _ in range(8)]

    async def program(process: Process) -> None:
        workers = asyncio.gather(*(work(process, f"job-{number}") for number in range(8)))
        await asyncio.sleep(5)
        (group,) = setup.cluster.key_groups
        leader = next(n for n in setup.cluster.nodes if n.manager.replicas[group].is_leader)
        if fault == "pause":
            leader.pause()
        else:
            isolate(setup.cluster, leader)
        for handovers in await workers:
            assert handovers[4:] == 4 * [True]
        if fault == "pause":
            leader.resume()
        setup.cluster.network.heal()
        setup.cluster.links_changed()

    with quiet_cluster(nodes=3, config=Config()) as setup:
        setup.enter(program).start()


@pytest.mark.parametrize("count", [1, 250])
def test_locks_released_during_an_outage_are_free_after_it(count: int) -> None:
    async def program(process: Process) -> None:
        (node,) = setup.cluster.nodes
        async with process.client(timeout=1) as kv:
            locks = [kv.lock(f"job-{number}", ttl=600) for number in range(count)]
            await asyncio.gather(*(lock.acquire() for lock in locks))
            waiter = asyncio.create_task(kv.lock("job-0", ttl=600).acquire())
            await asyncio.sleep(1)
            node.crash(power_loss=False)
            waiter.cancel()
            await asyncio.gather(*(lock.release() for lock in locks))
            await asyncio.sleep(5)
            node.start()
            await asyncio.sleep(5)
            assert not any(await asyncio.gather(*(lock.locked() for lock in locks)))

    with quiet_cluster(nodes=1, config=Config()) as setup:
        setup.enter(program).start()


def test_observers_see_leases_that_expire_together_as_one_change() -> None:
    async def candidates(process: Process) -> None:
        async def run(name: str) -> None:
            async with kv.party("all", ttl=2).join(name), kv.election("e", ttl=2).campaign(name):
                await asyncio.sleep(60)

        async with process.client() as kv:
            await asyncio.gather(*map(run, "abc"))

    async def observer(process: Process) -> None:
        async with process.client() as kv:
            await asyncio.sleep(3)
            async with (
                aclosing(kv.election("e").observe()) as leaders,
                aclosing(kv.party("all").observe()) as members,
            ):
                assert (await anext(leaders)).value == b"a"
                assert len(await anext(members)) == 3
                doomed.kill()
                assert await anext(leaders) is None
                assert await anext(members) == ()

    with quiet_cluster() as setup:
        doomed = setup.enter(candidates)
        doomed.start()
        setup.enter(observer).start()


@pytest.mark.parametrize("protocol", ["2pc", "3pc"])
def test_transaction_commits_after_a_response_has_waited_in_the_socket(protocol: str) -> None:
    async def program(process: Process) -> None:
        async with process.client(timeout=1) as kv:
            await kv.put_many(dict.fromkeys("abcdef", "0"))
            writing = asyncio.create_task(kv.put_many(dict.fromkeys("abcdef", "1"), timeout=10))
            await asyncio.sleep(0.001)
            setup.cluster.scheduler.after(2 * SECOND, process.resume)
            process.pause()
            await writing
            async with kv.transaction(protocol=protocol) as transaction:
                for key in "abcdef":
                    transaction.increment(key)
            assert (await kv.get("a")).value == b"2"

    with quiet_cluster(partitions=3, delay_min=5 * MILLISECOND) as setup:
        setup.enter(program).start()


def test_lock_that_is_lost_in_an_outage_is_free_after_its_release() -> None:
    async def program(process: Process) -> None:
        (node,) = setup.cluster.nodes
        async with process.client() as kv:
            lock = kv.lock("job", ttl=30)
            await lock.acquire()
            node.crash(power_loss=False)
            await lock.lost.wait()
            await lock.release()
            await asyncio.sleep(60)
            node.start()
            await asyncio.sleep(5)
            assert not await lock.locked()

    with quiet_cluster(nodes=1, config=Config()) as setup:
        setup.enter(program).start()


def test_party_lists_a_member_once_after_an_outage() -> None:
    async def program(process: Process) -> None:
        (node,) = setup.cluster.nodes
        async with process.client() as kv:
            party = kv.party("workers", ttl=30)
            async with party.join("a") as presence:
                node.crash(power_loss=False)
                await asyncio.sleep(70)
                node.start()
                await asyncio.sleep(15)
                assert [member.token for member in await party.members()] == [presence.token]

    with quiet_cluster(nodes=1, config=Config()) as setup:
        setup.enter(program).start()


def test_double_barrier_keeps_waiting_through_an_outage_longer_than_its_ttl() -> None:
    entered = []

    async def program(process: Process) -> None:
        async def step(name: str) -> None:
            async with kv.double_barrier("step", parties=2, ttl=10):
                entered.append(name)

        (node,) = setup.cluster.nodes
        async with process.client() as kv:
            first = asyncio.create_task(step("a"))
            await asyncio.sleep(1)
            node.crash(power_loss=False)
            await asyncio.sleep(30)
            node.start()
            await asyncio.sleep(4)
            await asyncio.gather(first, step("b"))

    with quiet_cluster(nodes=1, config=Config()) as setup:
        setup.enter(program).start()
    assert sorted(entered) == ["a", "b"]


def test_polling_a_lock_on_a_hung_cluster_raises_unavailable() -> None:
    async def program(process: Process) -> None:
        (node,) = setup.cluster.nodes
        async with process.client(timeout=1) as kv, kv.lock("job"):
            assert not await kv.lock("job").acquire(timeout=0)
            node.pause()
            with pytest.raises(Unavailable):
                await kv.lock("job").acquire(timeout=0)
            node.resume()

    with quiet_cluster(nodes=1, config=Config()) as setup:
        setup.enter(program).start()


@pytest.mark.parametrize(("is_shared", "gap"), [(False, 0), (True, 0), (True, 0.03)])
@pytest.mark.parametrize(
    ("timeout", "outage", "expected"),
    [(None, 7, type(None)), (2, 7, Locked), (None, 45, Unavailable)],
)
@pytest.mark.filterwarnings("ignore:a call has waited")  # one client holds and waits
def test_all_waiters_get_the_same_result_in_an_outage(is_shared, gap, timeout, outage, expected):
    async def program(process: Process) -> None:
        async def wait(delay: float) -> None:
            await asyncio.sleep(delay)
            async with shared if is_shared else kv.lock("job", ttl=30, timeout=timeout):
                pass

        (node,) = setup.cluster.nodes
        async with process.client(timeout=5) as kv:
            shared = kv.lock("job", ttl=30, timeout=timeout)
            async with kv.lock("job", ttl=600):
                first, *others = [asyncio.create_task(wait(number * gap)) for number in range(20)]
                await asyncio.sleep(1)
                node.pause()
                first.cancel()  # admits a deferred waiter
                await asyncio.sleep(2)
                assert {task.done() for task in others} == {timeout is not None}
                await asyncio.sleep(outage - 2)
                node.resume()
            results = await asyncio.gather(*others, return_exceptions=True)
            assert set(map(type, results)) == {expected}

    with quiet_cluster(nodes=1, config=Config()) as setup:
        setup.enter(program).start()


def test_callers_of_a_free_semaphore_fail_only_after_the_client_timeout() -> None:
    failed_after = []

    async def program(process: Process) -> None:
        async def work(delay: float) -> None:
            await asyncio.sleep(delay)
            started_at = process.loop.time()
            try:
                async with semaphore.permit():
                    pass
            except Unavailable:
                failed_after.append(process.loop.time() - started_at)

        (node,) = setup.cluster.nodes
        async with process.client(timeout=5) as kv:
            semaphore = kv.semaphore("api", permits=100)
            await work(0)
            node.pause()
            setup.cluster.scheduler.after(5300 * MILLISECOND, node.resume)
            await asyncio.gather(*(work(number / 20) for number in range(100)))

    with quiet_cluster(nodes=1, config=Config()) as setup:
        setup.enter(program).start()
    assert min(failed_after) > 4.8


@pytest.mark.parametrize(("timeout", "outcomes"), [(None, {bool}), (1, {bool, Locked})])
def test_batch_behind_a_semaphore_waits_out_an_outage_until_its_timeout(
    timeout, outcomes, monkeypatch
) -> None:
    # Most callers are deferred, as in a much larger batch.
    monkeypatch.setattr("kvorum._recipes.locks.semaphore.ADMITTED_SHARED_MAX", 32)

    async def program(process: Process) -> None:
        async def work(number: int) -> bool:
            async with semaphore.permit():
                if number == 49:  # the admitted callers are joining, and none waits in the cluster
                    node.pause()
                    setup.cluster.scheduler.after(8 * SECOND, node.resume)
                await asyncio.sleep(0.5)
            return True

        (node,) = setup.cluster.nodes
        async with process.client(timeout=5) as kv:
            semaphore = kv.semaphore("api", permits=100, ttl=30, timeout=timeout)
            results = await asyncio.gather(*map(work, range(150)), return_exceptions=True)
            assert set(map(type, results)) == outcomes

    with quiet_cluster(nodes=1, config=Config()) as setup:
        setup.enter(program).start()


@pytest.mark.filterwarnings("ignore:a call has waited")  # one client holds and waits
def test_deferred_waiter_outlasts_the_admitted_ones_that_time_out_in_an_outage() -> None:
    async def program(process: Process) -> None:
        (node,) = setup.cluster.nodes
        async with process.client(timeout=1) as kv:
            shared = kv.lock("job", ttl=10)
            async with kv.lock("job", ttl=60):
                admitted = asyncio.gather(*(shared.acquire(timeout=12) for _ in range(8)))
                deferred = asyncio.create_task(shared.acquire())
                await asyncio.sleep(11)
                node.pause()
                await asyncio.sleep(4)
                node.resume()
            assert not any(await admitted)
            assert await deferred

    with quiet_cluster(nodes=1, config=Config()) as setup:
        setup.enter(program).start()


@pytest.mark.parametrize("timeout", [None, 1])
def test_registered_party_waits_until_its_timeout_whenever_an_outage_begins(timeout) -> None:
    outcomes = []

    async def program(process: Process) -> None:
        async def step(name: str) -> None:
            async with kv.double_barrier(name, parties=1, ttl=60, timeout=timeout):
                pass

        (node,) = setup.cluster.nodes
        async with process.client(timeout=0.5) as kv:
            for milliseconds in range(0, 100, 7):
                await step("connect")
                party = asyncio.create_task(step(f"step-{milliseconds}"))
                await asyncio.sleep(milliseconds / 1000)
                node.pause()
                await asyncio.sleep(3)
                assert party.done() or timeout is None
                node.resume()
                (outcome,) = await asyncio.gather(party, return_exceptions=True)
                if "could not register" not in str(outcome):
                    outcomes.append(type(outcome))
                await asyncio.sleep(1)

    with quiet_cluster(nodes=1, config=Config(), delay_min=5 * MILLISECOND) as setup:
        setup.enter(program).start()
    assert set(outcomes) == ({type(None), DeadlineExceeded} if timeout else {type(None)})


def test_join_whose_response_is_lost_in_a_long_outage_is_undone() -> None:
    async def program(process: Process) -> None:
        (node,) = setup.cluster.nodes
        async with process.client(timeout=1) as kv:
            await kv.put("key", "connects")
            joining = asyncio.create_task(kv.lock("job", ttl=10).acquire())
            await asyncio.sleep(0.02)  # the node is syncing the entry
            node.crash(power_loss=False)
            with pytest.raises(Unavailable):
                await joining
            await asyncio.sleep(30)
            node.start()
            await asyncio.sleep(4)
            assert not await kv.lock("job").locked()

    with quiet_cluster(nodes=1, config=Config(), sync_mean=100 * MILLISECOND) as setup:
        setup.enter(program).start()


BLOCKS = {
    "lock": lambda kv: kv.lock("job"),
    "barrier": lambda kv: kv.double_barrier("step", parties=2),
    "party": lambda kv: kv.party("workers").join(),
    "take": lambda kv: kv.queue("jobs").take(timeout=60),
}


@pytest.mark.parametrize("name", BLOCKS)
def test_block_that_must_open_a_session_on_a_hung_cluster_raises_unavailable(name: str) -> None:
    async def program(process: Process) -> None:
        (node,) = setup.cluster.nodes
        async with process.client(timeout=0.2) as kv:
            await kv.get("key")  # connects, but needs no session
            node.pause()
            with pytest.raises(Unavailable):
                async with BLOCKS[name](kv):
                    pass
            node.resume()

    with quiet_cluster(nodes=1, config=Config()) as setup:
        setup.enter(program).start()


def test_release_in_an_outage_does_not_wait_behind_cancelled_acquisitions() -> None:
    async def program(process: Process) -> None:
        (node,) = setup.cluster.nodes
        async with process.client(timeout=2) as kv:
            async with kv.lock("job", ttl=60):
                node.crash(power_loss=False)
                calls = asyncio.gather(*(kv.lock("other").acquire() for _ in range(900)))
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(calls, 0.1)
            node.start()
            await kv.put("key", "the node is back", timeout=10)
            await asyncio.sleep(0.3)
            assert not await kv.lock("job").locked()

    with quiet_cluster(nodes=1, config=Config()) as setup:
        setup.enter(program).start()


def test_party_that_misses_its_round_before_its_first_read_raises_lease_lost() -> None:
    async def stalled(process: Process) -> None:
        async with process.client() as kv:
            with pytest.raises(LeaseLost):
                async with kv.double_barrier("step", parties=2, ttl=2, timeout=10):
                    pass

    async def peer(process: Process) -> None:
        while not setup.recipe_keys():
            await asyncio.sleep(0.001)
        first.pause()
        async with process.client() as kv, kv.double_barrier("step", parties=2):
            pass
        first.resume()

    with quiet_cluster(delay_min=5 * MILLISECOND) as setup:
        first = setup.enter(stalled)
        first.start()
        setup.enter(peer).start()


def test_party_does_not_start_a_round_with_its_own_abandoned_entry(monkeypatch) -> None:
    monkeypatch.setattr(revocations, "RETRY_SECONDS", 10)  # the node returns between two attempts

    async def program(process: Process) -> None:
        async def wait_alone() -> None:
            with pytest.raises(DeadlineExceeded):
                async with kv.double_barrier("step", parties=2, ttl=60, timeout=1):
                    raise AssertionError("a single party has entered")

        (node,) = setup.cluster.nodes
        async with process.client(timeout=1) as kv:
            process.loop.call_later(0.5, lambda: node.crash(power_loss=False))
            await wait_alone()
            await asyncio.sleep(2)
            node.start()
            await kv.put("key", "the node is back", timeout=5)
            await wait_alone()

    with quiet_cluster(nodes=1, config=Config()) as setup:
        setup.enter(program).start()


@pytest.mark.parametrize("crash_after_ms", [4, 9, 14, 19])
def test_keys_of_an_interrupted_commit_are_unlocked_when_the_outage_ends(crash_after_ms):
    async def add(t):
        await t.get("a")
        for key in "abcd":
            t.increment(key)

    async def program(process):
        (node,) = setup.cluster.nodes
        async with process.client(timeout=5) as kv:
            await kv.put_many(dict.fromkeys("abcd", "0"))
            commit = asyncio.create_task(kv.run_transaction(add))
            await asyncio.sleep(crash_after_ms / 1000)
            node.crash(power_loss=False)
            await asyncio.gather(commit, asyncio.sleep(30), return_exceptions=True)
            node.start()
            await kv.put_many(dict.fromkeys("efghijkl", ""), timeout=30)
            await kv.run_transaction(add, timeout=2)

    with quiet_cluster(partitions=2, config=Config(), delay_min=4 * MILLISECOND) as setup:
        setup.enter(program).start()


def test_failed_writes_are_freed_behind_a_write_with_a_long_timeout():
    async def program(process):
        (node,) = setup.cluster.nodes
        (group,) = setup.cluster.key_groups
        async with process.client() as kv:
            await kv.put("key", "before")
            node.crash(power_loss=False)
            patient = asyncio.create_task(kv.put("key", "after", timeout=600))
            await asyncio.sleep(5)
            for _ in range(50):
                with pytest.raises(KvorumError):
                    await kv.put("key", "failed", timeout=0.5)
            queued = len(kv._caller.dispatcher.route(group).commands)
            node.start()
            await patient
            assert queued == 2, "the pending write and the last one"

    with quiet_cluster() as setup:
        setup.enter(program).start()


@pytest.mark.parametrize(("idle", "timeout"), [(40, 30), (58, 5)])
def test_commit_is_retried_if_a_crash_sets_the_log_time_back(idle, timeout):
    """An idle partition resumes from its last entry, so the commit's deadline seems too distant."""
    attempts = []

    async def program(process):
        (node,) = setup.cluster.nodes

        async def add(t):
            await t.get_many(list("abcd"))
            for key in "abcd":
                t.increment(key)
            if not attempts:
                process.loop.call_later(0.001, lambda: node.crash(power_loss=False))
                process.loop.call_later(1, node.start)
            attempts.append(t)

        async with process.client(timeout=timeout) as kv:
            await kv.put_many(dict.fromkeys("abcd", "1"))
            await asyncio.sleep(idle)
            await kv.run_transaction(add)
            assert [(await kv.get(key)).value for key in "abcd"] == [b"2"] * 4

    with quiet_cluster(partitions=2, config=Config(), delay_min=4 * MILLISECOND) as setup:
        setup.enter(program).start()
    assert len(attempts) == 2


def test_leader_job_restarts_if_a_crashed_client_has_locked_its_key():
    runs = []

    async def commit(process):
        async with process.client() as kv, kv.transaction(timeout=3) as t:
            for key in "abcdef":
                t.put(key, "abandoned")

    async def program(process):
        async def job(leadership):
            runs.append(leadership)
            for key in "abcdef":
                await kv.put(key, "written")
            return "done"

        async with process.client(timeout=1) as kv:
            victim = setup.enter(commit)
            victim.start()
            while not setup.open_transactions():
                await asyncio.sleep(0.001)
            victim.kill()
            assert await kv.run_as_leader("job", job) == "done"

    with quiet_cluster(partitions=4, delay_min=4 * MILLISECOND) as setup:
        setup.enter(program).start()
    assert len(runs) > 1


@pytest.mark.parametrize("crash_after_ms", [12, 16, 20, 24, 30])
@pytest.mark.parametrize("is_fenced", [False, True])
def test_leader_job_restarts_if_an_outage_follows_a_conflict(is_fenced, crash_after_ms):
    """`run_transaction` raises its last `Conflict` if the outage uses up the timeout."""
    attempts = []

    async def program(process):
        (node,) = setup.cluster.nodes

        async def collect(t):
            await t.get("pending")
            if not attempts:
                await kv.increment("pending")
                process.loop.call_later(crash_after_ms / 1000, lambda: node.crash(power_loss=False))
                process.loop.call_later(6, node.start)
            attempts.append(t)
            t.put("report", "written")

        async def job(leadership):
            await kv.run_transaction(collect, holding=leadership if is_fenced else None)

        async with process.client() as kv:
            await kv.run_as_leader("job", job)
            assert (await kv.get("report", timeout=10)).value == b"written"

    with quiet_cluster(delay_min=4 * MILLISECOND) as setup:
        setup.enter(program).start()


@pytest.mark.parametrize("crash_ms", [1, 10, 20])
def test_fenced_write_is_retried_if_a_crash_sets_the_log_time_back(crash_ms):
    async def program(process):
        (node,) = setup.cluster.nodes
        async with process.client(timeout=30) as kv:
            key = await key_for(kv, False)
            await kv.put(key, "1")
            await asyncio.sleep(40)
            async with kv.lock("{l}") as lock:
                process.loop.call_later(crash_ms / 1000, lambda: node.crash(power_loss=False))
                process.loop.call_later(1, node.start)
                assert await kv.increment(key, holding=lock) == 2
                await asyncio.sleep(2)
            assert (await kv.get(key)).value == b"2"

    config = Config()
    with quiet_cluster(partitions=4, config=config, delay_min=4 * MILLISECOND) as setup:
        setup.enter(program).start()
