"""Exchange a password for the login token that a client presents on every connection.

A token from one node is valid at all nodes, so one login serves all connections and reconnections.
The token is renewed in the background, so that a failover does not wait for a password check.

Suppose that the client is connecting to node B while a login at node A is in flight. The client
waits briefly for the token from A, and then also logs in at B. A dead or stalled node therefore
does not block the connections to other nodes.

A client can have a user name but no token, for example if it authenticates with a TLS certificate.
Such a client sends its encoded user name in place of the token (see
`kvorum_proto.credentials.user_claim`).
"""

import asyncio
import contextlib
import os
import random
import weakref
from collections.abc import Awaitable, Callable, Mapping

from google.protobuf.message import DecodeError, Message

from kvorum._errors import InvalidRequest
from kvorum._io.channel import UNAUTHENTICATED, Dialled
from kvorum._io.tasks import cancel_and_wait, ignore_error, start_task
from kvorum._operations import as_text
from kvorum_proto.auth_pb2 import LoginRequest, LoginResponse, WhoAmIRequest, WhoAmIResponse
from kvorum_proto.credentials.password_file import read_password_file
from kvorum_proto.credentials.user_claim import claim_of
from kvorum_proto.files.user_files import expand_home
from kvorum_proto.net.timeouts import stepped_timeout
from kvorum_proto.runtime.clock import boot_time
from kvorum_proto.wire.rules import is_wrong_password
from kvorum_proto.wire.stream import StreamBroken

USER_VARIABLE = "KVORUM_USER"
PASSWORD_VARIABLE = "KVORUM_PASSWORD"
PASSWORD_FILE_VARIABLE = "KVORUM_PASSWORD_FILE"
TOKEN_VARIABLE = "KVORUM_TOKEN"

AUTH_DISABLED = "FAILED_PRECONDITION"
"""The status of a login at a cluster with auth disabled."""
LOGIN_SECONDS_MAX = 15.0
"""The timeout of a login. It is long, because a restarted node must check the passwords of all its
clients again, and each retry would add a TLS handshake.
"""
OTHER_LOGIN_SECONDS_MAX = 0.5
"""How long a new connection waits for another login in flight before it starts its own. A node
can verify a few passwords in this time.
"""
RENEWAL_SECONDS_MIN = 1.0
"""A token is not renewed in the background if the renewal would be due sooner than this."""
RENEWAL_ADDRESSES_MAX = 7
"""How many of the most recently dialled addresses a renewal of the token tries."""

DialPlain = Callable[[str, str], Awaitable[Dialled]]


class Login:
    """A client's credentials: a user name with a password or a TLS certificate, or a login token
    that the application supplied.

    `password` is None for a user who relies on a certificate.
    """

    def __init__(
        self, user: str = "", password: str | None = None, token: str = "", password_file: str = ""
    ) -> None:
        if not token.isascii():
            raise InvalidRequest("the token has characters that are not ASCII, so it is invalid")
        self.user = as_text(user, "the name of the user")
        self.password = as_text(password, "the password") if password else password
        self._password_file = password_file
        self._token = token
        self._ends_at = float("inf") if token else 0.0
        """When the token expires, in `boot_time`. It is 0 if a login is needed, and infinite for a
        token that the application supplied, which is never renewed.
        """
        self._expects_token = password is not None
        """Whether a login is expected to return a token. False if the client has no password, or if
        the last login showed that the node issues no tokens.
        """
        self._logins: dict[asyncio.Task[str | None], str] = {}
        """The login tasks and their addresses, oldest first. The first task that gets a token
        cancels the others.
        """
        self._dials: dict[str, DialPlain] = {}
        """The addresses at which to renew the token, least recently used first."""
        self._renewal: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self.renewed_token = ""
        """The token of the last repeated login. Open streams present it to outlast their own."""
        self._is_closed = False

    @property
    def has_secret(self) -> bool:
        return self.password is not None or bool(self._token)

    def copy(self) -> Login:
        """Return the same credentials, without the state of any login."""
        given = self._token if self._ends_at == float("inf") else ""
        return Login(self.user, self.password, given, self._password_file)

    async def token(self, address: str, dial: DialPlain, logins_max: int = 1) -> str:
        """Return the credentials for a connection to `address`. Log in first if the client has no
        valid token, and raise StreamBroken if that fails.

        If a login at `address` is slow, start another, up to `logins_max`. This helps if `address`
        is a load balancer, which may have chosen a stalled node.
        """
        if not self.has_secret:  # the node matches the name with the client's certificate
            return claim_of(self.user)
        self._dials.pop(address, None)
        self._dials[address] = dial
        if len(self._dials) > RENEWAL_ADDRESSES_MAX:
            del self._dials[next(iter(self._dials))]
        wait_until = asyncio.get_running_loop().time() + OTHER_LOGIN_SECONDS_MAX
        while boot_time() >= self._ends_at:
            try:
                claim = await self._await_login(address, dial, wait_until, logins_max)
                if claim is not None:
                    return claim
            except StreamBroken:
                if boot_time() >= self._ends_at:  # no concurrent login has succeeded
                    raise
        return self._token

    def replace_token(self, token: str, seconds: int) -> None:
        """Use `token`, which a node has sent because the signing key has changed."""
        self._token = token
        if self.password is not None:
            self._ends_at = boot_time() + seconds
            self._schedule_renewal()

    async def close(self) -> None:
        """Stop renewing the token, and cancel the logins in flight."""
        self._is_closed = True
        tasks: list[asyncio.Task[str | None]] = list(self._logins_in_flight())
        # uvloop's timers are not instances of `asyncio.TimerHandle`.
        if self._renewal is not None and not isinstance(self._renewal, asyncio.Task):
            self._renewal.cancel()
        elif self._renewal is not None and self._renewal.get_loop() is asyncio.get_running_loop():
            tasks.append(self._renewal)
        await cancel_and_wait(*tasks)

    def _schedule_renewal(self) -> None:
        """Renew after about half of the token's remaining lifetime. The delay is random, because
        many clients may have started together.
        """
        if self._renewal is not None and self._renewal is not asyncio.current_task():
            self._renewal.cancel()
        delay = (self._ends_at - boot_time()) * random.SystemRandom().uniform(0.35, 0.65)
        if self._is_closed or delay < RENEWAL_SECONDS_MIN:
            return
        # If the application drops the client without closing it, the renewals must stop.
        reference = weakref.ref(self)

        def start() -> None:
            if (login := reference()) is not None:
                login._renewal = start_task(login._renew())

        self._renewal = asyncio.get_running_loop().call_later(delay, start)

    async def _renew(self) -> None:
        ends_at = self._ends_at
        for address, dial in reversed(list(self._dials.items())):
            with contextlib.suppress(StreamBroken):
                await self._log_in(address, dial)
            if self._ends_at > ends_at:
                return
        self._schedule_renewal()

    async def _await_login(
        self, address: str, dial: DialPlain, wait_until: float, logins_max: int
    ) -> str | None:
        """Wait for a login attempt at any node to finish. If necessary, first start one at
        `address`.

        Normally return None; the caller must then check whether the client has a token. If a login
        at `address` finishes without a token, for example because auth is disabled, return the
        credentials string from `_log_in`.

        Raise `StreamBroken` if a login at `address` failed, or if any node rejected the password.
        """
        logins = self._logins_in_flight()
        own = [task for task in logins if logins[task] == address]
        wait_seconds = wait_until - asyncio.get_running_loop().time()
        # Concurrent connections share their logins until the event loop time `wait_until`. A login
        # at another node helps only if it returns a token.
        may_share = bool(logins if self._expects_token else own) and wait_seconds > 0
        may_start = len(own) < logins_max
        if may_start and not may_share:
            own.append(start_task(self._log_in(address, dial)))
            own[-1].add_done_callback(ignore_error)  # the waiter may have been cancelled
            logins[own[-1]] = address
        ended, _ = await asyncio.wait(
            set(logins),
            timeout=wait_seconds if may_start and may_share else None,
            return_when=asyncio.FIRST_COMPLETED,
        )
        for task in ended:
            error = None if task.cancelled() else task.exception()
            if error is not None and (task in own or _is_about_password(error)):
                raise error
        for position, task in enumerate(own):
            if task in ended and not task.cancelled():
                for stalled in own[:position]:
                    stalled.cancel()
                return task.result()
        return None

    def _logins_in_flight(self) -> dict[asyncio.Task[str | None], str]:
        loop = asyncio.get_running_loop()
        self._logins = {
            task: address
            for task, address in self._logins.items()
            if not task.done() and task.get_loop() is loop
        }
        return self._logins

    async def _log_in(self, address: str, dial: DialPlain) -> str | None:
        """Log in at the node at `address`, and store its token. If auth is disabled, return the
        credentials to send instead: the user name, encoded by `claim_of`.
        """
        try:
            async with stepped_timeout(LOGIN_SECONDS_MAX):
                response = await self._request_token(address, dial)
        except TimeoutError:
            raise StreamBroken(
                "login timed out: the node did not respond to the login request in time"
            ) from None
        if response is None:
            self._expects_token = False
            return claim_of(self.user)
        if boot_time() + response.seconds < self._ends_at:
            # Keep the token that lasts longer. A node without a quorum reports a short lifetime.
            return None
        if self._token:
            self.renewed_token = response.token
        self._token = response.token
        self._expects_token = True
        self._ends_at = boot_time() + response.seconds
        self._schedule_renewal()
        for task in self._logins_in_flight():
            if task is not asyncio.current_task():
                task.cancel()
        return None

    async def _request_token(self, address: str, dial: DialPlain) -> LoginResponse | None:
        """Return the node's response to the password, or None if auth is disabled."""
        try:
            return await self._send_password(address, dial)
        except StreamBroken as broken:
            if broken.status != AUTH_DISABLED:
                raise
            # The rejection of a password without TLS has the same status.
            identity = await _call(address, dial, "Auth/WhoAmI", WhoAmIRequest(), WhoAmIResponse)
            if identity.auth_enabled:
                raise
            return None

    async def _send_password(self, address: str, dial: DialPlain) -> LoginResponse:
        """Send the password. If it is rejected and the password file has changed, try again."""
        while True:
            request = LoginRequest(user=self.user, password=self.password)
            try:
                return await _call(address, dial, "Auth/Login", request, LoginResponse)
            except StreamBroken as broken:
                # A pipe can be read only once, and opening it again would block.
                if _is_about_password(broken) and os.path.isfile(self._password_file):
                    with contextlib.suppress(ValueError):  # the file may be half written
                        self.password = read_password_file(self._password_file)
                if self.password == request.password:
                    raise

    def discard_token(self, token: str) -> bool:
        """Discard the cached login `token`, because a node has rejected it.

        Return True if the client has a password with which to log in again.

        A rejected token does not prove that the password is wrong; only a new login shows that.
        Nodes learn of a new password or signing key at different times, so one node may reject a
        token that another has just issued.
        """
        if self.password is None:
            return False
        if token == self._token:
            self._ends_at = 0.0
        return True


def _is_about_password(error: BaseException) -> bool:
    return isinstance(error, StreamBroken) and is_wrong_password(error.status, str(error))


async def _call[M: Message](
    address: str, dial: DialPlain, method: str, request: Message, kind: type[M]
) -> M:
    stream = await dial(address, method)
    try:
        await stream.write(request.SerializeToString())
        return kind.FromString(await stream.read() or b"")
    except DecodeError:
        raise StreamBroken("login failed: the node sent an invalid login response") from None
    finally:
        await stream.close()


class LoggedIn:
    """Wraps a stream that was opened with the result of `Login.token`. If the node rejects the
    token, the wrapper calls `discard_token`, so that the client logs in again when it reconnects.
    """

    def __init__(self, stream: Dialled, discard_token: Callable[[], bool]) -> None:
        self.wrapped = stream
        self._discard_token = discard_token
        self.close = stream.close

    async def read(self) -> bytes | None:
        try:
            return await self.wrapped.read()
        except StreamBroken as broken:
            raise self._failure(broken) from None

    async def write(self, frame: bytes, /) -> None:
        try:
            await self.wrapped.write(frame)
        except StreamBroken as broken:
            raise self._failure(broken) from None

    def _failure(self, broken: StreamBroken) -> StreamBroken:
        is_about_token = broken.status == UNAUTHENTICATED and not _is_about_password(broken)
        if is_about_token and self._discard_token():
            # Drop the UNAUTHENTICATED status, which could fail the pending requests although a new
            # login is possible.
            return StreamBroken(str(broken))
        return broken


def login_of(
    user: str | None,
    password: str | None,
    token: str | None,
    environment: Mapping[str, str],
    password_file: str | os.PathLike[str] | None = None,
) -> Login | None:
    """Build the client's credentials from the arguments or, if those give none, from the variables
    in `environment`. A `user` without a password also gets the password from `environment`. Return
    None if there are no credentials.

    Raise `InvalidRequest` if the credentials are incomplete, contradictory or unreadable.
    """
    if user == "":
        raise InvalidRequest("user is empty; give a name, or omit it to use the certificate's user")
    if password is not None and password_file is not None:
        raise InvalidRequest("give either password or password_file, not both")
    has_password = password is not None or password_file is not None
    if user is None and not has_password and token is None:
        user, token = _user_or_token_in(environment)
    if token is not None:
        if user is not None or has_password:
            raise InvalidRequest("give either a token, or user and password, not both")
        if not token:
            raise InvalidRequest("the token is empty")
        return Login(token=token)
    if user is None:
        if has_password:
            raise InvalidRequest("a password requires a user; give user as well")
        return None
    source = "password_file"
    if not has_password:
        source = PASSWORD_FILE_VARIABLE
        password_file = environment.get(source) or None
        password = environment.get(PASSWORD_VARIABLE) or None
    if password_file is None:
        return Login(user, password)
    path = str(expand_home(os.fspath(password_file)).absolute())
    try:
        return Login(user, read_password_file(path), password_file=path)
    except ValueError as error:
        raise InvalidRequest(f"{source}: {error}") from None


def _user_or_token_in(environment: Mapping[str, str]) -> tuple[str | None, str | None]:
    """Return the user name and the token in `environment`. At most one of them is set."""
    user, token = environment.get(USER_VARIABLE), environment.get(TOKEN_VARIABLE)
    if user and token:
        raise InvalidRequest(f"both {USER_VARIABLE} and {TOKEN_VARIABLE} are set; unset one")
    for name in (PASSWORD_FILE_VARIABLE, PASSWORD_VARIABLE):
        if environment.get(name) and not (user or token):
            raise InvalidRequest(f"{name} is set without a user; set {USER_VARIABLE} as well")
    return user or None, token or None
