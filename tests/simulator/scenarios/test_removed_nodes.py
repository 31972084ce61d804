"""A removed node stops, even if the message about its removal does not reach it."""

import asyncio

import pytest

from tests.simulator.scenarios.process_cluster import quiet_cluster


async def join(kv, cluster, name, *, learner=False):
    node = cluster.add_node(name, cluster.new_identity())
    await kv.add_member(name, node.address, learner=learner)
    node.is_joining = True
    node.start()
    cluster.links_changed()
    await asyncio.sleep(10)
    assert node.identity in cluster.roster().members
    return node


@pytest.mark.parametrize("partitions", [1, 2])
@pytest.mark.parametrize("delay", [0, 3, 6])
def test_removed_node_stops_normally_before_its_streams_are_closed(partitions, delay):
    """The delays vary the time until the node's next periodic check, which is at most 8 s."""
    with quiet_cluster(nodes=3, replicas=3, partitions=partitions) as setup:

        async def program(process):
            async with process.client(timeout=30) as kv:
                node = await join(kv, setup.cluster, "n4")
                await asyncio.sleep(delay)
                await kv.remove_member("n4")
                await asyncio.sleep(40)
                assert not node.alive
                assert node.was_removed, node.lost

        setup.enter(program).start()


def test_removed_learner_without_a_link_to_the_leader_stops():
    with quiet_cluster(nodes=3, replicas=3) as setup:
        cluster = setup.cluster

        async def program(process):
            async with process.client(timeout=30) as kv:
                node = await join(kv, cluster, "n4", learner=True)
                (leader,) = (one for one in cluster.nodes if one.manager.leads)
                cluster.network.cut(leader.number, node.number)
                await kv.remove_member("n4")
                await asyncio.sleep(40)
                assert not node.alive
                assert "n4 was removed from the cluster" in node.lost

        setup.enter(program).start()
