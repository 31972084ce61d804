"""Tests for DNS refresh timing and cached results, with a fake resolver and clock."""

from collections import Counter
from random import Random

import pytest

from kvorum._core.directory import Directory
from kvorum._core.link import LinkState
from kvorum._core.resolution import (
    ADDRESSES_MAX,
    REFRESH_SECONDS_MIN,
    RETRY_SECONDS_MAX,
    TTL_SECONDS_MAX,
    TTL_SECONDS_MIN,
    Resolution,
    in_order,
)
from kvorum_proto.kv_pb2 import PartitionTable, ServerHello
from kvorum_proto.net.endpoints import Answer, DnsName, Record

NAME = DnsName("srv", "_kvorum._tcp.kvorum.test")
DOWN = Answer(error_text="cannot be looked up")


def answer(*addresses: str, ttl: float = 30.0) -> Answer:
    """Return a successful DNS response with `addresses`."""
    return Answer(tuple(Record(address) for address in addresses), ttl)


class Setup:
    """One name whose DNS responses are controlled by the test."""

    def __init__(self) -> None:
        self.names = Resolution([NAME], jitter=lambda: 0.0)
        self.now = 100.0

    def ask(self, answer: Answer) -> None:
        """Assert that the name is due for a lookup and respond with `answer`."""
        assert self.names.due(self.now) == [NAME]
        self.names.answered(NAME, answer, self.now)

    def quiet_for(self, longest: float = 1000.0) -> float:
        """Advance the clock to the next lookup, fail it, and return the elapsed seconds."""
        begin = self.now
        while not self.names.due(self.now):
            self.now += 0.125
            assert self.now < begin + longest, "never due again"
        self.names.answered(NAME, DOWN, self.now)
        return self.now - begin

    @property
    def addresses(self) -> list[str]:
        """The addresses that the name currently resolves to."""
        return list(self.names.priorities())


def test_name_has_one_lookup_at_a_time_and_refreshes_after_ttl() -> None:
    setup = Setup()
    assert setup.names.due(setup.now) == [NAME]
    assert setup.names.due(setup.now) == [], "a lookup is in flight"
    setup.names.answered(NAME, answer("n1:1", "n2:1"), setup.now)
    assert setup.addresses == ["n1:1", "n2:1"]
    assert setup.quiet_for() == 30.0


@pytest.mark.parametrize(("ttl", "quiet"), [(0, TTL_SECONDS_MIN), (86_400, TTL_SECONDS_MAX)])
def test_ttl_is_clamped(ttl: float, quiet: float) -> None:
    setup = Setup()
    setup.ask(answer("n1:1", ttl=ttl))
    assert setup.quiet_for() == quiet


def test_endpoint_failure_triggers_rate_limited_refresh() -> None:
    setup = Setup()
    setup.ask(answer("n1:1"))
    setup.now += 10
    setup.names.refresh_soon(setup.now)
    setup.ask(answer("n1:1"))
    setup.names.refresh_soon(setup.now)
    assert setup.quiet_for() == REFRESH_SECONDS_MIN


def test_last_result_is_kept_while_lookups_fail() -> None:
    setup = Setup()
    setup.ask(answer("n1:1", "n2:1"))
    pauses = [setup.quiet_for() for _ in range(6)]
    assert pauses[1:4] == [REFRESH_SECONDS_MIN, 2 * REFRESH_SECONDS_MIN, RETRY_SECONDS_MAX]
    assert pauses[-1] == RETRY_SECONDS_MAX
    assert setup.addresses == ["n1:1", "n2:1"]
    assert setup.names.describe() == [f"{NAME} cannot be looked up"]
    setup.now += RETRY_SECONDS_MAX
    setup.ask(answer("n3:1"))
    assert setup.addresses == ["n3:1"]
    assert setup.names.describe() == []


def test_unresolved_name_reports_reason() -> None:
    setup = Setup()
    assert setup.names.describe() == [f"{NAME} was not looked up"]
    setup.ask(Answer(error_text="does not exist"))
    assert setup.names.describe() == [f"{NAME} does not exist"]
    assert setup.addresses == []


def test_oversized_response_is_truncated_by_priority() -> None:
    setup = Setup()
    far = [Record(f"far:{port}", priority=9) for port in range(1, 1000)]
    setup.ask(Answer((*far, Record("near:1", priority=1)), 30.0))
    assert len(setup.addresses) == ADDRESSES_MAX
    assert setup.addresses[0] == "near:1"


# --- Order ---


def test_records_are_ordered_by_priority_then_weight() -> None:
    records = [Record("c:1", 20), Record("a:1", 10, 3), Record("b:1", 10, 1), Record("z:1", 10, 0)]
    random = Random(1)
    orders = [[record.address for record in in_order(records, random.random)] for _ in range(4000)]
    assert {order[3] for order in orders} == {"c:1"}
    first = Counter(order[0] for order in orders)
    assert 2.6 < first["a:1"] / first["b:1"] < 3.4
    assert first["z:1"] < 40, "weight 0 is nearly never first"


def test_unweighted_records_are_ordered_uniformly() -> None:
    random = Random(2)
    records = [Record("a:1"), Record("b:1"), Record("c:1")]
    first = Counter(in_order(records, random.random)[0].address for _ in range(3000))
    assert all(900 < count < 1100 for count in first.values())


# --- Interaction with the directory ---


def hello(catalog_index: int, *addresses: str) -> ServerHello:
    """Return a hello that lists `addresses` as the members."""
    return ServerHello(addresses=addresses, table=PartitionTable(catalog_index=catalog_index))


def test_unlisted_endpoint_is_removed_when_idle() -> None:
    directory = Directory(["given:1", NAME], jitter=lambda: 0.0)
    directory.names.due(0.0)
    directory.looked_up(NAME, answer("n1:1", "n2:1", "n3:1", "n4:1"), 0.0)
    directory.learn(hello(5, "n1:1", "n9:1"))
    assert directory.forget() == []
    assert directory.addresses() == ("given:1", "n1:1", "n2:1", "n3:1", "n4:1", "n9:1")
    busy, connected, opening = (directory.link(f"n{number}:1") for number in (2, 3, 4))
    for link in (busy, connected, opening):
        link.become_opening(1.0)
    busy.become_ready(1.0)
    connected.become_ready(1.0)
    busy.in_flight[1] = None  # type: ignore[assignment]
    directory.names.due(50.0)
    directory.looked_up(NAME, answer("n5:1"), 50.0)
    assert directory.forget() == [connected]
    assert connected.unwanted, "its stream must be closed"
    assert directory.addresses() == ("given:1", "n1:1", "n2:1", "n4:1", "n9:1", "n5:1")
    busy.in_flight.clear()
    opening.become_idle("connection refused", 51.0, 0.0)
    assert directory.forget() == [busy, opening]
    directory.learn(hello(6, "n9:1"))
    assert [link.address for link in directory.forget()] == ["n1:1"]
    assert directory.addresses() == ("given:1", "n9:1", "n5:1")


def test_outdated_hello_adds_no_addresses() -> None:
    directory = Directory(["n1:1"], jitter=lambda: 0.0)
    directory.learn(hello(9, "n1:1", "n2:1"))
    directory.learn(hello(3, "n1:1", "n7:1"))
    assert directory.addresses() == ("n1:1", "n2:1")


def test_nearest_links_have_lowest_or_no_priority() -> None:
    directory = Directory([NAME], jitter=lambda: 0.0)
    directory.names.due(0.0)
    records = (Record("near:1", 10), Record("far:1", 20))
    directory.looked_up(NAME, Answer(records, 30.0), 0.0)
    near, far, member = (directory.link(address) for address in ("near:1", "far:1", "member:1"))
    assert directory.nearest([far, near, member]) == [near, member]
    assert directory.nearest([far, member]) == [far, member]
    assert directory.nearest([member]) == [member]
    assert near.state is LinkState.IDLE
