"""Cancelling the replacement of a member by a node with the same name."""

import asyncio

import pytest

from kvorum import InvalidRequest, UnknownOutcome
from tests.simulator.scenarios.process_cluster import quiet_cluster
from tests.simulator.world.scheduler import SECOND


@pytest.mark.parametrize("method", ["remove_member", "cancel_join"])
def test_cancellation_with_a_lost_response_keeps_the_member(method):
    with quiet_cluster(nodes=3) as setup:
        nodes = setup.cluster.nodes

        async def program(process):
            async with process.client(timeout=30) as kv:
                await asyncio.sleep(5)
                follower = next(node for node in nodes if not node.manager.replicas[0].is_leader)
                await kv.replace_member(follower.name)
                for node in nodes:
                    node.sync_delay = SECOND // 5
                removal = asyncio.create_task(getattr(kv, method)(follower.name))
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
