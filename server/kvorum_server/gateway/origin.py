"""The address of the caller on whose behalf the current task sends requests.

All callers of one user share a client, so the address travels with each request and not with the
connection. The node that serves the request writes the address to its audit log.
"""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final

ORIGIN_LEVEL: Final = 5
"""The feature level from which all nodes accept a request with an origin."""

ORIGIN: ContextVar[str] = ContextVar("origin", default="")


@contextlib.contextmanager
def on_behalf_of(address: str) -> Iterator[None]:
    """Mark the requests of this task, and of the tasks that it starts, as sent for `address`."""
    token = ORIGIN.set(address)
    try:
        yield
    finally:
        ORIGIN.reset(token)
