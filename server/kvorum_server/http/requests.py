"""Who has made a request by HTTP."""

from base64 import b64decode

from aiohttp import web

from kvorum_server.transport.connection import Connection, FollowedProtocol
from kvorum_server.transport.remote_caller import RemoteCaller

CALLER = "kvorum caller"
TOKEN_COOKIE = "kvorum-token"
"""What browsers show in place of an ``Authorization``."""


def remember_caller(request: web.Request, caller: RemoteCaller) -> None:
    """Whoever has sent a password was checked, which takes a while: its token does for the rest."""
    request[CALLER] = caller


def caller_of(request: web.Request) -> RemoteCaller:
    """The caller, with the token of its ``Authorization`` or its cookie."""
    if CALLER in request:
        known: RemoteCaller = request[CALLER]
        return known
    scheme, _, token = request.headers.get("Authorization", "").partition(" ")
    token = token if scheme == "Bearer" else request.cookies.get(TOKEN_COOKIE, "")
    connection = connection_of(request)
    return RemoteCaller(request.remote or "") if connection is None else connection.calls(token)


def password_in(request: web.Request) -> tuple[str, str] | None:
    """User and password, where a program such as Prometheus sends them each time."""
    scheme, _, encoded = request.headers.get("Authorization", "").partition(" ")
    if scheme != "Basic":
        return None
    try:
        name, _, password = b64decode(encoded, validate=True).decode().partition(":")
    except ValueError:
        return None
    return name, password


def connection_of(request: web.Request) -> Connection | None:
    """None when it is gone."""
    protocol = None if request.transport is None else request.transport.get_protocol()
    return protocol.connection if isinstance(protocol, FollowedProtocol) else None
