"""Auth.Login: exchanges a password for a token, once per client rather than per connection.

This module also serves Auth.WhoAmI. The accounts are *confirmed* if they are provably recent (see
``multigroup/access.py``).

A password check takes about 0.1 s of CPU time, so checks run one at a time in a thread and their
results are cached. A thousand processes that log in as the same user cost one check. Failed
attempts are rate-limited (``auth/attempts.py``).
"""

import asyncio
import dataclasses
import hmac
import math
import secrets
import time
from collections import Counter, OrderedDict
from functools import partial

from google.protobuf.message import DecodeError

from kvorum_proto.auth_pb2 import LoginRequest, LoginResponse, WhoAmIRequest, WhoAmIResponse
from kvorum_proto.command_pb2 import UNAUTHENTICATED, Error, PasswordHash, User
from kvorum_proto.credentials.passwords import PASSWORD_BYTES_MAX, hash_password, verify_password
from kvorum_proto.credentials.user_claim import claimed_user
from kvorum_proto.text.shorten import shorten
from kvorum_proto.wire.rules import WRONG_PASSWORD
from kvorum_server.auth.accounts import NAME_BYTES_MAX
from kvorum_server.auth.attempts import Attempts, source_of
from kvorum_server.auth.tokens import RESCUE, Identity
from kvorum_server.multigroup.access import RESCUE_ROLE, Access
from kvorum_server.transport.call_guard import AuditWriter, status_of
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status

UNCONFIRMED_TOKEN_SECONDS = 60
"""The token lifetime that a node with unconfirmed accounts reports, so that the client replaces the
token soon.
"""
CLOCK_WAIT_SECONDS = 0.5
"""How long a login waits for a node that was isolated to learn the catalog's log time."""
POLL_SECONDS = 0.05
WAITING_MAX = 256
"""The maximum number of different passwords that wait for a check. Further logins must retry."""
PENDING_MAX = 10_000
"""The maximum number of pairs of a password and a client address that wait for a check."""
REMEMBERED_MAX = 10_000
"""The number of results in the cache of password checks."""

type Attempt = tuple[str, bytes, bytes]
"""The key in the cache of password checks: (user name, stored password hash, keyed digest of the
password that the client sent).
"""


class LoginRejected(Exception):
    def __init__(self, status: Status, reason: str) -> None:
        super().__init__(reason)
        self.status = status

    @property
    def is_wrong(self) -> bool:
        """Whether the credentials are wrong, so that a retry cannot succeed."""
        return self.status is Status.UNAUTHENTICATED


class Logins:
    """Verifies passwords and issues tokens. Runs on the node's event loop."""

    def __init__(self, access: Access, write_audit: AuditWriter) -> None:
        self._access = access
        self._write_audit = write_audit
        self._attempts = Attempts()
        self._checking = asyncio.Lock()
        self._pending: dict[tuple[str, Attempt], asyncio.Task[bool]] = {}
        """The unfinished checks by (source, attempt). ``_waiting`` counts them by attempt."""
        self._waiting: Counter[Attempt] = Counter()
        self._latest: dict[str, asyncio.Task[bool]] = {}
        """The newest unfinished check of each source: an IP address or an IPv6 network."""
        self._secret = secrets.token_bytes(32)
        self._known: OrderedDict[Attempt, bool] = OrderedDict()
        """Whether the password of each checked attempt was correct, oldest first."""
        self._dummy_hash: PasswordHash | None = None
        """The hash against which the password of an unknown user is checked."""

    @property
    def token_seconds(self) -> int:
        return self._access.config.token_lifetime_ms // 1000

    async def login(self, request: bytes, context: ServicerContext) -> bytes:
        try:
            parsed = LoginRequest.FromString(request)
        except DecodeError:
            await context.abort(
                Status.INVALID_ARGUMENT, "the request is not a valid LoginRequest message"
            )
        try:
            token = await self.token(parsed.user, parsed.password, context.caller)
        except LoginRejected as rejection:
            await context.abort(rejection.status, str(rejection))
        seconds = self.token_seconds
        if not self._access.is_confirmed:
            seconds = min(seconds, UNCONFIRMED_TOKEN_SECONDS)
        return LoginResponse(token=token, seconds=seconds).SerializeToString()

    async def who_am_i(self, request: bytes, context: ServicerContext) -> bytes:
        try:
            parsed = WhoAmIRequest.FromString(request)
        except DecodeError:
            await context.abort(
                Status.INVALID_ARGUMENT, "the request is not a valid WhoAmIRequest message"
            )
        enabled = self._access.is_enforced
        caller = context.caller
        try:
            name, method = self._user_of(caller) if enabled else await self._preview(parsed, caller)
        except LoginRejected as rejection:
            user = parsed.login.user or caller.names.user
            self._audit(user, caller, "refused", str(rejection), action="whoami")
            await context.abort(rejection.status, str(rejection))
        # Only the built-in rescue user (see `auth/tokens.py`) has the method "token", and it is not
        # in the user table.
        roles = [RESCUE_ROLE] if method == "token" else self._access.roles_of(name)
        response = WhoAmIResponse(auth_enabled=enabled, user=name, method=method, roles=roles)
        return response.SerializeToString()

    def _user_of(self, caller: RemoteCaller) -> tuple[str, str]:
        """Return the caller's user and authentication method, both empty if it is anonymous. Raise
        LoginRejected if its credentials are invalid or cannot be checked.
        """
        identity = self._access.identify(caller.names.user, caller.token)
        if isinstance(identity, Error) and identity.code == UNAUTHENTICATED and not caller.token:
            return "", ""
        error = (
            identity
            if isinstance(identity, Error)
            else self._access.check_capability(identity, capability=None)
        )
        if error is not None:
            raise LoginRejected(status_of(error), error.message)
        if not isinstance(identity, Identity):
            raise LoginRejected(
                Status.UNAVAILABLE,
                "this node's copy of the user accounts is missing or stale; try again",
            )
        if identity == RESCUE:
            return identity.name, "token"
        return identity.name, "password" if identity.password_version else "certificate"

    async def _preview(self, parsed: WhoAmIRequest, caller: RemoteCaller) -> tuple[str, str]:
        """While auth is disabled, return what :meth:`_user_of` will return once it is enabled."""
        if parsed.HasField("login"):
            check_encrypted(caller)
            identity = await self._verify(parsed.login.user, parsed.login.password, caller.host)
            return identity.name, "password"
        name = caller.names.user
        # A token takes precedence over the certificate, and no token survives enabling auth.
        uses_certificate = not caller.token or claimed_user(caller.token) == name
        return (name, "certificate") if name and uses_certificate else ("", "")

    async def token(
        self, name: str, password: str, caller: RemoteCaller, *, is_renewable: bool = False
    ) -> str:
        """Check a password and return a token for all nodes, or raise LoginRejected."""
        access = self._access
        if access.is_enforced and not access.is_confirmed:
            # If this node was isolated, its log time is old, and a token that it issues may have
            # expired already. Wait until the node has caught up. etcd's Go client gives up its
            # watches if a login fails, so an etcd login waits longer than a failover takes.
            seconds = 3 * access.fresh_ms / 1000 if is_renewable else CLOCK_WAIT_SECONDS
            await self._confirm(access.next_tick_at - access.fresh_ms, seconds)
            # Without a quorum, status requests and stale reads still need a token. etcd's clients
            # get none, because many of them never log in again.
            needs_confirmation = is_renewable or access.has_leader
            if needs_confirmation and not access.is_confirmed:
                raise _unconfirmed()
        return self.issue(await self.check(name, password, caller), is_renewable=is_renewable)

    async def _confirm(self, since: int, seconds: float) -> bool:
        """Wait up to `seconds` until the accounts provably have every change made before `since`.
        Return whether they do.
        """
        for _ in range(math.ceil(seconds / POLL_SECONDS)):
            if self._access.is_confirmed_since(since):
                return True
            await asyncio.sleep(POLL_SECONDS)
        return self._access.is_confirmed_since(since)

    def issue(self, identity: Identity, *, is_renewable: bool = False) -> str:
        """Return a token for an authenticated user. Raise LoginRejected without a signing key."""
        # The signing key was available before the password check, but may have been replaced since
        # then, for example after a cluster recovery.
        self._check_key()
        return self._access.issue(identity, self.token_seconds, is_renewable=is_renewable)

    async def caller(self, name: str, password: str, caller: RemoteCaller) -> RemoteCaller:
        """Return `caller`, with a new token if auth is enabled, or raise LoginRejected."""
        if not self._access.is_enforced:
            return caller
        return dataclasses.replace(
            caller, token=self.issue(await self.check(name, password, caller))
        )

    async def check(self, name: str, password: str, caller: RemoteCaller) -> Identity:
        """Verify and audit a login, and return the user's identity or raise LoginRejected."""
        try:
            identity = await self._check(name, password, caller)
        except LoginRejected as rejection:
            self._audit(name, caller, "refused", str(rejection))
            raise
        self._audit(name, caller, "done")
        return identity

    def _audit(
        self, name: str, caller: RemoteCaller, outcome: str, reason: str = "", action: str = "login"
    ) -> None:
        self._write_audit(
            user=shorten(name),
            address=caller.address,
            act=action,
            about={},
            outcome=outcome,
            reason=reason,
        )

    async def _check(self, name: str, password: str, caller: RemoteCaller) -> Identity:
        if not self._access.is_enforced:
            raise LoginRejected(
                Status.FAILED_PRECONDITION,
                "auth is not enabled in this cluster: no login is needed",
            )
        check_encrypted(caller)
        self._check_key()
        return await self._verify(name, password, caller.host)

    def _check_key(self) -> None:
        if not self._access.can_issue:
            raise LoginRejected(
                Status.UNAVAILABLE,
                "the cluster has not created its token signing key yet, which requires a leader "
                "of group 0; try again",
            )

    async def _verify(self, name: str, password: str, host: str) -> Identity:
        # Limit the memory that the cache and the pending checks use. The extra character keeps a
        # string that is too long invalid.
        name = name[: NAME_BYTES_MAX + 1]
        password = password[: PASSWORD_BYTES_MAX + 1]
        access = self._access
        user = access.user(name)
        arrived_at = access.next_tick_at
        is_correct = await self._matches(name, user, password, host)
        if not is_correct:
            # The password may have been set so recently that this node does not know it yet.
            # Clients do not retry after a wrong password, so wait for current accounts first. With
            # a quorum, that takes at most `Access.fresh_ms`; the factor adds a margin.
            seconds = 1.5 * access.fresh_ms / 1000 if access.has_leader else 0
            if not await self._confirm(arrived_at, seconds):
                raise _unconfirmed()
            if access.user(name) != user:
                user = access.user(name)
                is_correct = await self._matches(name, user, password, host)
        if user is None or not is_correct:
            raise LoginRejected(Status.UNAUTHENTICATED, WRONG_PASSWORD)
        return Identity(user.number, user.name, user.password_version)

    async def _matches(self, name: str, user: User | None, password: str, host: str) -> bool:
        # An address must wait after too many wrong passwords. Enforce that before using the cache
        # of checked passwords, or a client could keep guessing against the cache while it waits.
        self._check_delay(host)
        source = source_of(host)
        digest = hmac.digest(self._secret, password.encode("utf-8", "surrogateescape"), "sha256")
        stored_hash = b"" if user is None else user.password.hash
        attempt = (name, stored_hash, digest)
        # Skip the cache while an earlier attempt from the address is pending, because its failure
        # may force this attempt to wait.
        if source not in self._latest and attempt in self._known:
            return self._known[attempt]
        task = self._pending.get((source, attempt))
        if task is None:
            is_full = attempt not in self._waiting and len(self._waiting) >= WAITING_MAX
            if is_full or len(self._pending) >= PENDING_MAX:
                raise LoginRejected(
                    Status.RESOURCE_EXHAUSTED, "too many concurrent logins; try again"
                )
            previous = self._latest.get(source)
            task = asyncio.ensure_future(self._decide(previous, attempt, user, password, host))
            self._latest[source] = self._pending[source, attempt] = task
            self._waiting[attempt] += 1
            task.add_done_callback(partial(self._decided, source, attempt))
        # A wrong password counts even if the caller disconnects before the response.
        await asyncio.wait([task])
        return task.result()

    def _check_delay(self, host: str) -> None:
        if pause := self._attempts.wait_seconds(host, time.monotonic()):
            raise LoginRejected(
                Status.RESOURCE_EXHAUSTED,
                f"too many wrong passwords from {host}; try again in {math.ceil(pause)} s",
            )

    async def _decide(
        self,
        previous: asyncio.Task[bool] | None,
        attempt: Attempt,
        user: User | None,
        password: str,
        host: str,
    ) -> bool:
        """Return whether `password` is correct. Raise LoginRejected if `host` must wait."""
        # Wait for the preceding password check from the same address. If that password was wrong,
        # the address may have reached its limit of failed logins.
        if previous is not None:
            await asyncio.wait([previous])
        self._check_delay(host)
        # A cached wrong password does not count as another failed login, from any address, because
        # many programs may keep sending the same outdated password.
        if attempt in self._known:
            return self._known[attempt]
        async with self._checking:
            if attempt in self._known:  # another source has just sent the same password
                return self._known[attempt]
            self._known[attempt] = is_correct = await self._check_password(user, password)
        if not is_correct:
            self._attempts.failed(host, time.monotonic())
        while len(self._known) > REMEMBERED_MAX:
            self._known.popitem(last=False)
        return is_correct

    def _decided(self, source: str, attempt: Attempt, task: asyncio.Task[bool]) -> None:
        del self._pending[source, attempt]
        self._waiting[attempt] -= 1
        if not self._waiting[attempt]:
            del self._waiting[attempt]
        if self._latest.get(source) is task:
            del self._latest[source]
        if not task.cancelled():
            task.exception()  # prevents a warning if the caller has disconnected

    async def _check_password(self, user: User | None, password: str) -> bool:
        """Check a password. An unknown user takes equally long, so timing does not reveal names."""
        if len(password) > PASSWORD_BYTES_MAX:
            return False
        if self._dummy_hash is None:
            self._dummy_hash = await asyncio.to_thread(hash_password, secrets.token_hex())
        has_password = user is not None and user.HasField("password")
        known = user.password if user is not None and has_password else self._dummy_hash
        return await asyncio.to_thread(verify_password, password, known) and has_password


def _unconfirmed() -> LoginRejected:
    return LoginRejected(
        Status.UNAVAILABLE,
        "this node cannot verify the login, because its user accounts may be stale; "
        "try another node",
    )


def check_encrypted(caller: RemoteCaller) -> None:
    """Raise LoginRejected if the connection is unsafe for passwords: neither TLS nor local."""
    if not (caller.is_encrypted or caller.is_local):
        raise LoginRejected(
            Status.FAILED_PRECONDITION,
            "a password must not be sent unencrypted: connect with TLS",
        )
