"""How a client dials nodes: over what, with which certificates, and what is to be said when that
fails for a reason that time does not mend.
"""

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

from kvorum._errors import InvalidRequest
from kvorum._io.channel import Dialled, LookUp, Transport
from kvorum._io.login import LoggedIn, Login
from kvorum_proto.net.endpoints import Answer, DnsName
from kvorum_proto.net.tls import (
    WRONG_HOST,
    Tls,
    TlsError,
    TlsFiles,
)
from kvorum_proto.wire.stream import StreamBroken, dial

Path: TypeAlias = str | os.PathLike[str]

CA_VARIABLE = "KVORUM_TLS_CA"
CERTIFICATE_VARIABLE = "KVORUM_TLS_CERTIFICATE"
KEY_VARIABLE = "KVORUM_TLS_KEY"


@dataclass(frozen=True, slots=True)
class TLS:
    """The certificates of a client, each the path of a PEM file.

    ``ca`` has those that nodes are judged by; without it the system's are. ``certificate`` and
    ``key`` say who the client is, and clusters ask for them by default. Files that are replaced
    count from the next connection on.
    """

    __module__ = "kvorum"

    ca: Path = ""
    certificate: Path = ""
    key: Path = ""


Security: TypeAlias = TLS | Path | bool | None
"""What a client is told about TLS."""


class Connector:
    """Opens streams to nodes: all connections of a client are made by one.

    Called with an address and a method such as ``KV/Session``; raises StreamBroken.
    """

    def __init__(
        self, transport: Transport = "frames", tls: Tls | None = None, login: Login | None = None
    ) -> None:
        self._transport = transport
        self._tls = tls
        self._login = login
        self._names: dict[str, tuple[str, ...]] = {}
        """By address: names that a certificate may have in its place."""

    async def __call__(self, address: str, method: str) -> Dialled:
        if self._login is None:
            return await self._open(address, method)
        token = await self._login.token(address, self._open)
        stream = await self._open(address, method, token)
        return LoggedIn(stream, partial(self._login.refused, token))

    async def _open(self, address: str, method: str, token: str = "") -> Dialled:
        *others, last = self.names_of(address)
        for name in others:
            with contextlib.suppress(_OtherHost):
                return await self._dial(address, method, name, token)
        return await self._dial(address, method, last, token)

    def names_of(self, address: str) -> tuple[str, ...]:
        """Whom the certificate at an address may be for, one after the other; empty: its host."""
        return (*self._names.get(address, ()), "")

    async def _dial(self, address: str, method: str, server_name: str, token: str) -> Dialled:
        options: dict[str, Any] = {"tls": self._tls, "server_name": server_name, "token": token}
        try:
            if self._transport == "frames":
                return await dial(address, method, **options)
            from kvorum_proto.wire import grpc_stream  # grpcio, which few programs need

            return await grpc_stream.dial(address, method, **options)
        except StreamBroken as broken:
            if str(broken) == WRONG_HOST:
                raise _OtherHost(WRONG_HOST) from None
            raise

    async def look_up(self, name: DnsName, ask: LookUp) -> Answer:
        """Asks DNS, and remembers what the nodes are called there: their certificates may lack the
        addresses.

        That of the name which the user has written will do, without what SRV puts before it. DNS
        may add names only where a CA of the user's own judges: others sign for anybody.
        """
        answer = await ask(name)
        written = ".".join(part for part in name.name.split(".") if part and part[0] != "_")
        has_own_ca = self._tls is not None and bool(self._tls.files.ca)
        for record in answer.records if self._tls is not None else ():
            names = (record.target if has_own_ca else "", written)
            self._names[record.address] = tuple(name for name in names if name)
        return answer


class _OtherHost(StreamBroken):
    """The certificate is for another host than the one that was dialled."""


def tls_of(choice: Security, environment: Mapping[str, str]) -> Tls | None:
    """What a client was told about TLS, by argument or else by environment; None: to go without.

    Raises InvalidRequest for files that cannot be used.
    """
    match choice:
        case None:
            variables = (CA_VARIABLE, CERTIFICATE_VARIABLE, KEY_VARIABLE)
            paths = [environment.get(variable, "") for variable in variables]
            if not any(paths):
                return None
            choice = TLS(*paths)
        case False:
            return None
        case True:
            choice = TLS()
        case TLS():
            pass
        case _:
            choice = TLS(ca=choice)
            if not os.fspath(choice.ca):
                raise InvalidRequest("tls is empty; name a file, or True for the CAs of the system")
    paths = [os.path.expanduser(path) for path in (choice.ca, choice.certificate, choice.key)]
    try:
        return Tls(TlsFiles(*paths))
    except TlsError as error:
        raise InvalidRequest(str(error)) from None
