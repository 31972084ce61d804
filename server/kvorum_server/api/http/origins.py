"""Protects the dashboard and the HTTP APIs against cross-site requests and DNS rebinding.

A browser sends the user's cookie and can reach the user's private network, so requests from other
origins are rejected. Unknown host names are rejected too, because an attacker could point a name at
the node after the attacker's page has loaded and then read the responses. IP addresses and
``localhost`` cannot be rebound and are always allowed.
"""

from collections.abc import Iterable, Mapping
from ipaddress import ip_address
from urllib.parse import urlsplit


class ForbiddenOrigin(Exception):
    """The Host or Origin header of a request is not allowed."""


def check_origin(host: str, origin: str, known: Iterable[str]) -> None:
    """Raise ForbiddenOrigin if a request with these Host and Origin headers is not allowed.

    `known` contains the host names of the cluster's nodes and those in ``--http-hosts``.

    >>> check_origin("10.0.0.7:7400", "", ())
    >>> check_origin("db1:7400", "http://db1:7400", ["db1"])
    """
    name = _name_in(host)
    if not (_is_address(name) or name == "localhost" or name in map(str.lower, known)):
        raise ForbiddenOrigin(f"unknown host name {name!r}; to allow it, add it to --http-hosts")
    if origin and origin.partition("://")[2].lower() != host.lower():
        raise ForbiddenOrigin(
            f"cross-origin requests from {origin} are not allowed; a reverse proxy must forward "
            "the Host header unchanged"
        )


def origin_to_check(headers: Mapping[str, str]) -> str:
    """Return the Origin header, or "" if the browser reports a same-origin request.

    A proxy may replace Host, which then differs from Origin. Pages cannot set Sec-Fetch-Site, and
    browsers send it only over HTTPS or to localhost, where DNS rebinding is not possible.

    >>> origin_to_check({"Origin": "https://other.example", "Sec-Fetch-Site": "same-site"})
    'https://other.example'
    """
    return "" if headers.get("Sec-Fetch-Site") == "same-origin" else headers.get("Origin", "")


def _name_in(host: str) -> str:
    try:
        return (urlsplit(f"//{host}").hostname or "").rstrip(".")
    except ValueError:  # unbalanced brackets
        return host


def _is_address(name: str) -> bool:
    try:
        ip_address(name.partition("%")[0])
    except ValueError:
        return False
    return True
