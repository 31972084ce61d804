"""Parties: groups of live clients.

Each member of a party has a key with its own lease. The key stores a value that all clients can
read, such as the member's address.

Unlike with a lock, losing the lease is not an error. A member that is disconnected for longer than
its TTL is only missing from the member list until it rejoins.
"""

import asyncio
import sys
import warnings
from collections.abc import AsyncGenerator
from contextlib import aclosing
from types import TracebackType
from typing import Self

from kvorum._blocking import (
    Blocking,
    BlockingContext,
    UntilClosed,
    attribute,
    blocking,
    factory,
    iterating,
)
from kvorum._errors import ClientClosed, InvalidRequest, KvorumError
from kvorum._io.tasks import start_task
from kvorum._kv.leases.reentry_check import ReentryCheck
from kvorum._operations import as_payload, as_ttl_ms
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.contender import Contender, contend, participant
from kvorum._recipes.range_state import RangeState, read_state, watch_states
from kvorum._types import Bytes, Duration
from kvorum._types.coordination import Participant

RETRY_SHARE = 0.1
"""The delay between attempts to rejoin, as a fraction of the TTL."""


class Presence:
    """A client's membership in a `Party` for the duration of an `async with` block.

    Created by `Party.join`; do not construct it directly. If the lease expires, the client rejoins
    automatically. A `Presence` that is discarded without being entered issues a `RuntimeWarning`.
    """

    def __init__(self, client: RecipeClient, prefix: bytes, value: bytes, ttl_ms: int) -> None:
        self._client = client
        self._prefix = prefix
        self._value = value
        self._ttl_ms = ttl_ms
        self._was_entered = False
        self._contender: Contender | None = None
        self._reentry = ReentryCheck(
            "this party membership is already in use; call join() for each 'async with'"
        )
        self._rejoin_task: asyncio.Task[None] | None = None

    def __del__(self) -> None:
        # A presence that is created before a fork may be entered only in the children.
        is_for_child = sys.is_finalizing() or self._client.caller.connections.is_inherited
        if not (self._was_entered or is_for_child):
            warnings.warn(
                "party.join() was called but never entered, so this client did not join; use "
                "'with party.join(...):', or 'async with' for an AsyncClient",
                RuntimeWarning,
                stacklevel=2,
            )

    def __repr__(self) -> str:
        return f"<Presence {self._value!r}>"

    @property
    def token(self) -> int:
        """The number that identifies this client in the result of `Party.members`. The number
        changes when the client rejoins after its lease has expired.

        Raises:
            InvalidRequest: This property is read outside the `async with party.join()` block.
        """
        return self._taken().token

    def _taken(self) -> Contender:
        if self._contender is None:
            raise InvalidRequest(
                "the party (a group of processes) has not been joined; use the result of "
                "Party.join() only inside its 'async with' block"
            )
        return self._contender

    async def __aenter__(self) -> Self:
        self._was_entered = True
        with self._reentry:
            self._contender = await self._enter()
        self._rejoin_task = start_task(self._rejoin())
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        assert self._rejoin_task is not None, "the party was joined"
        try:
            if self._rejoin_task.cancel():  # a finished task may belong to a closed event loop
                await asyncio.wait([self._rejoin_task])
        finally:
            contender, self._contender = self._taken(), None
            self._reentry.leave()
            await contender.leave()

    async def _enter(self) -> Contender:
        return await contend(
            self._client.leases, self._prefix, ttl_ms=self._ttl_ms, value=self._value
        )

    async def _rejoin(self) -> None:
        """Rejoin whenever the lease is lost, until the client is closed."""
        while True:
            await asyncio.wait([self._taken().ended])
            self._taken().abandon()  # after an outage, the cluster still lists the old entry
            try:
                self._contender = await self._enter()
            except ClientClosed:
                return
            except KvorumError:
                await asyncio.sleep(RETRY_SHARE * self._ttl_ms / 1000)


class Party:
    """A group of live clients, for service discovery and similar uses.

    Created by `AsyncClient.party`; do not construct it directly.
    """

    def __init__(self, client: RecipeClient, name: Bytes, ttl: Duration) -> None:
        self._client = client
        self._name = name
        self._prefix = client.prefix_of("party", name)
        self._ttl_ms = as_ttl_ms(ttl)

    def __repr__(self) -> str:
        return f"<Party {self._name!r}>"

    def join(self, value: Bytes = "") -> Presence:
        """Return a context manager that makes this client a member while its block runs.

        Args:
            value: The value that other clients see, such as an address.

        Returns:
            The `Presence` to enter.

        Example::

            party = kv.party("workers")
            async with party.join("10.0.0.1") as presence:
                assert (await party.members())[0].token == presence.token
        """
        return Presence(self._client, self._prefix, as_payload(value), self._ttl_ms)

    async def members(self, *, timeout: Duration | None = None) -> tuple[Participant, ...]:
        """List the current members.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The members in the order in which they joined.

        Example::

            assert await kv.party("workers").members() == ()
        """
        return _members(await read_state(self._client, self._prefix, timeout=timeout))

    async def observe(self) -> AsyncGenerator[tuple[Participant, ...]]:
        """Iterate over the list of members as it changes.

        A client that is disconnected for longer than the cluster retains history may miss changes,
        but then receives the current list. Closing the client ends the iteration, also from another
        thread or task.

        Yields:
            The current members, then the members after each join or leave.

        Example::

            party = kv.party("workers")
            async with party.join("10.0.0.1"):
                async for members in party.observe():
                    assert [member.value for member in members] == [b"10.0.0.1"]
                    break
        """
        state = None
        try:
            async with aclosing(watch_states(self._client, self._prefix)) as states:
                async for state in states:
                    if not state.is_partial:
                        yield _members(state)
        except ClientClosed:
            if state is None or self._client.caller.connections.is_inherited:
                raise


def _members(state: RangeState) -> tuple[Participant, ...]:
    return tuple(participant(key, value) for key, value in sorted(state.items()))


class BlockingPresence(BlockingContext[Presence]):
    """Blocking version of `Presence`, with the same methods and properties.

    Created by the methods of `Client` and its objects; do not construct it directly.
    """

    token = attribute(Presence.token)


class BlockingParty(Blocking[Party]):
    """Blocking version of `Party`, with the same methods and properties.

    Created by the methods of `Client` and its objects; do not construct it directly.
    """

    join = factory(Party.join, BlockingPresence)
    members = blocking(Party.members)
    observe = iterating(Party.observe, UntilClosed)
