"""Keep an up-to-date list of the cluster's addresses.

The CLI uses the list to reconnect, and passes it to the subprocesses that it runs.

The list starts with the configured endpoints, because they may be DNS names or the only route to
the cluster. It continues with the addresses of the members that store partitions, in case the
configured machines have been replaced. The SDK client already has those addresses, so updating the
list needs no request.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress

from kvorum import AsyncClient, KvorumError
from kvorum_cli.settings import ENDPOINTS_VARIABLE, Settings
from kvorum_proto.net.endpoints import is_loopback


class ClusterEndpoints:
    def __init__(self, chosen: Settings) -> None:
        self._chosen = chosen
        self._typed = [endpoint.strip() for endpoint in chosen.endpoints_or_default.split(",")]
        self._is_direct = any("://" in endpoint for endpoint in self._typed)
        """Whether the CLI is known to connect straight to the nodes, not through a proxy or a
        forwarded port. True if a configured endpoint is a DNS URL or a member's own address.
        """
        self.learned: list[str] = []
        """The members that are not among the configured endpoints."""

    @property
    def endpoints(self) -> str:
        return ",".join([self._chosen.endpoints_or_default, *self.learned])

    @property
    def variables(self) -> dict[str, str]:
        """Environment variables that make a child process use the same cluster and namespace."""
        return {**self._chosen.variables, ENDPOINTS_VARIABLE: self.endpoints}

    def learn(self, addresses: Iterable[str]) -> None:
        members = dict.fromkeys(addresses)
        self._is_direct |= not set(map(_plain, self._typed)).isdisjoint(map(_plain, members))
        # Behind a proxy, the node may run on another machine. Its loopback address would then lead
        # to the CLI's machine instead, where a different cluster may be listening.
        self.learned = [
            address
            for address in members
            if address not in self._typed and (self._is_direct or not is_loopback(address))
        ]

    async def refresh(self, client: AsyncClient) -> None:
        """Learn the members that `client` knows, after waiting for its first connection."""
        self.learn(address for part in await client.partitions() for address in part.replicas)

    @asynccontextmanager
    async def following(self, client: AsyncClient) -> AsyncIterator[None]:
        """Refresh the addresses in the background now and, if that succeeds, after the block."""
        has_reached = False

        async def first_refresh() -> None:
            nonlocal has_reached
            with suppress(KvorumError):  # the block gets the same error and reports it
                await self.refresh(client)
                has_reached = True

        # The block must not wait for the client's first connection.
        refreshing = asyncio.create_task(first_refresh())
        try:
            yield
        finally:
            refreshing.cancel()
            if has_reached:  # otherwise `refresh` would wait for an unreachable cluster
                await self.refresh(client)

    @asynccontextmanager
    async def after[T](
        self, client: AsyncClient, acquisition: AbstractAsyncContextManager[T]
    ) -> AsyncIterator[T]:
        """Enter `acquisition`, refresh the addresses, and yield the lock, leadership or job."""
        async with self.following(client), acquisition as held:
            # Acquiring can take a long time, during which the cluster's members may change.
            await self.refresh(client)
            yield held


def _plain(address: str) -> str:
    host, _, port = address.rpartition(":")
    return f"127.0.0.1:{port}" if host == "localhost" else address
