"""Forwards requests for callers that do not know about leaders, partitions or sessions.

Such callers connect to any node, through a load balancer, from a browser, or from a language
without a client library. The node sends their requests with the regular client library, which
connects to this node and through it discovers the others. Each user has a separate client with that
user's token, so the normal permission checks apply. Nothing is loaded before the first call.
"""

import asyncio
import contextlib
from collections import Counter, OrderedDict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

from kvorum_proto.command_pb2 import UNAVAILABLE, Error, ErrorCode
from kvorum_proto.store_pb2 import DESCRIPTOR
from kvorum_server.auth.tokens import Identity
from kvorum_server.clients.load_shedding import FairShareLimiter
from kvorum_server.config import Config
from kvorum_server.gateway.origin import ORIGIN_LEVEL, format_origin, on_behalf_of
from kvorum_server.initial_cluster import is_everywhere, split_address
from kvorum_server.transport.call_guard import Refuse, status_of
from kvorum_server.transport.context import GrpcContext
from kvorum_server.transport.grpc_calls import ERROR_KEY
from kvorum_server.transport.node_tls import NodeDialler
from kvorum_server.transport.remote_caller import RemoteCaller

if TYPE_CHECKING:
    from kvorum import AsyncClient
    from kvorum_server.gateway.node_client import NodeClient
    from kvorum_server.gateway.store import Store

USERS_MAX = 64
"""Idle per-user clients are closed when there are more clients than this."""
CREDENTIALS_CHECK_SECONDS = 1.0

ClientKey: TypeAlias = tuple[int, bool] | None
"""A user's number and whether it logged in with a password; None while auth is disabled.

Password logins have their own client, so that the serving node verifies the password version too.
"""


class Shares:
    """The limits that all gateway calls on a node share."""

    def __init__(self, config: Config) -> None:
        self.calls = FairShareLimiter(
            requests_max=config.pending_commands_max, bytes_max=config.log_inflight_bytes_max
        )
        self.streams_max = config.client_connections_max
        self.streams = 0
        self.user_streams_max = config.user_connections_max
        self.user_streams: Counter[int] = Counter()
        """Streaming calls by user number."""


class Gateway:
    """The gateway of one node. Runs on the node's event loop.

    ``level`` returns the feature level known to this node, ``identity`` the user of a call, and
    ``token`` a token for that user. ``refuse`` returns an error if a call must end. ``answers`` and
    ``downloads`` are the unary and streaming handlers of ``kvorum.v1.Store``, by method.
    """

    def __init__(
        self,
        config: Config,
        level: Callable[[], int],
        *,
        dialler: NodeDialler | None = None,
        identity: Callable[[RemoteCaller], Identity | None] = lambda _: None,
        token: Callable[[Identity | None], str] = lambda _: "",
        refuse: Refuse = lambda _method, _caller: None,
    ) -> None:
        self._address = reachable(config.listen)
        self._level = level
        self._dialler = dialler or NodeDialler()
        self._identity = identity
        self._token = token
        self._refuse = refuse
        self._shares = Shares(config)
        self._stores: OrderedDict[ClientKey, Store] = OrderedDict()
        self._identities: dict[ClientKey, Identity | None] = {}
        self._in_use: dict[ClientKey, int] = {}
        self._is_closed = False
        self.answers: dict[str, Callable[[bytes, GrpcContext], Awaitable[bytes]]] = {}
        self.downloads: dict[str, Callable[[bytes, GrpcContext], Awaitable[None]]] = {}
        for method in DESCRIPTOR.services_by_name["Store"].methods:
            if method.server_streaming:
                self.downloads[f"Store/{method.name}"] = partial(self._stream, method.name)
            else:
                self.answers[f"Store/{method.name}"] = partial(self._answer, method.name)

    @contextlib.asynccontextmanager
    async def client(self, caller: RemoteCaller) -> "AsyncIterator[AsyncClient]":
        """Yield the client for the caller's user, which all calls of that user share.

        Its methods raise ClientClosed when the node stops.
        """
        async with self._store(self._identity(caller), caller) as store:
            yield store.client

    async def close(self) -> None:
        """End all calls and watches. Callers can resume on another node."""
        self._is_closed = True
        await asyncio.gather(*(store.client.close() for store in self._stores.values()))

    @contextlib.asynccontextmanager
    async def _store(
        self, identity: Identity | None, caller: RemoteCaller
    ) -> "AsyncGenerator[Store]":
        key = None if identity is None else (identity.number, bool(identity.password_version))
        # After a password change the client reconnects with the new version and keeps its sessions.
        # A replaced client could not close them, because its token is invalid.
        self._identities[key] = identity
        self._in_use[key] = self._in_use.get(key, 0) + 1
        try:
            store = await self._open(key)
            with on_behalf_of(format_origin(caller) if self._level() >= ORIGIN_LEVEL else ""):
                yield store
        finally:
            self._in_use[key] -= 1
            if not self._in_use[key]:
                del self._in_use[key]
                await self._close_idle()

    async def _open(self, key: ClientKey) -> "Store":
        if key not in self._stores:
            node_client, store = await asyncio.to_thread(_load)  # slower than a heartbeat
            if key not in self._stores:
                client = node_client(
                    self._address, self._dialler, lambda: self._token(self._identities.get(key))
                )
                user = None if key is None else key[0]
                self._stores[key] = store(client, self._shares, self._level, user)
                if self._is_closed:
                    await client.close()
        self._stores.move_to_end(key)
        return self._stores[key]

    async def _close_idle(self) -> None:
        """Close the least recently used idle clients beyond USERS_MAX."""
        idle = [key for key in self._stores if key not in self._in_use]
        for key in idle[: max(0, len(self._stores) - USERS_MAX)]:
            await self._stores.pop(key).client.close()
            if key not in self._stores and key not in self._in_use:
                self._identities.pop(key, None)

    async def _answer(self, method: str, request: bytes, context: GrpcContext) -> bytes:
        async with self._store(self._identity(context.caller), context.caller) as store:
            return await store.answer(method, request, context)

    async def _stream(self, method: str, request: bytes, context: GrpcContext) -> None:
        """Serve a streaming call until it ends or the caller's credentials become invalid."""
        caller, loop = context.caller, asyncio.get_running_loop()
        identity = self._identity(caller)
        error: Error | None = None
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal error, timer
            error = self._refuse(f"Store/{method}", caller)
            if error is None and identity is None and self._identity(caller) is not None:
                error = Error(code=UNAVAILABLE, message="auth was enabled; resume the call")
            if error is None:
                timer = loop.call_later(CREDENTIALS_CHECK_SECONDS, check)
            else:
                limit.reschedule(loop.time())

        async with self._store(identity, caller) as store:
            timer = loop.call_later(CREDENTIALS_CHECK_SECONDS, check)
            try:
                async with asyncio.timeout(None) as limit:
                    await store.stream(method, request, context)
            except TimeoutError:
                if error is None:
                    raise
                code = (ERROR_KEY, ErrorCode.Name(error.code))
                await context.abort(status_of(error), error.message, (code,))
            finally:
                timer.cancel()


def _load() -> "tuple[type[NodeClient], type[Store]]":
    from kvorum_server.gateway.node_client import NodeClient
    from kvorum_server.gateway.store import Store

    return NodeClient, Store


def reachable(listen: str) -> str:
    """Return the address at which a node can connect to itself.

    >>> reachable("0.0.0.0:7400"), reachable("[::]:7400"), reachable("10.0.0.1:7400")
    ('127.0.0.1:7400', '[::1]:7400', '10.0.0.1:7400')
    """
    if not is_everywhere(listen):
        return listen
    host, port = split_address(listen)
    return f"[::1]:{port}" if ":" in host else f"127.0.0.1:{port}"
