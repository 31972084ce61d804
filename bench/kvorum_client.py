"""The connection to kvorum: an AsyncClient with default options and a long timeout."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import cycle, islice

import kvorum
from kvorum_cli.commands.closed_loop import Call

TIMEOUT_SECONDS = 30


class KvorumConnection:
    """A kvorum client. Jobs that need one client per worker open additional clients."""

    def __init__(
        self, endpoints: str, files: Sequence[str] = (), transport: kvorum.Transport = "frames"
    ) -> None:
        self._transport = transport
        self._endpoints = endpoints
        self._tls = kvorum.TLS(*files) if files else None
        self._clients = [self._connect()]
        (self._client,) = self._clients
        self.counted_errors: tuple[type[Exception], ...] = (
            kvorum.Unavailable,
            kvorum.DeadlineExceeded,
            kvorum.UnknownOutcome,
        )
        self.put, self.get = self._client.put, self._client.get

    def _connect(self) -> kvorum.AsyncClient:
        return kvorum.AsyncClient(
            self._endpoints, timeout=TIMEOUT_SECONDS, tls=self._tls, transport=self._transport
        )

    async def put_many(self, items: dict[bytes, bytes], /) -> object:
        return await self._client.put_many(items)

    async def close(self) -> None:
        for client in self._clients:
            await client.close()

    def _first_clients(self, clients: int) -> list[kvorum.AsyncClient]:
        """Return `clients` clients, each with its own connection."""
        self._clients += [self._connect() for _ in range(clients - len(self._clients))]
        return self._clients[:clients]

    async def lockers(self, names: Sequence[str], /) -> list[Call]:
        async def lock_and_unlock(name: str) -> None:
            async with self._client.lock(name):
                pass

        return [partial(lock_and_unlock, name) for name in names]

    @asynccontextmanager
    async def watching(
        self, key: bytes, watches: int, clients: int, on_value: Callable[[bytes], None], /
    ) -> AsyncIterator[None]:
        async def follow(watch: kvorum.Watch) -> None:
            async for event in watch:
                on_value(event.value)

        following = []
        async with AsyncExitStack() as stack:
            for client in islice(cycle(self._first_clients(clients)), watches):
                watch = await stack.enter_async_context(client.watch(key))
                following.append(asyncio.create_task(follow(watch)))
            yield
        await asyncio.wait(following)
