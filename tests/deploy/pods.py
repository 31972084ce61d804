"""Run the pods of the StatefulSet as processes in an empty network namespace.

``test_kubernetes.py`` runs this module. It prints the cluster's members after adding a pod. The
argument is a directory with ``POD.yaml`` for each pod: its container, with local paths.
"""

import asyncio
import re
import ssl
import sys
from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path
from typing import Any

import aiohttp
import yaml

from kvorum import TLS, AsyncClient
from tests.deploy.tools import run
from tests.integration.support.dns_server import DnsServer
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Location, NodeProcess, eventually
from tests.kit.server_process import until_listening

NAMESPACE = "storage"
DOMAIN = f"{NAMESPACE}.svc.cluster.local"
SERVICE = f"_kvorum._tcp.kvorum.{DOMAIN}"
ANY_NODE = ("kvorum-any", *(f"kvorum-any.{one}" for one in (NAMESPACE, f"{NAMESPACE}.svc", DOMAIN)))
DNS_HOST = "127.0.0.53"
RESOLVER = (
    f"nameserver {DNS_HOST}\nsearch {DOMAIN} svc.cluster.local cluster.local\noptions ndots:5\n"
)


def expand(text: str, variables: Mapping[str, str]) -> str:
    """Replace each ``$(NAME)`` in `text`, as Kubernetes does in arguments and variables."""
    return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)


def environment_of(container: Mapping[str, Any], pod: str) -> dict[str, str]:
    """Return the environment that Kubernetes gives `container` on a machine without a zone."""
    fields = {
        "metadata.name": pod,
        "metadata.namespace": NAMESPACE,
        "metadata.labels['topology.kubernetes.io/zone']": "",
    }
    variables: dict[str, str] = {}
    for one in container["env"]:
        variables[one["name"]] = (
            expand(one["value"], variables)
            if "value" in one
            else fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
        )
    return variables


class Pods:
    """The pods ``kvorum-0``, ``kvorum-1`` and so on. Each gets a DNS name when it starts."""

    def __init__(self, directory: Path, dns: DnsServer) -> None:
        self._directory = directory
        self._dns = dns
        self.nodes: list[NodeProcess] = []

    def add(self, *overlay: str) -> NodeProcess:
        """Start the next pod, with the additional options `overlay`."""
        number = len(self.nodes)
        name, host = f"kvorum-{number}", f"127.0.0.{number + 1}"
        self.publish(f"{name}.kvorum", host)
        container = self._container(name)
        variables = environment_of(container, name)
        options = [
            f"--{variable.removeprefix('KVORUM_').lower().replace('_', '-')}={value}"
            for variable, value in variables.items()
            if variable.startswith("KVORUM_") and variable != "KVORUM_ENDPOINTS"
        ]
        options += [expand(word, variables) for word in container["args"]]
        node = NodeProcess(name, Location(f"{host}:7400"), self._directory, [*options, *overlay])
        self.nodes.append(node)
        self.list_in_service(self.nodes)
        node.start()
        return node

    def publish(self, name: str, host: str) -> None:
        """Resolve `name` in the namespace to the address `host`."""
        self._dns.rows[f"{name}.{DOMAIN}", "A"] = [host]

    def list_in_service(self, nodes: list[NodeProcess]) -> None:
        self._dns.rows[SERVICE, "SRV"] = [f"0 33 7400 {one.name}.kvorum.{DOMAIN}." for one in nodes]

    async def ready(self) -> None:
        """Wait until all pods pass their readiness probes."""
        for node in self.nodes:
            await until_listening(node.address)

        async def are_ready() -> bool:
            hosts = [f"{node.name}.kvorum.{DOMAIN}" for node in self.nodes]
            return all([await self.status_of(host, "/readyz") == 200 for host in hosts])

        await eventually(are_ready, "all pods are ready")

    def client(self) -> AsyncClient:
        """Return a client configured like `kubectl exec kvorum-0 -- kvorum`."""
        endpoints = environment_of(self._container("kvorum-0"), "kvorum-0")["KVORUM_ENDPOINTS"]
        return AsyncClient(endpoints, timeout=WAIT_TIMEOUT_SECONDS, tls=TLS(*self._client_files()))

    def run_cli(self, *arguments: str) -> None:
        """Run `kvorum` with the environment variables of the pod kvorum-0, and assert success."""
        variables = environment_of(self._container("kvorum-0"), "kvorum-0")
        settings = [f"{name}={value}" for name, value in variables.items()]
        timeout = f"--timeout={WAIT_TIMEOUT_SECONDS}"
        run("env", *settings, sys.executable, "-m", "kvorum", timeout, *arguments)

    async def status_of(self, host: str, path: str) -> int:
        """Return the HTTP status of a GET of `path`, sent with the administrator's certificate.

        The server's certificate is verified.
        """
        ca, certificate, key = self._client_files()
        context = ssl.create_default_context(cafile=ca)
        context.load_cert_chain(certificate, key)
        async with (
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=context)) as http,
            http.get(f"https://{host}:7400{path}") as response,
        ):
            return response.status

    def _client_files(self) -> list[str]:
        variables = environment_of(self._container("kvorum-0"), "kvorum-0")
        return [variables[f"KVORUM_TLS_{file}"] for file in ("CA", "CERTIFICATE", "KEY")]

    def _container(self, pod: str) -> Any:
        return yaml.safe_load((self._directory / f"{pod}.yaml").read_text())


async def bootstrap_and_grow(pods: Pods) -> list[str]:
    """Bootstrap three pods, use their services, add a fourth pod, and return the member names."""
    for _ in range(3):
        pods.add()
    await pods.ready()
    async with pods.client() as kv:
        await kv.put("a", "1")
        for host in ANY_NODE:
            assert await pods.status_of(host, "/") == 200, f"the dashboard rejects {host}"
        await asyncio.to_thread(pods.run_cli, "auth", "enable", "--admin", "admin")
        newcomer = pods.add()
        await kv.add_member(newcomer.name, f"{newcomer.name}.kvorum.{DOMAIN}:7400")

        async def is_member() -> bool:
            known = await kv.membership()
            return known.settled and not known.expected

        await eventually(is_member, "the fourth pod is a member")
        await pods.ready()
        return sorted(member.name for member in await kv.members())


def main(directory: Path, scenario: Callable[[Pods], Coroutine[None, None, list[str]]]) -> None:
    """Set up loopback and DNS, run `scenario` and print its result."""
    run("ip", "link", "set", "lo", "up")
    resolver = directory / "resolv.conf"
    resolver.write_text(RESOLVER)
    run("mount", "--bind", resolver, "/etc/resolv.conf")
    with DnsServer(DNS_HOST, 53) as dns:
        dns.rows[f"kvorum-any.{DOMAIN}", "A"] = ["127.0.0.1"]
        pods = Pods(directory, dns)
        try:
            print(*asyncio.run(scenario(pods)))
        finally:
            for node in pods.nodes:
                node.end()


if __name__ == "__main__":
    main(Path(sys.argv[1]), bootstrap_and_grow)
