"""A common interface to the systems under test, and their client processes.

A system provides endpoints, server PIDs and its supported operations. This module has kvorum and
the ``Stage`` that runs systems with their clients; ``etcd_nodes`` and ``redis_server`` have the other
systems. The caller removes the data directory. Processes are always stopped by PID.
"""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from bench.load import Job, Measurement
from tests.kit.cluster import Cluster, NodeProcess, eventually, python_path
from tests.kit.guarded import GuardedCluster

ROOT = Path(__file__).resolve().parents[1]
BY_HAND, IMPATIENT = "etcd by hand", "impatient etcd"
"""Alternative etcd clients; see ``etcd_client``."""
GUARDED = "guarded kvorum"
EVERYTHING: frozenset[str] = frozenset()
"""The ``operations`` of a system that supports all of them."""
HEADROOM_BYTES = 1 << 20
"""The line limit of the pipe from a client process; measurements are much shorter."""


class System(Protocol):
    """A set of servers under test."""

    name: str
    python: str
    """The interpreter that has the client library."""
    operations: frozenset[str]
    """The supported job operations, or EVERYTHING."""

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
    python = sys.executable
    operations = EVERYTHING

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

    async def whole_again(self) -> None:
        cluster = self.cluster
        cluster.start()
        index = await cluster.applied(await cluster.leader())

        async def caught_up() -> bool:
            applied = [await cluster.applied(node) for node in cluster.nodes]
            return min(applied) >= index

        await eventually(caught_up, "the victim has caught up")

    def end(self) -> None:
        self.cluster.end()


class GuardedSystem(KvorumSystem):
    """A kvorum cluster with TLS and auth. The client authenticates with a certificate."""

    name = GUARDED
    cluster: GuardedCluster

    async def endpoints(self) -> str:
        files = self.cluster.authority.user("root")
        return "#".join((self.cluster.endpoints, files.ca, files.certificate, files.key))


class GrpcSystem(KvorumSystem):
    """A kvorum cluster whose client uses the gRPC transport instead of frames."""

    name = "kvorum over grpc"


class SameNodes:
    """A different client for the servers of another system, which must be started first."""

    def __init__(
        self,
        name: str,
        system: System,
        *,
        python: str = "",
        operations: frozenset[str] = EVERYTHING,
    ) -> None:
        self.name = name
        self.python = python or system.python
        self.operations = operations
        self._system = system

    @property
    def processes(self) -> tuple[int, ...]:
        return self._system.processes

    async def start(self) -> None:
        """Do nothing; the other system starts the servers."""

    async def endpoints(self) -> str:
        return await self._system.endpoints()

    def end(self) -> None:
        """Do nothing; the other system stops the servers."""


def takes_part(system: System, operation: str) -> bool:
    """Return whether `system` supports `operation`."""
    return system.operations == EVERYTHING or operation in system.operations


def missing_modules(python: str, module: str) -> str:
    """Return an error message if `python` lacks `module` or uvloop, otherwise ""."""
    command = [python, "-c", f"import {module}, uvloop"]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        return f"{python} has no {module} (pip install -r requirements/bench.txt)"
    return ""


class ClientProcess:
    """The client process of one system."""

    def __init__(self, system: System) -> None:
        self.system = system
        self._process: asyncio.subprocess.Process

    async def start(self) -> None:
        """Start the process; it connects on its first job."""
        endpoints = await self.system.endpoints()
        environment = None
        if isinstance(self.system, KvorumSystem):
            environment = os.environ | {"PYTHONPATH": python_path(self.system.modules)}
        self._process = await asyncio.create_subprocess_exec(
            *(self.system.python, "-m", "bench.client", self.system.name, endpoints),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            cwd=ROOT,
            env=environment,
            limit=HEADROOM_BYTES,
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


class Stage:
    """An async context manager that runs systems and their clients, and stops them on exit."""

    def __init__(self, systems: Sequence[System]) -> None:
        self.systems = systems
        self.clients = [ClientProcess(system) for system in systems]
        self._started: list[ClientProcess] = []

    async def __aenter__(self) -> "Stage":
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


async def stop_nodes(cluster: Cluster, number: signal.Signals) -> float:
    """Signal all nodes and return the seconds until they have exited."""
    started = time.monotonic()
    for node in cluster.nodes:
        node.signal(number)
    await asyncio.gather(*(asyncio.to_thread(node.wait) for node in cluster.nodes))
    return time.monotonic() - started
