"""Clients for test clusters. They ignore the `KVORUM_*` environment variables, which may hold the
credentials and TLS settings of a real cluster.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextlib import closing
from types import MappingProxyType

from kvorum._blocking_client import Client
from kvorum._client import AsyncClient
from kvorum._core.log import SILENT
from kvorum._io.connections import Connections
from kvorum._io.environment import Environment


class IsolatedAsyncClient(AsyncClient):
    _variables: Mapping[str, str] = MappingProxyType({})


class IsolatedClient(Client):
    def __init__(self, client: IsolatedAsyncClient) -> None:
        self._wrap(client)


class _SilentAsyncClient(IsolatedAsyncClient):
    _environment = Environment(log=SILENT)


def probe_client(endpoints: str, timeout: float) -> Client:
    """Create a client for polling nodes. It adds nothing to the application's logs and traces."""
    return IsolatedClient(_SilentAsyncClient(endpoints, timeout=timeout, tracing=False))


def close_from_sync_code(client: AsyncClient) -> None:
    close_on_own_loop(client._caller.connections, client.close)


def close_on_own_loop(
    connections: Connections, close: Callable[[], Coroutine[None, None, None]]
) -> None:
    """Run `close` on the event loop of `connections`, or on a temporary loop if none is open."""
    pump = connections._pump or connections._watch_pump
    if pump is None or pump.loop.is_closed():
        # Unlike asyncio.run, this does not replace the thread's current event loop.
        with closing(asyncio.new_event_loop()) as loop:
            loop.run_until_complete(close())
    elif pump.loop.is_running():
        asyncio.run_coroutine_threadsafe(close(), pump.loop).result()
    else:
        pump.loop.run_until_complete(close())
