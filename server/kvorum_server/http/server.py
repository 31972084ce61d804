"""The HTTP/1.1 side of a node, by aiohttp: on the port that it has for everybody, and for probes
and Prometheus on one of their own if that is wanted.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import cast

from aiohttp import web
from aiohttp.typedefs import Handler

from kvorum_proto.command_pb2 import UNAUTHENTICATED
from kvorum_server.clients.logins import LoginRefused, Logins
from kvorum_server.http.answers import refuse
from kvorum_server.http.on_demand import CONNECTIONS_MAX
from kvorum_server.http.probes import Check, report
from kvorum_server.http.requests import caller_of, connection_of, password_in, remember_caller
from kvorum_server.transport.call_guard import Refuse
from kvorum_server.transport.unauthenticated import STRANGERS_MAX
from kvorum_server.types import OperatorLog

CLOSE_SECONDS = 0.2
"""How long an answer that is under way may take when the node stops."""

IDLE_SECONDS = 20.0

FULL = b"HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"

_silent = logging.Logger("http")
_silent.addHandler(logging.NullHandler())
"""For aiohttp, which logs with a traceback what a client has done wrong."""


class Refusal(asyncio.Protocol):
    """The protocol of a connection too many."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Says so, and leaves."""
        transport = cast(asyncio.WriteTransport, transport)
        transport.write(FULL)
        transport.close()


class HttpServer:
    """Answers from :meth:`start` to :meth:`close`. ``checks`` are what the node needs to serve,
    ``metrics`` its figures with their media type, for an ``Accept`` header; ``pages`` are what
    its own port has beside them. ``refuse`` says who may not see a path, ``logins`` checks the
    passwords of who sends one each time.
    """

    def __init__(
        self,
        *,
        checks: Callable[[], Sequence[Check]],
        metrics: Callable[[str], tuple[bytes, str]],
        pages: Sequence[web.RouteDef] = (),
        log: OperatorLog,
        refuse: Refuse,
        logins: Logins,
    ) -> None:
        self._refuse = refuse
        self._logins = logins
        self._checks = checks
        self._metrics = metrics
        self._pages = pages
        self._log = log
        self._runners: list[web.AppRunner] = []
        self._everything: Callable[[], asyncio.Protocol]
        self._probes_alone: Callable[[], asyncio.Protocol]

    async def start(self) -> None:
        """Returns once it can answer."""
        self._everything = await self._run([*self._probes(), *self._pages])
        self._probes_alone = await self._run(self._probes())

    def protocol(self) -> asyncio.Protocol:
        """That of a connection which the node's own listener has taken."""
        return self._everything()

    def probes(self) -> asyncio.Protocol:
        """That of a connection on the port for probes."""
        return self._probes_alone()

    async def close(self) -> None:
        """Ends all connections."""
        for runner in self._runners:
            await runner.cleanup()

    async def _run(self, routes: Sequence[web.RouteDef]) -> Callable[[], asyncio.Protocol]:
        """Makes the protocols of connections for these routes, up to a limit."""
        application = web.Application(middlewares=[self._guard])
        application.add_routes(routes)

        async def close_when_crowded(_: web.Request, response: web.StreamResponse) -> None:
            # Idle keep-alive connections must not take the places of probes.
            assert runner.server is not None
            if len(runner.server.connections) > CONNECTIONS_MAX - STRANGERS_MAX:
                response.force_close()
                response.headers["Connection"] = "close"

        application.on_response_prepare.extend((_hide_version, close_when_crowded))
        runner = web.AppRunner(
            application,
            access_log=None,
            logger=_silent,
            keepalive_timeout=IDLE_SECONDS,
            shutdown_timeout=CLOSE_SECONDS,
        )
        await runner.setup()
        self._runners.append(runner)
        server = runner.server
        assert server is not None
        return lambda: server() if len(server.connections) < CONNECTIONS_MAX else Refusal()

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """What goes wrong in an answer is told to the operator, and harms nobody else."""
        connection = connection_of(request)
        if connection is not None and (flaw := connection.flaw(request.path)):
            raise web.HTTPUnauthorized(text=f"{flaw}\n")
        await self._judge(request)
        if connection is not None:
            connection.served(request.path)
        try:
            return await handler(request)
        except (web.HTTPException, ConnectionError):
            raise
        except Exception as error:  # noqa: BLE001 - pages are not worth a node
            self._log.error("page failed", path=request.path, reason=repr(error))
            raise web.HTTPInternalServerError from None

    async def _judge(self, request: web.Request) -> None:
        """Where rights count, each path takes its own."""
        caller = caller_of(request)
        if given := password_in(request):
            try:
                caller = await self._logins.caller(*given, caller)
            except LoginRefused as refusal:
                raise web.HTTPUnauthorized(text=f"{refusal}\n") from None
            remember_caller(request, caller)
        error = self._refuse(request.path, caller)
        if error is not None:
            is_unknown = error.code == UNAUTHENTICATED
            refuse(401 if is_unknown else 403, error.message)

    def _probes(self) -> list[web.RouteDef]:
        return [
            web.get("/livez", self._live),
            web.get("/readyz", self._ready),
            web.get("/metrics", self._measure),
        ]

    async def _live(self, request: web.Request) -> web.Response:
        """That the event loop answers is all there is to know."""
        return _probed("livez", (Check("event loop"),), request)

    async def _ready(self, request: web.Request) -> web.Response:
        return _probed("readyz", self._checks(), request)

    async def _measure(self, request: web.Request) -> web.Response:
        body, media_type = self._metrics(request.headers.get("Accept", ""))
        return web.Response(body=body, headers={"Content-Type": media_type})


async def _hide_version(_: web.Request, response: web.StreamResponse) -> None:
    """What serves these pages is nobody's business."""
    response.headers["Server"] = "kvorum"


def _probed(name: str, checks: Sequence[Check], request: web.Request) -> web.Response:
    status, text = report(name, checks, verbose="verbose" in request.query)
    return web.Response(status=status, text=text)
