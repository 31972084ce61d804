"""Serves callers that do not know about leaders, partitions or sessions.

Such callers connect to any node, through a load balancer, from a browser, or from a language
without a client library. The node routes and retries their requests with the regular client
library.

Requests for the node's own replicas stay inside the process. Requests for another node share the
streams of the user's client (see ``user_clients``).
"""

import contextlib
import dataclasses
import random
from collections.abc import AsyncIterator, Awaitable
from functools import partial
from typing import Protocol

from kvorum import AsyncClient
from kvorum_proto.net.certificate_names import Names
from kvorum_proto.net.endpoints import is_wildcard
from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.api.backend.backend import Backend, NodeParts, Shared
from kvorum_server.api.backend.limits import Limits
from kvorum_server.api.backend.local_reads import LocalReads
from kvorum_server.api.backend.local_stream import LocalStream
from kvorum_server.api.backend.node_client import NodeClient
from kvorum_server.api.backend.open_streams import OpenStreams
from kvorum_server.api.backend.origin import format_origin, on_behalf_of
from kvorum_server.api.backend.request_rules import REQUEST_MARGIN_BYTES
from kvorum_server.api.backend.sdk import Dialled
from kvorum_server.api.backend.user_clients import UserClients
from kvorum_server.auth.tokens import Identity
from kvorum_server.config.initial_cluster import split_address
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.remote_caller import RemoteCaller

SESSION = "KV/Session"
WATCH = "KV/Watch"


class DialNode(Protocol):
    """The signature of ``NodeDialler.open``."""

    def __call__(self, address: str, method: str, *, token: str) -> Awaitable[Dialled]: ...


class Backends:
    """Creates the ``Backend`` of each caller, and owns the state that they share."""

    def __init__(
        self,
        node: NodeParts,
        *,
        guard: CallGuard,
        dial: DialNode,
        randomness: random.Random | None = None,
    ) -> None:
        self._node = node
        self._address = reachable(node.config.listen)
        self._guard = guard
        self._dial_node = dial
        self.randomness = randomness or random.SystemRandom()
        self._clients = UserClients(self._create_client, node.config.client_calls_max)
        has_tls = bool(node.config.tls_certificate)
        names = Names(node=node.config.name if has_tls else "")
        self._own_caller = RemoteCaller(self._address, has_tls, names, is_in_process=True)
        """The sender of the in-process requests that this node makes to itself."""
        self._shared = Shared(node, guard, self._clients)
        self.streams = OpenStreams(guard)
        node.watches.revalidate_subscribers = self.streams.check_credentials

    @contextlib.asynccontextmanager
    async def watching_client(self, caller: RemoteCaller) -> AsyncIterator[AsyncClient]:
        """Yield a temporary client with the permissions of `caller`, for requests that use watches.
        For all others, use ``Backend.embedded``.
        """
        # The user's shared client is not used here. Its watches are the fallback for an
        # unusable local replica, so that client never opens a watch stream to this node.
        client = self._create_client(self._guard.identity(caller), local_methods=(SESSION, WATCH))
        try:
            with on_behalf_of(format_origin(caller)):
                yield client
        finally:
            await client.close()

    def extend_deadlines(self, now: float) -> None:
        """Keep requests from timing out behind a large delete or a bulk load, because another node
        would be no faster. Call this periodically.
        """
        self._shared.extend_waiting_writes(now)
        for group, replica in self._node.manager.replicas.items():
            if replica.machine.unfinished and replica.has_backlog:
                self._shared.extend_deadlines(group, now)

    def begin_shutdown(self) -> None:
        """End the calls that may never finish, such as watches. Callers resume on another node."""
        self.streams.begin_shutdown()

    async def close(self) -> None:
        self.streams.close()
        await self._clients.close()

    # --- Clients ---

    def _create_client(
        self, identity: Identity | None, local_methods: tuple[str, ...] = (SESSION,)
    ) -> NodeClient:
        async def dial(address: str, method: str) -> Dialled:
            # The token is issued for each connection, because the signing key may have changed.
            token = self._guard.token(client.user)
            if address in (self._address, self._node.clients.hello().address):
                if method in local_methods:
                    return self._open_local_stream(method, token)
                if method == WATCH:
                    raise StreamBroken(
                        "this node has no usable replica of the watched partition at the moment; "
                        "start the watch on another node"
                    )
            return await self._dial_node(address, method, token=token)

        open_reads = partial(LocalReads, self._node.manager, self._node.sessions, self._own_caller)
        client = NodeClient(self._address, dial, identity, self.randomness, open_reads)
        # Set the client's limit above any request that an API accepts. The leader then
        # applies the exact limit, so that the result is the same at every node.
        limit = self._node.config.request_bytes_max + 2 * REQUEST_MARGIN_BYTES
        client.caller.dispatcher.allow_request_bytes(limit)
        return client

    def _open_local_stream(self, method: str, token: str) -> LocalStream:
        caller = dataclasses.replace(self._own_caller, token=token)
        if error := self._guard.authorize(method, caller):
            raise StreamBroken(error.message)
        streams = self._node.sessions if method == SESSION else self._node.watches
        return LocalStream(streams.open(caller))

    # --- Calls ---

    @property
    def limits(self) -> Limits:
        return self._shared.limits

    def backend(self, caller: RemoteCaller) -> Backend:
        """Return the backend for the calls of an authorized client."""
        # The origin (see `origin.py`) takes space in every log entry, but only audit logs use
        # it. The node that serves the request may have an audit log even if this node has none, so
        # the origin is always sent if TLS is on. Without TLS, that node could not trust the origin.
        may_be_audited = self._own_caller.is_encrypted or bool(self._node.config.audit_log)
        origin = format_origin(caller) if may_be_audited else ""
        return Backend(self._shared, caller, self._guard.identity(caller), origin)


def reachable(listen: str) -> str:
    """Return the address at which a node that listens on `listen` can connect to itself. A wildcard
    host is replaced by the loopback address.

    >>> reachable("0.0.0.0:7400"), reachable("[::]:7400"), reachable("10.0.0.1:7400")
    ('127.0.0.1:7400', '[::1]:7400', '10.0.0.1:7400')
    """
    if not is_wildcard(listen):
        return listen
    host, port = split_address(listen)
    return f"[::1]:{port}" if ":" in host else f"127.0.0.1:{port}"
