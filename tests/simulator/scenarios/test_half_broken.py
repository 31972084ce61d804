"""Scripted faults of disks, in simulated time."""

import asyncio
import itertools

import pytest

from kvorum_server.config.options import Config
from kvorum_server.node.health import HUNG_DISK, Health
from kvorum_server.node.status import alarms
from tests.simulator.scenarios.process_cluster import quiet_cluster
from tests.simulator.world.scheduler import SECOND


def run_for(setup, seconds):
    setup.scheduler.run(until=setup.scheduler.now + seconds * SECOND)


def leader_of(setup):
    return next(node for node in setup.cluster.nodes if node.manager.replicas[1].is_leader)


@pytest.mark.parametrize("leads", [False, True])
def test_hung_disk_of_idle_node_is_reported_until_it_recovers(leads):
    with quiet_cluster(nodes=3, config=Config()) as setup:
        run_for(setup, 8)
        node = next(one for one in setup.cluster.nodes if (one is leader_of(setup)) == leads)
        health = Health(node.manager, str)
        node.stick_disk(20 * SECOND)
        run_for(setup, 12)
        assert alarms(node.manager, "") == [HUNG_DISK]
        assert not health.update(node.clock())
        assert leader_of(setup).manager.fitness.cannot_vote(node.identity)
        run_for(setup, 10)
        assert alarms(node.manager, "") == []
        assert health.update(node.clock())
        assert not leader_of(setup).manager.fitness.cannot_vote(node.identity)


def test_leader_stays_if_all_syncs_take_four_seconds():
    with quiet_cluster(nodes=3, config=Config()) as setup:

        async def program(process):
            async with process.client(timeout=40) as kv:
                await kv.put("key", "fast")
                await asyncio.sleep(2)
                consensus = leader_of(setup).manager.replicas[1].consensus
                term = consensus.term
                for node in setup.cluster.nodes:
                    node.sync_delay = 4 * SECOND
                await asyncio.sleep(3.6)  # the write queues behind the first slow probe
                await kv.put("key", "slow")
                assert consensus.term == term

        setup.enter(program).start()


@pytest.mark.parametrize(("sync_seconds", "timeout"), [(2, 5), (16, 35)])
@pytest.mark.rotated(after=1)
def test_write_succeeds_if_its_timeout_allows_two_slow_syncs(sync_seconds, timeout):
    with quiet_cluster(nodes=3, config=Config()) as setup:

        async def program(process):
            async with process.client(timeout=timeout) as kv:
                await kv.increment("count")
                for node in setup.cluster.nodes:
                    node.sync_delay = sync_seconds * SECOND
                for count in range(2, 8):
                    assert await kv.increment("count") == count
                    await asyncio.sleep(0.1)
                for node in setup.cluster.nodes:
                    node.sync_delay = 0

        setup.enter(program).start()


def test_failover_succeeds_if_all_syncs_outlast_the_election_timeout():
    with quiet_cluster(nodes=3, config=Config()) as setup:

        async def program(process):
            async with process.client(timeout=40) as kv:
                for node in setup.cluster.nodes:
                    node.sync_delay = 2 * SECOND
                await kv.increment("count")
                leader = leader_of(setup)
                leader.crash(power_loss=False)
                setup.cluster.links_changed()
                assert await kv.increment("count") == 2
                leader.start()
                setup.cluster.links_changed()
                await asyncio.sleep(5)

        setup.enter(program).start()


def test_fitness_reports_cover_every_link():
    with quiet_cluster(nodes=3, config=Config()) as setup:
        run_for(setup, 3)
        assert [len(node.manager.fitness.own.links) for node in setup.cluster.nodes] == [2] * 3


def test_node_that_stalls_every_twelve_seconds_stops_getting_leadership_back():
    with quiet_cluster(nodes=3, partitions=3, replicas=3, config=Config()) as setup:
        run_for(setup, 15)
        node = leader_of(setup)

        def terms():
            return [replica.consensus.term for replica in node.manager.replicas.values()]

        async def program(process):
            async with process.client(timeout=40) as kv:

                async def write():
                    for number in itertools.count():
                        await kv.put(f"key {number % 10}", "")
                        await asyncio.sleep(0.25)

                writer = asyncio.create_task(write())
                seen = []
                for _ in range(6):
                    seen.append(terms())
                    node.stick_disk(2 * SECOND)
                    await asyncio.sleep(12)
                writer.cancel()
                assert seen[0] != seen[1] != seen[2]
                assert seen[4] == seen[5] == terms()

        setup.enter(program).start()
        run_for(setup, 6 * 12 + 64 + 10)  # the stalls, the probation and the usual wait
        assert any(replica.is_leader for replica in node.manager.replicas.values())
