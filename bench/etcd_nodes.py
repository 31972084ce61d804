"""A local three-member cluster of etcd, with default settings.

Clients get the leader as their first endpoint, to avoid an extra hop, and the other members for
failover.
"""

import asyncio
import shutil
import subprocess
from pathlib import Path

from bench.etcd_gateway import status_of
from tests.kit.cluster import eventually
from tests.kit.etcd_server import member_commands
from tests.kit.server_process import ServerProcess


class EtcdSystem:
    """Three members of etcd."""

    name = "etcd"

    def __init__(self, directory: Path, program: str) -> None:
        self._program = program
        commands = member_commands(directory, 3, program)
        self._members = {
            address: ServerProcess(f"e{number}", command, directory / f"e{number}.log")
            for number, (address, command) in enumerate(commands.items())
        }

    @staticmethod
    def missing(program: str = "etcd") -> str:
        """Return why `program` cannot be run, or "" if it can."""
        if shutil.which(program) is None:
            return f"{program} is not installed (Debian: apt-get install etcd-server)"
        return ""

    def release(self) -> str:
        """Return the name and version, such as "etcd 3.4.23"."""
        output = subprocess.check_output([self._program, "--version"], text=True)
        return f"etcd {output.splitlines()[0].split()[-1]}"

    @property
    def processes(self) -> tuple[int, ...]:
        return tuple(member.pid for member in self._members.values() if member.running)

    async def start(self) -> None:
        for member in self._members.values():
            member.start()
        await self._leader_address()

    async def endpoints(self) -> str:
        leading = await self._leader_address()
        return ",".join(sorted(self._members, key=lambda address: address != leading))

    async def _leader_address(self) -> str:
        """Wait for a leader and return its address."""
        found: list[str] = []

        async def has_leader() -> bool:
            for address in self._members:
                status = await asyncio.to_thread(status_of, address)
                if status and status["header"]["member_id"] == status.get("leader"):
                    found.append(address)
                    return True
            return False

        await eventually(has_leader, "etcd has a leader")
        return found[0]

    def end(self) -> None:
        for member in self._members.values():
            member.kill()
