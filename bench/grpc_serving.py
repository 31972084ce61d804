"""Compare kvorum's gRPC API with etcd's, and measure the cost of TLS and of the gRPC transport.

Each row is one workload on two clusters, with the same load generator for both. Only the clusters
that the selected rows need are started.
"""

import asyncio
import dataclasses
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench import grpc_go, h2load, ratios
from bench.etcd_nodes import EtcdSystem
from bench.grpc_endpoint import ETCD, STORE, Endpoint, put_all, put_request
from bench.load import Job, Measurement
from bench.systems import ClientProcess, GrpcSystem, KvorumSystem, SecuredSystem, Testbed
from bench.throughput import Settings
from kvorum_proto.auth_pb2 import LoginRequest, LoginResponse
from tests.kit.cluster import Cluster
from tests.kit.guarded import PASSWORD, GuardedCluster

WATCHES = 1_000


@dataclass(frozen=True, slots=True)
class Row:
    """One benchmark workload, shown as one row of the results table.

    `generator` is the load generator: h2load, go, sdk or kubernetes. `cluster` names the cluster to
    measure, and `baseline` the cluster to compare it with.
    """

    name: str
    operation: str
    in_flight: int
    generator: str
    at_leader: bool = True
    cluster: str = "kvorum"
    baseline: str = "etcd"

    @property
    def programs(self) -> set[str]:
        """The names of the load generators and the baseline server that this workload needs."""
        # The SDK cannot call etcd, so the Go load generator measures etcd instead.
        needs_go = (self.generator, self.baseline) == ("sdk", "etcd")
        return {self.generator, self.baseline, *(["go"] if needs_go else [])}


ROWS = (
    *(
        Row(f"{operation}-{node}-{count}-{tool}", operation, count, tool, node == "leader")
        for count in (256, 1)
        for node in ("leader", "follower")
        for operation in ("put", "get")
        for tool in ("h2load", "go")
    ),
    *(Row(f"watch-{count}-go", f"watch/{WATCHES}", count, "go") for count in (1, 16)),
    *(
        Row(f"tls-{operation}-256-{tool}", operation, 256, tool, cluster="tls", baseline="kvorum")
        for operation in ("put", "get")
        for tool in ("h2load", "go")
    ),
    Row("transport-put-1-sdk", "put", 1, "sdk", cluster="grpc", baseline="kvorum"),
    *(Row(f"frames-put-{count}-sdk", "put", count, "sdk") for count in (256, 1)),
)


def select(patterns: Sequence[str], rows: Sequence[Row] = ROWS) -> list[Row]:
    """Return the `rows` whose name contains all hyphen-separated words of any of the `patterns`.

    Raise ValueError for a pattern that matches no row.

    >>> [row.name for row in select(["get-leader-go", "transport"])]
    ['get-leader-256-go', 'get-leader-1-go', 'transport-put-1-sdk']
    """
    selected: set[Row] = set()
    for pattern in patterns:
        matches = {row for row in rows if set(pattern.split("-")) <= set(row.name.split("-"))}
        if not matches:
            names = ", ".join(row.name for row in rows)
            raise ValueError(f"no row matches {pattern!r}; the rows are {names}")
        selected |= matches
    return [row for row in rows if row in selected]


async def measure(
    directory: Path,
    rows: Sequence[Row],
    settings: Settings,
    connections: int,
    log: Callable[[str], None],
) -> list[ratios.Comparison]:
    """Compare kvorum with its baseline on each workload in `rows`.

    A workload is skipped if a program that it needs is not installed. `log` receives progress
    messages.
    """
    missing = {"h2load": h2load.missing(), "go": grpc_go.missing(), "etcd": EtcdSystem.missing()}
    for name, reason in missing.items():
        runnable = [row for row in rows if not reason or name not in row.programs]
        if runnable != list(rows):
            log(f"skipping {len(rows) - len(runnable)} rows: {reason}")
        rows = runnable
    comparisons = []
    async with AsyncExitStack() as stack:
        clusters = _Clusters(directory, settings, connections, stack)
        for name in dict.fromkeys(name for row in rows for name in (row.cluster, row.baseline)):
            log(f"{name}: starting and writing {settings.keys:,} keys")
            await clusters.start(name)
        for row in rows:
            run = partial(clusters.run, row, row.cluster)
            run_baseline = partial(clusters.run, row, row.baseline)
            result = await ratios.compare(
                row.name, run, row.baseline, run_baseline, settings.rounds
            )
            log(ratios.row(result))
            comparisons.append(result)
    return comparisons


class _Clusters:
    """The running clusters by name. They are stopped when `stack` exits."""

    def __init__(
        self, directory: Path, settings: Settings, connections: int, stack: AsyncExitStack
    ) -> None:
        self._directory = directory
        self._settings = settings
        self._connections = connections
        self._stack = stack
        self._systems: dict[str, KvorumSystem | EtcdSystem] = {}
        self._sdk_clients: dict[str, ClientProcess] = {}
        self._go_program: Path | None = None

    async def start(self, name: str) -> None:
        """Start the cluster `name` and write every key once."""
        directory = self._directory / name
        directory.mkdir()
        system = self._systems[name] = _system(name, directory)
        keys = self._settings.keys
        if isinstance(system, EtcdSystem):
            self._stack.callback(system.end)
            await system.start()
            endpoint = await self._endpoint(name, at_leader=True)
            await asyncio.to_thread(put_all, endpoint, map(put_request, range(keys)))
        else:
            (client,) = (await self._stack.enter_async_context(Testbed([system]))).clients
            self._sdk_clients[name] = client
            await client.run(Job(operation="fill", keys=keys))

    async def run(self, row: Row, name: str) -> Measurement:
        """Run one round of `row` against the cluster `name`."""
        job = self._settings.job(row.operation, row.in_flight, self._systems[name].processes)
        if row.generator == "sdk" and name != "etcd":
            return await self._sdk_clients[name].run(job)
        endpoint = await self._endpoint(name, at_leader=row.at_leader)
        if row.generator == "h2load":
            return await h2load.run(endpoint, job)
        self._go_program = self._go_program or grpc_go.build(self._directory)
        return await grpc_go.run(self._go_program, endpoint, job)

    async def _endpoint(self, name: str, *, at_leader: bool) -> Endpoint:
        """Return the current leader or a follower, with a login token if auth is enabled."""
        system = self._systems[name]
        if isinstance(system, EtcdSystem):
            leader, follower, _ = (await system.endpoints()).split(",")
            return Endpoint(ETCD, leader if at_leader else follower, self._connections)
        leader = (await system.leader()).address
        follower = next(node.address for node in system.cluster.nodes if node.address != leader)
        endpoint = Endpoint(STORE, leader if at_leader else follower, self._connections)
        if not isinstance(system, SecuredSystem):
            return endpoint
        endpoint = dataclasses.replace(endpoint, ca=system.cluster.ca)
        login = LoginRequest(user="root", password=PASSWORD).SerializeToString()
        reply = await asyncio.to_thread(endpoint.call, "/kvorum.v1.Auth/Login", login)
        return dataclasses.replace(endpoint, token=LoginResponse.FromString(reply).token)


def _system(name: str, directory: Path) -> KvorumSystem | EtcdSystem:
    match name:
        case "etcd":
            return EtcdSystem(directory)
        case "tls":
            return SecuredSystem(GuardedCluster(directory))
        case "grpc":
            return GrpcSystem(Cluster(directory, options=("--peer-transport", "grpc")))
    return KvorumSystem(Cluster(directory))
