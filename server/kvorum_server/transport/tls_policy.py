"""Whether a node takes calls from somebody at all, before anybody asks for users and rights."""

from collections.abc import Callable
from dataclasses import dataclass

from kvorum_proto.net.certificate_names import SanPattern
from kvorum_server.transport.remote_caller import RemoteCaller

PEER_SERVICE = "Peer/"
"""How the methods begin that only nodes call."""
PROBES = ("grpc.health.v1.Health/", "/livez", "/readyz")
"""What is answered to who has no certificate: load balancers have none."""


HOSTS_TOLD_MAX = 256


class PlainHosts:
    """Tells once of each machine that calls without TLS, while that is accepted."""

    def __init__(self, tell: Callable[[str], object]) -> None:
        self._tell = tell
        self._told: set[str] = set()

    def note(self, host: str) -> None:
        """Somebody there has made a call."""
        if host not in self._told:
            if len(self._told) >= HOSTS_TOLD_MAX:
                self._told.clear()
            self._told.add(host)
            self._tell(host)


@dataclass(frozen=True, slots=True)
class TlsPolicy:
    """What the options for TLS ask of all who call."""

    speaks_tls: bool = False
    takes_plain: bool = True
    wants_certificate: bool = False
    plain_hosts: PlainHosts | None = None
    user_sans: tuple[SanPattern, ...] = ()
    is_revoked: Callable[[str], bool] = lambda _: False
    """Whether the certificate with this serial number is revoked."""
    rejected: Callable[[RemoteCaller, str, str], object] = lambda caller, method, reason: None
    """Records a rejected call in the audit log."""

    def flaw(self, caller: RemoteCaller, method: str) -> str:
        """Why a call is refused, in one line; empty when it is not.

        ``method`` is one such as ``KV/Session``, or the path of a page.
        """
        if not self.speaks_tls:
            return ""
        if not caller.is_encrypted:
            return "" if self.takes_plain else "this node speaks TLS only: give the CA of its nodes"
        if method.startswith(PROBES):
            return ""
        if self.is_revoked(caller.names.serial):
            return f"the certificate {caller.names.serial} is revoked: use a new one"
        if method.startswith(PEER_SERVICE) and not caller.names.node:
            return "only nodes open this stream, and the certificate is not that of a node"
        if self.wants_certificate and not caller.names.serial:
            return "this node wants a certificate: give one of its CA, with its key"
        return ""

    def served(self, caller: RemoteCaller) -> None:
        """A call was not refused."""
        if self.speaks_tls and not caller.is_encrypted and self.plain_hosts is not None:
            self.plain_hosts.note(caller.host)
