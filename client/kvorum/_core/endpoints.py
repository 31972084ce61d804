"""From what a user writes to the endpoints of a client: addresses of nodes, and names behind which
DNS has some.

An address is ``host:port``. It is also the identity of a link, so each is kept once. What cannot be
an endpoint is refused here, where the user still sees which part of the text it was; whether a node
answers there is found out later. The forms are those of ``kvorum_proto.net.endpoints``.
"""

from collections.abc import Sequence

from kvorum._errors import InvalidRequest
from kvorum_proto.net.endpoints import Endpoint, parse_endpoint

DEFAULT_ENDPOINTS = "127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
"""Where ``kvorum up`` starts a cluster."""


def parse_endpoints(endpoints: str | Sequence[str]) -> tuple[Endpoint, ...]:
    """Endpoints, each once, in their order. Raises InvalidRequest and names the part that is wrong.

    >>> parse_endpoints("127.0.0.1:7400, [::1]:7401")
    ('127.0.0.1:7400', '[::1]:7401')
    >>> parse_endpoints(["dns:///kvorum.example:7400"])
    (DnsName(kind='dns', name='kvorum.example', port=7400, server=''),)
    """
    parts = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
    texts = [part.strip() for part in parts if part.strip()]
    if not texts:
        raise InvalidRequest('endpoints are empty; name at least one node, "host:port"')
    try:
        return tuple(dict.fromkeys(map(parse_endpoint, texts)))
    except ValueError as error:
        raise InvalidRequest(f"endpoint {error}") from None


def parse_address(text: str) -> str:
    """The address of a single node. Raises InvalidRequest.

    >>> parse_address("n1:7400")
    'n1:7400'
    """
    endpoints = parse_endpoints(text)
    if len(endpoints) != 1 or not isinstance(endpoints[0], str):
        raise InvalidRequest(f"{text!r} is not the address of one node, host:port")
    return endpoints[0]
