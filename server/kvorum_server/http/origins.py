"""Protects the dashboard against cross-site requests and DNS rebinding.

A browser sends the user's cookie and can reach the user's private network, so requests from other
origins are rejected. Unknown host names are rejected too, because an attacker could point a name at
the node after the attacker's page has loaded and then read the responses. IP addresses cannot be
rebound and are always allowed.
"""

from collections.abc import Iterable
from ipaddress import ip_address
from urllib.parse import urlsplit


def flaw_in(host: str, origin: str, known: Iterable[str]) -> str:
    """Return a one-line reason to reject a request with these headers, or an empty string.

    `known` contains the host names of the cluster's nodes.

    >>> flaw_in("10.0.0.7:7400", "", ()), flaw_in("localhost:7400", "http://localhost:7400", ())
    ('', '')
    >>> flaw_in("db1:7400", "", ["db1"]), flaw_in("evil.example", "", ["db1"])
    ('', "no node is called 'evil.example'; if it should be, name it in --http-hosts")
    >>> flaw_in("db1:7400", "https://evil.example", ["db1"])
    'pages of https://evil.example may not ask this node'
    """
    name = _name_in(host)
    if not (_is_address(name) or name == "localhost" or name in {one.lower() for one in known}):
        return f"no node is called {name!r}; if it should be, name it in --http-hosts"
    if origin and urlsplit(origin).netloc.lower() != host.lower():
        return f"pages of {origin} may not ask this node"
    return ""


def _name_in(host: str) -> str:
    """Return the host name in a Host header, without the port."""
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
