"""Where the cluster is, for a client that comes after ours: that of a command, or our next one.

The endpoints that were typed come first and stay as they are, for they may be names, or the only
way to the cluster. After them come the members that hold partitions, for the typed machines may
have been replaced. Our client knows these without asking anybody.
"""

from __future__ import annotations

import asyncio
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, TypeVar

from kvorum import KvorumError
from kvorum_cli.settings import ENDPOINTS_VARIABLE, Settings
from kvorum_proto.net.endpoints import is_literal, split_address

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable

    from kvorum import AsyncClient

T = TypeVar("T")


class Whereabouts:
    """The endpoints of the settings, and the members that were learned last."""

    def __init__(self, chosen: Settings) -> None:
        self._chosen = chosen
        self._typed = [one.strip() for one in chosen.endpoints_or_default.split(",")]
        self._is_direct = any("://" in one for one in self._typed)
        """Nodes are reached at their own addresses: by DNS, or one of these was typed."""
        self.learned: list[str] = []
        """The members that were not typed."""

    @property
    def endpoints(self) -> str:
        """What was typed, then what was learned."""
        return ",".join([self._chosen.endpoints_or_default, *self.learned])

    @property
    def variables(self) -> dict[str, str]:
        """How a command reaches the same cluster, and the same keys."""
        return {**self._chosen.variables, ENDPOINTS_VARIABLE: self.endpoints}

    def learn(self, addresses: Iterable[str]) -> None:
        """Takes these for the members.

        Behind a proxy or a forwarded port, a loopback address is one of another machine. It is left
        out: here it may lead to another cluster, which a new client would take for the right one.
        """
        members = dict.fromkeys(addresses)
        self._is_direct |= not set(map(_plain, self._typed)).isdisjoint(map(_plain, members))
        self.learned = [
            one
            for one in members
            if one not in self._typed and (self._is_direct or not _is_loopback(one))
        ]

    async def look(self, client: AsyncClient) -> None:
        """Learns what a client knows; at once, if it has ever reached a node."""
        self.learn(one for part in await client.partitions() for one in part.replicas)

    @asynccontextmanager
    async def following(self, client: AsyncClient) -> AsyncIterator[None]:
        """Looks when the client reaches its first node, and at the end; never waits for that."""
        has_reached = False

        async def first_look() -> None:
            nonlocal has_reached
            with suppress(KvorumError):  # the body meets the same, and tells of it
                await self.look(client)
                has_reached = True

        looking = asyncio.create_task(first_look())
        try:
            yield
        finally:
            looking.cancel()
            if has_reached:
                await self.look(client)

    @asynccontextmanager
    async def after(
        self, client: AsyncClient, taking: AbstractAsyncContextManager[T]
    ) -> AsyncIterator[T]:
        """Takes what a command needs, and looks when the wait for that is over."""
        async with self.following(client), taking as held:
            await self.look(client)
            yield held


def _plain(address: str) -> str:
    host, _, port = address.rpartition(":")
    return f"127.0.0.1:{port}" if host == "localhost" else address


def _is_loopback(address: str) -> bool:
    host, _ = split_address(_plain(address)) or ("", 0)
    return is_literal(host) and ip_address(host).is_loopback
