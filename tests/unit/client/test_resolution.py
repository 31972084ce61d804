"""When DNS is asked, and what counts in between, with the test as DNS and clock."""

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
DOWN = Answer(trouble="cannot be looked up")


def answer(*addresses: str, ttl: float = 30.0) -> Answer:
    """What DNS says while all is well."""
    return Answer(tuple(Record(address) for address in addresses), ttl)


class Setup:
    """A name, and a DNS that says what the test wants."""

    def __init__(self) -> None:
        self.names = Resolution([NAME], jitter=lambda: 0.0)
        self.now = 100.0

    def ask(self, answer: Answer) -> None:
        """The name is due, and DNS answers."""
        assert self.names.due(self.now) == [NAME]
        self.names.answered(NAME, answer, self.now)

    def quiet_for(self, longest: float = 1000.0) -> float:
        """How long nobody asks DNS, from now on; time passes until then."""
        begin = self.now
        while not self.names.due(self.now):
            self.now += 0.125
            assert self.now < begin + longest, "never due again"
        self.names.answered(NAME, DOWN, self.now)
        return self.now - begin

    @property
    def addresses(self) -> list[str]:
        """What the name stands for now."""
        return list(self.names.priorities())


def test_a_name_is_asked_for_once_at_a_time_and_again_when_its_answer_has_run_out() -> None:
    setup = Setup()
    assert setup.names.due(setup.now) == [NAME]
    assert setup.names.due(setup.now) == [], "a lookup is under way"
    setup.names.answered(NAME, answer("n1:1", "n2:1"), setup.now)
    assert setup.addresses == ["n1:1", "n2:1"]
    assert setup.quiet_for() == 30.0


@pytest.mark.parametrize(("ttl", "quiet"), [(0, TTL_SECONDS_MIN), (86_400, TTL_SECONDS_MAX)])
def test_a_time_to_live_has_bounds(ttl: float, quiet: float) -> None:
    setup = Setup()
    setup.ask(answer("n1:1", ttl=ttl))
    assert setup.quiet_for() == quiet


def test_a_failed_endpoint_makes_a_name_due_at_once_but_not_all_the_time() -> None:
    setup = Setup()
    setup.ask(answer("n1:1"))
    setup.now += 10
    setup.names.doubt(setup.now)
    setup.ask(answer("n1:1"))
    setup.names.doubt(setup.now)
    assert setup.quiet_for() == REFRESH_SECONDS_MIN


def test_the_last_answer_stays_while_there_is_no_better_one() -> None:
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


def test_a_name_that_was_never_known_says_why() -> None:
    setup = Setup()
    assert setup.names.describe() == [f"{NAME} was not looked up"]
    setup.ask(Answer(trouble="does not exist"))
    assert setup.names.describe() == [f"{NAME} does not exist"]
    assert setup.addresses == []


def test_an_answer_without_end_is_cut() -> None:
    setup = Setup()
    far = [Record(f"far:{port}", priority=9) for port in range(1, 1000)]
    setup.ask(Answer((*far, Record("near:1", priority=1)), 30.0))
    assert len(setup.addresses) == ADDRESSES_MAX
    assert setup.addresses[0] == "near:1"


# --- Order ---


def test_priorities_decide_and_weights_among_equals() -> None:
    records = [Record("c:1", 20), Record("a:1", 10, 3), Record("b:1", 10, 1), Record("z:1", 10, 0)]
    random = Random(1)
    orders = [[record.address for record in in_order(records, random.random)] for _ in range(4000)]
    assert {order[3] for order in orders} == {"c:1"}
    first = Counter(order[0] for order in orders)
    assert 2.6 < first["a:1"] / first["b:1"] < 3.4
    assert first["z:1"] < 40, "weight 0 is nearly never first"


def test_without_weights_everybody_is_first_as_often() -> None:
    random = Random(2)
    records = [Record("a:1"), Record("b:1"), Record("c:1")]
    first = Counter(in_order(records, random.random)[0].address for _ in range(3000))
    assert all(900 < count < 1100 for count in first.values())


# --- With what else a client knows ---


def hello(catalog_index: int, *addresses: str) -> ServerHello:
    """A node that names the members."""
    return ServerHello(addresses=addresses, table=PartitionTable(catalog_index=catalog_index))


def test_an_endpoint_that_nobody_names_any_more_is_forgotten_when_it_is_idle() -> None:
    directory = Directory(["given:1", NAME], jitter=lambda: 0.0)
    directory.names.due(0.0)
    directory.looked_up(NAME, answer("n1:1", "n2:1", "n3:1", "n4:1"), 0.0)
    directory.learn(hello(5, "n1:1", "n9:1"))
    assert directory.forget() == []
    assert directory.addresses() == ("given:1", "n1:1", "n2:1", "n3:1", "n4:1", "n9:1")
    busy, standing, opening = (directory.link(f"n{number}:1") for number in (2, 3, 4))
    for link in (busy, standing, opening):
        link.become_opening(1.0)
    busy.become_ready(1.0)
    standing.become_ready(1.0)
    busy.in_flight[1] = None  # type: ignore[assignment]
    directory.names.due(50.0)
    directory.looked_up(NAME, answer("n5:1"), 50.0)
    assert directory.forget() == [standing]
    assert standing.unwanted, "its stream ends"
    assert directory.addresses() == ("given:1", "n1:1", "n2:1", "n4:1", "n9:1", "n5:1")
    busy.in_flight.clear()
    opening.become_idle("connection refused", 51.0, 0.0)
    assert directory.forget() == [busy, opening]
    directory.learn(hello(6, "n9:1"))
    assert [link.address for link in directory.forget()] == ["n1:1"]
    assert directory.addresses() == ("given:1", "n9:1", "n5:1")


def test_old_news_of_the_cluster_name_nobody() -> None:
    directory = Directory(["n1:1"], jitter=lambda: 0.0)
    directory.learn(hello(9, "n1:1", "n2:1"))
    directory.learn(hello(3, "n1:1", "n7:1"))
    assert directory.addresses() == ("n1:1", "n2:1")


def test_the_nearest_are_those_of_the_lowest_priority_or_of_none() -> None:
    directory = Directory([NAME], jitter=lambda: 0.0)
    directory.names.due(0.0)
    records = (Record("near:1", 10), Record("far:1", 20))
    directory.looked_up(NAME, Answer(records, 30.0), 0.0)
    near, far, member = (directory.link(address) for address in ("near:1", "far:1", "member:1"))
    assert directory.nearest([far, near, member]) == [near, member]
    assert directory.nearest([far, member]) == [far, member]
    assert directory.nearest([member]) == [member]
    assert near.state is LinkState.IDLE
