"""The client library as a node uses it: for one of its users, and dialling as the node does."""

import dataclasses
from collections.abc import Callable, Mapping
from functools import partial

from kvorum import AsyncClient
from kvorum._io.channel import Dialled, Stream
from kvorum._io.environment import Environment
from kvorum._io.login import LoggedIn
from kvorum_server.rpc.node_tls import NodeDialler


class NodeClient(AsyncClient):
    """``token`` proves who asks, on each connection anew: what signs tokens may have changed. The
    variables of the process are the node's, not for clients.
    """

    _variables: Mapping[str, str] = {}

    def __init__(self, address: str, dialler: NodeDialler, token: Callable[[], str]) -> None:
        async def dial(address: str, method: str) -> Dialled:
            # The gateway has authenticated the caller. A node that rejects the token has another
            # signing key for a moment, so the client retries.
            return LoggedIn(await dialler.open(address, method, token=token()), lambda: True)

        self._environment = dataclasses.replace(
            Environment(), connect=partial(Stream, dial=dial), dial=dial
        )
        super().__init__(address)
