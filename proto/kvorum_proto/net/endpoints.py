"""What may be written as an endpoint: the address of a node, or a name behind which DNS has some.

::

    host:port                   one address
    dns:///name:port            every A and AAAA record of the name, each with this port
    srv:///_kvorum._tcp.zone    every SRV record of the name, with ports of their own

Between the second and the third slash may stand the DNS server to ask, as in gRPC's names:
``dns://10.0.0.2:53/name:port``. Without one the system's servers are asked.

Nothing is looked up here, that is for ``lookup``. Client, command line and nodes share this page,
so that a text that one of them takes is taken by all, and so that the command line can judge one
without loading a client.
"""

import re
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Literal, TypeAlias

DNS_PORT = 53
FORMS = "host:port, dns:///name:port or srv:///name"

_HOST = re.compile(r"\[[0-9A-Fa-f:.]+(%\w+)?\]|\w[\w.-]*")
_SCHEME = re.compile(r"(dns|srv)://([^/]*)/(.*)", re.DOTALL)
_LABEL = re.compile(r"[\w-]{1,63}", re.ASCII)
NAME_LENGTH_MAX = 253


@dataclass(frozen=True, slots=True)
class DnsName:
    """A name that stands for nodes. ``server`` is who is asked, host:port; empty: the system's."""

    kind: Literal["dns", "srv"]
    name: str
    port: int = 0
    """Of every node behind the name; 0 when each has its own."""
    server: str = ""

    def __str__(self) -> str:
        port = f":{self.port}" if self.port else ""
        return f"{self.kind}://{self.server}/{self.name}{port}"


Endpoint: TypeAlias = str | DnsName
"""An address, host:port, or a name to look up."""


@dataclass(frozen=True, slots=True)
class Record:
    """An address that DNS has named, host:port; of an SRV record also the rest."""

    address: str
    priority: int = 0
    weight: int = 0
    target: str = ""


@dataclass(frozen=True, slots=True)
class Answer:
    """What came of a lookup: records that count for ``ttl`` seconds, or the trouble, as a clause
    that goes on after the name and stays the same as long as the trouble does.
    """

    records: tuple[Record, ...] = ()
    ttl: float = 0.0
    trouble: str = ""


def parse_endpoint(text: str) -> Endpoint:
    """What a text names. Raises ValueError with one clause that names the text.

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
            raise ValueError(f"{text!r} has no port; write {FORMS}")
        return text
    kind, server, rest = scheme.groups()
    if server and split_address(server) is None:
        server = f"{server}:{DNS_PORT}"
        if split_address(server) is None:
            raise ValueError(f"{text!r} names no DNS server between its slashes, host:port")
    if kind == "srv":
        if ":" in rest:
            raise ValueError(f"{text!r} has a port; SRV records bring their own")
        return DnsName("srv", _checked(rest, text), 0, server)
    address = split_address(rest)
    if address is None:
        raise ValueError(f"{text!r} has no port; write dns:///name:port")
    host, port = address
    if is_literal(host):
        return rest
    return DnsName("dns", _checked(host, text), port, server)


def split_address(address: str) -> tuple[str, int] | None:
    """Host, without brackets, and port of ``host:port``; None when it is none.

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
        raise ValueError(f"{text!r} holds no DNS name; write {FORMS}")
    return name


def is_literal(host: str) -> bool:
    """Whether a host is written as an IP address, and not by a name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
