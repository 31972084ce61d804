"""Identity checks between the current release and 0.2.0, in both directions."""

import asyncio
from pathlib import Path

import pytest

from kvorum import Malformed, PermissionDenied
from kvorum_cli.main import run
from tests.integration.support.certificates import with_certificate
from tests.integration.support.released import RELEASES, installed
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Program, eventually
from tests.kit.guarded import PASSWORD, GuardedCluster, guarded_cluster

pytestmark = pytest.mark.timeout(300)

OLD_WATCHER = """
import kvorum
assert kvorum.__version__ == "0.2.0"
kv = Client(sys.argv[1], tls=kvorum.TLS(*{files!r}), timeout={timeout})
with kv.watch("team/a") as watch:
    print("watching", flush=True)
    print(next(iter(watch)).value.decode(), flush=True)
"""


@pytest.fixture(scope="module")
def release() -> Path:
    (old,) = (one for one in RELEASES if one.version == "0.2.0")
    return installed(old)


async def test_old_client_keeps_its_watch_when_auth_is_enabled(
    tmp_path: Path, release: Path
) -> None:
    async with guarded_cluster(tmp_path, 1) as cluster, cluster.certified("root") as root:
        await root.disable_auth()
        own = cluster.authority.user("team")
        files = (own.ca, own.certificate, own.key)
        code = OLD_WATCHER.format(files=files, timeout=WAIT_TIMEOUT_SECONDS)
        with Program(cluster, code, modules=release) as program:
            assert (await program.line()).strip() == "watching"
            async with cluster.certified("team") as team, team.watch("ready") as forbidden:
                await root.enable_auth()
                # This watch ends when the node has checked its open streams.
                with pytest.raises(PermissionDenied):
                    await anext(forbidden)
            await root.put("team/a", "after")
            assert (await program.line()).strip() == "after"


async def test_new_client_enables_auth_and_logs_in_on_old_nodes(
    tmp_path: Path, release: Path
) -> None:
    cluster = GuardedCluster(tmp_path, 1)
    cluster.nodes[0].modules = release

    async def enable(admin: str) -> int:
        own = cluster.authority.user("boss")
        argv = ["--endpoints", cluster.endpoints, "--tls-ca", own.ca, "--tls-key", own.key]
        argv += ["--tls-certificate", own.certificate, "auth", "enable", "--admin", admin]
        return await asyncio.to_thread(run, argv)

    try:
        cluster.start()
        async with cluster.certified("root") as root:

            async def supports_users() -> bool:
                return (await root.membership()).supported_level == 4

            await eventually(supports_users, "the node has reported its level")
            await root.raise_level(4)
            await root.add_user("dan", password=PASSWORD)
        async with with_certificate(cluster, "boss", user="dan", password=PASSWORD) as dan:
            await dan.put("payroll", "1")
            assert [await enable("bos"), await enable("boss")] == [5, 0]
            with pytest.raises(PermissionDenied):
                await dan.get("payroll")
        async with with_certificate(cluster, "boss", user="boss") as boss:
            assert (await boss.accounts()).enabled
            with pytest.raises(Malformed, match="upgrade"):
                await boss.whoami()
    finally:
        cluster.end()
