"""Routes, authenticates and limits the requests of the REST API."""

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from http import HTTPStatus
from importlib import resources
from typing import Final, NamedTuple

from aiohttp import web

from kvorum import ClientClosed, KvorumError, PermissionDenied, Unauthenticated, Unavailable
from kvorum_server.api.backend.backends import Backends
from kvorum_server.api.backend.open_streams import Interrupted
from kvorum_server.api.backend.sdk import from_wire
from kvorum_server.api.http.api_calls import ApiCalls
from kvorum_server.api.http.origins import ForbiddenOrigin, check_origin, origin_to_check
from kvorum_server.api.http.requests import connection_of, password_in, token_in_cookies
from kvorum_server.api.native.logins import LoginRejected, Logins
from kvorum_server.api.rest.call import RestCall
from kvorum_server.api.rest.errors import HEADERS, RestError, rest_error
from kvorum_server.api.rest.events import format_event
from kvorum_server.api.rest.exchange import RestExchange
from kvorum_server.api.rest.keys import delete_key, get_key, put_key
from kvorum_server.api.rest.ranges import WATCH_PATH, Ranges
from kvorum_server.api.rest.urls import Parameters
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.paced_task import Paced
from kvorum_server.transport.pacing import Lane
from kvorum_server.transport.remote_caller import RemoteCaller, token_in

PREFIXES: Final = ("/v1/kv", WATCH_PATH)


class Operation(NamedTuple):
    serve: Callable[[RestCall], Awaitable[web.StreamResponse]]
    parameters: tuple[str, ...] = ()


class RestApi:
    """Serves the REST API on one node.

    `hosts` is a function that returns the names allowed in a request's ``Host`` header. IP
    addresses and ``localhost`` are always allowed.
    """

    def __init__(
        self,
        backends: Backends,
        *,
        calls: ApiCalls,
        guard: CallGuard,
        logins: Logins,
        hosts: Callable[[], Iterable[str]],
    ) -> None:
        self._backends = backends
        self._calls = calls
        self._guard = guard
        self._logins = logins
        self._hosts = hosts
        ranges = Ranges(backends.streams)
        read = Operation(get_key, ("revision", "max_staleness"))
        watch_parameters = ("key", "prefix", "from_revision", "present", "last_event_id")
        self.operations: Mapping[str, Mapping[str, Operation]] = {
            "/v1/kv": {
                "GET": Operation(
                    ranges.list_keys, ("prefix", "after", "limit", "keys_only", "max_staleness")
                )
            },
            "/v1/kv/*": {
                "GET": read,
                "HEAD": read,
                "PUT": Operation(put_key, ("ttl", "keep_ttl")),
                "DELETE": Operation(delete_key),
            },
            WATCH_PATH: {"GET": Operation(ranges.watch, watch_parameters)},
        }
        """The request handlers, by URL path and then by HTTP method.

        Each path must also be a key of ``call_guard.REQUIREMENTS``, the table of required
        permissions.
        """
        self._lanes = {path: Lane(calls.pacer) for path in self.operations}

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/v1/openapi.json", _describe),
            *(
                web.route("*", path.replace("*", r"{key:[\s\S]*}"), partial(self._handle, path))
                for path in self.operations
            ),
        ]

    async def _handle(self, path: str, request: web.Request) -> web.StreamResponse:
        try:
            caller = await self._authorize(path, request)
            operation = self._operation(path, request.method)
            parameters = Parameters(request.rel_url.raw_query_string, operation.parameters)
            backend = self._backends.backend(caller)
            is_waiting = path == WATCH_PATH
            with (
                self._calls.admit(request, backend, is_waiting=is_waiting),
                contextlib.closing(RestExchange(request, self._calls.buffers)) as exchange,
                backend.embedded() as client,
            ):
                call = RestCall(request, parameters, exchange, backend, client)
                return await Paced(_serve(operation, call), self._lanes[path])
        except (KvorumError, RestError) as error:
            return rest_error(error).response()

    def _operation(self, path: str, method: str) -> Operation:
        operations = self.operations[path]
        if method not in operations:
            allowed = ", ".join(operations)
            reason = f"this URL does not support {method}; use {allowed} (in curl, with -X)"
            error = RestError(HTTPStatus.METHOD_NOT_ALLOWED, "METHOD_NOT_ALLOWED", reason)
            error.headers["Allow"] = allowed
            raise error
        return operations[method]

    async def _authorize(self, path: str, request: web.Request) -> RemoteCaller:
        """Return the caller of `request`. Raise a KvorumError if it may not use `path`."""
        connection = connection_of(request)
        headers = request.headers
        if connection is None or self._calls.is_stopping:
            raise ClientClosed()
        # Browsers send no Origin with a same-origin GET, so only Host reveals DNS rebinding.
        try:
            check_origin(headers.get("Host", ""), origin_to_check(headers), self._hosts())
        except ForbiddenOrigin as forbidden:
            raise PermissionDenied(str(forbidden)) from None
        if reason := connection.check_tls(path):
            raise Unauthenticated(reason)
        token = token_in(headers.get("Authorization", ""))
        # An EventSource cannot set headers, so the login cookie is accepted too. Browsers add
        # cookies automatically, so the cookie authorizes only reads.
        if "Authorization" not in headers and request.method in ("GET", "HEAD"):
            token = token_in_cookies(request)
        caller = connection.calls(token)
        if credentials := password_in(request):
            try:
                caller = await self._logins.caller(*credentials, caller)
            except LoginRejected as rejection:
                kind = Unauthenticated if rejection.is_wrong else Unavailable
                raise kind(str(rejection)) from None
        if error := self._guard.authorize(path, caller):
            raise from_wire(error)
        connection.served(path)  # cancels the timeout for the first request
        return caller


async def _serve(operation: Operation, call: RestCall) -> web.StreamResponse:
    """Run `operation`. Report its failure as an HTTP error, or as an ``error`` event if the
    response is already streaming.
    """
    try:
        return await operation.serve(call)
    except Interrupted as ending:
        error = rest_error(ClientClosed() if ending.error is None else from_wire(ending.error))
    except KvorumError as failure:
        error = rest_error(failure)
    if not call.exchange.is_streaming:
        return error.response()
    return await call.exchange.end_events(format_event("error", error.encode()) + b"\n")


async def _describe(_: web.Request) -> web.Response:
    body = resources.files("kvorum_server.api.rest").joinpath("openapi.json").read_bytes()
    return web.Response(body=body, headers={**HEADERS, "Content-Type": "application/json"})
