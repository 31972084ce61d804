"""The nodes' DNS server, queried by third-party clients: dig, gRPC and a stub resolver.

In most tests, the nodes use the same ports on separate addresses (127.0.0.1 to 127.0.0.3), as they
would on separate machines, because A records have no port. The walkthrough in
docs/operate/discovery.md runs unchanged except for its ports.
"""

import asyncio
import re
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import dns.resolver
import grpc
import grpc.aio
import pytest

from kvorum import AsyncClient
from kvorum_proto.agreement import PROTOCOL_DEFAULT
from kvorum_proto.cluster_pb2 import StatusRequest, StatusResponse
from tests.integration.support.dig import dig, need_dig
from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    Cluster,
    Location,
    NodeProcess,
    eventually,
    free_ports,
)
from tests.kit.docs import run, steps
from tests.kit.protocols import each_protocol

ZONE = "kvorum.internal"
SERVICE = f"_kvorum._tcp.{ZONE}"
BALANCE_TOLERANCE = 0.15
ROUND_ROBIN = ("grpc.service_config", '{"loadBalancingConfig": [{"round_robin": {}}]}')


class NamedCluster(Cluster):
    """Three nodes that serve DNS."""

    def __init__(self, directory: Path, consensus: str) -> None:
        self.port, self.dns_port = free_ports(2)
        locations = [Location(f"127.0.0.{number}:{self.port}") for number in (1, 2, 3)]
        super().__init__(directory, locations=locations, options=("--consensus", consensus))

    def start(self) -> None:
        """Start every node that is not running."""
        for node in self.nodes:
            if not node.running:
                node.start("--dns-listen", self.dns_of(node))

    def client(self, *, timeout: float = WAIT_TIMEOUT_SECONDS) -> AsyncClient:
        """Return a client that is configured with DNS server addresses only."""
        endpoints = [f"srv://{self.dns_of(node)}/{SERVICE}" for node in self.nodes]
        return AsyncClient(endpoints, timeout=timeout, balancing="round_robin")

    def dns_of(self, node: NodeProcess) -> str:
        """Return the DNS address of `node`."""
        return f"{host_of(node)}:{self.dns_port}"

    def resolver(self, nodes: Sequence[NodeProcess] = ()) -> dns.resolver.Resolver:
        """Return a stub resolver that tries `nodes` in order."""
        resolver = dns.resolver.Resolver(configure=False)
        resolver.nameservers = [host_of(node) for node in nodes or self.nodes]
        resolver.port = self.dns_port
        resolver.timeout = 1.0
        return resolver


def host_of(node: NodeProcess) -> str:
    return node.address.partition(":")[0]


def hosts(nodes: Sequence[NodeProcess]) -> set[str]:
    return set(map(host_of, nodes))


@asynccontextmanager
async def named_cluster(
    directory: Path, consensus: str = PROTOCOL_DEFAULT
) -> AsyncIterator[NamedCluster]:
    """Run a cluster, and yield it once every node's DNS responses list all nodes."""
    cluster = NamedCluster(directory, consensus)
    try:
        cluster.start()
        await cluster.ready()
        await named(cluster, cluster.nodes, cluster.nodes)
        yield cluster
    finally:
        cluster.end()


async def named(
    cluster: NamedCluster, queried: Sequence[NodeProcess], expected: Sequence[NodeProcess]
) -> None:
    """Wait until each node in `queried` lists exactly the `expected` nodes."""

    def answers() -> bool:
        for node in queried:
            try:
                found = cluster.resolver([node]).resolve(f"nodes.{ZONE}", "A", lifetime=1.0)
            except dns.exception.DNSException:
                return False
            if {str(record) for record in found} != hosts(expected):
                return False
        return True

    names = ", ".join(node.name for node in expected)
    await eventually(lambda: asyncio.to_thread(answers), f"all nodes return {names}")


async def test_dig_finds_the_nodes_their_ports_and_their_leader(tmp_path: Path) -> None:
    need_dig()

    async with named_cluster(tmp_path) as cluster:
        first = cluster.dns_of(cluster.nodes[0])
        leader = host_of(await cluster.leader())
        assert set(dig(first, f"nodes.{ZONE}", "+short").split()) == hosts(cluster.nodes)
        assert dig(first, f"leader.{ZONE}", "+short").split() == [leader]
        assert dig(first, f"n2.node.{ZONE}", "+short").split() == ["127.0.0.2"]
        assert sorted(dig(first, SERVICE, "SRV", "+short", "+tcp").splitlines()) == [
            f"0 1 {cluster.port} n{number}.node.{ZONE}." for number in (1, 2, 3)
        ]
        for question, fragments in (
            ((f"n9.node.{ZONE}",), ("status: NXDOMAIN", " 1 IN SOA ")),
            (("example.org",), ("status: REFUSED", "recursion requested but not available")),
            ((f"nodes.{ZONE}",), ("status: NOERROR", "flags: qr aa rd;", " 1 IN A ")),
        ):
            answer = " ".join(dig(first, *question).split())
            assert all(fragment in answer for fragment in fragments), answer


async def test_stub_resolver_fails_over_and_an_isolated_node_returns_servfail(
    tmp_path: Path,
) -> None:
    async with named_cluster(tmp_path) as cluster:
        resolver = cluster.resolver()
        cluster.nodes[0].kill()
        found = await asyncio.to_thread(resolver.resolve, SERVICE, "SRV", lifetime=30)
        targets = {str(record.target).partition(".")[0] for record in found}
        assert {"n2", "n3"} <= targets
        cluster.nodes[1].kill()

        def is_refused() -> bool:
            """Return whether the last node, which has no quorum, returns SERVFAIL."""
            try:
                cluster.resolver(cluster.nodes[2:]).resolve(f"nodes.{ZONE}", "A", lifetime=1.0)
            except dns.resolver.NoNameservers as error:
                return "SERVFAIL" in str(error)
            except dns.resolver.LifetimeTimeout:
                pass  # the node is stalled
            return False

        await eventually(lambda: asyncio.to_thread(is_refused), "the last node returns SERVFAIL")


async def test_grpc_resolver_finds_the_nodes(tmp_path: Path) -> None:
    """A gRPC client whose resolver queries the nodes spreads its calls over the live ones."""

    async def served_by(target: str, count: int) -> Counter[str]:
        async with grpc.aio.insecure_channel(target, options=[ROUND_ROBIN]) as channel:
            status = channel.unary_unary(
                "/kvorum.v1.Cluster/Status",
                StatusRequest.SerializeToString,
                StatusResponse.FromString,
            )
            names: Counter[str] = Counter()
            for _ in range(count):
                answer = await status(StatusRequest(), timeout=30, wait_for_ready=True)
                names[answer.name] += 1
            return names

    async with named_cluster(tmp_path) as cluster:
        *others, victim = cluster.nodes
        target = f"dns://{cluster.dns_of(others[0])}/nodes.{ZONE}:{cluster.port}"

        async def serve(*names: str) -> None:
            async def get_calls() -> bool:
                return set(await served_by(target, 30)) == set(names)

            await eventually(get_calls, f"{', '.join(names)} receive calls")

        await serve("n1", "n2", "n3")
        victim.kill()
        await named(cluster, others, others)
        await serve("n1", "n2")
        cluster.start()
        await serve("n1", "n2", "n3")


@asynccontextmanager
async def load(clients: Sequence[AsyncClient]) -> AsyncIterator[None]:
    """Write and read with all clients before, during and after the block. No call may fail."""
    rounds: Counter[str] = Counter()
    workers = {f"worker/{number}": kv for number, kv in enumerate([*clients] * 4)}
    stop = asyncio.Event()

    async def work(key: str, kv: AsyncClient) -> None:
        while not stop.is_set():
            value = str(rounds[key]).encode()
            await kv.put(key, value)
            item = await kv.get(key)
            assert item is not None
            assert item.value == value
            await kv.get("ready", max_staleness=60)
            rounds[key] += 1

    async def all_progress() -> None:
        before = rounds.copy()

        async def have_progressed() -> bool:
            return len(rounds - before) == len(workers)

        await eventually(have_progressed, "every worker has finished another round")

    async with asyncio.TaskGroup() as group:
        for key, kv in workers.items():
            group.create_task(work(key, kv))
        await all_progress()
        yield
        await all_progress()
        stop.set()


async def check_even(
    clients: Sequence[AsyncClient], cluster: NamedCluster, nodes: Sequence[NodeProcess]
) -> None:
    """Wait until the metrics of `nodes` show that stale reads are spread evenly over them.

    A restarted node receives its full share only after some successful calls.
    """
    reads = 120

    async def answered() -> list[int]:
        statuses = [await cluster.status(node) for node in nodes]
        return [0 if status is None else status.answered for status in statuses]

    async def read(kv: AsyncClient) -> None:
        for _ in range(reads // 4):
            await asyncio.gather(*(kv.get("ready", max_staleness=60) for _ in range(4)))

    async def is_even() -> bool:
        before = await answered()
        await asyncio.gather(*map(read, clients))
        counts = [after - old for after, old in zip(await answered(), before, strict=True)]
        mean = reads * len(clients) / len(nodes)
        return all(abs(count - mean) <= BALANCE_TOLERANCE * mean for count in counts)

    await eventually(is_even, f"{', '.join(node.name for node in nodes)} answer equally often")


@each_protocol
async def test_dns_clients_see_no_errors_when_a_node_dies(consensus: str, tmp_path: Path) -> None:
    async with named_cluster(tmp_path, consensus) as cluster, AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(cluster.client()) for _ in range(3)]
        await check_even(clients, cluster, cluster.nodes)
        victim = await cluster.leader()
        others = [node for node in cluster.nodes if node is not victim]
        async with load(clients):
            victim.kill()
            await named(cluster, others, others)
        await check_even(clients, cluster, others)
        async with load(clients):
            cluster.start()
            await named(cluster, cluster.nodes, cluster.nodes)
        await check_even(clients, cluster, cluster.nodes)


@pytest.mark.timeout(300)
def test_discovery_walkthrough_matches_the_docs(tmp_path: Path) -> None:
    need_dig()
    page = (Path(__file__).resolve().parents[3] / "docs/operate/discovery.md").read_text()
    blocks = re.findall(r"<!-- names:[^>]*-->\n```console\n(.*?)```", page, re.DOTALL)
    moved = free_ports(56)[0] - 7400
    block = re.sub(r"\b74\d\d\b", lambda port: str(int(port[0]) + moved), "".join(blocks))
    endpoints = ""

    def check(command: str, expected: str) -> None:
        """Run `command` and check its output, allowing DNS a moment to catch up."""
        pattern = re.escape(expected).replace(re.escape("..."), ".*")
        deadline = time.monotonic() + (WAIT_TIMEOUT_SECONDS if command.startswith("dig") else 0)
        while not re.fullmatch(pattern, shown := run(command, endpoints, tmp_path), re.DOTALL):
            assert time.monotonic() < deadline, f"$ {command}\n{shown}"

    try:
        for command, expected in steps(block):
            if command.startswith("export KVORUM_ENDPOINTS="):
                endpoints = command.partition("=")[2]
                continue
            if command.startswith("kvorum up --dns"):
                command += f" --base-port {7400 + moved}"
            check(command, expected)
    finally:
        run("kvorum down", endpoints, tmp_path)
