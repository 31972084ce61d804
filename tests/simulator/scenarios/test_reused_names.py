"""A new node that has the name of an old one, at another address."""

import asyncio

import pytest

from tests.simulator.scenarios.process_cluster import quiet_cluster


@pytest.mark.parametrize("is_removed_first", [False, True])
def test_old_machine_with_empty_disk_does_not_join_in_place_of_the_new_one(is_removed_first):
    with quiet_cluster(nodes=3, replicas=3) as setup:
        cluster = setup.cluster

        async def start(port):
            node = cluster.add_node("n2", cluster.new_identity(), port=port)
            node.is_joining = True
            node.start()
            cluster.links_changed()
            await asyncio.sleep(20)
            return node

        async def program(process):
            async with process.client(timeout=30) as kv:
                failed = cluster.nodes[1]
                failed.crash(power_loss=False)
                failed.lost = "wiped"
                await asyncio.sleep(5)
                if is_removed_first:
                    await kv.remove_member("n2")
                    await asyncio.sleep(20)
                    await kv.add_member("n2", "n2:7500")
                else:
                    await kv.replace_member("n2", address="n2:7500")
                old = await start(failed.port)
                assert old.identity not in cluster.roster().members
                old.crash(power_loss=False)
                new = await start(7500)
                (member,) = (one for one in await kv.members() if one.name == "n2")
                assert (member.identity, member.address) == (new.identity, "n2:7500")

        setup.enter(program).start()
