"""A process with many TLS clients, for ``availability``.

Each input line names a method of `Crowd`. The output line is its result.
"""

import asyncio
import random
import sys
import time
from collections.abc import Sequence

import uvloop

from kvorum import TLS, AsyncClient, KvorumError, Lock
from kvorum_proto.net.tls import Tls, TlsFiles
from kvorum_proto.wire.stream import names_at
from kvorum_server.transport.open_files import raise_open_file_limit

PASSWORD = "benchmark"
TIMEOUT_SECONDS = 60
CONCURRENT_HANDSHAKES = 8
WRITE_INTERVAL_SECONDS = 1.0


class Crowd:
    """One client for each of `users`. An empty name stands for the user of the certificate."""

    def __init__(self, leader: str, files: Sequence[str], users: Sequence[str]) -> None:
        self._leader, self._tls, self._users = leader, Tls(TlsFiles(*files)), users
        self._locks: list[Lock] = []
        self._writers: list[asyncio.Task[int]] = []
        self._is_writing = False
        self._slowest_put_seconds = 0.0
        self._clients = [
            AsyncClient(
                leader,
                tls=TLS(*files),
                timeout=TIMEOUT_SECONDS,
                user=user or None,
                password=PASSWORD if user else None,
            )
            for user in users
        ]

    async def connect(self) -> None:
        """Connect the clients one by one. Each password user acquires a lock."""
        for user, kv in zip(self._users, self._clients, strict=True):
            await kv.put("key", "value")
            if user:
                self._locks.append(kv.lock(user))
                await self._locks[-1].acquire()

    async def handshake(self) -> None:
        """Perform one TLS handshake for each client, without a request."""
        remaining = iter(self._users)

        async def work() -> None:
            for _ in remaining:
                await names_at(self._leader, self._tls)

        await asyncio.gather(*(work() for _ in range(CONCURRENT_HANDSHAKES)))

    async def put(self) -> int:
        """Send a put from all clients concurrently, and return the number of failures."""
        return sum(await asyncio.gather(*(put_fails(kv, "key") for kv in self._clients)))

    async def start_writing(self) -> None:
        """Make every client send puts at intervals, until `stop_writing`."""
        self._is_writing = True
        self._writers = [asyncio.create_task(self._write(kv)) for kv in self._clients]

    async def _write(self, kv: AsyncClient) -> int:
        failures = 0
        await asyncio.sleep(random.uniform(0, WRITE_INTERVAL_SECONDS))
        while self._is_writing:
            sent = time.monotonic()
            failures += await put_fails(kv, "key")
            self._slowest_put_seconds = max(self._slowest_put_seconds, time.monotonic() - sent)
            await asyncio.sleep(WRITE_INTERVAL_SECONDS)
        return failures

    async def stop_writing(self) -> int:
        """Wait for the puts in flight, and return the number of failures since `start_writing`."""
        self._is_writing = False
        return sum(await asyncio.gather(*self._writers))

    async def slowest_put_ms(self) -> int:
        """Return the highest latency since `start_writing`."""
        return round(1000 * self._slowest_put_seconds)

    async def lost_locks(self) -> int:
        """Return the number of locks that are no longer held."""
        return sum(not lock.held for lock in self._locks)


async def put_fails(kv: AsyncClient, key: str) -> bool:
    """Write `key`, and return whether that failed."""
    try:
        await kv.put(key, "value")
    except KvorumError:
        return True
    return False


async def _serve(leader: str, *arguments: str) -> None:
    crowd = Crowd(leader, arguments[:3], arguments[3:])
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(await getattr(crowd, line.strip())() or 0, flush=True)


if __name__ == "__main__":
    raise_open_file_limit()
    uvloop.run(_serve(*sys.argv[1:]))
