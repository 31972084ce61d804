"""Lock holders connect to the followers before they need them. The simulator tests the timing."""

import asyncio
import logging
from pathlib import Path

import pytest

from kvorum import AsyncClient, Client
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, eventually
from tests.kit.guarded import PASSWORD, GuardedCluster
from tests.kit.tunnel import Balancer, hidden, named_locations


@pytest.mark.slow
async def test_holders_with_tls_and_a_password_fail_over_without_a_new_connection(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def connections() -> int:
        return sum(line.startswith("connected to") for line in caplog.messages)

    async def are_connected_to_all_nodes() -> bool:
        return connections() == 2 * len(cluster.nodes)

    cluster = GuardedCluster(tmp_path)
    try:
        cluster.start()
        await cluster.ready()
        leader = await cluster.leader()
        options = {"tls": cluster.ca, "user": "team", "password": PASSWORD}
        options["timeout"] = WAIT_TIMEOUT_SECONDS
        caplog.clear()
        caplog.set_level(logging.INFO, "kvorum")
        with Client(leader.address, **options) as blocking, blocking.lock("team/a", ttl=30):
            async with AsyncClient(leader.address, **options) as kv, kv.lock("team/b", ttl=30):
                await eventually(are_connected_to_all_nodes, "both clients use all nodes")
                leader.kill()
                await kv.put("team/key", "")
                blocking.put("team/key", "")
        assert await are_connected_to_all_nodes()
    finally:
        cluster.end()


async def test_holder_behind_a_balancer_opens_no_standby_relay(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, locations=named_locations(3))
    try:
        cluster.start()
        await cluster.ready()
        with Balancer(cluster.nodes) as balancer, hidden():
            async with AsyncClient(balancer.address, timeout=WAIT_TIMEOUT_SECONDS) as kv:
                await kv.put("key", "")
                dispatcher = kv._caller.dispatcher
                dispatcher.open_standby_links(1, asyncio.get_running_loop().time())
                assert dispatcher.links_to_open() == []
    finally:
        cluster.end()
