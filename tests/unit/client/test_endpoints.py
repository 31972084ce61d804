"""Tests for parsing and formatting endpoints."""

import pytest
from hypothesis import given
from hypothesis import strategies as some

from kvorum import DEFAULT_ENDPOINTS, AsyncClient, Client
from kvorum._core.endpoints import parse_address, parse_endpoints
from kvorum._errors import InvalidRequest
from kvorum_proto.net.endpoints import DnsName, Endpoint, parse_endpoint, split_address

LABELS = some.from_regex(r"[a-z0-9_]([a-z0-9-]{0,20}[a-z0-9])?", fullmatch=True)
NAMES = some.lists(LABELS, min_size=2, max_size=5).map(".".join).filter(lambda name: name[0] > "9")
PORTS = some.integers(1, 65535)
SERVERS = some.just("") | some.builds("127.0.0.{}:{}".format, some.integers(1, 9), PORTS)


@given(NAMES, PORTS, SERVERS)
def test_dns_name_round_trips(name: str, port: int, server: str) -> None:
    hosts, service = f"dns://{server}/{name}:{port}", f"srv://{server}/{name}"
    assert parse_endpoint(hosts) == DnsName("dns", name, port, server)
    assert parse_endpoint(service) == DnsName("srv", name, 0, server)
    assert [str(parse_endpoint(text)) for text in (hosts, service)] == [hosts, service]


@given(NAMES | some.ip_addresses(v=4).map(str) | some.ip_addresses(v=6).map("[{}]".format), PORTS)
def test_plain_address_is_unchanged(host: str, port: int) -> None:
    address = f"{host}:{port}"
    assert parse_endpoint(address) == address
    assert split_address(address) == (host.strip("[]"), port)


@given(some.text() | some.text(alphabet="dnsrv:/.[]_a1").map("srv:///{}".format))
def test_arbitrary_text_parses_or_fails_with_one_line(text: str) -> None:
    try:
        endpoint: Endpoint | ValueError = parse_endpoint(text)
    except ValueError as error:
        endpoint = error
    if isinstance(endpoint, ValueError):
        assert "\n" not in str(endpoint)
    else:
        assert parse_endpoint(str(endpoint)) == endpoint


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("n1", "'n1' has no port"),
        ('"n1:7400"', "includes a quote"),
        ("'n1:7400,n2:7400'", "includes a quote"),
        (":7400", "has no valid host"),
        ("n1:70000", "has the invalid port '70000'"),
        ("http://n1:7400", "is a URL, not an address; write n1:7400$"),
        ("http://n1/", "write n1:7400$"),
        ("http://", "write host:port$"),
        ("https://n1:2379/v3", "write n1:2379, and enable TLS by setting KVORUM_TLS_CA"),
        ("::1:7400", r"without brackets; write \[::1\]:7400$"),
        ("::1", r"without brackets; write \[::1\]:7400$"),
        ("[::1]", "has no port"),
        ("dns:///n1", "has no port; write dns:///name:port"),
        ("dns://a/b/c:1", "has no port; write dns:///name:port"),
        ("dns:///a..b:1", "valid DNS name"),
        (f"srv:///{'a' * 64}.b", "valid DNS name"),
        (f"srv:///{'.'.join(['abc'] * 64)}", "valid DNS name"),
        ("srv:///", "valid DNS name"),
        ("srv:///_kvorum._tcp.a:7400", "SRV records contain the ports"),
        ("srv://10.0.0.1:x/a", "invalid DNS server"),
    ],
)
def test_invalid_endpoint_is_rejected(text: str, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message):
        parse_endpoints(f"n1:1,{text}")


def test_ip_literal_needs_no_lookup_and_dns_port_defaults_to_53() -> None:
    assert parse_endpoint("dns:///127.0.0.1:7400") == "127.0.0.1:7400"
    assert parse_endpoint("dns:///[::1]:7400") == "[::1]:7400"
    assert parse_endpoint("srv://10.0.0.2/a.b") == DnsName("srv", "a.b", 0, "10.0.0.2:53")
    assert parse_endpoint("srv://[::1]/a.b") == DnsName("srv", "a.b", 0, "[::1]:53")


def test_node_address_must_be_single_address() -> None:
    assert parse_address(" n1:7400") == "n1:7400"
    for several in ("n1:1,n2:1", "dns:///n1.example:7400"):
        with pytest.raises(InvalidRequest, match="not the address of a single node"):
            parse_address(several)


@pytest.mark.parametrize(
    ("variable", "given", "expected"),
    [("a:1,b:2", None, "a:1,b:2"), ("a:1", "c:3", "c:3"), ("", None, DEFAULT_ENDPOINTS)],
)
def test_clients_default_to_endpoints_variable(
    monkeypatch: pytest.MonkeyPatch, variable: str, given: str | None, expected: str
) -> None:
    monkeypatch.setenv("KVORUM_ENDPOINTS", variable)
    with Client(*([given] if given else [])) as kv:
        assert ",".join(kv.endpoints()) == expected


def test_invalid_endpoints_variable_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVORUM_ENDPOINTS", "n1")
    with pytest.raises(InvalidRequest, match="KVORUM_ENDPOINTS is invalid: endpoint 'n1'"):
        AsyncClient()
