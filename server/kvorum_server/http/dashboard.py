"""The dashboard page and its JSON API, which every node serves.

The page is served from ``pages/``, loads no external resources, and renders user data only as text.
It shows what the viewer is permitted to see. With auth enabled, the viewer logs in and a cookie
stores the token.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from importlib import resources

from aiohttp import web
from aiohttp.typedefs import Handler

from kvorum import AsyncClient, InvalidRequest, KvorumError, PermissionDenied, Unauthenticated
from kvorum_server.clients.logins import TOKEN_SECONDS, LoginRejected, Logins
from kvorum_server.gateway.overview import cluster_overview, keys_with
from kvorum_server.http.answers import POLICY, raise_http_error
from kvorum_server.http.origins import ForbiddenOrigin, check_origin
from kvorum_server.http.requests import TOKEN_COOKIE, caller_of
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.remote_caller import RemoteCaller

FILES = {
    "/": ("index.html", "text/html"),
    "/dashboard.css": ("dashboard.css", "text/css"),
    "/dashboard.js": ("dashboard.js", "text/javascript"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}
KEYS_MAX = 1000

Client = Callable[[RemoteCaller], AbstractAsyncContextManager[AsyncClient]]


class Dashboard:
    """Serves the dashboard's page, login and JSON API.

    ``client`` returns a kvorum client that acts for a caller. ``hosts`` returns the host names at
    which the page may be opened.
    """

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
        """Return the dashboard's routes."""
        return [
            *(web.get(path, self._same_origin(self._file)) for path in FILES),
            web.get("/api/cluster", self._same_origin(self._cluster)),
            web.get("/api/keys", self._same_origin(self._keys)),
            web.post("/login", self._same_origin(self._login)),
            web.post("/logout", self._same_origin(self._logout)),
        ]

    def _same_origin(self, handler: Handler) -> Handler:
        """Wrap `handler` to reject cross-origin requests and unknown Host headers."""

        async def handle(request: web.Request) -> web.StreamResponse:
            headers = request.headers
            try:
                check_origin(headers.get("Host", ""), headers.get("Origin", ""), self._hosts())
            except ForbiddenOrigin as error:
                raise_http_error(403, str(error))
            return await handler(request)

        return handle

    async def _file(self, request: web.Request) -> web.Response:
        name, media_type = FILES[request.path]
        text = resources.files("kvorum_server.http").joinpath("pages", name).read_text("utf-8")
        return web.Response(text=text, content_type=media_type, charset="utf-8", headers=POLICY)

    # --- Authentication ---

    async def _login(self, request: web.Request) -> web.Response:
        """Exchange a password for a token cookie."""
        # Requiring JSON blocks cross-site form posts.
        if request.content_type != "application/json":
            raise_http_error(415, "a login request must be JSON with user and password")
        try:
            given = await request.json()
            name, password = str(given["user"]), str(given["password"])
        except (ValueError, KeyError, TypeError, RecursionError):
            raise_http_error(400, "a login request must have a user and a password")
        caller = caller_of(request)
        try:
            token = self._logins.issue(await self._logins.check(name, password, caller))
        except LoginRejected as rejection:
            raise_http_error(401 if rejection.is_wrong else 503, str(rejection))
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

    # --- Data ---

    async def _cluster(self, request: web.Request) -> web.Response:
        caller = caller_of(request)
        identity = self._guard.identity(caller)
        async with self._client(caller) as client:
            denial = self._guard.denial(identity, "members")
            answer = await _with_http_errors(cluster_overview(client, denial))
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
            prefix = request.query.get("prefix", "")
            return web.json_response(
                await _with_http_errors(keys_with(client, prefix, limit)), headers=POLICY
            )


async def _with_http_errors(answer: Awaitable[dict[str, object]]) -> dict[str, object]:
    try:
        return await answer
    except InvalidRequest as error:
        raise_http_error(400, str(error))
    except Unauthenticated as error:
        raise_http_error(401, str(error))
    except PermissionDenied as error:
        raise_http_error(403, str(error))
    except KvorumError as error:
        raise_http_error(503, str(error))
