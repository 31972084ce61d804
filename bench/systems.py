"""A common interface to the systems under test, and their client processes.

This module defines the kvorum systems and ``Testbed``, which runs systems with their clients. etcd
is in ``etcd_nodes``. The caller removes the data directory.
"""

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Protocol

from bench.load import Job, Measurement
from bench.ratios import Row, Settings
from tests.kit.cluster import Cluster, NodeProcess, eventually, python_path
from tests.kit.guarded import GuardedCluster

ROOT = Path(__file__).resolve().parents[1]
LINE_BYTES_MAX = 1 << 20
"""The maximum length of a result line from a client process."""


def baseline_packages(baseline: Path, directory: Path) -> Path:
    """Return a new folder in `directory` with the server and client library of `baseline`."""
    packages = directory / "packages"
    packages.mkdir()
    for entry in baseline.iterdir():
        # The load generator is part of kvorum_cli, and must be the current one for both revisions.
        if entry.name != "kvorum_cli":
            (packages / entry.name).symlink_to(entry)
    return packages


class System(Protocol):
    """A set of servers under test."""

    name: str

    @property
    def processes(self) -> tuple[int, ...]:
        """The PIDs of the running servers."""

    async def start(self) -> None:
        """Start the servers and wait until they accept writes."""

    async def endpoints(self) -> str:
        """Return the endpoints for a client."""

    def end(self) -> None:
        """Stop all servers."""


class KvorumSystem:
    """A kvorum cluster. With `modules`, nodes and client import kvorum from that directory."""

    name = "kvorum"

    def __init__(self, cluster: Cluster, modules: Path | None = None) -> None:
        self.cluster = cluster
        self.modules = modules
        for node in cluster.nodes:
            node.modules = modules

    @property
    def processes(self) -> tuple[int, ...]:
        return tuple(node.pid for node in self.cluster.nodes if node.running)

    async def start(self) -> None:
        self.cluster.start()
        await self.cluster.ready()

    async def endpoints(self) -> str:
        return self.cluster.endpoints

    async def leader(self) -> NodeProcess:
        return await self.cluster.leader()

    async def restore(self) -> None:
        cluster = self.cluster
        cluster.start()
        index = await cluster.applied(await cluster.leader())

        async def caught_up() -> bool:
            applied = [await cluster.applied(node) for node in cluster.nodes]
            return min(applied) >= index

        await eventually(caught_up, "the restarted node has caught up")

    def end(self) -> None:
        self.cluster.end()


class SecuredSystem(KvorumSystem):
    """A kvorum cluster with TLS and auth. The client authenticates with a certificate."""

    name = "kvorum with TLS"
    cluster: GuardedCluster

    async def endpoints(self) -> str:
        files = self.cluster.authority.user("root")
        return "#".join((self.cluster.endpoints, files.ca, files.certificate, files.key))


class GrpcSystem(KvorumSystem):
    """A kvorum cluster whose client uses the gRPC transport instead of frames."""

    name = "kvorum over grpc"


class ClientProcess:
    """A subprocess that generates load for one system (see ``bench.client``)."""

    def __init__(self, system: System) -> None:
        self.system = system
        self._process: asyncio.subprocess.Process

    async def start(self) -> None:
        """Start the client process. It connects to the servers when it runs its first job."""
        endpoints = await self.system.endpoints()
        environment = None
        if isinstance(self.system, KvorumSystem):
            environment = os.environ | {"PYTHONPATH": python_path(self.system.modules)}
        self._process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "bench.client", self.system.name, endpoints),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            cwd=ROOT,
            env=environment,
            limit=LINE_BYTES_MAX,
        )

    async def run(self, job: Job) -> Measurement:
        """Run a job and return its measurement."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(job.line())
        line = await self._process.stdout.readline()
        assert line, f"the client of {self.system.name} exited; see its error above"
        return Measurement.of(line)

    async def end(self) -> None:
        """Stop the process, killing it if it does not exit in time."""
        if self._process.stdin is not None:
            self._process.stdin.close()
        try:
            await asyncio.wait_for(self._process.wait(), 5)
        except TimeoutError:
            self._process.kill()
            await self._process.wait()


class Testbed:
    """An async context manager that runs systems and their clients, and stops them on exit."""

    def __init__(self, systems: Sequence[System]) -> None:
        self.systems = systems
        self.clients = [ClientProcess(system) for system in systems]
        self._started: list[ClientProcess] = []

    async def __aenter__(self) -> Testbed:
        try:
            for system, client in zip(self.systems, self.clients, strict=True):
                await system.start()
                await client.start()
                self._started.append(client)
        except BaseException:
            await self._end()
            raise
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._end()

    async def _end(self) -> None:
        for client in self._started:
            await client.end()
        for system in self.systems:
            system.end()


@contextlib.asynccontextmanager
async def started_kvorum(
    directory: Path, modules: Path | None = None, *, partitions: int
) -> AsyncIterator[KvorumSystem]:
    """Run three nodes in the new `directory`, from `modules` if that is given."""
    directory.mkdir()
    system = KvorumSystem(Cluster(directory, options=("--partitions", str(partitions))), modules)
    try:
        await system.start()
        yield system
    finally:
        system.end()


async def run_load(
    module: str, settings: Settings, row: Row, system: KvorumSystem, *arguments: str
) -> Measurement:
    """Run one round of the load generator `module`, with the client library of `system`."""
    job = settings.job(row, system.processes).line().decode()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", module, system.cluster.endpoints, job, *arguments),
        stdout=asyncio.subprocess.PIPE,
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": python_path(system.modules)},
    )
    line, _ = await process.communicate()
    assert line, "the client exited; see its error above"
    return Measurement.of(line)
