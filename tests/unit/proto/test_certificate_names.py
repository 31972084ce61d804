"""User names and serial numbers in certificates."""

import pytest

from kvorum_proto.net.certificate_names import Names, names_in, parse_san_patterns, parse_serial
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.loading import load

PATTERNS = parse_san_patterns("uri:spiffe://example.org/sa/*, DNS:*.Apps.example.org,email:*@a.org")


@pytest.mark.parametrize(
    ("kind", "value", "user"),
    [
        ("URI", "spiffe://example.org/sa/billing", "billing"),
        ("DNS", "Billing.APPS.example.org", "billing"),
        ("email", "ann@a.org", "ann"),
        ("URI", "spiffe://example.org.evil/sa/billing", "common"),
        ("URI", "spiffe://example.org/sa/", "common"),
        ("URI", "billing.apps.example.org", "common"),
        ("DNS", "billing.apps.example.org.evil", "common"),
        ("DNS", "*.apps.example.org", "common"),
        ("DirName", ((("commonName", "root"),),), "common"),
    ],
)
def test_user_name_comes_from_matching_san_or_else_common_name(
    kind: str, value: object, user: str
) -> None:
    certificate = {"subject": ((("commonName", "common"),),), "subjectAltName": ((kind, value),)}
    assert names_in(certificate, PATTERNS) == Names(user=user)
    assert names_in(certificate) == Names(user="common")


def test_node_certificate_is_never_mapped_to_a_user() -> None:
    certificate = {"subjectAltName": (("DNS", "db1"), ("DNS", "n1.node.kvorum.internal"))}
    assert names_in(certificate, parse_san_patterns("DNS:*")) == Names(node="n1")


@pytest.mark.parametrize("pattern", ["spiffe://a/*", "URI:spiffe://a/b", "DNS:*.*.org", "*"])
def test_invalid_san_pattern_is_rejected_at_startup(pattern: str) -> None:
    files = ["--tls-ca", "a", "--tls-certificate", "b", "--tls-key", "c"]
    with pytest.raises(ConfigError, match=r"tls_user_san: .* is not a valid pattern"):
        load([*files, "--tls-user-san", pattern], {})


@pytest.mark.parametrize("text", ["", ":", "xyz", "1_0", "0x", "1 2", "f" * 129])
def test_invalid_serial_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="is not a serial number"):
        parse_serial(text)
