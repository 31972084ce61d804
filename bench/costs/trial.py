"""One measurement of one system: its servers, and the CPU time that they and the client use."""

import asyncio
import os
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.etcd_gateway import status_of
from bench.machine import cpu_seconds_of
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, free_ports
from tests.kit.etcd_server import member_commands
from tests.kit.server_process import ServerProcess, until_listening

KVORUM, ETCD, REDIS = "kvorum", "etcd", "Redis"
TIMEOUT_SECONDS = 300
POLL_SECONDS = 0.01
IDLE_SECONDS = 0.2
IDLE_SHARE = 0.03
"""A server is idle if it uses less than this share of a core for `IDLE_SECONDS`."""


@dataclass(frozen=True, slots=True)
class Setup:
    """The size of the data, and the etcd server to compare with."""

    keys: int
    value_bytes: int
    etcd: str

    def server_program(self, baseline: str) -> str:
        return self.etcd if baseline == ETCD else "redis-server"


class Trial:
    """A workload calls `timed` once, or sets `seconds` itself."""

    def __init__(self, system: str, directory: Path, setup: Setup) -> None:
        self.system = system
        self.is_kvorum = system == KVORUM
        self.directory = directory
        self.setup = setup
        self.seconds = 0.0
        self._servers: list[int] = []

    @contextmanager
    def listening(self, count: int) -> Iterator[list[str]]:
        """Run `count` new servers, and yield their addresses when they accept connections."""
        with ExitStack() as stack:
            servers = self._start(count, stack)
            self._servers = list(servers.values())
            for address in servers:
                asyncio.run(until_listening(address))
            yield list(servers)

    def _start(self, count: int, stack: ExitStack) -> dict[str, int]:
        """Start the servers, and return their PIDs by address."""
        if self.is_kvorum:
            cluster = Cluster(self.directory, count)
            stack.callback(cluster.end)
            cluster.start()
            return {node.address: node.pid for node in cluster.nodes}
        program = self.setup.server_program(self.system)
        if self.system == ETCD:
            commands = member_commands(self.directory, count, program)
        else:
            (port,) = free_ports(count)
            command = [program, "--bind", "127.0.0.1", "--port", str(port)]
            command += ["--dir", str(self.directory), "--appendonly", "yes"]
            commands = {f"127.0.0.1:{port}": [*command, "--appendfsync", "always"]}
        log = self.directory / "servers.log"
        return {
            address: stack.enter_context(ServerProcess(address, command, log).started()).pid
            for address, command in commands.items()
        }

    @contextmanager
    def serving(self) -> Iterator[str]:
        """Run one new server, and yield its address when it is ready."""
        with self.listening(1) as (address,):
            if self.system != REDIS:
                wait_for_leader(address)
            yield address

    def servers_cpu_seconds(self) -> float:
        return sum(map(cpu_seconds_of, self._servers))

    def timed(self, work: Callable[[], object], times: int = 1) -> None:
        """Record the mean CPU time of `work`. Work that is repeated first runs once as a warm-up.

        The time includes the background work that a single run causes on the servers.
        """
        if times > 1:
            work()
        self._wait_until_idle()
        client, servers = _client_cpu_seconds(), self.servers_cpu_seconds()
        for _ in range(times):
            work()
        client = _client_cpu_seconds() - client
        if times == 1:
            self._wait_until_idle()
        self.seconds = (client + self.servers_cpu_seconds() - servers) / times

    def _wait_until_idle(self) -> None:
        while self._servers:
            before = self.servers_cpu_seconds()
            time.sleep(IDLE_SECONDS)
            if self.servers_cpu_seconds() - before < IDLE_SHARE * IDLE_SECONDS:
                return

    def cli(self, *arguments: str, **variables: str) -> None:
        """Run `kvorum` or `etcdctl`."""
        if self.is_kvorum:
            program = Path(sys.executable).with_name("kvorum")
        else:
            program = Path(shutil.which(self.setup.etcd) or "").with_name("etcdctl")
        self.run(str(program), *arguments, **variables)

    def run(self, *command: str, **variables: str) -> None:
        """Run `command` in the trial's directory, and discard its standard output."""
        done = subprocess.run(
            command,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            cwd=self.directory,
            env=os.environ | variables,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        assert done.returncode == 0, f"{command} exited with {done.returncode}: {done.stderr}"


def wait_for_leader(address: str) -> None:
    """Wait until the kvorum node or etcd member at `address` knows a leader."""
    deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
    while not (status_of(address) or {}).get("leader"):
        assert time.monotonic() < deadline, f"{address} has no leader"
        time.sleep(POLL_SECONDS)


def _client_cpu_seconds() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime
