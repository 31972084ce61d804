"""A scenario of shared locks: a read-write lock and a semaphore."""

import asyncio
from collections.abc import Sequence

from kvorum._client import AsyncClient
from kvorum._recipes.locks.lock import Lock
from tests.simulator.checks.checkers import require
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun
from tests.simulator.scenarios.shared_resource import SharedResource, Visitor

TTL = 1.0
PERMITS = 2


def is_one_writer_or_only_readers(inside: Sequence[Visitor]) -> bool:
    """Return whether the lock holders in `inside` are a single writer or only readers."""
    return len(inside) == 1 or all(visitor.purpose == "read" for visitor in inside)


class Sharing:
    """The shared lock scenario."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._library = run.shared_resource("library", is_one_writer_or_only_readers)
        self._workshop = run.shared_resource("workshop", lambda inside: len(inside) <= PERMITS)

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Hold the read lock, the write lock or a permit for a while."""
        timeout = None if process.faults_stopped else self._generator.choice((None, 0.1, 3.0))
        books = kv.read_write_lock("books", ttl=TTL, timeout=timeout)
        match self._generator.choice(("read", "read", "write", "work")):
            case "read":
                await self._visit(process, self._library, "read", books.read())
            case "write":
                await self._visit(process, self._library, "write", books.write())
            case _:
                tools = kv.semaphore("tools", permits=PERMITS, ttl=TTL, timeout=timeout)
                await self._visit(process, self._workshop, "work", tools.permit())

    async def _visit(
        self, process: Process, resource: SharedResource, purpose: str, lock: Lock
    ) -> None:
        async with lock:
            with resource.visit(process, purpose, lock.token, lock.lost.is_set):
                await asyncio.sleep(self._generator.expovariate(1 / 0.1))

    async def check(self, kv: AsyncClient) -> None:
        """Check that the write lock and all permits are free."""
        writer = kv.read_write_lock("books", ttl=TTL).write()
        require(
            await writer.try_acquire(), "all processes have exited, but the write lock is not free"
        )
        await writer.release()
        tools = kv.semaphore("tools", permits=PERMITS, ttl=TTL)
        permits = [tools.permit() for _ in range(PERMITS)]
        for permit in permits:
            require(
                await permit.try_acquire(), "all processes have exited, but a permit is still held"
            )
        for permit in permits:
            await permit.release()
