"""One client for each user of the gateway, so that the normal permission checks apply."""

import asyncio
import contextlib
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import TypeAlias

from kvorum import ClientClosed
from kvorum._io.caller import Caller
from kvorum_server.auth.tokens import Identity
from kvorum_server.gateway.node_client import NodeClient

USERS_MAX = 64
"""The number of per-user ``NodeClient`` objects that a node caches. Above this number, it closes
the idle ones.
"""

ClientKey: TypeAlias = tuple[int, bool] | None
"""(user id, whether the user logged in with a password), or None while auth is disabled. The two
kinds of login cannot share a client, because a password change invalidates only one.
"""


def key_of(identity: Identity | None) -> ClientKey:
    """Return the dictionary key under which the client for the user `identity` is cached."""
    return None if identity is None else (identity.number, bool(identity.password_version))


class UserClients:
    """A cache of one ``NodeClient`` per user, with which the node sends that user's requests.

    Clients are created on demand with ``create``. The least recently used idle ones are closed.
    """

    def __init__(self, create: Callable[[Identity | None], NodeClient]) -> None:
        self._create = create
        self._clients: OrderedDict[ClientKey, NodeClient] = OrderedDict()
        self._in_use: Counter[Caller] = Counter()
        self._closing: set[asyncio.Task[None]] = set()
        self._is_closed = False

    def get(self, key: ClientKey, identity: Identity | None) -> NodeClient:
        """Return the cached client of `identity`, or create it; raise ClientClosed instead if the
        node is stopping.

        Idle clients may be closed, so use :meth:`using` to keep one across an ``await``.
        """
        client = self._clients.get(key)
        if client is None:
            if self._is_closed:
                raise ClientClosed("the node is stopping")
            self._close_idle()
            client = self._clients[key] = self._create(identity)
        self._clients.move_to_end(key)
        # After a password change the client reconnects with the new version and keeps its sessions.
        # A replaced client could not close them, because its token is invalid.
        client.user = identity
        return client

    def values(self) -> Iterable[NodeClient]:
        """Return the cached clients."""
        return self._clients.values()

    @contextlib.contextmanager
    def using(self, identity: Identity | None) -> Iterator[NodeClient]:
        """Yield the cached client for the user `identity`, and keep it open during the ``with``
        block.

        Raise ClientClosed if the user has no client yet and the node is stopping.
        """
        client = self.get(key_of(identity), identity)
        self._in_use[client.caller] += 1
        try:
            yield client
        finally:
            self._release(client.caller)

    def _release(self, caller: Caller) -> None:
        self._in_use[caller] -= 1
        if not self._in_use[caller]:
            del self._in_use[caller]

    def _close_idle(self) -> None:
        idle = [
            key
            for key, client in self._clients.items()
            if client.caller not in self._in_use and not _has_requests(client)
        ]
        for key in idle[: max(0, len(self._clients) + 1 - USERS_MAX)]:
            closing = asyncio.ensure_future(self._clients.pop(key).close())
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)

    async def close(self) -> None:
        """Close all clients, which fails their pending calls."""
        self._is_closed = True
        clients, self._clients = self._clients, OrderedDict()
        await asyncio.gather(*self._closing, *(client.close() for client in clients.values()))


def _has_requests(client: NodeClient) -> bool:
    """Return whether `client` has any request that is queued or still waits for its response."""
    dispatcher = client.caller.dispatcher
    return bool(dispatcher.pending.calls or client.local.pending)
