"""The node and client processes of a chaos run, each in its own network namespace.

The nodes are those of the integration tests, with other addresses and JSON logs. This module also
tracks which nodes were stopped on purpose (to detect unexpected exits), their memory use, the
leader according to their logs, and their optional small disks.
"""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.chaos.clients import Progress
from tests.chaos.disks import Disk
from tests.chaos.network import Network, environment, launcher
from tests.chaos.node_logs import NodeLog, leader_of
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, Location, NodeProcess, eventually

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
CLIENT_PROCESS_LINES_MAX = 1 << 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The node settings of a run.

    ``disk_bytes`` 0 uses the machine's disk. ``write_quorum`` 0 means a majority.
    """

    nodes: int = 3
    consensus: str = "raft"
    write_quorum: int = 0
    disk_bytes: int = 0
    reserve_bytes: int = 32 << 20
    options: tuple[str, ...] = ()

    def arguments(self) -> list[str]:
        """Return the server options."""
        reserve = ["--disk-reserve-bytes", str(self.reserve_bytes)] if self.disk_bytes else []
        return [
            *("--replicas", str(self.nodes)),
            *self.agreement(),
            *("--log-format", "json"),
            *reserve,
            *self.options,
        ]

    def agreement(self) -> list[str]:
        """Return the command-line options that set the consensus protocol and the write quorum.

        Both the server and the chaos test program accept these options.
        """
        quorum = ["--write-quorum", str(self.write_quorum)] if self.write_quorum else []
        return ["--consensus", self.consensus, *quorum]


def node_names(count: int) -> list[str]:
    """
    >>> node_names(3)
    ['n1', 'n2', 'n3']
    """
    return [f"n{number}" for number in range(1, count + 1)]


class Nodes:
    """The nodes of a run, addressed by name."""

    def __init__(self, network: Network, directory: Path, settings: Settings) -> None:
        *names, self.spare = node_names(settings.nodes + 1)
        self._network, self._directory, self._settings = network, directory, settings
        self.cluster = Cluster(
            directory,
            settings.nodes,
            options=settings.arguments(),
            locations=[network.location(name) for name in names],
        )
        self.by_name = {node.name: node for node in self.cluster.nodes}
        offset_ns = time.monotonic_ns() - time.time_ns()
        hosts = [*names, self.spare]
        self.logs = {name: NodeLog(name, directory / f"{name}.log", offset_ns) for name in hosts}
        self.disks = {
            name: Disk(directory / name, network.topology.prefix, settings.disk_bytes)
            for name in hosts
            if settings.disk_bytes
        }
        self.resident_bytes_max: dict[str, int] = {}
        self.violations: list[str] = []
        self._stopped_on_purpose: set[str] = set()

    def start(self) -> None:
        """Mount the disks and start all nodes."""
        for disk in self.disks.values():
            disk.mount()
        self.cluster.start()

    def end(self) -> None:
        """Kill all nodes and unmount any mounted disks."""
        self.cluster.end()
        for disk in self.disks.values():
            disk.unmount()

    @property
    def names(self) -> list[str]:
        """The names of all members, without the spare."""
        return [name for name in sorted(self.logs) if name != self.spare]

    def location(self, name: str) -> Location:
        """Return the address and launcher for the node `name`."""
        return self._network.location(name)

    def leader(self) -> str | None:
        """Return the leader according to the logs, or None."""
        for log in self.logs.values():
            log.read()
        return leader_of(list(self.logs.values()))

    # --- Faults ---

    def kill(self, name: str) -> None:
        """Kill a node with SIGKILL. It must stay down until :meth:`revive`."""
        self._stopped_on_purpose.add(name)
        node = self.by_name[name]
        if node.running:
            node.kill()
        self.logs[name].ended(time.monotonic_ns())

    async def terminate(self, name: str) -> None:
        """Stop a running node with SIGTERM, and record a violation unless it exits cleanly."""
        node = self.by_name[name]
        if name in self._stopped_on_purpose or not node.running:
            return
        self._stopped_on_purpose.add(name)
        node.signal(signal.SIGTERM)
        try:
            code = await asyncio.to_thread(node.wait)
        except subprocess.TimeoutExpired:
            self.violations.append(
                f"{name} did not exit within {WAIT_TIMEOUT_SECONDS:g} s of SIGTERM"
            )
            node.kill()
            return
        self.logs[name].read()
        if code and (self.logs[name].serving or code != -signal.SIGTERM):
            self.violations.append(f"{name} exited with code {code} after SIGTERM")
        self.logs[name].ended(time.monotonic_ns())

    def revive(self, name: str) -> None:
        """Restart a node that was killed or terminated."""
        assert name in self._stopped_on_purpose, (
            f"{name} cannot be restarted because it was not stopped"
        )
        if not self.by_name[name].running:
            self.by_name[name].start()
        self._stopped_on_purpose.discard(name)

    def pause(self, name: str, number: signal.Signals) -> None:
        """Send SIGSTOP or SIGCONT to a node, if it is running."""
        if self.by_name[name].running:
            self.by_name[name].signal(number)

    async def served(self, name: str) -> None:
        """Wait until a started node is serving."""

        async def serves() -> bool:
            self.logs[name].read()
            return self.logs[name].serving

        await eventually(serves, f"{name} serves")

    # --- Membership changes ---

    def expect_end(self, name: str) -> None:
        """Record that a node is about to be removed and will exit on its own."""
        self._stopped_on_purpose.add(name)

    def lose_disk(self, name: str) -> None:
        """Permanently delete the data of a stopped node."""
        assert not self.by_name[name].running, f"{name} must be stopped before its data is deleted"
        if name in self.disks:
            self.disks[name].unmount()
            self.disks[name].mount()
        else:
            shutil.rmtree(self._directory / name, ignore_errors=True)

    def start_joining(self, name: str) -> None:
        """Start an empty node that joins the other members."""
        others = ",".join(node.address for node in self.cluster.nodes if node.name != name)
        arguments = ["--join", others, *self._settings.arguments()]
        node = NodeProcess(name, self.location(name), self._directory, arguments)
        self.cluster.nodes[:] = [node, *(n for n in self.cluster.nodes if n.name != name)]
        self.by_name[name] = node
        node.start()
        self._stopped_on_purpose.discard(name)

    def retire(self, name: str) -> None:
        """Kill a removed node and clear its host for reuse."""
        self.kill(name)
        self.cluster.nodes[:] = [node for node in self.cluster.nodes if node.name != name]
        self.lose_disk(name)

    # --- Monitoring ---

    def inspect(self) -> None:
        """Record memory use and unexpected exits."""
        for name, node in self.by_name.items():
            if name in self._stopped_on_purpose:
                continue
            if not node.running:
                last_line = (node.log.splitlines() or ["nothing"])[-1]
                self.violations.append(
                    f"{name} exited unexpectedly with code {node.wait()}; last output: {last_line}"
                )
                self._stopped_on_purpose.add(name)
                self.logs[name].ended(time.monotonic_ns())
                continue
            resident = resident_bytes(node)
            self.resident_bytes_max[name] = max(resident, self.resident_bytes_max.get(name, 0))

    def errors(self) -> list[str]:
        """Return the errors and unexpected output in the nodes' logs."""
        for log in self.logs.values():
            log.read()
        return [f"{log.node}: {line}" for log in self.logs.values() for line in log.errors]


def resident_bytes(node: NodeProcess) -> int:
    """Return the resident memory of `node`, or 0 if it has just exited."""
    try:
        return int(Path(f"/proc/{node.pid}/statm").read_text().split()[1]) * PAGE_BYTES
    except OSError, IndexError:
        return 0


class ClientProcess:
    """A client process in a namespace. ``progress`` is its latest report."""

    def __init__(self, process: asyncio.subprocess.Process, host: str, history: Path) -> None:
        self.host = host
        self.history = history
        self.progress = Progress()
        self.progress_received = asyncio.Event()
        self._process = process
        self._listener = asyncio.create_task(self._listen())

    async def _listen(self) -> None:
        assert self._process.stdout is not None
        while line := await self._process.stdout.readline():
            self.progress = Progress(**json.loads(line))
            self.progress_received.set()

    @property
    def running(self) -> bool:
        """Whether the process is running."""
        return self._process.returncode is None

    async def end(self) -> None:
        """Let the process finish its operations and exit. Raise RuntimeError if it failed."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        code = await asyncio.wait_for(self._process.wait(), WAIT_TIMEOUT_SECONDS)
        await self._listener
        if code:
            raise RuntimeError(
                f"the client process on {self.host} exited with code {code}; see its output above"
            )

    async def kill(self) -> None:
        """Kill the process if it is still running."""
        self._listener.cancel()
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.kill()
            await self._process.wait()


async def start_clients(
    network: Network, host: str, endpoints: str, history: Path, numbers: Sequence[int]
) -> ClientProcess:
    """Start a process on `host` that runs several clients.

    `numbers` is (ID of the first client, number of clients, random seed).
    """
    command = [*launcher(network.topology.namespace(host)), sys.executable]
    command += ["-m", "tests.chaos.clients", endpoints, str(history), *map(str, numbers)]
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        limit=CLIENT_PROCESS_LINES_MAX,
        env=environment(),
    )
    return ClientProcess(process, host, history)


@contextlib.asynccontextmanager
async def running_nodes(
    network: Network, directory: Path, settings: Settings
) -> AsyncIterator[Nodes]:
    """Run nodes for the duration of the block, which starts once they accept writes."""
    nodes = Nodes(network, directory, settings)
    try:
        nodes.start()
        await nodes.cluster.ready()
        yield nodes
    finally:
        nodes.end()
