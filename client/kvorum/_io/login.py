"""What a client shows on each of its connections: the token that its password was changed for.

One login serves all connections to all nodes, also those that a failed node makes necessary; the
next one comes when half of the token's time is over. A connection waits only a moment for a login
at another node, and then asks its own: a node that is dead or hangs holds up nobody else.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

from google.protobuf.message import DecodeError

from kvorum._errors import InvalidRequest
from kvorum._io.channel import UNAUTHENTICATED, Dialled
from kvorum._operations import as_text
from kvorum_proto.auth_pb2 import LoginRequest, LoginResponse
from kvorum_proto.clock import boot_time
from kvorum_proto.stream import WRONG_PASSWORD, StreamBroken
from kvorum_proto.user_files import decode_text

USER_VARIABLE = "KVORUM_USER"
PASSWORD_VARIABLE = "KVORUM_PASSWORD"
PASSWORD_FILE_VARIABLE = "KVORUM_PASSWORD_FILE"
TOKEN_VARIABLE = "KVORUM_TOKEN"

NOT_NEEDED = ("FAILED_PRECONDITION", "UNIMPLEMENTED")
"""With these it ends a login: rights do not count there, or it is of a release without them."""
LOGIN_SECONDS_MAX = 5.0
ELSEWHERE_SECONDS_MAX = 0.5
"""How long a connection waits for logins at other nodes: a few times what a check takes."""

DialPlain = Callable[[str, str], Awaitable[Dialled]]


class Login:
    """A user and its password, or a token that somebody else has got."""

    def __init__(self, user: str = "", password: str = "", token: str = "") -> None:
        if not token.isascii():
            raise InvalidRequest("the token has characters that are not ASCII: no node has made it")
        self._user = as_text(user, "the name of the user")
        self._password = as_text(password, "the password")
        self._token = token
        self._renew_at = self._ends_at = float("inf") if token else 0.0
        self._is_proved = False
        """Whether a node has taken the token."""
        self._logins: dict[str, asyncio.Task[None]] = {}
        """By address; the first that brings a token ends the others."""

    async def token(self, address: str, dial: DialPlain) -> str:
        """What to show to any node; empty where nobody is asked. Raises StreamBroken."""
        patient_until = asyncio.get_running_loop().time() + ELSEWHERE_SECONDS_MAX
        while boot_time() >= self._renew_at:
            try:
                await self._await_login(address, dial, patient_until)
            except StreamBroken:
                if boot_time() >= self._ends_at:
                    raise
                break  # the present one is good for a while, and the next connection tries again
        return self._token

    async def _await_login(self, address: str, dial: DialPlain, patient_until: float) -> None:
        """Until some login ends, or the patience with those at other nodes. Raises StreamBroken
        when that at the address has failed, or any node has refused the password.
        """
        logins = self._under_way()
        patience = patient_until - asyncio.get_running_loop().time()
        if address not in logins and (not logins or patience <= 0):
            logins[address] = asyncio.ensure_future(self._log_in(address, dial))
            logins[address].add_done_callback(_retrieve)  # who waits may have given up
        own = logins.get(address)
        ended, _ = await asyncio.wait(
            set(logins.values()),
            timeout=patience if own is None else None,
            return_when=asyncio.FIRST_COMPLETED,
        )
        for task in ended:
            error = None if task.cancelled() else task.exception()
            if error is not None and (task is own or _is_about_password(error)):
                raise error

    def _under_way(self) -> dict[str, "asyncio.Task[None]"]:
        """Forgets the logins that have ended, or whose event loop has."""
        loop = asyncio.get_running_loop()
        self._logins = {
            address: task
            for address, task in self._logins.items()
            if not task.done() and task.get_loop() is loop
        }
        return self._logins

    async def _log_in(self, address: str, dial: DialPlain) -> None:
        request = LoginRequest(user=self._user, password=self._password)
        try:
            async with asyncio.timeout(LOGIN_SECONDS_MAX):
                answer = await _ask(address, dial, request)
        except TimeoutError:
            raise StreamBroken("did not answer a login in time") from None
        except StreamBroken as broken:
            if broken.status not in NOT_NEEDED or "TLS" in str(broken):
                raise
            answer = LoginResponse(seconds=2)
        self._token, self._is_proved = answer.token, False
        self._ends_at = boot_time() + answer.seconds
        self._renew_at = self._ends_at - answer.seconds / 2
        for task in self._under_way().values():
            if task is not asyncio.current_task():
                task.cancel()

    def taken(self) -> None:
        """A node has let us in."""
        self._is_proved = True

    def refused(self, token: str) -> bool:
        """A node will not have a token; whether it is worth a login to get another one."""
        if token != self._token:
            return True  # another connection has got a new one already
        was_proved, self._is_proved = self._is_proved or not token, False
        if self._user:
            self._renew_at = self._ends_at = 0.0
        return bool(self._user) and was_proved


def _is_about_password(error: BaseException) -> bool:
    """Whether every node would say the same; what one says about TLS has the same status."""
    is_refusal = isinstance(error, StreamBroken) and error.status == UNAUTHENTICATED
    return is_refusal and WRONG_PASSWORD in str(error)


def _retrieve(task: "asyncio.Task[None]") -> None:
    if not task.cancelled():
        task.exception()


async def _ask(address: str, dial: DialPlain, request: LoginRequest) -> LoginResponse:
    stream = await dial(address, "Auth/Login")
    try:
        await stream.write(request.SerializeToString())
        answer = await stream.read()
        return LoginResponse.FromString(answer or b"")
    except DecodeError:
        raise StreamBroken("answered a login with something else") from None
    finally:
        await stream.close()


class LoggedIn:
    """A stream for which a token was shown."""

    def __init__(self, stream: Dialled, login: Login, token: str) -> None:
        self._stream = stream
        self._login = login
        self._token = token
        self.write = stream.write
        self.close = stream.close

    async def read(self) -> bytes | None:
        """The next frame. A refusal of an old token is a broken stream: the next one gets a new
        one. Raises StreamBroken.
        """
        try:
            frame = await self._stream.read()
        except StreamBroken as broken:
            if broken.status == UNAUTHENTICATED and self._login.refused(self._token):
                raise StreamBroken(str(broken)) from None
            raise
        self._login.taken()
        return frame


def login_of(
    user: str | None, password: str | None, token: str | None, environment: Mapping[str, str]
) -> Login | None:
    """What a client was told about who it is, by argument or else by environment; None: nothing.

    Raises InvalidRequest when something is missing, or is no text.
    """
    if user is None and password is None and token is None:
        token = environment.get(TOKEN_VARIABLE) or None
        user = None if token else environment.get(USER_VARIABLE) or None
    if token is not None:
        if user is not None or password is not None:
            raise InvalidRequest("a token is there in place of user and password: give one or two")
        return Login(token=token)
    if user is None:
        if password is not None:
            raise InvalidRequest("whose password is it? give user as well")
        return None
    if password is None:
        password = _password_in(environment)
    return None if password is None else Login(user, password)


def _password_in(environment: Mapping[str, str]) -> str | None:
    """A user without one has a certificate."""
    if path := environment.get(PASSWORD_FILE_VARIABLE):
        try:
            return decode_text(Path(path).read_bytes()).rstrip("\r\n")
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or error
            raise InvalidRequest(
                f"{PASSWORD_FILE_VARIABLE}: cannot read {path}: {reason}"
            ) from None
    return environment.get(PASSWORD_VARIABLE) or None
