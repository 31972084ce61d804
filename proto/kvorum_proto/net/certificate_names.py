"""Read the node name, user name and serial number from a TLS certificate.

A node's certificate has a DNS name derived from the node's name (:func:`node_host`). Connections
between nodes require such a certificate. Any other certificate is a client's. Its user name comes
from a subject alternative name (SAN) that matches a :class:`SanPattern`, or from its common name.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from kvorum_proto.text.shorten import shorten

NODE_SUFFIX = ".node.kvorum.internal"
SAN_KINDS = ("URI", "DNS", "email")
"""The supported types of SAN, spelled as OpenSSL prints them."""


@dataclass(frozen=True, slots=True)
class Names:
    """The node name or user name in a peer's TLS certificate. Both may be empty."""

    node: str = ""
    user: str = ""
    serial: str = field(default="", compare=False, repr=False)
    """The certificate's serial number (see :func:`parse_serial`); empty without a certificate."""


@dataclass(frozen=True, slots=True)
class SanPattern:
    """A pattern that extracts a user name from a certificate's SAN.

    The SAN must be of type ``kind``, and the user name is the text between ``prefix`` and
    ``suffix``.
    """

    kind: str
    prefix: str
    suffix: str

    def user_in(self, kind: str, value: str) -> str:
        """Return the user name in one SAN, or "" if the SAN does not match this pattern."""
        value = value.lower() if kind == "DNS" else value
        if kind != self.kind or not value.startswith(self.prefix):
            return ""
        rest = value.removeprefix(self.prefix)
        if "*" in rest:  # a wildcard certificate does not identify one user
            return ""
        return rest.removesuffix(self.suffix) if rest.endswith(self.suffix) else ""


def parse_san_patterns(text: str) -> tuple[SanPattern, ...]:
    """Parse comma-separated patterns. Raise ValueError for an invalid one.

    >>> parse_san_patterns("DNS:*.apps.example.org")
    (SanPattern(kind='DNS', prefix='', suffix='.apps.example.org'),)
    """
    kinds = {kind.lower(): kind for kind in SAN_KINDS}
    patterns = []
    for part in filter(None, map(str.strip, text.split(","))):
        given, _, pattern = part.partition(":")
        kind = kinds.get(given.lower())
        if kind is None or pattern.count("*") != 1:
            raise ValueError(
                f"{shorten(part)!r} is not a valid pattern: it must start with 'URI:', 'DNS:' or "
                "'email:', and contain one * that matches the user name, as in "
                "URI:spiffe://example.org/*"
            )
        prefix, _, suffix = (pattern.lower() if kind == "DNS" else pattern).partition("*")
        patterns.append(SanPattern(kind, prefix, suffix))
    return tuple(patterns)


def parse_serial(text: str) -> str:
    """Return a certificate's hexadecimal serial number as OpenSSL prints it. Raise ValueError if it
    is invalid.

    >>> parse_serial("0a:1b:2c"), parse_serial("0x00a1b2c")
    ('0A1B2C', '0A1B2C')
    """
    digits = text.strip().replace(":", "")
    if not re.fullmatch(r"-?(0[xX])?[0-9a-fA-F]{1,128}", digits):
        raise ValueError(
            f"{shorten(text)!r} is not a serial number: give the hexadecimal digits that "
            "'kvorum cert show' prints"
        )
    return format_serial(int(digits, 16))


def format_serial(number: int) -> str:
    """Format a certificate's serial number as uppercase hex, with an even number of digits."""
    digits = f"{abs(number):X}"
    if len(digits) % 2:
        digits = f"0{digits}"
    return f"-{digits}" if number < 0 else digits


def node_host(name: str) -> str:
    """Return the DNS name that peers expect in the certificate of the node `name`.

    >>> node_host("n1")
    'n1.node.kvorum.internal'
    """
    return name + NODE_SUFFIX


def names_in(certificate: Mapping[str, Any] | None, patterns: Sequence[SanPattern] = ()) -> Names:
    """Return the node name or user name in `certificate`, a result of ``getpeercert()``.

    The first of `patterns` that matches is used.

    >>> names_in({"subjectAltName": (("DNS", "db1"), ("DNS", "n1.node.kvorum.internal"))})
    Names(node='n1', user='')
    >>> names_in({"subject": ((("organizationName", "Ops"),), (("commonName", "ann"),))})
    Names(node='', user='ann')
    """
    if not certificate:
        return Names()
    serial = format_serial(int(certificate.get("serialNumber", "0"), 16))
    # Other kinds are omitted, because their values need not be strings.
    sans = [san for san in certificate.get("subjectAltName", ()) if san[0] in SAN_KINDS]
    for kind, value in sans:
        if kind == "DNS" and value.endswith(NODE_SUFFIX):
            name = value.removesuffix(NODE_SUFFIX)
            # A wildcard certificate identifies neither a node nor a user.
            return Names(node="" if "*" in name else name, serial=serial)
    for pattern in patterns:
        for kind, value in sans:
            if user := pattern.user_in(kind, value):
                return Names(user=user, serial=serial)
    for part in certificate.get("subject", ()):
        for kind, value in part:
            if kind == "commonName":
                return Names(user=value, serial=serial)
    return Names(serial=serial)
