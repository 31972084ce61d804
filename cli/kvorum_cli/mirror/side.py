"""The addresses and credentials of the source or the destination of a mirror."""

from dataclasses import dataclass, field

from kvorum import Fence
from kvorum_proto.net.endpoints import parse_endpoint, split_address
from kvorum_proto.net.tls import TlsFiles

URL_SCHEMES = ("http", "https")
FORMS = "http://HOST:PORT or https://HOST:PORT for etcd, or HOST:PORT for kvorum"


@dataclass(frozen=True, slots=True)
class Side:
    """How to reach one cluster. ``name`` is "source" or "destination".

    ``scheme`` is "http" or "https" for etcd's API, and empty for kvorum's own protocol.
    """

    name: str
    scheme: str
    endpoints: tuple[str, ...]
    timeout: float
    tls: TlsFiles | None = None
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    holding: list[Fence] | None = None

    @property
    def login_options(self) -> str:
        return f"--{self.name}-user and --{self.name}-password-file"

    @property
    def tls_options(self) -> str:
        return f"--{self.name}-tls-ca, --{self.name}-tls-certificate and --{self.name}-tls-key"


def parse_endpoints(text: str) -> tuple[str, tuple[str, ...]]:
    """Split a comma-separated list into its common URL scheme and its endpoints without it.

    Raise ValueError if an endpoint is invalid or the schemes differ.

    >>> parse_endpoints("http://a:2379, http://b:2379/"), parse_endpoints("a:7400")
    (('http', ('a:2379', 'b:2379')), ('', ('a:7400',)))
    """
    if "@" in text:  # the message must not repeat a password
        raise ValueError("an endpoint contains '@'; pass the user and the password as options")
    schemes, endpoints = zip(*(_parse_one(word.strip()) for word in text.split(",")), strict=True)
    if len(set(schemes)) > 1:
        raise ValueError(f"{text!r} mixes different kinds of endpoints; use one of {FORMS}")
    return schemes[0], endpoints


def _parse_one(text: str) -> tuple[str, str]:
    scheme, _, address = text.partition("://")
    if scheme in URL_SCHEMES and split_address(address.removesuffix("/")):
        return scheme, address.removesuffix("/")
    if scheme not in ("dns", "srv") and not split_address(text):
        raise ValueError(f"{text!r} is not an endpoint; write {FORMS}")
    parse_endpoint(text)  # raises ValueError for an invalid endpoint
    return "", text
