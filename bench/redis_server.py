"""A single unreplicated Redis server, as a reference for the ``throughput`` benchmark."""

import shutil
from pathlib import Path

from bench.server_process import ServerProcess, until_listening
from bench.systems import missing_modules
from tests.kit.cluster import free_ports


class RedisSystem:
    """One Redis server that syncs its append-only file before each response."""

    name = "redis"
    operations = frozenset({"fill", "put", "get", "mixed", "increment", "cas"})

    def __init__(self, directory: Path, python: str) -> None:
        self.python = python
        (port,) = free_ports(1)
        self._address = f"127.0.0.1:{port}"
        command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
        command += ["--dir", str(directory), "--appendonly", "yes", "--appendfsync", "always"]
        self._server = ServerProcess("redis", command, directory / "redis.log")

    @staticmethod
    def missing(python: str) -> str:
        """Return why Redis cannot be measured, or "" if it can."""
        if shutil.which("redis-server") is None:
            return "Redis is not installed (Debian: apt-get install redis-server)"
        return missing_modules(python, "redis")

    @property
    def processes(self) -> tuple[int, ...]:
        return (self._server.pid,)

    async def start(self) -> None:
        self._server.start()
        await until_listening(self._address)

    async def endpoints(self) -> str:
        return self._address

    def end(self) -> None:
        self._server.kill()
