"""TLS requirements for callers, which are checked before authentication and authorization.

The port accepts both plaintext and TLS, and the handshake only requests a client certificate. A
running cluster can therefore migrate to TLS without a second address, and a rejected caller gets a
readable error instead of a TLS alert.
"""

from collections.abc import Callable
from dataclasses import dataclass

from kvorum_proto.net.certificate_names import SanPattern
from kvorum_server.transport.remote_caller import RemoteCaller

PEER_SERVICE = "Peer/"
"""The prefix of the methods that only nodes may call."""
PROBES = ("grpc.health.v1.Health/", "/livez", "/readyz")
"""Methods and paths that need no client certificate, because load balancers have none."""


HOSTS_REPORTED_MAX = 256
"""The number of remembered hosts. One more clears them all, so a host may be reported again."""


class PlainHosts:
    """Reports each host that connects without TLS to a node that has TLS but allows plaintext."""

    def __init__(self, report: Callable[[str], object]) -> None:
        self._report = report
        self._reported: set[str] = set()

    def add(self, host: str) -> None:
        if host not in self._reported:
            if len(self._reported) >= HOSTS_REPORTED_MAX:
                self._reported.clear()
            self._reported.add(host)
            self._report(host)


@dataclass(frozen=True, slots=True)
class TlsPolicy:
    is_enabled: bool = False
    """Whether this node has TLS. If not, the policy rejects nothing."""
    allows_plaintext: bool = True
    requires_certificate: bool = False
    """Whether a caller that uses TLS must present a certificate, except for ``PROBES``."""
    plain_hosts: PlainHosts | None = None
    user_sans: tuple[SanPattern, ...] = ()
    """The patterns of the option ``tls_user_san``, which find the user name in a certificate."""
    is_revoked: Callable[[str], bool] = lambda _: False
    """Whether the certificate with this serial number is revoked."""
    rejected: Callable[[RemoteCaller, str, str], object] = lambda caller, method, reason: None
    """Audits a call that violates this policy. Receives the caller, method and reason."""

    def rejection_reason(self, caller: RemoteCaller, method: str) -> str | None:
        """Return why `caller` may not call `method` (a method name or an HTTP path), or None."""
        if not self.is_enabled:
            return None
        if not caller.is_encrypted:
            if self.allows_plaintext:
                return None
            return (
                "this node accepts only TLS connections: connect with the cluster's CA certificate"
            )
        if method.startswith(PROBES):
            return None
        if self.is_revoked(caller.names.serial):
            return f"the certificate {caller.names.serial} is revoked: use a new one"
        if method.startswith(PEER_SERVICE) and not caller.names.node:
            return (
                "only cluster nodes may open this stream, and the certificate is not a node "
                "certificate"
            )
        if self.requires_certificate and not caller.names.serial:
            return (
                "this node requires a client certificate: give one signed by its CA, with its key"
            )
        return None

    def served(self, caller: RemoteCaller) -> None:
        """Report the host of an accepted call that could have used TLS but did not."""
        if self.is_enabled and not caller.is_encrypted and self.plain_hosts is not None:
            self.plain_hosts.add(caller.host)
