"""A host that uses the nodes as its name servers finds the cluster through the system resolver.

Each host is a namespace with its own address, so the nodes can serve DNS on port 53. The client's
host needs only a custom ``resolv.conf``.
"""

import asyncio
import subprocess
from pathlib import Path

from tests.chaos.network import Network, environment, launcher, network
from tests.chaos.permission import need_namespaces
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, eventually
from tests.kit.shell import KVORUM

NODES = ("n1", "n2", "n3")
WITH_RESOLVER = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
"""A shell script that mounts the file ``$0`` over /etc/resolv.conf and then runs a command.

Run it under ``ip netns exec``, which hides the mount from the rest of the machine.
"""
BY_NAME = (*KVORUM, "--timeout", "20", "--endpoints", "srv:///_kvorum._tcp.kvorum.internal")


def run_on_client(net: Network, resolver: Path, *command: str) -> str:
    """Run `command` on the client's host, assert that it succeeds, and return its output."""
    inside = (*launcher(net.topology.namespace("client")), "sh", "-c", WITH_RESOLVER)
    done = subprocess.run(
        [*inside, str(resolver), *command],
        capture_output=True,
        text=True,
        env=environment(),
        timeout=WAIT_TIMEOUT_SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


async def test_system_resolver_returns_only_live_nodes(tmp_path: Path) -> None:
    need_namespaces()
    with network((*NODES, "client")) as net:
        addresses = [net.topology.address(name) for name in NODES]
        cluster = Cluster(tmp_path, locations=[net.location(name) for name in NODES])
        resolver = tmp_path / "resolv.conf"
        servers = [f"nameserver {address}\n" for address in addresses]
        resolver.write_text("".join(servers) + "options timeout:1\n")

        async def resolves_to(expected: list[str]) -> bool:
            """Return whether the C library's resolver finds exactly the `expected` addresses."""
            command = ("getent", "ahostsv4", "nodes.kvorum.internal")
            found = await asyncio.to_thread(run_on_client, net, resolver, *command)
            return {line.split()[0] for line in found.splitlines()} == set(expected)

        try:
            for node, address in zip(cluster.nodes, addresses, strict=True):
                node.start("--dns-listen", f"{address}:53")
            run_on_client(net, resolver, *BY_NAME, "put", "greeting", "hello")
            await eventually(lambda: resolves_to(addresses), "DNS lists all nodes")
            cluster.nodes[0].kill()
            assert run_on_client(net, resolver, *BY_NAME, "get", "greeting") == "hello\n"
            await eventually(
                lambda: resolves_to(addresses[1:]), "DNS lists the two remaining nodes"
            )
        finally:
            cluster.end()
