"""A kvorum client that runs inside a node.

Programs that do not use kvorum's client library may send a request to any node. The node uses this
client to forward the request to the right leader, with the permissions of the program's user.
"""

import random
from collections.abc import Callable, Mapping
from functools import partial
from typing import TypeVar

from kvorum import AsyncClient
from kvorum._core.log import SILENT
from kvorum._core.results import Decoder
from kvorum._core.route import Route
from kvorum._io.caller import Caller, Pending
from kvorum._io.channel import Dial, Dialled, Stream
from kvorum._io.environment import Environment
from kvorum._io.login import LoggedIn
from kvorum._types import Bytes, Duration
from kvorum_proto.command_pb2 import CommandBatch, Query
from kvorum_server.auth.tokens import Identity
from kvorum_server.gateway.origin import ORIGIN

T = TypeVar("T")


class ForwardingCaller(Caller):
    """A request sender that adds the original client's address to each request, for auditing.

    The address is that of the call that the current task serves (see ``origin.py``).
    """

    def _start(
        self,
        route: Route,
        batch: CommandBatch,
        decoder: Decoder[T],
        timeout: Duration | None,
        *,
        idempotent: bool,
        urgent: bool = False,
    ) -> Pending[T]:
        for submission in batch.submissions:
            submission.origin = ORIGIN.get()
        return super()._start(route, batch, decoder, timeout, idempotent=idempotent, urgent=urgent)

    def start_query(
        self, route: Route, query: Query, decoder: Decoder[T], timeout: Duration | None
    ) -> Pending[T]:
        """Queue the read request `query`. Its ``origin`` field is set to the address of the client
        that originally made the request, for the audit log.
        """
        query.origin = ORIGIN.get()
        return super().start_query(route, query, decoder, timeout)


class NodeClient(AsyncClient):
    """The ``AsyncClient`` with which a node sends requests to the cluster on behalf of one user.

    It opens connections with the function ``dial``, and ignores environment variables.
    """

    _variables: Mapping[str, str] = {}

    def __init__(
        self, address: str, dial: Dial, user: Identity | None, randomness: random.Random
    ) -> None:
        async def dial_as_user(address: str, method: str) -> Dialled:
            # The gateway has authenticated the caller. A node that rejects the token briefly has a
            # different signing key, so the client retries.
            return LoggedIn(await dial(address, method), lambda: True)

        self._environment = Environment(
            connect=partial(Stream, dial=dial_as_user),
            dial=dial_as_user,
            randomness=randomness,
            log=SILENT,
        )
        super().__init__(address, tracing=False)
        self.caller = self._caller
        self.user = user
        """The user on whose behalf this client sends requests. Each new connection authenticates as
        this user.
        """

    @staticmethod
    def _caller_type(namespace: Bytes | None) -> Callable[..., Caller]:
        return ForwardingCaller
