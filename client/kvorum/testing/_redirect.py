"""Redirect the clients without explicit endpoints to a test cluster, or reject their use.

A client shares one `Caller` with all its recipes, so replacing the connections of that `Caller`
redirects them too. The client keeps its namespace, because a recipe computes its keys when it is
created.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from kvorum._core.endpoints import parse_endpoints
from kvorum._io import default_clients
from kvorum._io.caller import Caller
from kvorum._io.connections import Connections
from kvorum.testing._clients import close_on_own_loop
from kvorum.testing._node import TEST_ADDRESSES, ClusterError


def redirect_new_clients(endpoints: str) -> None:
    default_clients.redirects.append(parse_endpoints(endpoints))


def start_redirect(endpoints: str) -> dict[Caller, Caller]:
    """Connect existing and new clients to `endpoints`.

    Return, for the `Caller` of each existing client, a `Caller` with its earlier connections. They
    stay open, because watches and views may use them.
    """
    redirect_new_clients(endpoints)
    return {
        caller: _swap_connections(caller, new_caller())
        for caller, new_caller in list(default_clients.callers.items())
        if caller.connections.unusable is None
    }


@contextmanager
def redirected_to(endpoints: str) -> Iterator[None]:
    """Connect existing and new clients to `endpoints` during the block. Blocks can be nested."""
    earlier = start_redirect(endpoints)
    try:
        yield
    finally:
        default_clients.redirects.pop()
        for caller, new_caller in list(default_clients.callers.items()):
            # An earlier client gets its connections back. A client that was created in the block
            # moves to the enclosing block's cluster, if there is one.
            if caller in earlier or default_clients.redirects:
                spare = earlier.get(caller) or new_caller()
                if caller.connections.unusable is None:
                    _swap_connections(caller, spare)
                # After the swap, `spare` has the connections to this block's cluster.
                close_on_own_loop(spare.connections, spare.connections.close)


def _swap_connections(caller: Caller, spare: Caller) -> Caller:
    """Exchange everything that depends on the cluster, and return `spare`."""
    spare.connections.on_new_loop = caller.connections.on_new_loop
    caller.connections.on_new_loop = lambda: None
    caller.endpoints, spare.endpoints = spare.endpoints, caller.endpoints
    caller.environment, spare.environment = spare.environment, caller.environment
    caller.dispatcher, spare.dispatcher = spare.dispatcher, caller.dispatcher
    caller.connections, spare.connections = spare.connections, caller.connections
    return spare


_guards = 0
"""The number of open `only_test_clusters` blocks. Fixtures can end them in any order."""


@contextmanager
def only_test_clusters() -> Iterator[None]:
    """Raise `ClusterError` in the block before a client without explicit endpoints sends a request
    to a cluster that is not a test cluster.
    """
    global _guards
    _guards += 1
    Connections.check_use = _reject_other_cluster
    try:
        yield
    finally:
        _guards -= 1
        if not _guards:
            Connections.check_use = None


def _reject_other_cluster(connections: Connections) -> None:
    if asyncio.current_task() is None:  # a timer, such as that of a lease renewal
        return
    for caller in list(default_clients.callers):
        addresses = list(map(str, caller.endpoints))
        if caller.connections is connections and not TEST_ADDRESSES.issuperset(addresses):
            raise ClusterError(
                f"this kvorum client would use {','.join(addresses)} instead of a test cluster; "
                "set 'kvorum_redirect = true' in the pytest configuration, or give the client "
                "explicit endpoints"
            )
