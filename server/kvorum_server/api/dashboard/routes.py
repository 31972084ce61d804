"""The dashboard page and its JSON API, which every node serves.

The page is served from ``pages/``, loads no external resources, and renders user data only as text.
With auth enabled, the viewer logs in and cookies store the token.
"""

import asyncio
import contextlib
import json
from base64 import b64decode
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from importlib import resources

from aiohttp import web
from aiohttp.typedefs import Handler

from kvorum import (
    AsyncClient,
    Compacted,
    Conflict,
    KvorumError,
)
from kvorum_server.api.backend.backends import Backends
from kvorum_server.api.backend.statuses import error_status
from kvorum_server.api.dashboard import key_browser
from kvorum_server.api.dashboard.history_browser import (
    describe_change,
    read_change,
    read_folded,
    read_history,
    undo_change,
)
from kvorum_server.api.dashboard.overview import Json, cluster_overview
from kvorum_server.api.dashboard.recipe_browser import (
    JOB_STATES,
    KINDS,
    list_contenders,
    list_jobs,
    list_recipes,
    read_value,
)
from kvorum_server.api.dashboard.viewer import describe_viewer
from kvorum_server.api.http.answers import SECURITY_HEADERS, raise_http_error
from kvorum_server.api.http.bodies import BodyReader, BodyTooLarge, InvalidBody
from kvorum_server.api.http.origins import ForbiddenOrigin, check_origin, origin_to_check
from kvorum_server.api.http.requests import SESSION_COOKIE, SESSION_LENGTH, TOKEN_COOKIE, caller_of
from kvorum_server.api.native.logins import LoginRejected, Logins
from kvorum_server.auth.permissions import Permissions
from kvorum_server.config.options import Config
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.remote_caller import RemoteCaller

SCRIPTS = (
    "api bytes change charts cluster confirm dashboard diff dom drafts editor format history key "
    "keys leases links login nodes partitions poller queues recipes search text versions view "
    "viewer vendor/uPlot.iife.min"
)
FILES = {
    "/": ("index.html", "text/html"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
    **{f"/{name}.css": (f"{name}.css", "text/css") for name in ("dashboard", "vendor/uPlot.min")},
    **{f"/{name}.js": (f"{name}.js", "text/javascript") for name in SCRIPTS.split()},
}
KEYS_MAX = 1000
LOGIN_BYTES_MAX = 16 << 10
INT64_MAX = (1 << 63) - 1

Client = Callable[[RemoteCaller], contextlib.AbstractAsyncContextManager[AsyncClient]]
ApiHandler = Callable[[web.Request, AsyncClient], Awaitable[Json]]


class Dashboard:
    """Serves the dashboard's page, login and JSON API.

    ``hosts`` returns the host names at which the page may be opened.
    """

    def __init__(
        self,
        backends: Backends,
        config: Config,
        *,
        guard: CallGuard,
        logins: Logins,
        hosts: Callable[[], Iterable[str]],
    ) -> None:
        self._backends = backends
        self._is_editable = config.dashboard_editing == "on"
        self._value_bytes_max = config.value_bytes_max
        self._guard = guard
        self._logins = logins
        self._hosts = hosts
        self._history_lock = asyncio.Lock()

    def routes(self) -> list[web.RouteDef]:
        return [
            *(web.get(path, self._same_origin(self._file)) for path in FILES),
            web.get("/api/viewer", self._same_origin(self._viewer)),
            web.get("/api/cluster", self._api(self._cluster)),
            web.get("/api/keys", self._api(self._keys)),
            web.get("/api/key", self._api(_key)),
            web.put("/api/key", self._api(self._write)),
            web.delete("/api/key", self._api(self._delete)),
            web.get("/api/history", self._api(_history, self._history_client)),
            web.get("/api/change", self._api(self._change, self._history_client)),
            web.delete("/api/change", self._api(self._change, self._history_client)),
            web.get("/api/recipes", self._api(_recipes)),
            web.get("/api/leases", self._api(_leases)),
            web.get("/api/lease", self._api(_lease)),
            web.post("/login", self._same_origin(self._login)),
            web.post("/logout", self._same_origin(self._logout)),
        ]

    def _same_origin(self, handler: Handler) -> Handler:
        """Wrap `handler` to reject cross-origin requests and unknown Host headers."""

        async def handle(request: web.Request) -> web.StreamResponse:
            headers = request.headers
            # The files are public, and browsers send Origin with each request for a module script.
            origin = "" if request.path in FILES else origin_to_check(headers)
            try:
                check_origin(headers.get("Host", ""), origin, self._hosts())
            except ForbiddenOrigin as error:
                raise_http_error(403, str(error))
            return await handler(request)

        return handle

    async def _file(self, request: web.Request) -> web.Response:
        name, media_type = FILES[request.path]
        text = resources.files(__package__).joinpath("pages", name).read_text("utf-8")
        return web.Response(
            text=text, content_type=media_type, charset="utf-8", headers=SECURITY_HEADERS
        )

    # --- Authentication ---

    async def _login(self, request: web.Request) -> web.Response:
        # Requiring JSON blocks cross-site form posts.
        if request.content_type != "application/json":
            raise_http_error(415, "a login request must be JSON with user and password")
        try:
            given = json.loads(await BodyReader(request, LOGIN_BYTES_MAX).read_all())
            name, password = str(given["user"]), str(given["password"])
            (name + password).encode()  # JSON allows lone surrogates, which are not valid text
        except BodyTooLarge:
            raise_http_error(400, f"a login request must have at most {LOGIN_BYTES_MAX} bytes")
        except InvalidBody as error:
            raise_http_error(400, str(error))
        except ValueError, LookupError, TypeError, RecursionError:
            raise_http_error(400, "a login request must have a user and a password")
        caller = caller_of(request)
        try:
            token = await self._logins.token(name, password, caller)
        except LoginRejected as rejection:
            raise_http_error(401 if rejection.is_wrong else 503, str(rejection))
        response = web.json_response({"user": name}, headers=SECURITY_HEADERS)
        parts = {TOKEN_COOKIE: token[:-SESSION_LENGTH], SESSION_COOKIE: token[-SESSION_LENGTH:]}
        for cookie, part in parts.items():
            response.set_cookie(
                cookie,
                part,
                max_age=self._logins.token_seconds,
                httponly=cookie == TOKEN_COOKIE,
                samesite="Strict",
                secure=caller.is_encrypted,
            )
        return response

    async def _logout(self, _: web.Request) -> web.Response:
        response = web.json_response({}, headers=SECURITY_HEADERS)
        response.del_cookie(TOKEN_COOKIE)
        response.del_cookie(SESSION_COOKIE)
        return response

    # --- Data ---

    def _api(self, handler: ApiHandler, client_for: Client | None = None) -> Handler:
        """Wrap `handler` as a JSON endpoint that runs with the logged-in user's permissions.

        `client_for` provides the handler's client. By default, all requests of a user share one.
        """
        client_for = client_for or self._shared_client

        async def handle(request: web.Request) -> web.Response:
            try:
                async with client_for(caller_of(request)) as client:
                    body = await handler(request, client)
            except InvalidBody as error:
                raise_http_error(400, str(error))
            except KvorumError as error:
                raise_http_error(_status_of(error), str(error))
            return _uncached(body)

        return self._same_origin(handle)

    @contextlib.asynccontextmanager
    async def _shared_client(self, caller: RemoteCaller) -> AsyncIterator[AsyncClient]:
        backend = self._backends.backend(caller)
        async with backend.admitted(size_bytes=0):
            with backend.embedded() as client:
                yield client

    @contextlib.asynccontextmanager
    async def _history_client(self, caller: RemoteCaller) -> AsyncIterator[AsyncClient]:
        # A history may have to be read in full, so only one is read at a time.
        async with (
            self._backends.backend(caller).admitted(size_bytes=0),
            self._history_lock,
            self._backends.watching_client(caller) as client,
        ):
            yield client

    async def _viewer(self, request: web.Request) -> web.Response:
        identity = self._guard.identity(caller_of(request))
        viewer = describe_viewer(identity, self._guard.permissions(identity))
        return _uncached({**viewer, "editing": self._is_editable})

    async def _cluster(self, request: web.Request, client: AsyncClient) -> Json:
        identity = self._guard.identity(caller_of(request))
        overview = await cluster_overview(client, self._guard.denial(identity, "members"))
        return {**overview, "user": "" if identity is None else identity.name}

    async def _keys(self, request: web.Request, client: AsyncClient) -> Json:
        prefix = _bytes(request, "prefix_base64") or request.query.get("prefix", "").encode()
        after = _bytes(request, "after_base64")
        limit = _integer(request, "limit", 1, KEYS_MAX, default="100")
        permissions = self._permissions(request)
        if text := _bytes(request, "match_base64"):
            wildcards = bool(request.query.get("wildcards"))
            return await key_browser.find_keys(
                client, permissions, prefix, text, after, limit, wildcards=wildcards
            )
        delimiter = _bytes(request, "delimiter_base64")
        return await key_browser.list_keys(client, permissions, prefix, delimiter, after, limit)

    def _permissions(self, request: web.Request) -> Permissions:
        return self._guard.permissions(self._guard.identity(caller_of(request)))

    def _require_editing(self) -> None:
        if not self._is_editable:
            raise_http_error(
                403, "the dashboard is read-only; start the node with --dashboard-editing on"
            )

    async def _change(self, request: web.Request, client: AsyncClient) -> Json:
        """Describe a bulk change, or undo it for a DELETE."""
        is_undo = request.method == "DELETE"
        if is_undo:
            self._require_editing()
        spans = request.query.get("spans", "")
        signature = request.query.get("signature", "")
        change = await read_change(client, _bytes(request, "prefix_base64"), spans, signature)
        if not is_undo:
            delimiter = _bytes(request, "delimiter_base64") or b"/"
            permissions = self._permissions(request)
            may_write = all(permissions.may_write(written.key) for written in change.keys)
            described = await describe_change(client, change, delimiter, _after(request))
            return {**described, "may_write": may_write}
        self._backends.backend(caller_of(request)).check_credentials(request.path)
        return await undo_change(client, change)

    async def _write(self, request: web.Request, client: AsyncClient) -> Json:
        """Write a key, if its revision still equals the query parameter ``revision``.

        Other sites cannot send this request: a browser first asks for permission to send a
        cross-origin PUT or DELETE, which the node never grants.
        """
        self._require_editing()
        key = _bytes(request, "key_base64")
        revision = _integer(request, "revision", 0)
        if earlier := _integer(request, "expiring_version", 0, default="0"):
            self._backends.backend(caller_of(request)).check_credentials(request.path)
            await key_browser.restore_expiring(client, key, earlier, revision)
            return {}
        try:
            value = await BodyReader(request, self._value_bytes_max).read_all()
        except BodyTooLarge:
            raise_http_error(
                400,
                f"the value is larger than {self._value_bytes_max} bytes; shorten it, or raise the "
                "server option value_bytes_max",
            )
        self._backends.backend(caller_of(request)).check_credentials(request.path)
        keep_ttl = "permanent" not in request.query
        await key_browser.write_key(client, key, value, revision, keep_ttl=keep_ttl)
        return {}

    async def _delete(self, request: web.Request, client: AsyncClient) -> Json:
        """Like `_write`, but delete the key."""
        self._require_editing()
        key = _bytes(request, "key_base64")
        await key_browser.delete_key(client, key, _integer(request, "revision", 1))
        return {}


def _uncached(body: Json) -> web.Response:
    # Values may be secrets, which must not stay in the browser's disk cache.
    return web.json_response(body, headers={**SECURITY_HEADERS, "Cache-Control": "no-store"})


def _status_of(error: KvorumError) -> int:
    """Return the REST API's status for `error`, reduced to the few statuses that clients of the
    dashboard's API expect.
    """
    if isinstance(error, Compacted):
        return 400
    if isinstance(error, Conflict):
        return 409
    status = error_status(error).http_status
    return status if status in (400, 401, 403, 504) else 503


async def _key(request: web.Request, client: AsyncClient) -> Json:
    revision = _integer(request, "revision", 0, default="0")
    key = _bytes(request, "key_base64")
    return await key_browser.read_key(client, key, revision, with_expiry="expiry" in request.query)


async def _history(request: web.Request, client: AsyncClient) -> Json:
    if "prefix_base64" not in request.query:
        return await read_history(client, _bytes(request, "key_base64"), None)
    prefix = _bytes(request, "prefix_base64")
    if "fold" in request.query:
        return await read_folded(client, prefix)
    return await read_history(client, None, prefix)


async def _recipes(request: web.Request, client: AsyncClient) -> Json:
    view = request.query.get("view", "locks")
    if view not in KINDS:
        raise_http_error(400, f"the parameter view is {view!r}; use one of {', '.join(KINDS)}")
    name = _bytes(request, "name_base64")
    if name and (kind := request.query.get("kind")):
        if kind not in KINDS[view]:
            raise_http_error(
                400, f"the parameter kind is {kind!r}; use one of {', '.join(KINDS[view])}"
            )
        if "token" in request.query:
            return await read_value(client, kind, name, _integer(request, "token", 1))
        if kind == "queue":
            return await _jobs(request, client, name)
        return await list_contenders(client, kind, name, _after(request))
    after, match = _bytes(request, "after_base64"), _bytes(request, "match_base64")
    return await list_recipes(client, view, name, after, match)


async def _jobs(request: web.Request, client: AsyncClient, name: bytes) -> Json:
    text = request.query.get("state", "")
    state = next((state for state in JOB_STATES if state == text), None)
    if text and state is None:
        raise_http_error(
            400, f"the parameter state is {text!r}; use one of {', '.join(JOB_STATES)}"
        )
    return await list_jobs(client, name, state, _after(request))


def _after(request: web.Request) -> int:
    return _integer(request, "after", 0, default="0")


async def _leases(request: web.Request, client: AsyncClient) -> Json:
    after = _integer(request, "after") if "after" in request.query else None
    return await key_browser.list_leases(client, after)


async def _lease(request: web.Request, client: AsyncClient) -> Json:
    after = _bytes(request, "after_base64")
    return await key_browser.read_lease(client, _integer(request, "lease"), after)


def _bytes(request: web.Request, name: str) -> bytes:
    """Decode the base64 query parameter `name`. Return empty bytes if it is missing."""
    try:
        return b64decode(request.query.get(name, ""), altchars=b"-_", validate=True)
    except ValueError:
        raise_http_error(400, f"the parameter {name} is invalid; encode it as URL-safe base64")


def _integer(
    request: web.Request,
    name: str,
    lowest: int = -INT64_MAX - 1,
    highest: int = INT64_MAX,
    *,
    default: str = "",
) -> int:
    """Return the query parameter `name`. Raise HTTP error 400 if it is invalid."""
    text = request.query.get(name, default)
    try:
        number = int(text)
    except ValueError:
        number = lowest - 1  # rejected below
    if not lowest <= number <= highest:
        raise_http_error(400, f"{name} is {text!r}; give an integer from {lowest} to {highest}")
    return number
