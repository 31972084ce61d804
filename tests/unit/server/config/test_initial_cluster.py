"""Parsing, validation and hashing of ``--initial-cluster``."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum_server.config.errors import ConfigError
from kvorum_server.config.initial_cluster import (
    HASH_BYTES,
    InitialCluster,
    check_name,
    split_address,
)

THREE = "n1=10.0.0.1:7400,n2=10.0.0.2:7400,n3=10.0.0.3:7400"


def test_whitespace_and_trailing_comma_are_ignored() -> None:
    one = InitialCluster.parse(THREE)
    other = InitialCluster.parse(" n1 = 10.0.0.1:7400 , n2=10.0.0.2:7400,\nn3=10.0.0.3:7400, ")
    assert one.text == other.text == THREE
    assert one.hash == other.hash
    assert len(one.hash) == HASH_BYTES


def test_order_determines_starter_and_hash() -> None:
    one = InitialCluster.parse("a=h:1,b=h:2")
    other = InitialCluster.parse("b=h:2,a=h:1")
    assert (one.bootstrapper, other.bootstrapper) == ("a", "b")
    assert one.hash != other.hash


def test_hash_is_stable() -> None:
    assert InitialCluster.parse(THREE).hash.hex() == "5f361b44f88a43a352e62f5943cc1855"


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "the node list is empty"),
        (" , ", "must be name=host:port"),
        ("n1", "'n1' in the node list must be name=host:port"),
        ("n1=h:1,,n2=h:2", "'' in the node list must be name=host:port"),
        ("n1=h:1,n1=h:2", "the name 'n1' appears twice"),
        ("n1=h:1,n2=h:1", "the address 'h:1' appears twice"),
        ("n 1=h:1", "'n 1' is not a valid node name"),
        ("n1=h", "'h' is not a valid address; it must be host:port"),
        ("n1=::1:7400", "an IPv6 host in brackets"),
        ("n1=h:0", "a port from 1 to 65535"),
        ("n1=h:65536", "a port from 1 to 65535"),
        ("n1=h:²", "a port from 1 to 65535"),
        ("n1=:7400", "it must be host:port"),
        ("n1=n2=h:7400", "'n2=h:7400' is not a valid address"),
    ],
)
def test_invalid_text_is_rejected_with_reason(text: str, reason: str) -> None:
    with pytest.raises(ConfigError) as refused:
        InitialCluster.parse(text)
    assert reason in str(refused.value)


names = st.from_regex(r"[a-z0-9]([a-z0-9._-]{0,10}[a-z0-9])?", fullmatch=True)
hosts = st.from_regex(r"[a-z0-9]([a-z0-9.-]{0,10}[a-z0-9])?|\[[0-9a-f:]{2,10}\]", fullmatch=True)
ports = st.integers(1, 65_535)


@given(st.dictionaries(names, st.tuples(hosts, ports), min_size=1, max_size=7))
def test_canonical_text_round_trips(nodes: dict[str, tuple[str, int]]) -> None:
    addresses = {name: f"{host}:{port}" for name, (host, port) in nodes.items()}
    if len(set(addresses.values())) < len(addresses):
        return
    members = tuple(addresses.items())
    cluster = InitialCluster.parse(InitialCluster(members).text)
    assert cluster.members == members
    for name, (host, port) in nodes.items():
        assert split_address(cluster.addresses[name]) == (host.strip("[]"), port)


@given(st.text(max_size=40))
def test_any_text_is_parsed_or_rejected(text: str) -> None:
    try:
        cluster = InitialCluster.parse(text)
    except ConfigError:
        return
    assert InitialCluster.parse(cluster.text) == cluster


def test_name_length_is_limited() -> None:
    check_name("n" * 64)
    with pytest.raises(ConfigError):
        check_name("n" * 65)
