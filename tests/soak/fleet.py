"""The second client process of a soak run: many clients, quiet Go watchers and short-lived keys.

It has the same command line as ``load.py``.
"""

import asyncio
import contextlib
import gc
import logging
import resource
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import uvloop

import kvorum
from tests.kit import programs
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS
from tests.kit.guarded import PASSWORD
from tests.simulator.checks.checkers import Violation, require
from tests.soak.apis import TAG
from tests.soak.evidence import Note, Recorder
from tests.soak.load import DATA
from tests.soak.rounds import Workloads
from tests.soak.size import SIZES, Size

QUIET_KEY = b"quiet"
"""The counter that the Go clients watch. It grows so that they resume within the history."""
QUIET_RATE = 0.3
STARTING_MAX = 10
WRITING_MAX = 20
"""The clients share one event loop. If all reconnected together, their own TLS handshakes would
block it for longer than a lock's TTL. ``bench/availability.py`` measures such a storm.
"""
CHURN_RATE = 4


class Fleet(Workloads):
    """The clients of a large installation, which log in with passwords."""

    def __init__(self, size: Size, endpoints: str, tls: kvorum.TLS, recorder: Recorder) -> None:
        super().__init__(recorder)
        self._size, self._endpoints, self._tls = size, endpoints, tls
        self._starting = asyncio.Semaphore(STARTING_MAX)
        self._writing = asyncio.Semaphore(WRITING_MAX)
        self._started = asyncio.Semaphore(0)
        self._quiet_revision = 0

    async def run(self) -> None:
        """Run all workloads until standard input is closed."""
        size = self._size
        async with self._client(0) as kv, asyncio.TaskGroup() as tasks:
            await self._count(kv, 0)
            counting = tasks.create_task(
                self._repeat("counter", QUIET_RATE, partial(self._count, kv))
            )
            for number in range(size.clients):
                tasks.create_task(self._serve(number))
            for number in range(size.go_watchers):
                tasks.create_task(self._watch(number))
            for _ in range(size.clients + size.go_watchers):
                await self._started.acquire()
                gc.freeze()  # a full collection would pause all clients together
            tasks.create_task(self._repeat("new keys", CHURN_RATE, partial(self._churn, kv)))
            await self._run_until_stopped()
            await counting
            await kv.put(TAG + QUIET_KEY, "end")

    def _client(self, number: int) -> kvorum.AsyncClient:
        return kvorum.AsyncClient(
            self._endpoints,
            timeout=WAIT_TIMEOUT_SECONDS,
            tls=self._tls,
            user=self._size.user(number),
            password=PASSWORD,
        )

    async def _serve(self, number: int) -> None:
        """Run a client that writes its own key, and may hold a lock throughout."""
        size, key = self._size, f"{DATA}client/{number}"
        kv, acknowledged = self._client(number), -1

        async def write(count: int) -> None:
            nonlocal acknowledged
            async with self._writing:
                previous = (await kv.put(key, str(count), previous=True)).previous
            found = int(previous.value)
            require(acknowledged <= found < count, f"{key} held {found}, not {acknowledged}")
            acknowledged = count

        async with contextlib.AsyncExitStack() as stack:
            async with self._starting:
                await stack.enter_async_context(kv)
                await kv.put(key, str(acknowledged))
                tasks = await stack.enter_async_context(asyncio.TaskGroup())
                if number < size.locks:
                    tasks.create_task(self._hold(kv, f"{DATA}lock/{number}"))
            self._started.release()
            await self._repeat("fleet", 1 / size.client_seconds, write)

    async def _hold(self, kv: kvorum.AsyncClient, name: str) -> None:
        """Hold a lock until the run ends. The schedule never stops more than one node, so a loss
        is a violation even during a planned disruption.
        """
        while not self._stopping.is_set():
            begin = time.monotonic_ns()
            try:
                async with kv.lock(name, cancel_on_loss=True):
                    await self._stopping.wait()
            except kvorum.LockLost as error:
                self._recorder.add(
                    Note("violation", "locks", begin, time.monotonic_ns(), str(error))
                )
            else:
                self._recorder.add(Note("success", "locks", begin, time.monotonic_ns()))

    async def _churn(self, kv: kvorum.AsyncClient, number: int) -> None:
        """Write keys that have never existed, and delete them."""
        prefix, count = f"{DATA}new/{number:08}/", self._size.keys_per_second // CHURN_RATE
        try:
            await kv.put_many({f"{prefix}{index}": b"new" for index in range(count)})
        finally:
            deleted = (await kv.delete_range(prefix=prefix)).deleted
        require(deleted == count, f"{deleted} of {count} keys were deleted under {prefix}")

    async def _count(self, kv: kvorum.AsyncClient, _: int) -> None:
        await kv.increment(TAG + QUIET_KEY)
        self._quiet_revision = (await kv.get(TAG + QUIET_KEY)).mod_revision

    async def _watch(self, number: int) -> None:
        """Verify that a quiet Go client keeps its connections and its watch."""
        async with contextlib.AsyncExitStack() as stack:
            async with self._starting:
                watcher = await stack.enter_async_context(
                    self._etcdctl(number, self._quiet_revision)
                )
                count = int(await _next_value(watcher))
            self._started.release()
            try:
                await self._follow(watcher, count)
            except Violation as violation:
                # An aborted run would lose the history records of the operations in flight.
                now = time.monotonic_ns()
                self._recorder.add(Note("violation", "Go watcher", now, now, str(violation)))

    async def _follow(self, watcher: asyncio.subprocess.Process, count: int) -> None:
        sockets: set[str] = set()
        begin = time.monotonic_ns()
        while (value := await _next_value(watcher)) != b"end":
            count += 1
            require(int(value) == count, f"a Go watcher received {value!r}, not {count}")
            earlier, sockets, now = sockets, _sockets_of(watcher.pid), time.monotonic_ns()
            if earlier - sockets:
                self._recorder.add(Note("error", "Go watcher", begin, now, "connection closed"))
            begin = now

    @contextlib.asynccontextmanager
    async def _etcdctl(
        self, number: int, revision: int
    ) -> AsyncIterator[asyncio.subprocess.Process]:
        tls = self._tls
        process = await asyncio.create_subprocess_exec(
            programs.find("etcdctl"),
            *("--endpoints", self._endpoints, f"--dial-timeout={WAIT_TIMEOUT_SECONDS}s"),
            *("--cacert", tls.ca, "--cert", tls.certificate, "--key", tls.key),
            *("--user", f"{self._size.user(number)}:{PASSWORD}"),
            *("watch", f"--rev={revision}", QUIET_KEY),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
        )
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.communicate()


async def _next_value(watcher: asyncio.subprocess.Process) -> bytes:
    assert watcher.stdout is not None
    async with asyncio.timeout(2 * WAIT_TIMEOUT_SECONDS):
        lines = [(await watcher.stdout.readline()).strip() for _ in range(3)]
    require(any(lines), "a Go watcher exited; see fleet.log for its error")
    require(lines[:2] == [b"PUT", QUIET_KEY], f"a Go watcher printed {lines}")
    return lines[2]


def _sockets_of(pid: int) -> set[str]:
    targets = set()
    for descriptor in Path(f"/proc/{pid}/fd").glob("*"):
        with contextlib.suppress(FileNotFoundError):
            targets.add(str(descriptor.readlink()))
    return {target for target in targets if target.startswith("socket:")}


async def _main(size: str, endpoints: str, directory: str, *tls: str) -> None:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with Recorder(Path(directory)) as recorder:
        await Fleet(SIZES[size], endpoints, kvorum.TLS(*tls), recorder).run()


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(message)s")
    uvloop.run(_main(*sys.argv[1:]))
