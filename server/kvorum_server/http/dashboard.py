"""The dashboard: one page, the same on every node, and what it asks for.

It comes from files beside this module, needs nothing from elsewhere, and shows what users wrote as
text alone. What it shows takes the rights of who looks at it; where rights count he logs in, and a
cookie keeps his token. The client library is imported when ``client`` has loaded it, which it does
in a thread: that takes longer than a heartbeat.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from importlib import resources
from typing import TYPE_CHECKING

from aiohttp import web
from aiohttp.typedefs import Handler

from kvorum_server.clients.logins import TOKEN_SECONDS, LoginRefused, Logins
from kvorum_server.http.answers import POLICY, refuse
from kvorum_server.http.origins import flaw_in
from kvorum_server.http.requests import TOKEN_COOKIE, caller_of
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.remote_caller import RemoteCaller

if TYPE_CHECKING:
    from kvorum import AsyncClient

FILES = {
    "/": ("index.html", "text/html"),
    "/dashboard.css": ("dashboard.css", "text/css"),
    "/dashboard.js": ("dashboard.js", "text/javascript"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}
KEYS_MAX = 1000

Client = Callable[[RemoteCaller], "AbstractAsyncContextManager[AsyncClient]"]


class Dashboard:
    """``client`` gives one that asks in the name of a user, ``hosts`` the names of the nodes."""

    def __init__(
        self,
        client: Client,
        *,
        guard: CallGuard,
        logins: Logins,
        hosts: Callable[[], Iterable[str]],
    ) -> None:
        self._client = client
        self._guard = guard
        self._logins = logins
        self._hosts = hosts

    def routes(self) -> list[web.RouteDef]:
        """All paths of the page."""
        return [
            *(web.get(path, self._at_home(self._file)) for path in FILES),
            web.get("/api/cluster", self._at_home(self._cluster)),
            web.get("/api/keys", self._at_home(self._keys)),
            web.post("/login", self._at_home(self._login)),
            web.post("/logout", self._at_home(self._logout)),
        ]

    def _at_home(self, handler: Handler) -> Handler:
        """Answers nothing that a page from elsewhere may have asked."""

        async def handle(request: web.Request) -> web.StreamResponse:
            headers = request.headers
            flaw = flaw_in(headers.get("Host", ""), headers.get("Origin", ""), self._hosts())
            if flaw:
                refuse(403, flaw)
            return await handler(request)

        return handle

    async def _file(self, request: web.Request) -> web.Response:
        name, media_type = FILES[request.path]
        text = resources.files("kvorum_server.http").joinpath("pages", name).read_text("utf-8")
        return web.Response(text=text, content_type=media_type, charset="utf-8", headers=POLICY)

    # --- Who is asking ---

    async def _login(self, request: web.Request) -> web.Response:
        """A password for a cookie. Only scripts of this page can send JSON here."""
        if request.content_type != "application/json":
            refuse(415, "a login is JSON: user and password")
        try:
            given = await request.json()
            name, password = str(given["user"]), str(given["password"])
        except (ValueError, KeyError, TypeError, RecursionError):
            refuse(400, "a login has a user and a password")
        caller = caller_of(request)
        try:
            token = self._logins.issue(await self._logins.check(name, password, caller))
        except LoginRefused as refusal:
            refuse(401 if refusal.is_wrong else 503, str(refusal))
        answer = web.json_response({"user": name}, headers=POLICY)
        answer.set_cookie(
            TOKEN_COOKIE,
            token,
            max_age=TOKEN_SECONDS,
            httponly=True,
            samesite="Strict",
            secure=caller.is_encrypted,
        )
        return answer

    async def _logout(self, _: web.Request) -> web.Response:
        answer = web.json_response({}, headers=POLICY)
        answer.del_cookie(TOKEN_COOKIE)
        return answer

    # --- What it shows ---

    async def _cluster(self, request: web.Request) -> web.Response:
        caller = caller_of(request)
        identity = self._guard.identity(caller)
        async with self._client(caller) as client:
            from kvorum_server.gateway.overview import cluster_overview

            denial = self._guard.denial(identity, "members")
            answer = await _answered(cluster_overview(client, denial))
            answer["user"] = "" if identity is None else identity.name
            return web.json_response(answer, headers=POLICY)

    async def _keys(self, request: web.Request) -> web.Response:
        try:
            limit = int(request.query.get("limit", "100"))
        except ValueError:
            limit = 0
        if not 1 <= limit <= KEYS_MAX:
            raise web.HTTPBadRequest(text=f"limit must be a number from 1 to {KEYS_MAX}\n")
        async with self._client(caller_of(request)) as client:
            from kvorum_server.gateway.overview import keys_with

            prefix = request.query.get("prefix", "")
            return web.json_response(
                await _answered(keys_with(client, prefix, limit)), headers=POLICY
            )


async def _answered(answer: Awaitable[dict[str, object]]) -> dict[str, object]:
    from kvorum import InvalidRequest, KvorumError, PermissionDenied, Unauthenticated

    try:
        return await answer
    except InvalidRequest as error:
        refuse(400, str(error))
    except Unauthenticated as error:
        refuse(401, str(error))
    except PermissionDenied as error:
        refuse(403, str(error))
    except KvorumError as error:
        refuse(503, str(error))
