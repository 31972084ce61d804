"""Clusters with TLS on both transports, and the migration from plaintext to TLS."""

import asyncio
import shutil
import signal
from pathlib import Path
from typing import get_args

import pytest

from kvorum import KvorumError, Transport
from tests.integration.support.certificates import flags, security
from tests.integration.support.discovery import discovering, wait_for_log_line
from tests.integration.support.history import History
from tests.integration.support.load import load
from tests.kit.cases import slow_after
from tests.kit.certificates import Authority
from tests.kit.cluster import Cluster, NodeProcess, eventually, free_ports


@pytest.mark.parametrize("transport", slow_after(1, get_args(Transport)))
@pytest.mark.essential
async def test_tls_cluster_serves_tls_clients_and_rejects_plaintext(
    transport: Transport, tmp_path: Path
) -> None:
    authority = Authority(tmp_path / "certificates")
    cluster = Cluster(tmp_path, options=["--peer-transport", transport])
    cluster.transport, cluster.client_tls = transport, security(authority)
    try:
        for node in cluster.nodes:
            node.start(*flags(authority, node.name))
        await cluster.ready()
        async with cluster.client() as kv:
            status = await kv.cluster_status()
            assert [node.name for node in status.nodes] == ["n1", "n2", "n3"]
        cluster.client_tls = None
        async with cluster.client(timeout=1.0) as kv:
            with pytest.raises(KvorumError, match="this node accepts only TLS"):
                await kv.get("ready")
    finally:
        cluster.end()


@pytest.mark.timeout(300)
async def test_a_running_cluster_changes_to_tls_under_load(tmp_path: Path) -> None:
    """Clients use plaintext first and TLS later, and no call fails."""
    authority = Authority(tmp_path / "certificates")
    cluster = Cluster(tmp_path, options=["--partitions", "3"])
    history = History()

    async def restart(node: NodeProcess, *options: str) -> None:
        node.signal(signal.SIGTERM)
        assert await asyncio.to_thread(node.wait) == 0, node.log[-2000:]
        node.start(*flags(authority, node.name), *options)

        async def has_rejoined() -> bool:
            status = await cluster.status(node)
            return status is not None and all(
                group.leader and group.lag < 1000 for group in status.groups
            )

        await eventually(has_rejoined, f"{node.name} has rejoined")

    try:
        cluster.start()
        await cluster.ready()
        async with load(cluster, history):
            for node in cluster.nodes:
                await restart(node, "--tls-plain", "accepted")
        assert all(node.log.count("speaks no TLS yet") == 1 for node in cluster.nodes)
        cluster.client_tls = security(authority)
        async with load(cluster, history):
            for node in cluster.nodes:
                await restart(node)
    finally:
        cluster.end()
    history.check()
    assert not history.errors


async def test_tls_node_joins_by_dns_and_rejoins_after_removal(tmp_path: Path) -> None:
    """The node uses the same certificate before and after its removal."""
    authority = Authority(tmp_path / "certificates")
    (port,) = free_ports(1)
    server = f"127.0.0.1:{port}"
    cluster = Cluster(tmp_path)
    cluster.client_tls = security(authority)
    (newcomer,) = discovering(tmp_path, ("n4",), server)
    own = flags(authority, "n4")
    try:
        for node in cluster.nodes:
            dns = ["--dns-listen", server] if node is cluster.nodes[0] else []
            node.start(*flags(authority, node.name), *dns)
        async with cluster.client() as kv:

            async def has_joined() -> bool:
                known = await kv.membership()
                names = sorted(member.name for member in known.members)
                return known.settled and not known.expected and names == ["n1", "n2", "n3", "n4"]

            newcomer.start(*own)
            await wait_for_log_line(newcomer, "waiting to be let in")
            await kv.add_member("n4", newcomer.address)
            await eventually(has_joined, "n4 is a member")
            await kv.remove_member("n4")
            assert await asyncio.to_thread(newcomer.wait) == 0, newcomer.log[-2000:]
            newcomer.start(*own)
            assert await asyncio.to_thread(newcomer.wait) == 0
            assert newcomer.log.count("removed from the cluster") == 2
            shutil.rmtree(newcomer.data)
            newcomer.start(*own)
            await kv.add_member("n4", newcomer.address)
            await eventually(has_joined, "n4 is a member again")
    finally:
        newcomer.end()
        cluster.end()
