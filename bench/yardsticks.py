"""Reference systems for the ``throughput`` benchmark.

* *ceiling*: kvorum's streams, log, storage and client without consensus (``skeleton``).
* *redis*: a single unreplicated server, written in C, that syncs before it responds.
* *pysyncobj*: an embedded Raft library for Python. As in normal use, the client is one of the three
  nodes.
"""

import asyncio
import shutil
import sys
from pathlib import Path

from bench.server_process import ServerProcess
from bench.systems import missing_modules
from tests.kit.cluster import eventually, free_ports

WRITES = frozenset({"fill", "put", "increment", "cas"})
READS = frozenset({"get", "mixed"})


class Servers:
    """Server processes that are ready once they listen, keyed by address in start order."""

    def __init__(self, servers: dict[str, ServerProcess]) -> None:
        self._servers = servers

    @property
    def processes(self) -> tuple[int, ...]:
        return tuple(server.pid for server in self._servers.values())

    async def start(self) -> None:
        for address, server in self._servers.items():
            server.start()
            await _listening(address)

    def end(self) -> None:
        for server in self._servers.values():
            server.kill()


class Ceiling(Servers):
    """The leader and two followers of ``skeleton``."""

    name = "ceiling"
    python = sys.executable
    operations = WRITES | READS

    def __init__(self, directory: Path) -> None:
        self._leader, *followers = (f"127.0.0.1:{port}" for port in free_ports(3))
        servers = {}
        for number, address in enumerate((*followers, self._leader)):
            name = f"ceiling{number}"
            command = [sys.executable, "-m", "bench.skeleton", str(directory / name), address]
            command += followers if address == self._leader else []
            servers[address] = ServerProcess(name, command, directory / f"{name}.log")
        super().__init__(servers)

    async def endpoints(self) -> str:
        return self._leader


class RedisSystem(Servers):
    """One Redis server that syncs its append-only file before each response."""

    name = "redis"
    operations = WRITES | READS

    def __init__(self, directory: Path, python: str) -> None:
        self.python = python
        (port,) = free_ports(1)
        self._address = f"127.0.0.1:{port}"
        command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
        command += ["--dir", str(directory), "--appendonly", "yes", "--appendfsync", "always"]
        server = ServerProcess("redis", command, directory / "redis.log")
        super().__init__({self._address: server})

    @staticmethod
    def missing(python: str) -> str:
        """Return why Redis cannot be measured, or "" if it can."""
        if shutil.which("redis-server") is None:
            return "Redis is not installed (Debian: apt-get install redis-server)"
        return missing_modules(python, "redis")

    async def endpoints(self) -> str:
        return self._address


class PySyncObjSystem(Servers):
    """Two nodes with journals; the client is the third."""

    name = "pysyncobj"
    operations = WRITES - {"fill"}
    """No fill: writing 100,000 keys at full speed makes it lose its leader repeatedly."""

    def __init__(self, directory: Path, python: str) -> None:
        self.python = python
        nodes = [f"127.0.0.1:{port}" for port in free_ports(3)]
        servers = {}
        for number, address in enumerate(nodes[:2]):
            others = [node for node in nodes if node != address]
            journal = directory / f"pysyncobj{number}.journal"
            command = [python, "-m", "bench.pysyncobj_client", str(journal), address, *others]
            name = f"pysyncobj{number}"
            servers[address] = ServerProcess(name, command, directory / f"{name}.log")
        super().__init__(servers)
        self._client = " ".join((str(directory / "pysyncobj2.journal"), nodes[2], *nodes[:2]))

    @staticmethod
    def missing(python: str) -> str:
        """Return why PySyncObj cannot be measured, or "" if it can."""
        return missing_modules(python, "pysyncobj")

    async def endpoints(self) -> str:
        return self._client


async def _listening(address: str) -> None:
    """Wait until `address` accepts connections."""
    host, _, port = address.partition(":")

    async def takes_one() -> bool:
        try:
            _, writer = await asyncio.open_connection(host, int(port))
        except OSError:
            return False
        writer.close()
        return True

    await eventually(takes_one, f"somebody listens on {address}")
