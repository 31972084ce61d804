"""Real clusters for tests: node processes on free loopback ports, always killed at the end.

Tests wait for conditions instead of sleeping. The timeouts are generous because test machines are
shared, so only a hang should reach them.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Self

from kvorum import TLS, AsyncClient, Client, KvorumError, LeaseNotFound, NodeStatus, Transport
from kvorum.testing import _ports
from kvorum_proto.levels import OLDEST_LEVEL
from tests.kit.fork_server import NODE_PYTHON, SERVER, Forked, ForkServer, node_path

WAIT_TIMEOUT_SECONDS = 30.0
LONG_TTL = 120.0
"""The TTL of a lease that must outlast a failover on a stalled machine."""
POLL_SECONDS = 0.02
POLL_SECONDS_MAX = 0.2
RESERVATIONS_MAX = 16
PORT_SHARES_MAX = 32
CONSECUTIVE_PORTS_MAX = 100


def _ports_of_this_worker() -> range:
    """Return the ports that no other pytest-xdist worker uses.

    A port is unbound until its node starts, and while that node is stopped. Workers with a common
    range would choose each other's ports at those times.
    """
    shares = min(int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")), PORT_SHARES_MAX)
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    size = len(_ports.PORTS) // shares
    first = worker % shares * size
    return _ports.PORTS[first : first + size - CONSECUTIVE_PORTS_MAX]


_ports.PORTS = _ports_of_this_worker()


def free_ports(count: int) -> range:
    """Return `count` consecutive free ports that this process has not used recently."""
    with contextlib.ExitStack() as reservations:
        return _ports.reserve_ports(count, reservations)


_bound_socket = socket.socket()
_bound_socket.bind(("", free_ports(1)[0]))
UNREACHABLE = f"127.0.0.1:{_bound_socket.getsockname()[1]}"
"""An address that refuses connections, because this process binds it but does not listen."""


async def eventually(condition: Callable[[], Awaitable[bool]], description: str) -> None:
    """Wait until `condition` is true. On timeout, fail with `description` in the message."""
    started = time.monotonic()
    while not await condition():
        waited = time.monotonic() - started
        assert waited < WAIT_TIMEOUT_SECONDS, f"timed out waiting until {description}"
        # A long wait polls less often, because the checks compete with the nodes for the CPU.
        await asyncio.sleep(min(POLL_SECONDS + waited / 10, POLL_SECONDS_MAX))


@dataclass(frozen=True, slots=True)
class Location:
    """Where a node runs: its ``host:port`` and an optional command prefix that launches it."""

    address: str
    launcher: tuple[str, ...] = ()


_reservations: list[contextlib.ExitStack] = []


def loopback(count: int) -> list[Location]:
    """Return `count` locations on free loopback ports.

    The ports of the latest calls stay reserved, so that a concurrent test run cannot choose the
    port of a node that is not listening yet.
    """
    if len(_reservations) == RESERVATIONS_MAX:
        _reservations.pop(0).close()
    _reservations.append(contextlib.ExitStack())
    ports = _ports.reserve_ports(count, _reservations[-1])
    return [Location(f"127.0.0.1:{port}") for port in ports]


def python_path(modules: Path | None = None) -> str:
    """Return a PYTHONPATH value that starts with `modules`, if given, to run another release."""
    return os.pathsep.join([str(modules)] * (modules is not None) + sys.path)


class NodeProcess:
    """One ``kvorum-server`` process, with the arguments needed to restart it."""

    fork_server: ClassVar[ForkServer | None] = None
    """The fork server that speeds up startup. If None, each node starts a new interpreter."""
    program = SERVER
    """The module that the fork server runs."""

    def __init__(
        self, name: str, location: Location, directory: Path, arguments: Sequence[str]
    ) -> None:
        self.name = name
        self.address = location.address
        self._launcher = location.launcher
        self.data = directory / name
        self.log_path = directory / f"{name}.log"
        self._arguments = list(arguments)
        self.modules: Path | None = None
        """The module directory of the release to run, or None for the current code."""
        self.python = NODE_PYTHON
        """The interpreter, unless there is a fork server."""
        self.variables: dict[str, str] = {}
        """Additional environment variables."""
        self._process: subprocess.Popen[bytes] | Forked | None = None

    def start(self, *extra_arguments: str) -> None:
        """Start the process with `extra_arguments`, appending its output to the log."""
        assert not self.running
        arguments = ["--name", self.name, "--data", str(self.data), "--listen", self.address]
        arguments += [*self._arguments, *extra_arguments]
        if self.fork_server and not self._launcher:
            environment = self._environment()
            self._process = self.fork_server.of_release(self.modules).start(
                self.program, arguments, environment, output=self.log_path
            )
            return
        command = [*self._launcher, self.python, "-m", "kvorum_server", *arguments]
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self._environment()
            )

    def _environment(self) -> dict[str, str]:
        inherited = {
            name: value for name, value in os.environ.items() if not name.startswith("KVORUM_")
        }
        if not self.address.startswith(("127.", "localhost:", "[::1]")):  # in a network namespace
            inherited["KVORUM_INSECURE"] = "true"
        return inherited | {"PYTHONPATH": node_path(self.modules)} | self.variables

    @property
    def running(self) -> bool:
        """Whether the process is running."""
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        """The process ID."""
        assert self._process is not None
        return self._process.pid

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the process."""
        assert self._process is not None
        self._process.send_signal(number)

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self.signal(signal.SIGKILL)
        self.wait()

    def wait(self) -> int:
        """Wait for the process to exit and return its exit code."""
        assert self._process is not None
        return self._process.wait(WAIT_TIMEOUT_SECONDS)

    @property
    def log(self) -> str:
        """The node's output so far."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def end(self) -> None:
        """Kill the process if it is running or paused."""
        if self.running:
            self.signal(signal.SIGCONT)
            self.signal(signal.SIGKILL)
            self.wait()


@contextlib.contextmanager
def forking_nodes(process_group: int | None = None) -> Iterator[ForkServer]:
    """Start nodes from a fork server during the block, so that no timeout includes imports."""
    previous = NodeProcess.fork_server
    with ForkServer(process_group) as fork_server:
        NodeProcess.fork_server = fork_server
        try:
            yield fork_server
        finally:
            NodeProcess.fork_server = previous


def run_program(
    program: str, *arguments: str, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run `program`, which is SERVER or KVORUM, until it exits.

    The caller must be an integration test or be inside a ``forking_nodes()`` block.
    """
    assert NodeProcess.fork_server is not None
    return NodeProcess.fork_server.run(program, *arguments, **variables)


class Cluster:
    """Nodes n1 to nN that are configured as one cluster."""

    def __init__(
        self,
        directory: Path,
        count: int = 3,
        *,
        options: Sequence[str] = (),
        locations: Sequence[Location] = (),
    ) -> None:
        locations = locations or loopback(count)
        names = [f"n{number}" for number in range(1, count + 1)]
        self.initial = ",".join(
            f"{name}={location.address}" for name, location in zip(names, locations, strict=True)
        )
        self.transport: Transport = "frames"
        """The transport that clients use."""
        self.client_tls: TLS | None = None
        """The TLS settings of clients, if the nodes use TLS."""
        arguments = ["--initial-cluster", self.initial, "--replicas", str(min(3, count)), *options]
        self.nodes = [
            NodeProcess(name, location, directory, arguments)
            for name, location in zip(names, locations, strict=True)
        ]

    @property
    def endpoints(self) -> str:
        """The comma-separated addresses of all nodes."""
        return ",".join(node.address for node in self.nodes)

    def start(self) -> None:
        """Start every node that is not running."""
        for node in self.nodes:
            if not node.running:
                node.start()

    def end(self) -> None:
        """Kill all nodes."""
        for node in self.nodes:
            node.end()

    def client(self, *, timeout: float = WAIT_TIMEOUT_SECONDS) -> AsyncClient:
        """Return a client with all nodes as endpoints."""
        return self._accepting_old_nodes(
            AsyncClient(
                self.endpoints, timeout=timeout, transport=self.transport, tls=self.client_tls
            )
        )

    def _accepting_old_nodes(self, client: AsyncClient) -> AsyncClient:
        """Let `client` write to the nodes of any release, so that a test can create old data."""
        if any(node.modules for node in self.nodes):
            client._caller.dispatcher.directory.level = OLDEST_LEVEL
        return client

    async def status(self, node: NodeProcess) -> NodeStatus | None:
        """Return the status of `node`, or None if it does not respond."""
        async with AsyncClient(
            node.address, timeout=1.0, transport=self.transport, tls=self.client_tls
        ) as client:
            try:
                return await client.status(node.address)
            except KvorumError:
                return None

    async def ready(self) -> None:
        """Wait until a write succeeds."""
        async with self.client() as client:
            await client.put("ready", "yes")

    def emptied(self) -> Self:
        """Delete all keys, leases and jobs, and return the cluster."""
        with Client(self.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as kv:
            for lease in kv.leases():
                with contextlib.suppress(LeaseNotFound):
                    kv.revoke_lease(lease.id)
            for info in kv.queues():
                queue = kv.queue(info.name)
                queue.clear()
                queue.resume()
            kv.delete_range(everything=True)
        return self

    async def leader(self, group: int = 1) -> NodeProcess:
        """Wait until a running node reports that it leads `group`, and return that node."""
        found: list[NodeProcess] = []

        async def has_leader() -> bool:
            for node in self.nodes:
                status = await self.status(node) if node.running else None
                roles = {} if status is None else {one.group: one.role for one in status.groups}
                if roles.get(group) == "leader":
                    found.append(node)
                    return True
            await asyncio.sleep(0.1)  # each check opens connections, which would slow the election
            return False

        await eventually(has_leader, f"group {group} has a leader")
        return found[0]

    async def applied(self, node: NodeProcess, group: int = 1) -> int:
        """Return the applied index of `group` on `node`, or 0 if the node does not respond."""
        status = await self.status(node)
        if status is None:
            return 0
        return next((one.applied for one in status.groups if one.group == group), 0)

    async def log_time_passes(self, seconds: float) -> None:
        """Wait until the log time of partition 1 has advanced by `seconds`."""

        async def log_time() -> float:
            await kv.put("clock", "ticks")
            status = await kv.status((await self.leader()).address)
            return max(group.log_time_ms for group in status.groups if group.group == 1) / 1000

        async def has_passed() -> bool:
            return await log_time() - begin >= seconds

        async with self.client() as kv:
            begin = await log_time()
            await eventually(has_passed, f"log time has advanced by {seconds} s")

    async def caught_up(self, group: int = 1) -> None:
        """Wait until every node has applied as much of the log of `group` as its leader has now."""
        while not (index := await self.applied(await self.leader(group), group)):
            continue  # the leader did not respond in time

        async def all_have_applied() -> bool:
            return min([await self.applied(node, group) for node in self.nodes]) >= index

        await eventually(all_have_applied, f"all nodes have applied entry {index}")


@contextlib.asynccontextmanager
async def running_cluster(
    directory: Path, count: int = 3, *, options: Sequence[str] = (), ready: bool = True
) -> AsyncIterator[Cluster]:
    """Run a cluster for the duration of the block. If `ready`, first wait for a write."""
    cluster = Cluster(directory, count, options=options)
    try:
        cluster.start()
        if ready:
            await cluster.ready()
        yield cluster
    finally:
        cluster.end()


@contextlib.contextmanager
def reusable_cluster(
    directory: Path, count: int = 3, *, options: Sequence[str] = ()
) -> Iterator[Cluster]:
    """Run a cluster that several non-destructive tests share."""
    cluster = Cluster(directory, count, options=options)
    cluster.start()
    try:
        asyncio.run(cluster.ready())
        yield cluster
    finally:
        cluster.end()
        for node in cluster.nodes:
            shutil.rmtree(node.data, ignore_errors=True)  # no other cleanup removes this data


class Program:
    """A subprocess that runs Python `code` with a blocking client named ``kv``."""

    def __init__(self, cluster: Cluster, code: str, *, modules: Path | None = None) -> None:
        source = (
            f"import sys, threading\nfrom kvorum import Client\nkv = Client(sys.argv[1])\n{code}"
        )
        command = [sys.executable, "-c", source, cluster.endpoints]
        environment = os.environ | {"PYTHONPATH": python_path(modules)}
        self._process = subprocess.Popen(
            command, stdout=subprocess.PIPE, text=True, env=environment
        )

    async def line(self) -> str:
        """Return the next line of output."""
        assert self._process.stdout is not None
        return (await asyncio.to_thread(self._process.stdout.readline)).strip()

    def kill(self) -> None:
        """Kill the process with SIGKILL, if it is still running."""
        if self._process.returncode is None:
            self._process.kill()
            self._process.communicate()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.kill()
