"""The error responses of the REST API."""

import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final

from aiohttp import web

from kvorum import ClientClosed, Compacted, KvorumError
from kvorum_proto.text.shorten import shorten
from kvorum_server.api.backend.statuses import error_status

HEADERS: Final = {
    "Cache-Control": "private, no-cache",
    "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'; sandbox",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}
"""The headers of every response. They stop browsers from running or embedding a stored value."""

RETRY_LATER: Final = {"Retry-After": "1"}
HEADERS_OF_STATUS: Final[Mapping[HTTPStatus, Mapping[str, str]]] = {
    # With a Basic challenge, browsers would prompt for a password and then send it automatically.
    HTTPStatus.UNAUTHORIZED: {"WWW-Authenticate": 'Bearer realm="kvorum"'},
    HTTPStatus.TOO_MANY_REQUESTS: RETRY_LATER,
    HTTPStatus.SERVICE_UNAVAILABLE: RETRY_LATER,
}


class RestError(Exception):
    def __init__(self, status: HTTPStatus, code: str, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.document: dict[str, object] = {"error": shorten(message), "code": code}
        self.headers = dict(HEADERS_OF_STATUS.get(status, {}))

    def encode(self) -> str:
        return json.dumps(self.document, separators=(",", ":"))

    def response(self) -> web.Response:
        headers = {**HEADERS, **self.headers, "Content-Type": "application/json"}
        return web.Response(status=self.status, body=f"{self.encode()}\n".encode(), headers=headers)


def rest_error(error: KvorumError | RestError) -> RestError:
    if isinstance(error, RestError):
        return error
    found = error_status(error)
    is_stopping = isinstance(error, ClientClosed)
    message = (
        "the node is stopping; send the request to another node" if is_stopping else str(error)
    )
    result = RestError(found.http_status, found.code, message)
    if isinstance(error, Compacted):
        result.document["oldest_revision"] = error.oldest_revision
    return result
