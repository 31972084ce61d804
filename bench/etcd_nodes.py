"""A local three-member cluster of etcd, with default settings.

Clients get the leader as their first endpoint, to avoid an extra hop, and the other members for
failover.
"""

import asyncio
import shutil
import sys
from pathlib import Path

from bench.etcd_gateway import status_of
from bench.server_process import ServerProcess
from bench.systems import ALL_OPERATIONS, missing_modules
from tests.kit.cluster import eventually
from tests.kit.etcd_server import member_commands


class EtcdSystem:
    """Three members of etcd."""

    name = "etcd"
    operations = ALL_OPERATIONS

    def __init__(
        self, directory: Path, python: str = sys.executable, program: str = "etcd"
    ) -> None:
        self.python = python
        commands = member_commands(directory, 3, program)
        self._members = {
            address: ServerProcess(f"e{number}", command, directory / f"e{number}.log")
            for number, (address, command) in enumerate(commands.items())
        }

    @staticmethod
    def missing(python: str = "", program: str = "etcd") -> str:
        """Return why etcd cannot be measured, or "" if it can.

        If `python` is given, that interpreter must also have etcd's client library.
        """
        if shutil.which(program) is None:
            return f"{program} is not installed (Debian: apt-get install etcd-server)"
        return missing_modules(python, "aetcd") if python else ""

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

    async def leader(self) -> ServerProcess:
        return self._members[await self._leader_address()]

    async def restore(self) -> None:
        await self.start()
        status = await asyncio.to_thread(status_of, await self._leader_address())
        assert status is not None, "the etcd leader did not return its status"
        index = int(status["raftIndex"])

        async def caught_up() -> bool:
            found = [await asyncio.to_thread(status_of, address) for address in self._members]
            return all(one and int(one.get("raftAppliedIndex", 0)) >= index for one in found)

        await eventually(caught_up, "the restarted member has caught up")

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
