"""Rate limiting of DNS queries."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from kvorum_server.discovery.rate_limit import RateDecision, RateLimit, network_of

SOURCES = st.sampled_from([f"10.0.{network}.{host}" for network in range(5) for host in (1, 2)])


def test_total_limit_resets_every_second() -> None:
    limit = RateLimit(total_max=5, network_max=5)
    for second in (3, 4, 9):
        verdicts = [limit.admit(f"10.0.{n}.1", second + n / 10) for n in range(8)]
        assert verdicts == [RateDecision.ANSWER] * 5 + [RateDecision.DROP] * 3


def test_network_over_limit_does_not_affect_others() -> None:
    limit = RateLimit(total_max=100, network_max=10)
    verdicts = Counter(limit.admit(f"10.0.0.{n % 250}", 1.0) for n in range(50))
    assert verdicts == {
        RateDecision.ANSWER: 10,
        RateDecision.DROP: 20,
        RateDecision.POINT_TO_TCP: 20,
    }
    assert limit.admit("10.0.1.1", 1.0) is RateDecision.ANSWER


def test_addresses_of_one_network_count_together() -> None:
    assert network_of("10.1.2.3") == network_of("10.1.2.200") != network_of("10.1.3.3")
    assert network_of("2001:db8:0:12ff::1") == network_of("2001:db8:0:1200::2%eth0")
    assert network_of("2001:db8:0:1300::1") != network_of("2001:db8:0:1200::1")
    assert network_of("::1") != network_of("::ffff:127.0.0.1") == network_of("127.0.0.1")


@given(st.lists(SOURCES, max_size=200), st.integers(1, 50), st.integers(1, 20))
def test_limits_are_never_exceeded(sources: list[str], total_max: int, network_max: int) -> None:
    limit = RateLimit(total_max=total_max, network_max=network_max)
    verdicts = [(network_of(source), limit.admit(source, 5.5)) for source in sources]
    assert sum(verdict is not RateDecision.DROP for _, verdict in verdicts) <= total_max
    answered = Counter(network for network, verdict in verdicts if verdict is RateDecision.ANSWER)
    assert all(count <= network_max for count in answered.values())
