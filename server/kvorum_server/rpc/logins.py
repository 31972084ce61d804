"""Auth.Login: a password for a token, once for each client and not for each of its connections.

Checking a password takes a core for a tenth of a second, so it happens in a thread, one after the
other, and what was right is remembered: a thousand programs of one user that start together cost
one check. Whoever guesses waits (``auth/attempts.py``).
"""

import asyncio
import dataclasses
import hmac
import secrets
import time
from collections import OrderedDict
from typing import TypeAlias

import grpc
from google.protobuf.message import DecodeError

from kvorum_proto.auth_pb2 import LoginRequest, LoginResponse
from kvorum_proto.command_pb2 import PasswordHash, User
from kvorum_proto.passwords import PASSWORD_BYTES_MAX, hash_password, is_password
from kvorum_proto.shorten import shorten
from kvorum_proto.stream import WRONG_PASSWORD
from kvorum_server.auth.attempts import Attempts
from kvorum_server.auth.tokens import Identity
from kvorum_server.host.access import Access
from kvorum_server.rpc.caller import Caller
from kvorum_server.rpc.context import ServicerContext
from kvorum_server.rpc.guard import Note

TOKEN_SECONDS = 3600
WAITING_MAX = 256
"""Logins that wait for their check; who comes then is told to try again."""
REMEMBERED_MAX = 1000

Attempt: TypeAlias = tuple[str, int, bytes]
"""The name that was given, the version of its user's password, and what the given one comes to with
a secret of ours.
"""


class LoginRefused(Exception):
    """Why somebody gets no token, with the status of gRPC for it."""

    def __init__(self, status: grpc.StatusCode, reason: str) -> None:
        super().__init__(reason)
        self.status = status

    @property
    def is_wrong(self) -> bool:
        """Whether it is about the password, and no time would help."""
        return self.status is grpc.StatusCode.UNAUTHENTICATED


class Logins:
    """Runs on the node's event loop."""

    def __init__(self, access: Access, note: Note) -> None:
        self._access = access
        self._note = note
        self._attempts = Attempts()
        self._checking = asyncio.Lock()
        self._waiting = 0
        self._secret = secrets.token_bytes(32)
        self._known: OrderedDict[Attempt, bool] = OrderedDict()
        """Whether they were right, the latest last."""
        self._nobodys: PasswordHash | None = None

    async def login(self, request: bytes, context: ServicerContext) -> bytes:
        """Handler of ``Auth.Login``."""
        try:
            asked = LoginRequest.FromString(request)
        except DecodeError:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "not a LoginRequest")
        try:
            token = self.issue(await self.check(asked.user, asked.password, context.caller))
        except LoginRefused as refusal:
            await context.abort(refusal.status, str(refusal))
        return LoginResponse(token=token, seconds=TOKEN_SECONDS).SerializeToString()

    def issue(self, identity: Identity) -> str:
        """A token for somebody who was checked. Raises LoginRefused without a key to sign it: a
        check takes a while, and a cluster that is recovered draws another one.
        """
        self._check_key()
        return self._access.issue(identity, TOKEN_SECONDS)

    async def caller(self, name: str, password: str, caller: Caller) -> Caller:
        """The same caller with the token that its password is worth. Raises LoginRefused."""
        if not self._access.counts:
            return caller
        return dataclasses.replace(
            caller, token=self.issue(await self.check(name, password, caller))
        )

    async def check(self, name: str, password: str, caller: Caller) -> Identity:
        """The user whose password this is. Raises LoginRefused."""
        try:
            identity = await self._check(name, password, caller)
        except LoginRefused as refusal:
            self._tell(name, caller, "refused", str(refusal))
            raise
        self._tell(name, caller, "done")
        return identity

    def _tell(self, name: str, caller: Caller, outcome: str, reason: str = "") -> None:
        self._note(
            user=shorten(name),
            address=caller.address,
            act="login",
            about={},
            outcome=outcome,
            reason=reason,
        )

    async def _check(self, name: str, password: str, caller: Caller) -> Identity:
        if not self._access.counts:
            raise LoginRefused(
                grpc.StatusCode.FAILED_PRECONDITION,
                "rights do not count in this cluster: no login is needed",
            )
        if not (caller.is_encrypted or caller.is_local):
            raise LoginRefused(
                grpc.StatusCode.FAILED_PRECONDITION,
                "a password must not travel in the clear: connect by TLS",
            )
        self._check_key()
        user = self._access.user(name)
        digest = hmac.digest(self._secret, password.encode("utf-8", "surrogateescape"), "sha256")
        attempt = name, 0 if user is None else user.password_version, digest
        if attempt not in self._known:
            await self._find_out(attempt, user, password, caller.host)
        if user is None or not self._known[attempt]:
            raise LoginRefused(grpc.StatusCode.UNAUTHENTICATED, WRONG_PASSWORD)
        return Identity(user.number, user.name, user.password_version)

    def _check_key(self) -> None:
        if not self._access.can_issue:
            raise LoginRefused(
                grpc.StatusCode.UNAVAILABLE, "the catalog has no leader yet; try again"
            )

    async def _find_out(
        self, attempt: Attempt, user: User | None, password: str, host: str
    ) -> None:
        """Checks a password that nobody has given before: the same one again is no guess, as many
        programs may have an old one. Raises LoginRefused where there were too many wrong ones.
        """
        pause = self._attempts.pause(host, time.monotonic())
        if pause:
            raise LoginRefused(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                f"too many wrong passwords from {host}; try again in {pause:.0f} s",
            )
        if self._waiting >= WAITING_MAX:
            raise LoginRefused(
                grpc.StatusCode.RESOURCE_EXHAUSTED, "too many logins at once; try again"
            )
        self._waiting += 1
        try:
            async with self._checking:
                if attempt in self._known:
                    return  # somebody else has just shown it
                self._known[attempt] = await self._is_right(user, password)
        finally:
            self._waiting -= 1
        if not self._known[attempt]:
            self._attempts.failed(host, time.monotonic())
        while len(self._known) > REMEMBERED_MAX:
            self._known.popitem(last=False)

    async def _is_right(self, user: User | None, password: str) -> bool:
        """Takes as long for a user who is none: names are not to be found out."""
        if len(password) > PASSWORD_BYTES_MAX:
            return False
        if self._nobodys is None:
            self._nobodys = await asyncio.to_thread(hash_password, secrets.token_hex())
        has_one = user is not None and user.HasField("password")
        known = user.password if user is not None and has_one else self._nobodys
        return await asyncio.to_thread(is_password, password, known) and has_one
