"""A machine that fails silently, without closing its connections."""

import asyncio
import subprocess
import sys
from pathlib import Path

from tests.chaos.network import Network, environment, launcher, network
from tests.chaos.permission import need_namespaces
from tests.chaos.topology import NetworkFaults, both_directions
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, eventually
from tests.kit.shell import KVORUM

NODES = ("n1", "n2", "n3")

CONNECTED = """
import asyncio, kvorum, sys
async def main():
    async with kvorum.AsyncClient(sys.argv[1]) as kv:
        status = await kv.status(sys.argv[1])
        print(*sorted(one.name for one in status.members if one.connected))
asyncio.run(main())
"""


def run(net: Network, *command: str) -> subprocess.CompletedProcess[str]:
    """Run `command` on the client's host."""
    return subprocess.run(
        [*launcher(net.topology.namespace("client")), *command],
        capture_output=True,
        text=True,
        env=environment(),
        timeout=WAIT_TIMEOUT_SECONDS,
        check=False,
    )


async def test_silent_machine_failure_is_detected_by_all_peers(tmp_path: Path) -> None:
    need_namespaces()
    with network((*NODES, "client")) as net:
        cluster = Cluster(tmp_path, locations=[net.location(name) for name in NODES])
        endpoints = ("--endpoints", cluster.endpoints, "--timeout", "20")
        survivors = cluster.nodes[:2]

        async def is_disconnected() -> bool:
            command = (sys.executable, "-c", CONNECTED)
            known = [
                await asyncio.to_thread(run, net, *command, node.address) for node in survivors
            ]
            return all(one.stdout.split() == ["n1", "n2"] for one in known)

        try:
            cluster.start()
            assert run(net, *KVORUM, *endpoints, "put", "k", "v").returncode == 0
            net.set(NetworkFaults(cuts=both_directions(["n3"], ["n1", "n2", "client"])))
            await eventually(is_disconnected, "the other nodes report n3 as disconnected")
            rejected = run(net, *KVORUM, *endpoints, "member", "remove", "n2", "--no-wait")
            assert rejected.returncode == 5, rejected
            assert "n3 is not connected" in rejected.stderr
        finally:
            cluster.end()
