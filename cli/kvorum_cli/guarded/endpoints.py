"""Keep an up-to-date list of the cluster's addresses.

The CLI uses the list to reconnect, and passes it to the subprocesses that it runs.

The list starts with the configured endpoints, because they may be DNS names or the only route to
the cluster. It continues with the addresses of the members that store partitions, in case the
configured machines have been replaced. The SDK client already has those addresses, so updating the
list needs no request.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from ipaddress import ip_address
from typing import TypeVar

from kvorum import AsyncClient, KvorumError
from kvorum_cli.settings import ENDPOINTS_VARIABLE, Settings
from kvorum_proto.net.endpoints import is_literal, split_address

T = TypeVar("T")


class ClusterEndpoints:
    """The addresses at which the cluster can be reached: the configured endpoints, and the member
    addresses most recently reported by the cluster.
    """

    def __init__(self, chosen: Settings) -> None:
        self._chosen = chosen
        self._typed = [one.strip() for one in chosen.endpoints_or_default.split(",")]
        self._is_direct = any("://" in one for one in self._typed)
        """Whether the CLI is known to connect straight to the nodes, not through a proxy or a
        forwarded port. True if a configured endpoint is a DNS URL or a member's own address.
        """
        self.learned: list[str] = []
        """The members that are not among the configured endpoints."""

    @property
    def endpoints(self) -> str:
        """The configured endpoints, followed by the discovered ones."""
        return ",".join([self._chosen.endpoints_or_default, *self.learned])

    @property
    def variables(self) -> dict[str, str]:
        """Environment variables that make a child process use the same cluster and namespace."""
        return {**self._chosen.variables, ENDPOINTS_VARIABLE: self.endpoints}

    def learn(self, addresses: Iterable[str]) -> None:
        """Remember `addresses` as the addresses of the current cluster members.

        If the CLI connects through a proxy or a forwarded port, this method ignores loopback
        addresses such as 127.0.0.1.
        """
        members = dict.fromkeys(addresses)
        self._is_direct |= not set(map(_plain, self._typed)).isdisjoint(map(_plain, members))
        # Behind a proxy, the node may run on another machine. Its loopback address would then lead
        # to the CLI's machine instead, where a different cluster may be listening.
        self.learned = [
            one
            for one in members
            if one not in self._typed and (self._is_direct or not _is_loopback(one))
        ]

    async def refresh(self, client: AsyncClient) -> None:
        """Update `self.learned` with the addresses of the cluster members that `client` knows.

        If `client` has never connected to the cluster, wait until it connects.
        """
        self.learn(one for part in await client.partitions() for one in part.replicas)

    @asynccontextmanager
    async def following(self, client: AsyncClient) -> AsyncIterator[None]:
        """Learn the addresses of the cluster members from `client` when an `async with` block
        starts, and again when the block ends.

        The first update runs in the background. The second is skipped if the first has not
        succeeded.
        """
        has_reached = False

        async def first_refresh() -> None:
            nonlocal has_reached
            with suppress(KvorumError):  # the block gets the same error and reports it
                await self.refresh(client)
                has_reached = True

        # `refresh` waits until the client has connected, so run it in the background.
        refreshing = asyncio.create_task(first_refresh())
        try:
            yield
        finally:
            refreshing.cancel()
            if has_reached:  # otherwise `refresh` would wait for an unreachable cluster
                await self.refresh(client)

    @asynccontextmanager
    async def after(
        self, client: AsyncClient, acquisition: AbstractAsyncContextManager[T]
    ) -> AsyncIterator[T]:
        """Enter the context manager `acquisition`, which acquires a lock, leadership or queue job,
        and yield its result.

        Before yielding, update `self.learned` with the current addresses of the cluster's members.
        """
        async with self.following(client), acquisition as held:
            # Acquiring can take a long time, during which the cluster's members may change.
            await self.refresh(client)
            yield held


def _plain(address: str) -> str:
    host, _, port = address.rpartition(":")
    return f"127.0.0.1:{port}" if host == "localhost" else address


def _is_loopback(address: str) -> bool:
    host, _ = split_address(_plain(address)) or ("", 0)
    return is_literal(host) and ip_address(host).is_loopback
