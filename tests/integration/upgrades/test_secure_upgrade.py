"""A cluster of the previous release with TLS and users is upgraded under load."""

import asyncio
import signal
from pathlib import Path

import pytest

from kvorum import AsyncClient, InvalidRequest, PermissionDenied, Unauthenticated
from kvorum_proto.auth_pb2 import LoginRequest, LoginResponse
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.net.tls import TlsFiles
from kvorum_proto.wire import stream
from tests.integration.support.certificates import (
    client_with,
    expect_status_error,
    serial_of,
)
from tests.integration.support.history import History, working
from tests.integration.support.released import PREVIOUS, installed, raise_level
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, NodeProcess, Program, eventually
from tests.kit.guarded import PASSWORD, GuardedCluster

pytestmark = pytest.mark.timeout(300)

OLD_CLIENT = """
import kvorum
assert kvorum.__version__ == {version!r}
kv = Client(sys.argv[1], tls={ca!r}, user="team", password={password!r}, timeout={timeout})
for number in range(10**9):
    with kv.lock("team/lock", ttl={timeout}):
        kv.put("team/old", str(number))
    assert kv.get("team/old").value == str(number).encode()
"""
"""A program of the old client library; it exits at its first failed call."""


async def token_of(cluster: GuardedCluster, user: str) -> str:
    opened = await stream.dial(cluster.nodes[0].address, "Auth/Login", tls=cluster.tls)
    try:
        await opened.write(LoginRequest(user=user, password=PASSWORD).SerializeToString())
        return LoginResponse.FromString(await opened.read() or b"").token
    finally:
        await opened.close()


async def upgrade(cluster: GuardedCluster, node: NodeProcess) -> None:
    """Restart a node with the current release, and wait until it has caught up."""
    node.signal(signal.SIGTERM)
    assert await asyncio.to_thread(node.wait) == 0, node.log[-2000:]
    node.modules = None
    cluster.start()

    async def has_rejoined() -> bool:
        status = await cluster.status(node)
        return status is not None and all(one.leader and one.lag < 100 for one in status.groups)

    await eventually(has_rejoined, f"{node.name} has rejoined")


async def expect_progress(root: AsyncClient, history: History, clients: int) -> None:
    """Wait until every client, including the old program, has completed more calls."""
    start, before = len(history.calls), await root.get("team/old")

    async def has_progressed() -> bool:
        assert not history.errors
        active = {call.client for call in history.calls[start:]}
        is_busy = len(active) == clients and len(history.calls) >= start + 100
        return is_busy and await root.get("team/old") != before

    await eventually(has_progressed, "every client makes progress")


async def check_credentials(cluster: GuardedCluster, certificate: TlsFiles, token: str) -> None:
    """Check that the user "team" gets the same permissions by password, certificate and token."""
    by_token = AsyncClient(
        cluster.endpoints, tls=cluster.ca, token=token, timeout=WAIT_TIMEOUT_SECONDS
    )
    by_certificate = client_with(certificate, cluster.endpoints)
    for client in (cluster.client_of("team"), by_certificate, by_token):
        async with client:
            await client.put("team/new", "1")
            with pytest.raises(PermissionDenied):
                await client.get("ready")
    async with AsyncClient(cluster.endpoints, tls=cluster.ca, user="team", password="no") as wrong:
        with pytest.raises(Unauthenticated):
            await wrong.get("team/new")


async def test_upgrade_with_users_fails_no_call_and_keeps_credentials(
    tmp_path: Path,
) -> None:
    release = installed(PREVIOUS)
    cluster, history = GuardedCluster(tmp_path, options=["--partitions", "3"]), History()
    for node in cluster.nodes:
        node.modules = release
    code = OLD_CLIENT.format(
        version=PREVIOUS.version, ca=cluster.ca, password=PASSWORD, timeout=WAIT_TIMEOUT_SECONDS
    )
    try:
        cluster.start()
        async with cluster.certified("root") as root:
            await cluster.ready()
            certificate = cluster.authority.user("team")
            tokens = {user: await token_of(cluster, user) for user in ("root", "team")}
            by_token = AsyncClient(
                cluster.endpoints,
                tls=cluster.ca,
                token=tokens["root"],
                timeout=WAIT_TIMEOUT_SECONDS,
            )
            clients = [cluster.client_of("root"), cluster.certified("root"), by_token]
            with Program(cluster, code, modules=release):
                async with working(clients, history):
                    for node in cluster.nodes:
                        await expect_progress(root, history, len(clients))
                        with pytest.raises(InvalidRequest, match=f"level {PREVIOUS.level} only"):
                            await root.raise_level(FEATURE_LEVEL)
                        await upgrade(cluster, node)
                    await raise_level(cluster, FEATURE_LEVEL)
                    await expect_progress(root, history, len(clients))
                    await check_credentials(cluster, certificate, tokens["team"])
                    await expect_progress(root, history, len(clients))
            assert not any(group.differs for group in await root.compare_states())
            await root.revoke_certificate(serial_of(certificate.certificate))
            await expect_status_error(certificate, cluster.nodes[0], "is revoked")
    finally:
        cluster.end()
    history.check()
    assert not history.errors
