"""The address and credentials of the remote end of a connection."""

from dataclasses import dataclass
from ipaddress import ip_address

from kvorum_proto.net.certificate_names import Names
from kvorum_server.config.initial_cluster import split_address

NO_NAMES = Names()


@dataclass(frozen=True, slots=True)
class RemoteCaller:
    address: str
    """In the form ``host:port``."""
    is_encrypted: bool = False
    names: Names = NO_NAMES
    """The names in the caller's certificate."""
    token: str = ""
    """The unverified login token that the call presents, or empty."""
    requires_leader: bool = False
    """Whether the call has etcd's metadata ``hasleader``, and so must fail without a leader."""
    via: str = ""
    """The address of the node that relays the call, or "". For a relayed call, ``address`` is the
    client's address as that node reports it, and serves only the audit log.
    """
    is_in_process: bool = False
    """Whether the caller is a client that is embedded in this node."""

    @property
    def host(self) -> str:
        host, _ = split_address(self.address)
        return host.partition("%")[0]

    @property
    def is_local(self) -> bool:
        """Whether the caller uses a loopback address, so that its traffic cannot be intercepted.

        >>> RemoteCaller("127.0.0.1:5000").is_local, RemoteCaller("10.0.0.7:5000").is_local
        (True, False)
        """
        return ip_address(self.host).is_loopback


def token_in(credentials: str) -> str:
    """Return the token in `credentials`, the value of an ``Authorization`` header. Return an empty
    string if the header names a scheme other than ``Bearer``.

    >>> token_in("Bearer abc"), token_in("abc"), token_in("Basic abc")
    ('abc', 'abc', '')
    """
    scheme, _, token = credentials.rpartition(" ")
    return token if scheme.lower() in ("", "bearer") else ""
