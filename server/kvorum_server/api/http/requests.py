"""Identifies the caller of an HTTP request."""

from base64 import b64decode

from aiohttp import web

from kvorum_server.transport.connection import (
    CONNECTION_INFO,
    Connection,
    TrackedProtocol,
    has_hung_up,
)
from kvorum_server.transport.remote_caller import RemoteCaller

CALLER = "kvorum caller"
TOKEN_COOKIE = "kvorum-token"
SESSION_COOKIE = "kvorum-session"
"""Browsers send a token in these two cookies instead of an ``Authorization`` header.

Scripts cannot read the first part, so they cannot steal the token. They can delete the second, so
the dashboard can log out while its node is down.
"""
SESSION_LENGTH = 22
"""The number of a token's characters in SESSION_COOKIE. They encode half of its signature."""


def token_in_cookies(request: web.Request) -> str:
    """Return the token in the login cookies, or "" unless both are present."""
    parts = [request.cookies.get(name, "") for name in (TOKEN_COOKIE, SESSION_COOKIE)]
    return "".join(parts) if all(parts) else ""


def remember_caller(request: web.Request, caller: RemoteCaller) -> None:
    """Store the authenticated caller on `request`, so that its password is checked only once."""
    request[CALLER] = caller


def caller_of(request: web.Request) -> RemoteCaller:
    """Return the caller that :func:`remember_caller` has stored. Otherwise use the bearer token
    from the ``Authorization`` header or else from the login cookies.
    """
    if CALLER in request:
        known: RemoteCaller = request[CALLER]
        return known
    scheme, _, token = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() != "bearer":
        token = token_in_cookies(request)
    connection = connection_of(request)
    return RemoteCaller(request.remote or "") if connection is None else connection.calls(token)


def password_in(request: web.Request) -> tuple[str, str] | None:
    """Return the user and password from Basic authentication, as used by Prometheus, or None."""
    scheme, _, encoded = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() != "basic":
        return None
    try:
        name, _, password = b64decode(encoded, validate=True).decode().partition(":")
    except ValueError:
        return None
    return name, password


def check_connected(request: web.Request) -> None:
    """Raise ConnectionResetError if the client of `request` has disconnected."""
    transport = request.transport
    if transport is not None:
        if not has_hung_up(transport):
            return
        transport.abort()
    raise ConnectionResetError("the client has disconnected")


def connection_of(request: web.Request) -> Connection | None:
    """Return the connection of `request`, or None if it is closed."""
    transport = request.transport
    if transport is None:
        return None
    connection: Connection | None = transport.get_extra_info(CONNECTION_INFO)
    if connection is not None:
        return connection
    protocol = transport.get_protocol()
    return protocol.connection if isinstance(protocol, TrackedProtocol) else None
