"""Elections and operations while a voter has a slow disk, a hung disk or a new link."""

import asyncio

import pytest

from kvorum import InvalidRequest
from kvorum_server.config.options import Config
from kvorum_server.events import TransferRequested
from kvorum_server.node.status import group_status
from tests.simulator.scenarios.process_cluster import quiet_cluster
from tests.simulator.world.scheduler import SECOND


def run(script, *, nodes=3, consensus="raft"):
    """Run ``script(kv, cluster, leader, followers)`` on a settled cluster."""
    config = Config(consensus=consensus)
    with quiet_cluster(nodes=nodes, replicas=nodes, config=config, silence=0.0) as setup:

        async def program(process):
            async with process.client(timeout=40) as kv:
                await kv.put("key", "first")
                await asyncio.sleep(8)
                *followers, leader = sorted(setup.cluster.nodes, key=leads)
                await script(kv, setup.cluster, leader, followers)

        setup.enter(program).start()


def leads(node):
    return node.manager.replicas[1].is_leader


def term_of(node):
    return node.manager.replicas[1].consensus.term


async def hang(node):
    node.stick_disk(3600 * SECOND)
    await asyncio.sleep(12)


@pytest.mark.parametrize(("nodes", "consensus"), [(3, "raft"), (5, "raft"), (3, "paxos")])
def test_election_that_needs_a_slow_vote_succeeds(nodes, consensus):
    async def script(kv, cluster, leader, followers):
        for node in followers[: nodes // 2]:
            node.sync_delay = 2 * SECOND
        leader.crash(power_loss=False)
        cluster.links_changed()
        assert await kv.increment("count") == 1
        leader.start()
        cluster.links_changed()

    run(script, nodes=nodes, consensus=consensus)


def test_hung_leader_is_replaced_by_slow_follower():
    async def script(kv, cluster, leader, followers):
        for node in followers:
            node.sync_delay = SECOND * 3 // 10
        leader.stick_disk(3600 * SECOND)
        assert await kv.increment("count", timeout=10) == 1

    run(script)


def test_slow_leader_stays_if_every_quorum_is_slow():
    async def script(kv, cluster, leader, followers):
        term = term_of(leader)
        leader.sync_delay = followers[0].sync_delay = 4 * SECOND
        await kv.put("key", "slow")
        assert term_of(leader) == term

    run(script)


def test_removal_that_needs_a_hung_voter_is_rejected():
    async def script(kv, cluster, leader, followers):
        healthy, hung = followers
        await hang(hung)
        with pytest.raises(InvalidRequest, match=f"no quorum: {hung.name} has a hung disk"):
            await kv.remove_member(healthy.name)
        await kv.put("key", "second")

    run(script)


@pytest.mark.parametrize("cause", ["full disk", "request"])
def test_transfer_skips_hung_voter(cause):
    async def script(kv, cluster, leader, followers):
        healthy, hung = followers
        await hang(hung)
        term = term_of(leader)
        if cause == "full disk":
            leader.fill_disk(leader.manager.config.disk_reserve_bytes // 2)
        else:
            leader.put(TransferRequested(1, None))
        await asyncio.sleep(3)
        assert leads(healthy)
        assert term_of(healthy) == term + 1

    run(script)


def spare_voters_of(leader):
    return group_status(leader.manager.replicas[1], "", 0.0, leader.manager.fitness).spare_voters


@pytest.mark.parametrize(("nodes", "spare"), [(3, 0), (5, 2)])
def test_spare_voters_account_for_broken_link_between_followers(nodes, spare):
    async def script(kv, cluster, leader, followers):
        assert spare_voters_of(leader) == nodes // 2
        cluster.network.split([followers[0].number], [followers[1].number])
        cluster.links_changed()
        await asyncio.sleep(4)
        assert spare_voters_of(leader) == spare

    run(script, nodes=nodes)


def test_spare_voters_exclude_idle_leader_with_slow_disk():
    async def script(kv, cluster, leader, followers):
        leader.sync_delay = 2 * SECOND
        await asyncio.sleep(8)
        assert spare_voters_of(next(filter(leads, cluster.nodes))) == 0

    run(script)


def test_leader_stays_if_it_loses_a_follower_first_and_regains_it_last():
    async def script(kv, cluster, leader, followers):
        term, (restarted, _) = term_of(leader), followers
        restarted.pause()
        cluster.network.split([leader.number], [restarted.number])
        cluster.links_changed()
        await asyncio.sleep(4)
        restarted.resume()
        await asyncio.sleep(2)
        cluster.network.heal()
        cluster.links_changed()
        await asyncio.sleep(6)
        assert term_of(leader) == term

    run(script)
