"""The client that a node uses on behalf of one user, with the node's own TLS settings."""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TypeVar

from kvorum import AsyncClient
from kvorum._core.results import Decoder
from kvorum._core.route import Route
from kvorum._core.subscriptions import Reader
from kvorum._io.caller import Caller, Pending
from kvorum._io.channel import Dialled, Stream
from kvorum._io.environment import Environment
from kvorum._io.login import LoggedIn
from kvorum._types import Bytes
from kvorum_proto.command_pb2 import CommandBatch, Query
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_server.gateway.origin import ORIGIN
from kvorum_server.transport.node_tls import NodeDialler

T = TypeVar("T")


class ForwardingCaller(Caller):
    """Adds the address of the current task's caller to every request (see ``origin.py``)."""

    def _start(
        self,
        route: Route,
        batch: CommandBatch,
        decoder: Decoder[T],
        timeout: float | None,
        *,
        idempotent: bool,
        urgent: bool = False,
    ) -> Pending[T]:
        for submission in batch.submissions:
            submission.origin = ORIGIN.get()
        return super()._start(route, batch, decoder, timeout, idempotent=idempotent, urgent=urgent)

    def start_query(
        self, route: Route, query: Query, decoder: Decoder[T], timeout: float | None
    ) -> Pending[T]:
        """Queue a query with its origin."""
        query.origin = ORIGIN.get()
        return super().start_query(route, query, decoder, timeout)

    def begin_watch(self, creates: Sequence[WatchCreate], now: float) -> Reader:
        """Start a watch with its origin."""
        for create in creates:
            create.origin = ORIGIN.get()
        return super().begin_watch(creates, now)


class NodeClient(AsyncClient):
    """A client that authenticates with ``token`` and ignores the process's environment variables.

    ``token`` is called for each new connection, because the signing key may have changed.
    """

    _variables: Mapping[str, str] = {}

    def __init__(self, address: str, dialler: NodeDialler, token: Callable[[], str]) -> None:
        async def dial(address: str, method: str) -> Dialled:
            # The gateway has authenticated the caller. A node that rejects the token briefly has a
            # different signing key, so the client retries.
            return LoggedIn(await dialler.open(address, method, token=token()), lambda: True)

        self._environment = dataclasses.replace(
            Environment(), connect=partial(Stream, dial=dial), dial=dial
        )
        super().__init__(address)

    @staticmethod
    def _caller_type(namespace: Bytes | None) -> Callable[..., Caller]:
        return ForwardingCaller
