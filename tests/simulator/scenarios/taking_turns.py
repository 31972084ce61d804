"""A scenario that checks that no waiter of a lock misses its turn, or enters out of turn.

Processes share a lock, a read-write lock and a semaphore, and revoke the leases of holders and
waiters. The listing of a lock shows whose turn it is, independently of the leader's waiters.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from itertools import count

from kvorum import AsyncClient, KvorumError, LockInfo
from kvorum._recipes.locks.inspection import contenders_of
from kvorum._recipes.locks.lock import Lock
from kvorum_proto.command_pb2 import AwaitTurnResult
from kvorum_server.replica.awaited import Waiter
from tests.simulator.checks.checkers import require
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun

TTL = 1.0
PERMITS = 3
KINDS = {"door": "lock", "books": "read_write_lock", "tools": "semaphore"}
POLLS_MAX = 12
"""The seconds in which a client notices a silent node and asks again. A query waits much longer."""


async def listing(kv: AsyncClient, name: str) -> list[LockInfo]:
    """Return what `kv.locks` does, without the many queries for the ages."""
    keys = kv._recipes.scan(prefix=kv._recipes.prefix_of(KINDS[name], name))
    return list(contenders_of([item async for item in keys]).values())


def has_turn(one: LockInfo, listed: Sequence[LockInfo]) -> bool:
    ahead = [other for other in listed if other.token < one.token]
    if one.mode == "read":
        return all(other.mode == "read" for other in ahead)
    return len(ahead) < (PERMITS if one.kind == "semaphore" else 1)


class TakingTurns:
    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._maybe_inject_fault = run.maybe_inject_fault
        self._cluster = run.setup.cluster
        self._due_since: dict[Waiter, int] = {}
        self._numbers = count()
        self._entered: set[tuple[str, int]] = set()
        self._removed: set[tuple[str, int]] = set()
        """The lock and token of the waiters whose keys were deleted before their turn."""

    async def act(self, kv: AsyncClient, process: Process) -> None:
        name = self._generator.choice(list(KINDS))
        if self._generator.random() < 0.2:
            await self._break(kv, name)
            return
        callers = [self._call(kv, process, name) for _ in range(self._generator.randint(1, 5))]
        for outcome in await asyncio.gather(*callers, return_exceptions=True):
            if outcome is not None:
                raise outcome

    async def _call(self, kv: AsyncClient, process: Process, name: str) -> None:
        await asyncio.sleep(self._generator.uniform(0, 0.02))
        owner = b"%d" % next(self._numbers)
        lock = self._lock(kv, process, name, owner)
        watchdog = asyncio.create_task(self._watch(kv, process, name, owner))
        try:
            async with lock:
                watchdog.cancel()
                await self._hold(kv, process, name, lock.token)
        finally:
            watchdog.cancel()

    def _lock(self, kv: AsyncClient, process: Process, name: str, owner: bytes) -> Lock:
        timeout = None if process.faults_stopped else self._generator.choice((None, None, 0.1))
        options = {"ttl": TTL, "timeout": timeout, "owner": owner}
        if name == "door":
            return kv.lock(name, **options)
        if name == "tools":
            return kv.semaphore(name, permits=PERMITS, **options).permit()
        books = kv.read_write_lock(name, **options)
        return books.write() if self._generator.random() < 0.4 else books.read()

    async def _hold(self, kv: AsyncClient, process: Process, name: str, token: int) -> None:
        self._entered.add((name, token))
        process.require((name, token) not in self._removed, f"the deleted token {token} enters")
        self._maybe_inject_fault(process)
        listed = await listing(kv, name)
        is_early = any(one.token == token and not has_turn(one, listed) for one in listed)
        process.require(not is_early, f"token {token} enters {name} out of turn")
        await asyncio.sleep(self._generator.choice((0, 0, 0.1)) * self._generator.expovariate())
        # A release would wake the other readers or permits, and hide that they were forgotten.
        while process.faults_stopped and await self._is_anyone_late(kv, name):
            await asyncio.sleep(0.2)

    async def _is_anyone_late(self, kv: AsyncClient, name: str) -> bool:
        listed = await listing(kv, name)
        return not self._entered >= {(name, one.token) for one in listed if has_turn(one, listed)}

    async def _watch(self, kv: AsyncClient, process: Process, name: str, owner: bytes) -> None:
        polls = 0
        while True:
            for _ in range(20):
                await asyncio.sleep(0.05)
                self._check_leaders(process)
            with suppress(KvorumError):
                listed = await listing(kv, name)
                is_due = any(one.owner == owner and has_turn(one, listed) for one in listed)
                polls = polls + 1 if is_due and process.faults_stopped else 0
                process.require(polls < POLLS_MAX, f"a waiter for {name} has missed its turn")

    def _check_leaders(self, process: Process) -> None:
        """Find a lost wake-up before the next deletion repairs it."""
        managers = [node.manager for node in self._cluster.members if node.manager is not None]
        for replica in (one for manager in managers for one in manager.replicas.values()):
            if replica.has_work or replica.machine.unfinished:
                continue
            for waiter in replica.waiters._all():
                result = AwaitTurnResult()
                replica.partition.turns.check(waiter.query().await_turn, result)
                if result.has_turn or result.is_gone:
                    since = self._due_since.setdefault(waiter, replica.now)
                    process.require(replica.now == since, "a leader has missed a waiter's turn")

    async def _break(self, kv: AsyncClient, name: str) -> None:
        if listed := await listing(kv, name):
            victim = self._generator.choice(listed)
            await kv.revoke_lease(victim.lease)
            listed = await listing(kv, name)
            if all(one.token != victim.token for one in listed) and not has_turn(victim, listed):
                self._removed.add((name, victim.token))

    async def check(self, kv: AsyncClient) -> None:
        require(not await kv.locks(), "all processes have exited, but a lock still has a key")
