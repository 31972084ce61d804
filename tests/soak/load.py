"""The client process of a soak run, which sends a mixed load at a fixed rate.

``python -m tests.soak.load SIZE ENDPOINTS DIRECTORY CA CERTIFICATE KEY`` prints one line when the
load has started, and runs until its standard input is closed. It writes all results to DIRECTORY
and keeps none in memory, so that growth of its memory indicates a leak in a client.
"""

import asyncio
import contextlib
import gc
import random
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable
from functools import partial
from pathlib import Path

import kvorum
from tests.chaos.records import Record
from tests.chaos.workload import GENERATIONS, Workload, generation_at, generation_of, prefix_of
from tests.chaos.workload import scan_of as scan_of_generation
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS
from tests.kit.guarded import PASSWORD
from tests.simulator.checks.checkers import require
from tests.simulator.checks.isolation import check_total
from tests.simulator.checks.operations import Found, Get, Increment, Operation
from tests.soak.apis import (
    REQUEST_ERRORS,
    TAG,
    TIMEOUT_SECONDS,
    USER,
    Api,
    EtcdApi,
    SdkApi,
    StoreApi,
    describe,
)
from tests.soak.evidence import APIS, Recorder
from tests.soak.rounds import Workloads
from tests.soak.size import SIZES, Size

WORKERS_PER_API = 2
WORKER_RATE, DOCUMENT_RATE, TRANSFER_RATE, VISITOR_RATE, LEASE_RATE = 6.0, 6.0, 1.0, 0.25, 0.25
"""The iterations per second of each task that runs the named workload."""

DATA = "data/"
"""The prefix of the keys that are spread over all partitions."""
ACCOUNTS = [f"{DATA}account/{number}" for number in range(8)]
DOCUMENTS = [f"{DATA}document/{number:03}" for number in range(150)]
DOCUMENT_BYTES = 6000
LEASE_SECONDS = 3
END_KEY = GENERATIONS + b"end"
"""The last key that is written. A watcher has received all events when it receives this one."""


class Load(Workloads):
    """The workloads, which share one long-lived SDK client `kv`."""

    def __init__(
        self,
        size: Size,
        kv: kvorum.AsyncClient,
        endpoints: list[str],
        tls: kvorum.TLS,
        recorder: Recorder,
    ) -> None:
        super().__init__(recorder)
        self._size, self._kv, self._endpoints, self._tls = size, kv, endpoints, tls
        self._apis: list[Api] = []
        self._generations_in_use: dict[int, int] = {}
        self._oldest_generation = generation_at(time.monotonic_ns())
        self._acknowledged: dict[str, bytes] = {}
        self._uncertain: dict[str, set[bytes]] = defaultdict(set)

    async def run(self) -> None:
        """Run all workloads until standard input is closed."""
        timeout_options = {"timeout": WAIT_TIMEOUT_SECONDS}
        self._acknowledged = dict.fromkeys(DOCUMENTS, b"")
        await self._kv.put_many(
            self._acknowledged | dict.fromkeys(ACCOUNTS, b"0"), **timeout_options
        )
        revision = (await self._kv.put(TAG + b"start", b"", **timeout_options)).revision
        async with asyncio.TaskGroup() as watchers:
            watching = [watchers.create_task(self._watch(self._api(n), revision)) for n in APIS]
            async with asyncio.TaskGroup() as workers:
                for workload in self._workloads():
                    workers.create_task(workload)
                await self._run_until_stopped()
            await self._kv.put(TAG + END_KEY, b"", **timeout_options)
            # The events of a watcher that is still behind are reported as lost.
            for task in (await asyncio.wait(watching, timeout=WAIT_TIMEOUT_SECONDS))[1]:
                task.cancel()
        for api in self._apis:
            await api.disconnect()

    def _workloads(self) -> list[Awaitable[None]]:
        names = enumerate(APIS * WORKERS_PER_API)
        apis = [self._api(name) for name in APIS]
        return [
            *(self._work(self._api(name), worker) for worker, name in names),
            *(
                self._repeat(f"{api.name} leases", LEASE_RATE, partial(self._lease, api), api)
                for api in apis
            ),
            self._repeat("documents", DOCUMENT_RATE, self._replace_document),
            self._repeat("transfers", TRANSFER_RATE, self._transfer),
            self._repeat("visitors", VISITOR_RATE, self._visit),
            self._collect_garbage(),
            self._repeat("cleanup", 0.5, self._delete_old_generations),
        ]

    def _api(self, name: str) -> Api:
        if name == "sdk":
            return SdkApi(self._kv)
        kind = StoreApi if name == "grpc" else EtcdApi
        self._apis.append(
            kind(self._endpoints, str(self._tls.ca), len(self._apis), self._size.token_seconds)
        )
        return self._apis[-1]

    async def _collect_garbage(self) -> None:
        """Collect regularly, so that the samples show retained memory, not collector timing."""
        gc.freeze()  # Without the imported modules, a collection is too short to affect p99.
        async for _ in self._rounds(0.1):
            gc.collect()

    # --- Operations and events that are checked after the run ---

    async def _work(self, api: Api, worker: int) -> None:
        workload = Workload(worker, random.Random())
        async for _ in self._rounds(WORKER_RATE):
            await api.connect()
            operation = workload.choose(time.monotonic_ns())
            # Writes outside a generation are never deleted, so the key set would grow.
            while (generation := generation_of(operation)) is None:
                operation = workload.choose(time.monotonic_ns())
            if isinstance(operation, Increment) and api.name == "etcd":
                operation = Get(operation.key)
            self._generations_in_use[worker] = generation
            record = await self._attempt(api, operation)
            del self._generations_in_use[worker]
            workload.learn(record.outcome)

    async def _attempt(self, api: Api, operation: Operation) -> Record:
        client, begin = APIS.index(api.name), time.monotonic_ns()
        try:
            outcome = await api.perform(operation)
            record = Record(client, begin, time.monotonic_ns(), operation, outcome)
        except REQUEST_ERRORS as error:
            end, unknown = time.monotonic_ns(), api.may_have_applied(error)
            record = Record(client, begin, end, operation, None, describe(error), unknown)
            self._note_error(f"{api.name} requests", begin, error)
            await api.disconnect(error)
        self._recorder.add(record)
        return record

    async def _watch(self, api: Api, revision: int) -> None:
        async with contextlib.aclosing(api.watch(revision)) as events:
            async for event in events:
                self._recorder.add(event)
                if event.key == END_KEY.decode():
                    return

    # --- Workloads that verify their own results ---

    async def _delete_old_generations(self, _: int) -> None:
        """Record the final state of the key sets that are no longer in use, and delete them."""
        unused = min([generation_at(time.monotonic_ns()), *self._generations_in_use.values()])
        while self._oldest_generation < unused:
            final = await self._attempt(
                SdkApi(self._kv), scan_of_generation(self._oldest_generation)
            )
            if final.error:
                return
            self._oldest_generation += 1
            end = prefix_of(self._oldest_generation)
            await self._kv.delete_range(TAG + GENERATIONS, TAG + end)

    async def _replace_document(self, number: int) -> None:
        """Overwrite a large value, and verify that the previous write to its key was retained."""
        key, stamp = DOCUMENTS[number % len(DOCUMENTS)], b"%d" % number
        self._uncertain[key].add(stamp)
        done = await self._kv.put(
            key, stamp + b" " + random.randbytes(DOCUMENT_BYTES), previous=True
        )
        self._uncertain[key].remove(stamp)
        expected = {self._acknowledged[key], *self._uncertain[key]}
        self._acknowledged[key] = stamp
        found = done.previous and done.previous.value.partition(b" ")[0]
        require(found in expected, f"lost write: {key} held {found!r}, expected one of {expected}")

    async def _transfer(self, number: int) -> None:
        """Move an amount between two accounts, which may be in different partitions."""
        source, target = random.sample(ACCOUNTS, 2)

        async def move(transaction: kvorum.Transaction) -> None:
            balance = int((await transaction.get(source)).value)
            transaction.put(source, str(balance - 5))
            transaction.increment(target, by=5)

        await self._kv.run_transaction(move, protocol="3pc" if number % 2 else "2pc")

    async def _visit(self, _: int) -> None:
        """Connect a new client, acquire a lock, and check that all bank balances sum to zero."""

        async def read(transaction: kvorum.Transaction) -> dict[str, int]:
            accounts = transaction.scan(prefix=f"{DATA}account/")
            return {item.key.decode(): int(item.value) async for item in accounts}

        async with (
            kvorum.AsyncClient(self._endpoints, timeout=TIMEOUT_SECONDS, tls=self._tls) as kv,
            kv.lock(f"{DATA}audit", timeout=WAIT_TIMEOUT_SECONDS),
            kv.watch(prefix=f"{DATA}account/"),
        ):
            check_total(await kv.run_transaction(read))

    async def _lease(self, api: Api, number: int) -> None:
        """Verify that a key is deleted when its lease is revoked or expires, and no earlier."""
        key = b"lease/%s/%d" % (api.name.encode(), number)
        revokes = number % 2 == 0
        # A lease that is to be revoked must not expire first, even on a stalled machine.
        ttl_seconds = int(WAIT_TIMEOUT_SECONDS) if revokes else LEASE_SECONDS
        await api.connect()
        begin = time.monotonic()
        try:
            lease = await api.put_with_lease(key, ttl_seconds)
        except REQUEST_ERRORS:
            if time.monotonic() - begin >= ttl_seconds:
                raise kvorum.DeadlineExceeded("the lease expired before its first use") from None
            raise
        if revokes:
            require(await _exists(api, key), f"{key!r} is missing although its lease is valid")
            begin = time.monotonic()
            await api.revoke(lease)
            # A revocation waits for a key that a backup has locked only until its deadline.
            if time.monotonic() - begin < TIMEOUT_SECONDS / 2:
                require(not await _exists(api, key), f"{key!r} exists after its lease was revoked")
            return
        while await _exists(api, key):
            overdue = time.monotonic() - begin - ttl_seconds
            require(
                overdue < WAIT_TIMEOUT_SECONDS, f"{key!r} exists {overdue:.0f} s after its expiry"
            )
            await asyncio.sleep(0.5)
        age = time.monotonic() - begin
        require(age >= ttl_seconds, f"{key!r} expired after {age:.2f} s of {ttl_seconds} s")


async def _exists(api: Api, key: bytes) -> bool:
    await api.connect()
    outcome = await api.perform(Get(key))
    assert isinstance(outcome, Found)
    return bool(outcome.items)


async def _main(
    size: str, endpoints: str, directory: str, ca: str, certificate: str, key: str
) -> None:
    client = kvorum.AsyncClient(
        endpoints, timeout=TIMEOUT_SECONDS, tls=ca, user=USER, password=PASSWORD
    )
    with Recorder(Path(directory)) as recorder:
        async with client as kv:
            await Load(
                SIZES[size], kv, endpoints.split(","), kvorum.TLS(ca, certificate, key), recorder
            ).run()


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
