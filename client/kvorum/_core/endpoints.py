"""Parse the configured endpoints into node addresses and DNS names.

An address has the form `host:port`. Only the syntax is checked, not the reachability.
`kvorum_proto.net.endpoints` defines the syntax.
"""

from collections.abc import Mapping, Sequence

from kvorum._errors import InvalidRequest
from kvorum._options import DEFAULT_ENDPOINTS
from kvorum_proto.net.endpoints import Endpoint, parse_endpoint

ENDPOINTS_VARIABLE = "KVORUM_ENDPOINTS"


def endpoints_of(
    given: str | Sequence[str] | None, variables: Mapping[str, str]
) -> tuple[Endpoint, ...]:
    """Parse `given`, or if it is None, `KVORUM_ENDPOINTS` in `variables` or the default."""
    if given is not None:
        return parse_endpoints(given)
    try:
        return parse_endpoints(variables.get(ENDPOINTS_VARIABLE) or DEFAULT_ENDPOINTS)
    except InvalidRequest as error:
        raise InvalidRequest(f"{ENDPOINTS_VARIABLE} is invalid: {error}") from None


def parse_endpoints(endpoints: str | Sequence[str]) -> tuple[Endpoint, ...]:
    """Parse a list or comma-separated string of endpoints, and drop duplicates.

    The order is kept. Raise `InvalidRequest` if an endpoint is invalid or there are none.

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
    """Parse `text` as the ``host:port`` address of a single node.

    Raise `InvalidRequest` if it is anything else, such as a list of addresses.

    >>> parse_address("n1:7400")
    'n1:7400'
    """
    endpoints = parse_endpoints(text)
    if len(endpoints) != 1 or not isinstance(endpoints[0], str):
        raise InvalidRequest(f"{text!r} is not the address of a single node; write host:port")
    return endpoints[0]
