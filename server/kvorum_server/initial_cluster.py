"""The text that names the nodes of a new cluster, and the addresses in it.

``n1=10.0.0.1:7400,n2=10.0.0.2:7400,n3=10.0.0.3:7400`` is typed once per node, by people: two nodes
that were given different texts would found two clusters that take each other for one. The text is
therefore parsed strictly, brought into one canonical form, and the hash of that form travels in the
first frame between two nodes and in the bootstrap record of the cluster.
"""

import hashlib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Self

from kvorum_proto.net import endpoints
from kvorum_proto.net.endpoints import DnsName, parse_endpoint
from kvorum_server.config import ConfigError

HASH_BYTES = 16

_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,62}[A-Za-z0-9])?")


@dataclass(frozen=True, slots=True)
class InitialCluster:
    """The nodes of a new cluster, (name, address) each, in the order in which they were named.

    The order of the names is part of the meaning and survives: the first-named node starts the
    cluster. White space around names and addresses, and a comma at the end, mean nothing and do not
    survive. Names of hosts are not resolved: an address means what it means on the node that dials
    it.

    >>> cluster = InitialCluster.parse("n1=10.0.0.1:7400, n2=[::1]:7400,")
    >>> cluster.members
    (('n1', '10.0.0.1:7400'), ('n2', '[::1]:7400'))
    >>> cluster.text, cluster.starter
    ('n1=10.0.0.1:7400,n2=[::1]:7400', 'n1')
    >>> cluster == InitialCluster.parse(cluster.text)
    True
    """

    members: tuple[tuple[str, str], ...]

    @classmethod
    def parse(cls, text: str) -> Self:
        """Reads ``name=host:port,...``; raises :class:`ConfigError` naming the wrong part."""
        parts = [part.strip() for part in text.split(",")]
        if parts[-1] == "":
            parts.pop()
        if not parts:
            raise ConfigError("it names no node; it must be name=host:port,...")
        members = tuple(_parse_member(part) for part in parts)
        _refuse_duplicates("name", (name for name, _ in members))
        _refuse_duplicates("address", (address for _, address in members))
        return cls(members)

    @property
    def text(self) -> str:
        """The canonical form: equal texts, and only those, found the same cluster."""
        return ",".join(f"{name}={address}" for name, address in self.members)

    @property
    def hash(self) -> bytes:
        """BLAKE2b of the canonical text, 16 bytes."""
        return hashlib.blake2b(self.text.encode(), digest_size=HASH_BYTES).digest()

    @property
    def starter(self) -> str:
        """Name of the node that writes the bootstrap record once all others have reported."""
        return self.members[0][0]

    @property
    def addresses(self) -> Mapping[str, str]:
        """Address of each name."""
        return dict(self.members)


def parse_addresses(text: str) -> tuple[str, ...]:
    """The addresses of ``host:port,...``; raises :class:`ConfigError` naming the wrong one.

    >>> parse_addresses("10.0.0.1:7400, 10.0.0.2:7400,")
    ('10.0.0.1:7400', '10.0.0.2:7400')
    """
    addresses = tuple(part.strip() for part in text.split(",") if part.strip())
    for address in addresses:
        split_address(address)
    _refuse_duplicates("address", addresses)
    return addresses


def discovery_name(text: str) -> DnsName:
    """The SRV records that name the nodes; raises :class:`ConfigError` when ``text`` names none.

    They are looked up in ``discovery/search.py``; here is only how their name is written.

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
        raise ConfigError(f"{text!r} names no SRV records, such as _kvorum._tcp.example.org")
    return found


def check_name(name: str) -> None:
    """Raises :class:`ConfigError` unless ``name`` can stand for a node in texts and tables."""
    if not _NAME.fullmatch(name):
        raise ConfigError(
            f"{name!r} is no name of a node; it must be 1 to 64 letters, digits, dots, dashes and "
            "underscores, with a letter or digit at both ends"
        )


def split_address(address: str) -> tuple[str, int]:
    """Host, without brackets, and port; raises :class:`ConfigError` when it is something else.

    >>> split_address("localhost:7400"), split_address("[fe80::1]:7400")
    (('localhost', 7400), ('fe80::1', 7400))
    """
    parts = endpoints.split_address(address)
    if parts is None:
        raise ConfigError(
            f"{address!r} is no address; it must be host:port, the port from 1 to 65535, an IPv6 "
            "host in brackets"
        )
    return parts


def is_everywhere(address: str) -> bool:
    """Whether an address to listen on stands for all of a machine, and for no place to reach it.

    >>> is_everywhere("0.0.0.0:7400"), is_everywhere("[::]:7400"), is_everywhere("db1:7400")
    (True, True, False)
    """
    host, _ = split_address(address)
    return endpoints.is_literal(host) and ip_address(host).is_unspecified


def _parse_member(part: str) -> tuple[str, str]:
    name, equals, address = (piece.strip() for piece in part.partition("="))
    if not equals:
        raise ConfigError(f"{part!r} in it must be name=host:port")
    check_name(name)
    split_address(address)
    return name, address


def _refuse_duplicates(kind: str, values: Iterable[str]) -> None:
    seen: set[str] = set()
    for value in values:
        if value in seen:
            raise ConfigError(f"the {kind} {value!r} stands in it twice")
        seen.add(value)
