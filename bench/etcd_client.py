"""The connection to etcd: aetcd, with the lock recipe of etcd's Go client.

aetcd's own lock grants a lease per attempt and is not fair, so it would understate what etcd can
do. The Go recipe uses one lease per client and one key per attempt. Only free locks are measured.

aetcd is untyped and not installed for the tests, so it is imported when a client connects.
"""

import asyncio
import importlib
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import cycle, islice
from typing import Any

from kvorum_cli.commands.closed_loop import Call

type Client = Any
"""An ``aetcd.Client``."""
TIMEOUT_SECONDS = 30
LOCK_TTL_SECONDS = 60
"""The default TTL of a session in the Go client."""


class EtcdConnection:
    """A connection to etcd through the aetcd library.

    `endpoints` is a comma-separated list of addresses, and the first is used until it fails. Put
    the leader first to avoid an extra hop.
    """

    def __init__(self, endpoints: str) -> None:
        self._aetcd = importlib.import_module("aetcd")
        # aetcd accepts only one host and port, but joins them and passes the result to gRPC, which
        # accepts an address list.
        host, _, port = f"ipv4:{endpoints}".rpartition(":")
        self._connect = partial(
            self._aetcd.Client, host=host, port=int(port), timeout=TIMEOUT_SECONDS
        )
        self._clients: list[Client] = [self._connect()]
        (self._client,) = self._clients
        self.counted_errors: tuple[type[Exception], ...] = (
            self._aetcd.ClientError,
            TimeoutError,
        )
        self.put, self.get = self._client.put, self._client.get

    async def put_many(self, items: dict[bytes, bytes], /) -> object:
        return await asyncio.gather(*(self.put(key, value) for key, value in items.items()))

    async def close(self) -> None:
        for client in self._clients:
            await client.close()

    def _first_clients(self, clients: int) -> list[Client]:
        """Return `clients` clients, each with its own connection."""
        self._clients += [self._connect() for _ in range(clients - len(self._clients))]
        return self._clients[:clients]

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

    async def lockers(self, names: Sequence[str], /) -> list[Call]:
        (client,) = self._first_clients(1)
        session = (await client.lease(LOCK_TTL_SECONDS)).id
        return [
            partial(self._lock_and_unlock, client, session, f"{name}/".encode()) for name in names
        ]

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
        assert first.response_range.kvs[0].key == key, "the lock is contended"
        await client.delete(key)
