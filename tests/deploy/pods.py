"""Run the pods of the StatefulSet as processes in an empty network namespace.

``test_kubernetes.py`` runs this module. It prints the cluster's members after adding a pod.
"""

import asyncio
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from kvorum import TLS, AsyncClient
from tests.deploy.tools import run
from tests.integration.dns_server import DnsServer
from tests.kit.cluster import PATIENCE_SECONDS, NodeProcess, Place, eventually

NAMESPACE = "default.svc.cluster.local"
SERVICE = f"_kvorum._tcp.kvorum.{NAMESPACE}"
DNS_HOST = "127.0.0.53"
RESOLVER = (
    f"nameserver {DNS_HOST}\nsearch {NAMESPACE} svc.cluster.local cluster.local\noptions ndots:5\n"
)


def environment_of(container: Mapping[str, Any], pod: str) -> dict[str, str]:
    """Return the environment that Kubernetes gives `container` on a machine without a zone."""
    fields = {"metadata.name": pod, "metadata.labels['topology.kubernetes.io/zone']": ""}
    return {
        one["name"]: one["value"]
        if "value" in one
        else fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
        for one in container["env"]
    }


class Pods:
    """The pods ``kvorum-0``, ``kvorum-1`` and so on. Each gets a DNS name when it starts."""

    def __init__(self, directory: Path, dns: DnsServer) -> None:
        self._directory = directory
        self._container = yaml.safe_load((directory / "container.yaml").read_text())
        self._dns = dns
        self.nodes: list[NodeProcess] = []

    def add(self) -> NodeProcess:
        """Start the next pod."""
        number = len(self.nodes)
        name, host = f"kvorum-{number}", f"127.0.0.{number + 1}"
        self._dns.rows[f"{name}.kvorum.{NAMESPACE}", "A"] = [host]
        self._dns.rows.setdefault((SERVICE, "SRV"), []).append(
            f"0 33 7400 {name}.kvorum.{NAMESPACE}."
        )
        variables = environment_of(self._container, name)
        options = [
            f"--{variable.removeprefix('KVORUM_').lower().replace('_', '-')}={value}"
            for variable, value in variables.items()
            if variable != "KVORUM_ENDPOINTS"
        ]
        options += [word.replace("$(KVORUM_NAME)", name) for word in self._container["args"]]
        node = NodeProcess(name, Place(f"{host}:7400"), self._directory, options)
        node.start()
        self.nodes.append(node)
        return node

    def client(self) -> AsyncClient:
        """Return a client configured like `kubectl exec kvorum-0 -- kvorum`."""
        variables = environment_of(self._container, "kvorum-0")
        files = [variables[f"KVORUM_TLS_{file}"] for file in ("CA", "CERTIFICATE", "KEY")]
        return AsyncClient(variables["KVORUM_ENDPOINTS"], timeout=PATIENCE_SECONDS, tls=TLS(*files))


async def bootstrap_and_grow(pods: Pods) -> list[str]:
    """Bootstrap three pods, add a fourth, and return the member names."""
    for _ in range(3):
        pods.add()
    async with pods.client() as kv:
        await kv.put("a", "1")
        newcomer = pods.add()
        await kv.add_member(newcomer.name, f"{newcomer.name}.kvorum.{NAMESPACE}:7400")

        async def is_member() -> bool:
            known = await kv.membership()
            return known.settled and not known.expected

        await eventually(is_member, "the fourth pod is a member")
        return sorted(member.name for member in await kv.members())


def main(directory: Path) -> None:
    """Set up loopback and DNS, run the scenario and print the members."""
    run("ip", "link", "set", "lo", "up")
    resolver = directory / "resolv.conf"
    resolver.write_text(RESOLVER)
    run("mount", "--bind", resolver, "/etc/resolv.conf")
    with DnsServer(DNS_HOST, 53) as dns:
        pods = Pods(directory, dns)
        try:
            print(*asyncio.run(bootstrap_and_grow(pods)))
        finally:
            for node in pods.nodes:
                node.end()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
