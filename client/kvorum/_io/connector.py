"""Open connections to nodes with the configured transport, TLS settings and login."""

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

from kvorum._errors import InvalidRequest
from kvorum._io.channel import UNAUTHENTICATED, Dialled, LookUp
from kvorum._io.green import GRPC_NEEDS_THREADS, has_green_threads
from kvorum._io.login import LoggedIn, Login
from kvorum._io.relays import ATTEMPTS, Relays
from kvorum._options import Transport
from kvorum_proto.net.endpoints import Answer, DnsName, is_loopback
from kvorum_proto.net.tls import (
    WRONG_HOST,
    Tls,
    TlsError,
    TlsFiles,
)
from kvorum_proto.wire.relay import RELAY
from kvorum_proto.wire.stream import StreamBroken, dial

type Path = str | os.PathLike[str]

CA_VARIABLE = "KVORUM_TLS_CA"
CERTIFICATE_VARIABLE = "KVORUM_TLS_CERTIFICATE"
KEY_VARIABLE = "KVORUM_TLS_KEY"
TLS_VARIABLE = "KVORUM_TLS"


@dataclass(frozen=True, slots=True)
class TLS:
    """The TLS settings of a client, as paths of PEM files.

    Construct it and pass it as the client's `tls` argument. Replaced files take effect with the
    next connection.

    Attributes:
        ca: The CA certificates that verify nodes. Defaults to the system's CAs.
        certificate: The client's certificate, which clusters require by default.
        key: The private key of `certificate`.
    """

    ca: Path = ""
    certificate: Path = ""
    key: Path = ""


type Security = TLS | Path | bool | None

type Encryption = Tls | Literal[False] | None
"""Loaded TLS settings. False is plaintext by choice, and None is plaintext by default."""


class Connector:
    """Opens a stream to an address, for a method such as `KV/Session`, or raises `StreamBroken`."""

    def __init__(
        self,
        transport: Transport = "frames",
        tls: Encryption = None,
        login: Login | None = None,
        relays: Relays | None = None,
    ) -> None:
        self._transport = transport
        self._tls = tls or None
        self._has_tls_choice = tls is not None
        self._login = login
        self._relays = relays
        self._names: dict[str, tuple[str, ...]] = {}
        """By address: other host names that the node's certificate may match."""

    async def __call__(self, address: str, method: str) -> Dialled:
        if self._relays is None:
            return await self._open_as_user(address, method)
        return await self._relays.open(self._open_as_user, address, method)

    async def _open_as_user(self, address: str, method: str) -> Dialled:
        if self._login is None:
            return await self._open(address, method)
        if self._login.has_secret and not self._has_tls_choice and not is_loopback(address):
            raise StreamBroken(
                f"the password or token was not sent to {address}, because the client has no TLS "
                f"settings; set {CA_VARIABLE} to the cluster's CA, or allow plaintext with "
                f"tls=False or {TLS_VARIABLE}=off",
                UNAUTHENTICATED,
            )
        # Concurrent attempts to open a relay must not all wait for the same stalled login.
        token = await self._login.token(address, self._open, ATTEMPTS if method == RELAY else 1)
        stream = await self._open(address, method, token)
        return LoggedIn(stream, partial(self._login.discard_token, token))

    async def _open(self, address: str, method: str, token: str = "") -> Dialled:
        *others, last = self.names_of(address)
        for name in others:
            with contextlib.suppress(_OtherHost):
                return await self._dial(address, method, name, token)
        return await self._dial(address, method, last, token)

    def names_of(self, address: str) -> tuple[str, ...]:
        """Return the host names that the TLS certificate of the node at `address` may have, in the
        order in which to try them. The last is an empty string, which means the host in `address`.
        """
        return (*self._names.get(address, ()), "")

    async def _dial(self, address: str, method: str, server_name: str, token: str) -> Dialled:
        options: dict[str, Any] = {"tls": self._tls, "server_name": server_name, "token": token}
        try:
            if self._transport == "frames":
                if self._relays is not None:
                    options["on_connect"] = partial(self._relays.reached, address)
                return await dial(address, method, **options)
            if has_green_threads():  # patched after the client was created
                raise StreamBroken(GRPC_NEEDS_THREADS)
            from kvorum_proto.wire import grpc_stream  # optional dependency

            return await grpc_stream.dial(address, method, **options)
        except StreamBroken as broken:
            if str(broken) == WRONG_HOST:
                raise _OtherHost(WRONG_HOST) from None
            raise

    async def look_up(self, name: DnsName, resolve: LookUp) -> Answer:
        """Resolve `name`, and record the host names to accept in the certificate of each resulting
        address. The certificate then need not list the IP address.
        """
        answer = await resolve(name)
        # The configured name is always accepted. Its SRV labels, such as "_tcp", are removed.
        written = ".".join(part for part in name.name.split(".") if part and part[0] != "_")
        has_own_ca = self._tls is not None and bool(self._tls.files.ca)
        for record in answer.records if self._tls is not None else ():
            # Accept the target of an SRV record only if a CA file is configured. Otherwise the
            # client trusts the public CAs, so an attacker could forge the DNS response and present
            # a valid certificate for the forged target.
            names = (record.target if has_own_ca else "", written)
            self._names[record.address] = tuple(name for name in names if name)
        return answer


class _OtherHost(StreamBroken):
    """The node's certificate is not valid for the expected host name."""


def tls_of(choice: Security, environment: Mapping[str, str]) -> Encryption:
    """Load the TLS settings that `choice` names, or those of `environment` if it is None.

    Raise `InvalidRequest` if a file is unusable.
    """
    match choice:
        case None:
            variables = (CA_VARIABLE, CERTIFICATE_VARIABLE, KEY_VARIABLE)
            paths = [environment.get(variable, "") for variable in variables]
            switch = environment.get(TLS_VARIABLE, "")
            if switch not in ("", "off"):
                raise InvalidRequest(
                    f"{TLS_VARIABLE} is {switch!r}, but its only value is 'off'; to use TLS, unset "
                    f"it and set {CA_VARIABLE}"
                )
            if not any(paths):
                return False if switch else None
            choice = TLS(*paths)
        case False:
            return False
        case True:
            choice = TLS()
        case TLS():
            pass
        case _:
            choice = TLS(ca=choice)
            if not os.fspath(choice.ca):
                raise InvalidRequest(
                    "tls is an empty string; "
                    "give the path of a CA file, or True for the system's CAs"
                )
    paths = [os.path.expanduser(path) for path in (choice.ca, choice.certificate, choice.key)]
    try:
        return Tls(TlsFiles(*paths))
    except TlsError as error:
        raise InvalidRequest(str(error)) from None
