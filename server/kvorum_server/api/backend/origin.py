"""The address of the remote client on whose behalf the current task sends requests.

A node forwards the requests of all clients that are logged in as the same user over shared
connections. A forwarded request can therefore include an *origin*: the address of the original
client, and the user name in its certificate, if any. The node that serves the request writes the
origin to its audit log.
"""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar

from kvorum_server.transport.remote_caller import RemoteCaller

ORIGIN: ContextVar[str] = ContextVar("origin", default="")


def format_origin(caller: RemoteCaller) -> str:
    return f"{caller.names.user}@{caller.address}" if caller.names.user else caller.address


def parse_origin(origin: str) -> tuple[str, str]:
    """Split ``user@host:port`` into the user, which may be empty, and the address.

    >>> parse_origin("ann@example.org@10.0.0.7:5000"), parse_origin("10.0.0.7:5000")
    (('ann@example.org', '10.0.0.7:5000'), ('', '10.0.0.7:5000'))
    """
    user, _, address = origin.rpartition("@")
    return user, address


@contextlib.contextmanager
def on_behalf_of(origin: str) -> Iterator[None]:
    """Tag the requests sent in this block with `origin`.

    Tasks that are started in the block inherit the origin.
    """
    token = ORIGIN.set(origin)
    try:
        yield
    finally:
        ORIGIN.reset(token)
