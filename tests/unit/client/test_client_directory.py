"""Tests for how the client parses node addresses and chooses which node to try next."""

import pytest

from kvorum._core.directory import PROBE_SECONDS, SEARCH_SECONDS, Directory
from kvorum._core.endpoints import parse_endpoints
from kvorum._core.link import AVOID_SUSPECT_SECONDS, Link
from kvorum._core.route import REDIRECTS_MAX, Route
from kvorum._errors import InvalidRequest
from kvorum._options import DEFAULT_ENDPOINTS
from kvorum_proto.command_pb2 import NOT_LEADER, Error
from kvorum_proto.kv_pb2 import ServerHello


def directory(*ready: str) -> Directory:
    """Return a directory of three endpoints, with those in `ready` connected."""
    endpoints = Directory(("a:1", "b:1", "c:1"), jitter=lambda: 0.5)
    for address in ready:
        endpoints.link(address).become_opening(0.0)
        endpoints.link(address).become_ready(0.0)
    return endpoints


def searched(endpoints: Directory, route: Route, count: int) -> list[str]:
    """Return the next `count` endpoints that `route` tries."""
    tried = []
    for _ in range(count):
        route.search(1.0)
        link = endpoints.find_target(route, "", 1.0)
        assert link is not None
        tried.append(link.address)
    return tried


def test_search_cycles_through_endpoints() -> None:
    route = Route(1, any_replica=False)
    assert searched(directory(), route, 4) == ["a:1", "b:1", "c:1", "a:1"]


def test_search_skips_slow_or_backed_off_endpoints() -> None:
    endpoints, route = directory(), Route(1, any_replica=False)
    endpoints.link("a:1").become_opening(0.5)
    assert PROBE_SECONDS < 1.0 - 0.5
    endpoints.link("b:1").become_opening(0.999)
    endpoints.link("b:1").become_idle("connection refused", 0.999, 1.0)
    assert searched(endpoints, route, 2) == ["c:1", "c:1"]


@pytest.mark.parametrize(
    ("dialled", "answering", "is_other_member"),
    [
        ("a:1", "a:1", False),
        ("a:1", "b:1", True),
        ("a:1", "", False),
        ("proxy:1", "b:1", False),
    ],
)
def test_different_member_at_dialed_address_is_detected(
    dialled: str, answering: str, is_other_member: bool
) -> None:
    """The client reports a mismatch only if it dialled one member's address and another answered.

    An empty `answering` stands for an earlier release, which does not report its address. The
    address of a proxy belongs to no member. Neither case is a mismatch.
    """
    hello = ServerHello(name="n2", address=answering, addresses=("a:1", "b:1"))
    assert bool(Directory.identity_mismatch(Link(dialled), hello)) is is_other_member


def test_search_tries_silent_endpoints_last() -> None:
    endpoints, route = directory("a:1", "b:1", "c:1"), Route(1, any_replica=False)
    endpoints.link("a:1").mark_suspect(0.9)
    assert searched(endpoints, route, 3) == ["b:1", "c:1", "b:1"]
    for address in ("b:1", "c:1"):
        endpoints.link(address).mark_suspect(0.9)
    assert searched(endpoints, route, 3) == ["c:1", "a:1", "b:1"], "all endpoints are silent"


def test_silent_endpoint_is_eventually_retried() -> None:
    endpoints, route = directory("a:1", "b:1"), Route(1, any_replica=False)
    endpoints.link("a:1").mark_suspect(1.0 - AVOID_SUSPECT_SECONDS)
    assert searched(endpoints, route, 2) == ["a:1", "b:1"], "its response may have been lost"


def test_search_waits_when_all_endpoints_are_backed_off() -> None:
    endpoints, route = Directory(["a:1"], jitter=lambda: 0.5), Route(1, any_replica=False)
    endpoints.link("a:1").become_opening(1.0)
    endpoints.link("a:1").become_idle("connection refused", 1.0, 1.0)
    assert endpoints.find_target(route, "", 1.0) is None
    assert route.search_at == 1.0 + SEARCH_SECONDS


def test_stale_reads_prefer_open_stream() -> None:
    route = Route(1, any_replica=True)
    assert searched(directory("b:1", "c:1"), route, 2) == ["b:1", "b:1"]


@pytest.mark.parametrize("state", ["suspect", "resting"])
def test_leader_hint_to_unhealthy_endpoint_is_ignored(state: str) -> None:
    endpoints, route = directory("a:1", "b:1"), Route(1, any_replica=False)
    route.set_target(endpoints.link("a:1"), 1.0, trusted=True)
    if state == "suspect":
        endpoints.link("b:1").suspect = True
    else:
        endpoints.link("b:1").become_idle("connection reset", 1.0, 1.0)
    rejection = Error(code=NOT_LEADER, leader="b:1")
    endpoints.redirect(route, endpoints.link("a:1"), rejection, 1.0)
    assert route.target is None
    assert route.search_at == 1.0 + 1.5 * SEARCH_SECONDS


def test_redirect_from_other_node_does_not_change_target() -> None:
    endpoints, route = directory("a:1", "b:1"), Route(1, any_replica=False)
    route.set_target(endpoints.link("a:1"), 1.0, trusted=True)
    endpoints.redirect(route, endpoints.link("b:1"), Error(code=NOT_LEADER, leader="c:1"), 1.0)
    assert route.target is endpoints.link("a:1")
    assert REDIRECTS_MAX > 0


def test_new_address_is_added_to_directory() -> None:
    endpoints = directory()
    assert isinstance(endpoints.link("d:1"), Link)
    assert endpoints.addresses() == ("a:1", "b:1", "c:1", "d:1")
    assert "d:1 was not tried" in endpoints.describe()


@pytest.mark.parametrize("text", ["", " , ", "host", "host:", "host:port", "host:0", "host:70000"])
def test_invalid_endpoint_is_rejected(text: str) -> None:
    with pytest.raises(InvalidRequest, match="host:port"):
        parse_endpoints(text)


def test_endpoints_are_deduplicated_in_order() -> None:
    assert parse_endpoints("b:1,a:1, b:1") == ("b:1", "a:1")
    assert len(parse_endpoints(DEFAULT_ENDPOINTS)) == 3


@pytest.mark.parametrize(("seconds", "jitter", "delay"), [(0, 1, 0.01), (9, 1, 1), (9, 0.3, 0.3)])
def test_slow_failure_to_connect_causes_long_backoff_with_jitter(
    seconds: float, jitter: float, delay: float
) -> None:
    link = directory().link("a:1")
    link.become_opening(0.0)
    link.become_idle("timed out", seconds, jitter)
    assert link.retry_at == pytest.approx(seconds + delay)
