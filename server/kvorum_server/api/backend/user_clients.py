"""One client for each user of the backend, so that the normal permission checks apply."""

import asyncio
import contextlib
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from kvorum import ClientClosed
from kvorum_server.api.backend.node_client import NodeClient
from kvorum_server.api.backend.sdk import Caller
from kvorum_server.auth.tokens import Identity

USERS_KEPT = 64
"""The number of clients that stay open however long they are unused."""
UNUSED_SECONDS = 60.0

type ClientKey = tuple[int, bool] | None
"""(user id, whether the user logged in with a password), or None while auth is disabled. The two
kinds of login cannot share a client, because a password change does not affect a certificate login.
"""


def key_of(identity: Identity | None) -> ClientKey:
    return None if identity is None else (identity.number, bool(identity.password_version))


class UserClients:
    """A cache of the embedded clients.

    Clients are created on demand with `create`. Each holds a stream at the leaders, so their number
    is limited to a quarter of `connections_max`, or to USERS_KEPT if that is more. Above the limit,
    the least recently used idle clients are closed.
    """

    def __init__(
        self, create: Callable[[Identity | None], NodeClient], connections_max: int
    ) -> None:
        self._create = create
        self._clients_max = max(USERS_KEPT, connections_max // 4)
        self._used: set[ClientKey] = set()
        """The clients that were used since the last :meth:`close_unused`."""
        self._timer: asyncio.TimerHandle | None = None
        self._clients: OrderedDict[ClientKey, NodeClient] = OrderedDict()
        self._in_use: Counter[Caller] = Counter()
        self._closing: set[asyncio.Task[None]] = set()
        self._is_closed = False

    def get(self, key: ClientKey, identity: Identity | None) -> NodeClient:
        """Return the cached client of `identity`, or create it. `key` must be ``key_of(identity)``.
        Raise ClientClosed after :meth:`close`.

        Idle clients may be closed, so use :meth:`using` to keep one across an ``await``.
        """
        client = self._clients.get(key)
        if client is None:
            if self._is_closed:
                raise ClientClosed("the node is stopping")
            self._close_idle(self._clients, self._clients_max - 1)  # make space for the new one
            client = self._clients[key] = self._create(identity)
            self._start_timer()
        self._clients.move_to_end(key)
        self._used.add(key)
        # After a password change, keep the client, which then reconnects with the new password
        # version. Replacing it would leak its sessions: the old client could not close them,
        # because its token is invalid.
        client.user = identity
        return client

    def values(self) -> Iterable[NodeClient]:
        return self._clients.values()

    @contextlib.contextmanager
    def using(self, identity: Identity | None) -> Iterator[NodeClient]:
        """Yield the client of :meth:`get`, and keep it open during the ``with`` block."""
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

    def close_unused(self) -> None:
        """Close the clients above USERS_KEPT that were not used since the previous call."""
        self._close_idle((key for key in self._clients if key not in self._used), USERS_KEPT)
        self._used.clear()
        self._timer = None
        self._start_timer()

    def _start_timer(self) -> None:
        if self._timer is None and len(self._clients) > USERS_KEPT:
            self._timer = asyncio.get_running_loop().call_later(UNUSED_SECONDS, self.close_unused)

    def _close_idle(self, candidates: Iterable[ClientKey], kept: int) -> None:
        """Close idle `candidates`, in order, until at most `kept` clients remain."""
        clients = self._clients
        idle = (
            key
            for key in candidates
            if clients[key].caller not in self._in_use and not _has_requests(clients[key])
        )
        for key in list(islice(idle, max(0, len(clients) - kept))):
            self._used.discard(key)
            closing = asyncio.ensure_future(self._clients.pop(key).close())
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)

    async def close(self) -> None:
        """Close all clients, which fails their pending calls."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        clients, self._clients = self._clients, OrderedDict()
        await asyncio.gather(*self._closing, *(client.close() for client in clients.values()))


def _has_requests(client: NodeClient) -> bool:
    dispatcher = client.caller.dispatcher
    return bool(dispatcher.pending.calls or client.reads.pending)
