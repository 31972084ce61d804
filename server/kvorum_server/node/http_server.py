"""The node's aiohttp server, on the main port and optionally on a port for probes and metrics."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import cast

from aiohttp import web
from aiohttp.typedefs import Handler

from kvorum_proto.command_pb2 import UNAUTHENTICATED, UNAVAILABLE
from kvorum_server.api.dashboard.routes import FILES
from kvorum_server.api.etcd.json_gateway import PREFIXES as ETCD_PREFIXES
from kvorum_server.api.http.answers import raise_http_error
from kvorum_server.api.http.api_calls import ApiCalls
from kvorum_server.api.http.requests import (
    caller_of,
    check_connected,
    connection_of,
    password_in,
    remember_caller,
)
from kvorum_server.api.native.logins import LoginRejected, Logins
from kvorum_server.api.rest.api import PREFIXES as REST_PREFIXES
from kvorum_server.config.initial_cluster import split_address
from kvorum_server.monitoring.probes import Check, report
from kvorum_server.storage.errors import StorageError
from kvorum_server.transport.call_guard import Authorize
from kvorum_server.transport.connection import Connection, TrackedProtocol
from kvorum_server.transport.open_files import PROBE_PORT_FILES_MAX
from kvorum_server.transport.rejections import Rejections
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status
from kvorum_server.transport.tls_policy import TlsPolicy
from kvorum_server.transport.unauthenticated import UnauthenticatedConnections
from kvorum_server.types import OperatorLog

API_PREFIXES = (*ETCD_PREFIXES, *REST_PREFIXES)
"""The paths whose handlers authorize requests themselves, because each API has its own format for
errors.
"""

LINE_BYTES_MAX = 8190
"""The limit on the first line of a request, before the allowance for keys in the URL."""

NO_ADDRESS = ("0.0.0.0", 0)
"""The placeholder address of a client that has already disconnected."""

CLOSE_SECONDS = 0.2
"""The time that in-flight responses get to finish at shutdown."""

IDLE_SECONDS = 20.0

_silent = logging.Logger("http")
_silent.addHandler(logging.NullHandler())
"""A silent logger for aiohttp, which would log client errors with a traceback."""


class ProbePortProtocol(TrackedProtocol):
    """A connection to the probe port. It always counts as unauthenticated, against limits that are
    separate from those of the main port.
    """

    def __init__(
        self, protocol: asyncio.Protocol, unauthenticated: UnauthenticatedConnections
    ) -> None:
        super().__init__(protocol)
        self._unauthenticated = unauthenticated

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)
        self.connection = Connection(
            transport.get_extra_info("peername") or NO_ADDRESS,
            unauthenticated=self._unauthenticated,
            tls_policy=TlsPolicy(),
            drop=transport.abort,
        )
        self.connection.reached(transport)  # marks the connection as established
        self.begin(transport)


class HttpServer:
    """The node's HTTP server, for health checks, metrics and other routes. It runs from
    :meth:`start` until :meth:`close`.

    - `checks` is a callback that returns the readiness checks.
    - `metrics` is a callback that takes an ``Accept`` header and the scraper, and returns the
      metrics page and its media type.
    - `pages` lists additional routes for the node's main port.
    - `calls` counts the API calls that are running on those routes.
    - `authorize` is a callback that checks whether a client may access a URL path.
    - `logins` verifies the passwords of HTTP Basic authentication.
    - `rejections` counts the connections that are rejected at a limit.
    """

    def __init__(
        self,
        *,
        checks: Callable[[], Sequence[Check]],
        metrics: Callable[[str, RemoteCaller], Awaitable[tuple[bytes, str]]],
        pages: Sequence[web.RouteDef] = (),
        calls: ApiCalls | None = None,
        key_bytes_max: int = 0,
        log: OperatorLog,
        authorize: Authorize,
        logins: Logins,
        rejections: Rejections | None = None,
    ) -> None:
        self._rejections = rejections or Rejections()
        self._authorize_path = authorize
        self._logins = logins
        self._checks = checks
        self._metrics = metrics
        self._pages = pages
        self._calls = calls
        # The URL of a listing has up to two keys, and percent-encoding triples their size.
        self._line_bytes_max = LINE_BYTES_MAX + 6 * key_bytes_max
        self._log = log
        self._runners: list[web.AppRunner] = []
        self._main_protocol: Callable[[], asyncio.Protocol]
        self._probe_listener: asyncio.Server | None = None

    async def start(self, probe_address: str = "", files_max: int = PROBE_PORT_FILES_MAX) -> None:
        """Start serving HTTP on the node's main port. If `probe_address` is not empty, also serve
        the health checks and metrics on that address, with at most `files_max` connections.

        Raise StorageError if the address cannot be bound.
        """
        self._main_protocol = await self._run([*self._probes(), *self._pages])
        if not probe_address:
            return
        probe_protocol = await self._run(self._probes())
        unauthenticated = UnauthenticatedConnections(
            files_max=files_max, rejections=self._rejections
        )
        try:
            self._probe_listener = await asyncio.get_running_loop().create_server(
                lambda: ProbePortProtocol(probe_protocol(), unauthenticated),
                *split_address(probe_address),
            )
        except OSError:
            raise StorageError(
                f"cannot listen on {probe_address}: the port is in use or the host is not a local "
                "address; choose another --http-listen"
            ) from None

    def protocol(self) -> asyncio.Protocol:
        """Return the protocol for a connection accepted by the node's main listener."""
        return self._main_protocol()

    def begin_shutdown(self) -> None:
        """Reject new API calls. Running calls continue."""
        if self._calls is not None:
            self._calls.is_stopping = True

    @property
    def is_drained(self) -> bool:
        return self._calls is None or not self._calls.running

    async def close(self) -> None:
        if self._probe_listener is not None:
            self._probe_listener.close()
        for runner in self._runners:
            await runner.cleanup()

    async def _run(self, routes: Sequence[web.RouteDef]) -> Callable[[], asyncio.Protocol]:
        """Start serving `routes`. Return a protocol factory."""
        application = web.Application(middlewares=[self._guard])
        application.add_routes(routes)
        application.on_response_prepare.append(_hide_version)
        runner = web.AppRunner(
            application,
            access_log=None,
            auto_decompress=False,
            logger=_silent,
            max_line_size=self._line_bytes_max,
            keepalive_timeout=IDLE_SECONDS,
            shutdown_timeout=CLOSE_SECONDS,
            handler_cancellation=True,  # a watch must end when its client disconnects
        )
        await runner.setup()
        self._runners.append(runner)
        assert runner.server is not None
        return runner.server

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Authorize `request`, unless an API route does that, and run `handler`. Log an unexpected
        exception, and respond with status 500.
        """
        is_routed = request.match_info.http_exception is None
        if not (is_routed and request.path.startswith(API_PREFIXES)):
            # The responses 404 and 405 are as public as the static files.
            is_static = not is_routed or request.path in FILES
            await self._authorize(request, "/" if is_static else request.path)
        if (missing := request.match_info.http_exception) is not None:
            # Raising `missing` would leave the request and its body in a reference cycle.
            return web.Response(status=missing.status, text=missing.text, headers=missing.headers)
        if request.method not in ("GET", "HEAD"):
            check_connected(request)
        try:
            return await handler(request)
        except web.HTTPException, ConnectionError:
            raise
        except Exception as error:  # noqa: BLE001 - a failed page must not stop the node
            self._log.error("page failed", path=request.path, reason=repr(error))
            raise web.HTTPInternalServerError from None

    async def _authorize(self, request: web.Request, path: str) -> None:
        """Raise an HTTP error unless the sender of `request` may access `path`."""
        connection = connection_of(request)
        if connection is not None and (reason := connection.check_tls(request.path)):
            raise web.HTTPUnauthorized(text=f"{reason}\n")
        caller = caller_of(request)
        if given := password_in(request):
            try:
                caller = await self._logins.caller(*given, caller)
            except LoginRejected as rejection:
                if rejection.status is Status.UNAVAILABLE:
                    raise_http_error(503, str(rejection))
                raise web.HTTPUnauthorized(text=f"{rejection}\n") from None
            remember_caller(request, caller)
        error = self._authorize_path(path, caller)
        if error is not None:
            raise_http_error(
                {UNAUTHENTICATED: 401, UNAVAILABLE: 503}.get(error.code, 403), error.message
            )
        if connection is not None:
            connection.served(path)  # cancels the timeout for the first request

    def _probes(self) -> list[web.RouteDef]:
        return [
            web.get("/livez", self._live),
            web.get("/readyz", self._ready),
            web.get("/metrics", self._measure),
        ]

    async def _live(self, request: web.Request) -> web.Response:
        """Report success, because any response shows that the event loop is running."""
        return _probe_response("livez", (Check("event loop"),), request)

    async def _ready(self, request: web.Request) -> web.Response:
        return _probe_response("readyz", self._checks(), request)

    async def _measure(self, request: web.Request) -> web.Response:
        accept = request.headers.get("Accept", "")
        body, media_type = await self._metrics(accept, caller_of(request))
        return web.Response(body=body, headers={"Content-Type": media_type})


async def _hide_version(_: web.Request, response: web.StreamResponse) -> None:
    """Replace the Server header, so that it does not reveal software versions."""
    response.headers["Server"] = "kvorum"


def _probe_response(name: str, checks: Sequence[Check], request: web.Request) -> web.Response:
    status, text = report(name, checks, verbose="verbose" in request.query)
    return web.Response(status=status, text=text)
