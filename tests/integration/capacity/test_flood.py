"""Thousands of idle or malformed connections do not prevent clients from being served."""

import asyncio
import sys
from pathlib import Path

import pytest

from kvorum import AsyncClient
from tests.integration.support.certificates import flags, security
from tests.integration.support.node_resources import open_files
from tests.kit.certificates import Authority
from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    Cluster,
    Location,
    NodeProcess,
    eventually,
    loopback,
)

CONNECTIONS = 10_000
MEMORY_KIB_MAX = 150_000
"""The allowed growth of a node's memory."""


FILES_MAX = 700
"""The node's open file limit, which is lower than the flood would need."""


def memory_kib(node: NodeProcess) -> int:
    """Return the resident memory of `node` in KiB."""
    lines = Path(f"/proc/{node.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmRSS"))


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.rotated(after=1)
async def test_existing_and_new_clients_work_during_a_flood(
    is_encrypted: bool, tmp_path: Path
) -> None:
    authority = Authority(tmp_path / "certificates")
    tls = security(authority) if is_encrypted else False
    launcher = ("sh", "-c", f'ulimit -n {FILES_MAX}; exec "$@"', "sh")
    cluster = Cluster(tmp_path, 1, locations=[Location(loopback(1)[0].address, launcher)])
    (node,) = cluster.nodes
    flood: asyncio.subprocess.Process | None = None
    try:
        node.start(*(flags(authority, node.name) if is_encrypted else ()))
        async with AsyncClient(node.address, timeout=WAIT_TIMEOUT_SECONDS, tls=tls) as known:
            await known.put("known", "0")
            memory, files = memory_kib(node), open_files(node)
            flood = await asyncio.create_subprocess_exec(
                sys.executable,
                *("-m", "tests.integration.support.flood", node.address, str(CONNECTIONS)),
                stdout=asyncio.subprocess.PIPE,
            )
            assert flood.stdout is not None
            assert await flood.stdout.readline() == b"standing\n"
            ending = asyncio.create_task(flood.stdout.readline())
            rounds = 0
            while not ending.done():
                rounds += 1
                await known.put("known", str(rounds))
                async with AsyncClient(node.address, timeout=WAIT_TIMEOUT_SECONDS, tls=tls) as new:
                    await new.put("new", str(rounds))
            assert await ending == b"done\n"
            assert rounds > 1
            assert memory_kib(node) - memory < MEMORY_KIB_MAX

            async def are_gone() -> bool:
                return open_files(node) < files + 20

            await eventually(are_gone, "all flood connections are closed")
    finally:
        if flood is not None and flood.returncode is None:
            flood.kill()
            await flood.wait()
        cluster.end()
