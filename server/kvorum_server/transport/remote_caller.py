"""Who is at the other end of a connection, as far as the connection says."""

from dataclasses import dataclass
from ipaddress import ip_address

from kvorum_proto.net.certificate_names import Names
from kvorum_server.initial_cluster import split_address

NO_NAMES = Names()


@dataclass(frozen=True, slots=True)
class RemoteCaller:
    """What a handler knows of who calls. ``token`` is what it has shown for this call."""

    address: str
    """host:port."""
    is_encrypted: bool = False
    names: Names = NO_NAMES
    """Whom its certificate names."""
    token: str = ""

    @property
    def host(self) -> str:
        """Its address without the port, and without a zone."""
        host, _ = split_address(self.address)
        return host.partition("%")[0]

    @property
    def is_local(self) -> bool:
        """Whether it runs on this machine, so that nobody between can listen.

        >>> RemoteCaller("127.0.0.1:5000").is_local, RemoteCaller("10.0.0.7:5000").is_local
        (True, False)
        """
        return ip_address(self.host).is_loopback
