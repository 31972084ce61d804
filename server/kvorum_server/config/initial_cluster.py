"""Parse the ``initial_cluster`` option, node names and addresses.

An operator enters a string such as ``n1=10.0.0.1:7400,n2=10.0.0.2:7400,n3=10.0.0.3:7400`` on each
node. Nodes with different strings could bootstrap two clusters and mistake them for one. The string
is therefore parsed strictly and normalized. The hash of the canonical form is part of the peer
handshake and of the cluster's bootstrap record.
"""

import hashlib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Self

from kvorum_proto.net import endpoints
from kvorum_proto.net.endpoints import DnsName, parse_endpoint
from kvorum_server.config.errors import ConfigError

HASH_BYTES = 16

_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,62}[A-Za-z0-9])?")


@dataclass(frozen=True, slots=True)
class InitialCluster:
    """The (name, address) pairs of a new cluster, in the order given.

    The order matters, because it selects the ``bootstrapper``. Whitespace around names and
    addresses and a trailing comma are ignored. Host names are not resolved here; each node resolves
    them when it connects.

    >>> cluster = InitialCluster.parse("n1=10.0.0.1:7400, n2=[::1]:7400,")
    >>> cluster.members
    (('n1', '10.0.0.1:7400'), ('n2', '[::1]:7400'))
    >>> cluster.text, cluster.bootstrapper
    ('n1=10.0.0.1:7400,n2=[::1]:7400', 'n1')
    >>> cluster == InitialCluster.parse(cluster.text)
    True
    """

    members: tuple[tuple[str, str], ...]

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse ``name=host:port,...``. Raise :class:`ConfigError` that names the invalid part."""
        parts = [part.strip() for part in text.split(",")]
        if parts[-1] == "":
            parts.pop()
        if not parts:
            raise ConfigError("the node list is empty; it must be name=host:port,...")
        members = tuple(_parse_member(part) for part in parts)
        _reject_duplicates("name", (name for name, _ in members))
        _reject_duplicates("address", (address for _, address in members))
        return cls(members)

    @property
    def text(self) -> str:
        return ",".join(f"{name}={address}" for name, address in self.members)

    @property
    def hash(self) -> bytes:
        return hashlib.blake2b(self.text.encode(), digest_size=HASH_BYTES).digest()

    @property
    def bootstrapper(self) -> str:
        """The name of the node that creates the cluster once all others have connected."""
        return self.members[0][0]

    @property
    def addresses(self) -> Mapping[str, str]:
        """The address of each node, by name."""
        return dict(self.members)


def parse_addresses(text: str) -> tuple[str, ...]:
    """Parse ``host:port,...``. Raise :class:`ConfigError` that names the invalid address.

    >>> parse_addresses("10.0.0.1:7400, 10.0.0.2:7400,")
    ('10.0.0.1:7400', '10.0.0.2:7400')
    """
    addresses = tuple(part.strip() for part in text.split(",") if part.strip())
    for address in addresses:
        split_address(address)  # raises ConfigError if it is invalid
    _reject_duplicates("address", addresses)
    return addresses


def discovery_name(text: str) -> DnsName:
    """Parse the name of the discovery SRV records. Raise :class:`ConfigError` if it is invalid.

    The lookup itself is in ``discovery/search.py``.

    >>> discovery_name("_kvorum._tcp.example.org").name
    '_kvorum._tcp.example.org'
    >>> discovery_name("srv://127.0.0.1:7453/_kvorum._tcp.kvorum.internal").server
    '127.0.0.1:7453'
    """
    try:
        found = parse_endpoint(text if "://" in text else f"srv:///{text}")
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if isinstance(found, str) or found.kind != "srv":
        raise ConfigError(f"{text!r} is not an SRV record name, such as _kvorum._tcp.example.org")
    return found


def check_name(name: str) -> None:
    if not _NAME.fullmatch(name):
        raise ConfigError(
            f"{name!r} is not a valid node name; it must be 1 to 64 letters, digits, dots, dashes "
            "and underscores, with a letter or digit at both ends"
        )


def split_address(address: str) -> tuple[str, int]:
    """Split `address` into its host (without IPv6 brackets) and port. Raise :class:`ConfigError` if
    it is not a valid ``host:port``.

    >>> split_address("localhost:7400"), split_address("[fe80::1]:7400")
    (('localhost', 7400), ('fe80::1', 7400))
    """
    parts = endpoints.split_address(address)
    if parts is None:
        raise ConfigError(
            f"{address!r} is not a valid address; it must be host:port, with a port from 1 to "
            "65535 and an IPv6 host in brackets"
        )
    return parts


def _parse_member(part: str) -> tuple[str, str]:
    name, equals, address = (piece.strip() for piece in part.partition("="))
    if not equals:
        raise ConfigError(f"the entry {part!r} in the node list must be name=host:port")
    check_name(name)
    split_address(address)  # raises ConfigError if it is invalid
    return name, address


def _reject_duplicates(kind: str, values: Iterable[str]) -> None:
    seen: set[str] = set()
    for value in values:
        if value in seen:
            raise ConfigError(f"the {kind} {value!r} appears twice; each node needs its own {kind}")
        seen.add(value)
