"""Connections to etcd: plain aetcd, and the recipes of etcd's Go client built on it.

aetcd's lock grants a lease per attempt and lets it expire. All waiters watch the same key and retry
together, so it is not fair. aetcd does not renew leases automatically, and each renewal is a
separate call.

``GoRecipesConnection`` follows the ``concurrency`` package of etcd's Go client instead: one lease
per client, one queue key per lock attempt, a watch on the preceding key, and one stream for all
renewals.

aetcd is untyped and not installed for the tests, so it is imported when a client connects.
"""

import asyncio
import importlib
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import cycle, islice
from typing import Any, TypeAlias

from bench.load import COUNTER, RENEWALS_PER_TTL, Mismatch
from kvorum_cli.commands.closed_loop import Call

Client: TypeAlias = Any
"""An ``aetcd.Client``."""
SHORT_TIMEOUT_SECONDS = 0.5
"""The request timeout of the etcd client in the failover benchmark.

etcd 3.4 holds a put for seven seconds if there is no leader, although an election takes one or two.
A client must time out and retry to see the shorter outage.
"""
LOCK_TTL_SECONDS = 60
"""The default TTL of aetcd's lock and of a session in the Go client."""
GRANTS_IN_FLIGHT = 256


class EtcdConnection:
    """A connection to etcd through the aetcd library.

    `endpoints` is a comma-separated list of addresses, and the first is used until it fails. Put
    the leader first to avoid an extra hop.
    """

    def __init__(self, endpoints: str, *, timeout_seconds: float = 30) -> None:
        self._aetcd = importlib.import_module("aetcd")
        # aetcd accepts only one host and port, but joins them and passes the result to gRPC, which
        # accepts an address list.
        host, _, port = f"ipv4:{endpoints}".rpartition(":")
        self._connect = partial(
            self._aetcd.Client, host=host, port=int(port), timeout=timeout_seconds
        )
        self._clients: list[Client] = [self._connect()]
        (self._client,) = self._clients
        self.counted_errors: tuple[type[Exception], ...] = (
            self._aetcd.ClientError,
            TimeoutError,
            Mismatch,
        )
        self.put, self.get = self._client.put, self._client.get

    async def increment(self, key: bytes, /) -> object:
        await self._add(self._client, key)
        return None

    async def _add(self, client: Client, key: bytes) -> None:
        """Increment a key with a compare-and-swap loop, because etcd has no increment."""
        while True:
            found = await client.get(key)
            assert found is not None, f"the counter {key!r} does not exist"
            if await client.replace(key, found.value, b"%d" % (int(found.value) + 1)):
                return

    async def replace(self, key: bytes, old: bytes, new: bytes, /) -> object:
        if not await self._client.replace(key, old, new):
            raise Mismatch(key)
        return None

    async def put_many(self, items: dict[bytes, bytes], /) -> object:
        return await asyncio.gather(*(self.put(key, value) for key, value in items.items()))

    async def close(self) -> None:
        for client in self._clients:
            await client.close()

    def _first_clients(self, clients: int) -> list[Client]:
        """Return `clients` clients, each with its own connection."""
        self._clients += [self._connect() for _ in range(clients - len(self._clients))]
        return self._clients[:clients]

    async def adders(self, mode: str, clients: int, /) -> list[Call]:
        """Return one increment call per client. etcd has no counter modes, so `mode` is ignored."""
        await self.put(COUNTER, b"0")
        return [partial(self._add, client, COUNTER) for client in self._first_clients(clients)]

    async def lockers(self, names: Sequence[str], clients: int, /) -> list[Call]:
        async def lock_and_unlock(client: Client, key: bytes) -> None:
            lock = client.lock(key, ttl=LOCK_TTL_SECONDS)
            if not await lock.acquire():
                raise TimeoutError  # ``async with`` would continue without the lock
            await lock.release()

        pairs = zip(cycle(self._first_clients(clients)), names, strict=False)
        return [partial(lock_and_unlock, client, name.encode()) for client, name in pairs]

    @asynccontextmanager
    async def watching(
        self, key: bytes, watches: int, clients: int, on_value: Callable[[bytes], None], /
    ) -> AsyncIterator[None]:
        async def follow(watch: Any) -> None:
            async for event in watch:
                on_value(event.kv.value)

        each = islice(cycle(self._first_clients(clients)), watches)
        started_watches = [await client.watch(key) for client in each]
        following = [asyncio.create_task(follow(watch)) for watch in started_watches]
        try:
            yield
        finally:
            for watch in started_watches:
                await watch.cancel()
            await asyncio.wait(following)

    @asynccontextmanager
    async def keep_leases(
        self, leases: int, ttl_seconds: int, sent: Callable[[], None], lost: Callable[[], None], /
    ) -> AsyncIterator[None]:
        gate = asyncio.Semaphore(GRANTS_IN_FLIGHT)

        async def keep() -> None:
            """Renew one lease, as the aetcd documentation recommends."""
            async with gate:
                lease = await self._client.lease(ttl_seconds)
            granted.release()
            try:
                while not ending.is_set():
                    with suppress(TimeoutError):
                        await asyncio.wait_for(ending.wait(), ttl_seconds / RENEWALS_PER_TTL)
                    sent()
                    await self._renew(lease)
                async with gate:
                    await lease.revoke()
            except self._aetcd.ClientError:
                lost()

        granted, ending = asyncio.Semaphore(0), asyncio.Event()
        keep_alive_tasks = [asyncio.create_task(keep()) for _ in range(leases)]
        for _ in keep_alive_tasks:
            await granted.acquire()
        try:
            yield
        finally:
            ending.set()
            await asyncio.wait(keep_alive_tasks)

    async def _renew(self, lease: Any) -> None:
        await lease.refresh()


class GoRecipesConnection(EtcdConnection):
    """The recipes of etcd's Go client, implemented on aetcd."""

    def __init__(self, endpoints: str) -> None:
        super().__init__(endpoints)
        self._renewals: Any = None
        self._writing = asyncio.Lock()

    async def lockers(self, names: Sequence[str], clients: int, /) -> list[Call]:
        calls: list[Call] = []
        sessions = {
            client: (await client.lease(LOCK_TTL_SECONDS)).id
            for client in self._first_clients(clients)
        }
        for client, name in zip(cycle(sessions), names, strict=False):
            prefix = b"%s/" % name.encode()
            calls.append(partial(self._lock_and_unlock, client, sessions[client], prefix))
        return calls

    async def _lock_and_unlock(self, client: Client, session: int, prefix: bytes) -> None:
        """Acquire and release a lock, like ``Mutex.Lock`` and ``Mutex.Unlock``."""
        rpc = self._aetcd.rpc
        key, end = b"%s%x" % (prefix, session), prefix[:-1] + b"0"
        owner = rpc.RangeRequest(key=prefix, range_end=end, limit=1)
        owner.sort_order, owner.sort_target = rpc.RangeRequest.ASCEND, rpc.RangeRequest.CREATE
        entering = rpc.TxnRequest(
            compare=[rpc.Compare(key=key, target=rpc.Compare.CREATE, create_revision=0)],
            success=[
                rpc.RequestOp(request_put=rpc.PutRequest(key=key, lease=session)),
                rpc.RequestOp(request_range=owner),
            ],
        )
        entered = await client.kvstub.Txn(entering)
        assert entered.succeeded, "two tasks of one client requested the same lock"
        _, first = entered.responses
        if first.response_range.kvs[0].key != key:
            await self._wait(client, prefix, end, entered.header.revision - 1)
            assert await client.get(key) is not None, "the lease expired during the wait"
        await client.delete(key)

    async def _wait(self, client: Client, prefix: bytes, end: bytes, revision: int) -> None:
        """Wait until all lock keys created up to `revision` have been deleted."""
        rpc = self._aetcd.rpc
        nearest = rpc.RangeRequest(key=prefix, range_end=end, limit=1, max_create_revision=revision)
        nearest.sort_order, nearest.sort_target = rpc.RangeRequest.DESCEND, rpc.RangeRequest.CREATE
        while (found := await client.kvstub.Range(nearest)).kvs:
            await client.watch_once(
                found.kvs[0].key,
                start_revision=found.header.revision + 1,
                kind=self._aetcd.rtypes.EventKind.DELETE,
            )

    @asynccontextmanager
    async def keep_leases(
        self, leases: int, ttl_seconds: int, sent: Callable[[], None], lost: Callable[[], None], /
    ) -> AsyncIterator[None]:
        """Keep the leases alive over a single renewal stream."""
        await self._client.connect()
        self._renewals = self._client.leasestub.LeaseKeepAlive()

        async def read() -> None:
            while True:
                await self._renewals.read()

        reading = asyncio.create_task(read())
        try:
            async with super().keep_leases(leases, ttl_seconds, sent, lost):
                yield
        finally:
            reading.cancel()
            self._renewals.cancel()

    async def _renew(self, lease: Any) -> None:
        async with self._writing:
            await self._renewals.write(self._aetcd.rpc.LeaseKeepAliveRequest(ID=lease.id))
