"""Cancelling and abandoning the replacement of a member."""

import asyncio

import pytest

from kvorum import InvalidRequest, UnknownOutcome
from tests.simulator.scenarios.process_cluster import quiet_cluster
from tests.simulator.world.scheduler import SECOND


def test_cancellation_with_a_lost_response_keeps_the_member():
    with quiet_cluster(nodes=3) as setup:
        nodes = setup.cluster.nodes

        async def program(process):
            async with process.client(timeout=30) as kv:
                await asyncio.sleep(5)
                follower = next(node for node in nodes if not node.manager.replicas[0].is_leader)
                await kv.replace_member(follower.name)
                for node in nodes:
                    node.sync_delay = SECOND // 5
                removal = asyncio.create_task(kv.cancel_join(follower.name))
                await asyncio.sleep(0.1)  # the command is in the log, but not yet committed
                for node in nodes:
                    setup.cluster.network.cut(node.number, process.endpoint)
                await asyncio.sleep(6)
                setup.cluster.network.heal()
                with pytest.raises(UnknownOutcome, match="remove_member was sent"):
                    await removal
                await asyncio.sleep(5)
                with pytest.raises(InvalidRequest, match="nothing was changed"):
                    await kv.cancel_join(follower.name)
                membership = await kv.membership()
                assert membership.expected == ()
                assert [member.leaving for member in membership.members] == [False] * 3

        setup.enter(program).start()


async def join_and_fail(kv, cluster, old, name):
    """Replace `old` with a node that crashes once it has joined, and return that node."""
    node = cluster.add_node(name, cluster.new_identity())
    await kv.replace_member(old, new_name=name, address=node.address)
    node.is_joining = True
    node.start()
    cluster.links_changed()
    while node.identity not in cluster.roster().members:
        await asyncio.sleep(0.0001)
    node.crash(power_loss=False)
    cluster.links_changed()
    await asyncio.sleep(10)
    return node


async def names_after_a_while(kv):
    await asyncio.sleep(20)
    return sorted(member.name for member in await kv.members())


def test_removal_of_a_name_of_two_nodes_is_rejected():
    with quiet_cluster(nodes=3, replicas=3) as setup:

        async def program(process):
            async with process.client(timeout=30) as kv:
                await kv.replace_member("n2")
                for _ in range(2):
                    with pytest.raises(InvalidRequest, match="'kvorum member cancel n2' first"):
                        await kv.remove_member("n2")
                assert await names_after_a_while(kv) == ["n1", "n2", "n3"]
                await kv.cancel_join("n2")
                await join_and_fail(kv, setup.cluster, "n2", "n2")
                with pytest.raises(InvalidRequest, match="remove n2 --also n2'"):
                    await kv.remove_member("n2")
                assert await names_after_a_while(kv) == ["n1", "n2", "n2", "n3"]
                await kv.remove_member("n2", also=["n2"])
                assert await names_after_a_while(kv) == ["n1", "n3"]

        setup.enter(program).start()


def test_removal_of_an_unfinished_replacement_must_name_the_old_member():
    with quiet_cluster(nodes=3, replicas=3) as setup:

        async def program(process):
            async with process.client(timeout=30) as kv:
                await join_and_fail(kv, setup.cluster, "n2", "n4")
                with pytest.raises(InvalidRequest, match="n4 has already joined to replace n2"):
                    await kv.cancel_join("n4")
                with pytest.raises(InvalidRequest, match=r"also remove n2.*remove n4 --also n2'"):
                    await kv.remove_member("n4")
                with pytest.raises(InvalidRequest, match="n4 is not replacing n1"):
                    await kv.remove_member("n4", also=["n1", "n2"])
                with pytest.raises(InvalidRequest, match="must be a list"):
                    await kv.remove_member("n4", also="n2")
                assert await names_after_a_while(kv) == ["n1", "n2", "n3", "n4"]
                await kv.remove_member("n4", also=["n2"])
                assert await names_after_a_while(kv) == ["n1", "n3"]

        setup.enter(program).start()


@pytest.mark.parametrize("partitions", [1, 2])
def test_member_stays_until_the_replacement_of_its_replacement_has_caught_up(partitions):
    with quiet_cluster(nodes=3, replicas=3, partitions=partitions) as setup:

        async def program(process):
            async with process.client(timeout=30) as kv:
                await join_and_fail(kv, setup.cluster, "n2", "n4")
                last = await join_and_fail(kv, setup.cluster, "n4", "n5")
                assert await names_after_a_while(kv) == ["n1", "n2", "n3", "n5"]
                with pytest.raises(InvalidRequest, match="also remove n2"):
                    await kv.remove_member("n5")
                last.start()
                setup.cluster.links_changed()
                assert await names_after_a_while(kv) == ["n1", "n3", "n5"]
                membership = await kv.membership()
                assert membership.settled
                assert {group.voters for group in membership.groups} == {("n1", "n3", "n5")}

        setup.enter(program).start()


@pytest.mark.parametrize("name", ["n2", "n4"])
def test_member_that_waits_for_its_replacement_updates_its_address(name):
    with quiet_cluster(nodes=3, replicas=3) as setup:
        cluster = setup.cluster

        async def program(process):
            async with process.client(timeout=30) as kv:
                old = cluster.nodes[1]
                await join_and_fail(kv, cluster, "n2", name)
                old.crash(power_loss=False)
                old.port, old.address = 7500, "n2:7500"
                old.start()
                cluster.links_changed()
                await asyncio.sleep(20)
                (member,) = (one for one in await kv.members() if one.identity == old.identity)
                assert (member.leaving, member.address) == (True, "n2:7500")

        setup.enter(program).start()
