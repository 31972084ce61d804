"""Parse endpoints: a node's address, or a DNS name that resolves to nodes.

::

    host:port                   one address
    dns:///name:port            every A and AAAA record of the name, with this port
    srv:///_kvorum._tcp.zone    every SRV record of the name, each with its own port

As in gRPC names, a DNS server may be given between the second and third slash:
``dns://10.0.0.2:53/name:port``. The default is the system's resolvers.

Resolution is in ``lookup.py``. The client, the CLI and the nodes share this module, so they accept
the same syntax.
"""

import re
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Literal

from kvorum_proto.text.stray_characters import QUOTES

DNS_PORT = 53
NODE_PORT = 7400
FORMS = "host:port, dns:///name:port or srv:///name"

_HOST = re.compile(r"\[[0-9A-Fa-f:.]+(%\w+)?\]|\w[\w.-]*")
_SCHEME = re.compile(r"(dns|srv)://([^/]*)/(.*)", re.DOTALL)
_URL = re.compile(r"([a-z][a-z0-9+.-]*)://(?:.*@)?([^/?#]*).*", re.DOTALL | re.IGNORECASE)
_LABEL = re.compile(r"[\w-]{1,63}", re.ASCII)
NAME_LENGTH_MAX = 253


@dataclass(frozen=True, slots=True)
class DnsName:
    """A DNS name that resolves to the addresses of cluster nodes. `server` is the ``host:port`` of
    the DNS server to query, or "" to use the system's resolver.
    """

    kind: Literal["dns", "srv"]
    name: str
    port: int = 0
    """0 for an SRV name, because SRV records include their own ports."""
    server: str = ""

    def __str__(self) -> str:
        port = f":{self.port}" if self.port else ""
        return f"{self.kind}://{self.server}/{self.name}{port}"


type Endpoint = str | DnsName


@dataclass(frozen=True, slots=True)
class Record:
    """A ``host:port`` address from a DNS lookup. The priority, weight and target are set only for
    SRV records.
    """

    address: str
    priority: int = 0
    weight: int = 0
    target: str = ""


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of a DNS lookup: records that are valid for `ttl` seconds, or an error.

    `error_text` is a phrase such as "does not exist", which error messages print after the DNS
    name. Lookups that fail for the same reason have the same text.
    """

    records: tuple[Record, ...] = ()
    ttl: float = 0.0
    error_text: str = ""


def parse_endpoint(text: str) -> Endpoint:
    """Parse an endpoint. Raise ValueError with a message that quotes `text` if it is invalid.

    >>> parse_endpoint("127.0.0.1:7400")
    '127.0.0.1:7400'
    >>> parse_endpoint("srv://127.0.0.1:5300/_kvorum._tcp.kvorum.internal")
    DnsName(kind='srv', name='_kvorum._tcp.kvorum.internal', port=0, server='127.0.0.1:5300')
    >>> parse_endpoint("dns:///kvorum.example")
    Traceback (most recent call last):
    ValueError: 'dns:///kvorum.example' has no port; write dns:///name:port
    """
    scheme = _SCHEME.fullmatch(text)
    if scheme is None:
        if split_address(text) is None:
            raise ValueError(f"{text!r} {_address_problem(text)}")
        return text
    kind, server, rest = scheme.groups()
    if server and split_address(server) is None:
        server = f"{server}:{DNS_PORT}"
        if split_address(server) is None:
            raise ValueError(f"{text!r} has an invalid DNS server; write {kind}://host:port/name")
    if kind == "srv":
        if ":" in rest:
            raise ValueError(f"{text!r} has a port; omit it, because SRV records contain the ports")
        return DnsName("srv", _checked(rest, text), 0, server)
    address = split_address(rest)
    if address is None:
        raise ValueError(f"{text!r} has no port; write dns:///name:port")
    host, port = address
    if is_literal(host):
        return rest  # an IP address needs no lookup
    return DnsName("dns", _checked(host, text), port, server)


def _address_problem(text: str) -> str:
    """Return why `text` is not a ``host:port`` address, and what to write instead."""
    if text.startswith(QUOTES) or text.endswith(QUOTES):
        return "includes a quote character; remove it"
    if (url := _URL.fullmatch(text)) and url[1] not in ("dns", "srv"):
        forms = (url[2], f"{url[2]}:{NODE_PORT}")
        address = next(filter(split_address, forms), "host:port")
        tls = ", and enable TLS by setting KVORUM_TLS_CA" if url[1].lower() == "https" else ""
        return f"is a URL, not an address; write {address}{tls}"
    host, _, port = text.rpartition(":")
    # "::1:7400" is also a complete IPv6 address, but its last part is more likely a port.
    for address, number in ((host, port), (text, NODE_PORT)):
        if ":" in address and is_literal(address) and split_address(f"[{address}]:{number}"):
            return f"has an IPv6 address without brackets; write [{address}]:{number}"
    if port and _HOST.fullmatch(host):
        return f"has the invalid port {port!r}; write host:port with a port from 1 to 65535"
    if port.isdigit() and ":" in text:
        return f"has no valid host; write {FORMS}"
    return f"has no port; write {FORMS}"


def split_address(address: str) -> tuple[str, int] | None:
    """Split ``host:port`` into the host, without brackets, and the port; None if invalid.

    >>> split_address("[::1]:7400"), split_address("localhost")
    (('::1', 7400), None)
    """
    host, _, port = address.rpartition(":")
    if not _HOST.fullmatch(host) or not re.fullmatch(r"[0-9]{1,5}", port):
        return None
    return (host.strip("[]"), int(port)) if 0 < int(port) < 65536 else None


def _checked(name: str, text: str) -> str:
    labels = name.removesuffix(".").split(".")
    if len(name) > NAME_LENGTH_MAX or not all(map(_LABEL.fullmatch, labels)):
        raise ValueError(f"{text!r} does not contain a valid DNS name; write {FORMS}")
    return name


def is_loopback(address: str) -> bool:
    """Return whether the host of `address` is ``localhost`` or a loopback IP address.

    Other names are not resolved, because their addresses can change.

    >>> [is_loopback(f"{host}:1") for host in ("localhost", "[::1]", "0.0.0.0", "db1")]
    [True, True, False, False]
    """
    host, _ = split_address(address) or ("", 0)
    return ip_address(host).is_loopback if is_literal(host) else host.lower() == "localhost"


def is_wildcard(address: str) -> bool:
    """Return whether `address` is a wildcard address, which peers cannot connect to.

    >>> is_wildcard("0.0.0.0:7400"), is_wildcard("[::]:7400"), is_wildcard("db1:7400")
    (True, True, False)
    """
    host, _ = split_address(address) or ("", 0)
    return is_literal(host) and ip_address(host).is_unspecified


def is_literal(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
