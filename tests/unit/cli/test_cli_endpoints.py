"""Tests for the endpoints that are passed to a child command."""

import pytest

from kvorum_cli.guarded.endpoints import ClusterEndpoints
from kvorum_cli.settings import Settings


@pytest.mark.parametrize(
    ("typed", "first", "last", "added"),
    [
        ("b:1, a:1", "a:1 b:1", "a:1 b:1", ""),
        ("a:1", "a:1 b:1", "c:1 d:1 c:1", ",c:1,d:1"),
        ("dns:///kv:1", "10.0.0.1:1", "10.0.0.2:1", ",10.0.0.2:1"),
        ("srv:///kv", "127.0.0.1:1", "127.0.0.1:2", ",127.0.0.1:2"),
        ("127.0.0.1:1", "127.0.0.1:1", "127.0.0.1:2", ",127.0.0.1:2"),
        ("localhost:1", "127.0.0.1:1", "127.0.0.1:2", ",127.0.0.1:2"),
        ("proxy:1", "a:1", "b:1", ",b:1"),
        ("127.0.0.1:9", "127.0.0.1:1", "127.0.0.1:1 localhost:2 [::1]:3", ""),
    ],
)
def test_given_endpoints_are_followed_by_current_members(
    typed: str, first: str, last: str, added: str
) -> None:
    endpoints = ClusterEndpoints(Settings(endpoints=typed))
    endpoints.learn(first.split())
    endpoints.learn(last.split())
    assert endpoints.variables["KVORUM_ENDPOINTS"] == typed + added


def test_transport_and_balancing_options_reach_child_processes() -> None:
    variables = Settings(transport="grpc", balancing="round_robin").variables
    assert (variables["KVORUM_TRANSPORT"], variables["KVORUM_BALANCING"]) == ("grpc", "round_robin")
