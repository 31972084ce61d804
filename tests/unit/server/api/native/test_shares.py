"""Fair sharing of in-flight requests between connections."""

from hypothesis import given
from hypothesis import strategies as st

from kvorum_server.api.native.load_shedding import FairShareLimiter

LIMIT = 160


def shares(limit: int = LIMIT) -> FairShareLimiter:
    return FairShareLimiter(requests_max=limit, bytes_max=limit * 1000)


def flood(limiter: FairShareLimiter, connections: range, each: int) -> dict[int, int]:
    """Let each connection try `each` requests in turn; return the admitted counts."""
    got = dict.fromkeys(connections, 0)
    for _ in range(each):
        for connection in connections:
            got[connection] += limiter.take(connection, 1, 100)
    return got


def test_single_client_may_use_half_of_limit() -> None:
    limiter = shares()
    assert flood(limiter, range(1, 2), 1000) == {1: LIMIT // 2}


def test_sixteen_flooding_clients_leave_capacity_for_another() -> None:
    limiter = shares()
    got = flood(limiter, range(1, 17), 1000)
    assert max(got.values()) - min(got.values()) <= 1
    assert limiter.take(99, 1, 100)
    for connection in got:
        assert not limiter.take(connection, 1, 100)


def test_client_over_its_share_waits_when_others_arrive() -> None:
    limiter = shares()
    flood(limiter, range(1, 2), 1000)
    assert limiter.take(2, 1, 100)
    assert not limiter.take(1, 1, 100)
    limiter.release(1, LIMIT // 2)
    assert limiter.take(1, 1, 100)


def test_bytes_are_shared_like_requests() -> None:
    limiter = shares()
    assert limiter.take(1, 1, LIMIT * 500)
    assert not limiter.take(1, 1, LIMIT * 500)
    assert limiter.take(2, 1, 1000), "a small request is admitted"
    limiter.release(1, 1)
    assert limiter.take(1, 1, LIMIT * 500)


def test_retry_delay_grows_with_rejections() -> None:
    limiter = shares()
    flood(limiter, range(1, 2), 1000)
    pauses = [limiter.reject(LIMIT, 0) for _ in range(6)]
    assert pauses == sorted(set(pauses)), "each delay is longer than the previous one"
    limiter.release(1, LIMIT // 4)
    assert limiter.reject(1, 0) < pauses[-1], "completed requests shorten the delay"
    limiter.release(1, LIMIT // 4)
    assert limiter.reject(1, 0) < pauses[0], "an idle node resets the delay"


def test_large_rejected_requests_count_by_bytes() -> None:
    limiter = FairShareLimiter(requests_max=100, bytes_max=1000)
    assert [limiter.reject(1, 500) for _ in range(3)] == [125, 250, 375]


def test_rejected_request_above_size_limit_counts_as_one_full_queue() -> None:
    limiter = FairShareLimiter(requests_max=100, bytes_max=1000)
    assert limiter.take(1, 1, 40_000)
    assert limiter.reject(1, 40_000) == 500


def test_replies_for_closed_connection_are_ignored() -> None:
    limiter = shares()
    limiter.take(1, 3, 300)
    limiter.take(2, 1, 100)
    limiter.forget(1)
    limiter.release(1, 3)
    assert (limiter.held(1), limiter.held(2)) == (0, 1)
    limiter.forget(2)
    assert flood(limiter, range(3, 4), 1000) == {3: LIMIT // 2}


def test_urgent_request_is_admitted_when_others_are_not() -> None:
    limiter = shares()
    flood(limiter, range(1, 20), 1000)
    assert not limiter.take(1, 1, 1)
    assert limiter.take(1, 1, 1, urgent=True)
    assert not limiter.take(2, 2 * LIMIT, 1, urgent=True), "urgent requests also have a limit"
    tight = FairShareLimiter(requests_max=1, bytes_max=1)
    assert tight.take(1, 1, 100, urgent=True), "the urgent limit is at least the normal one"


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["take", "give", "forget", "away"]), st.integers(1, 4), st.integers(1, 9)
    )
)


@given(STEPS)
def test_total_equals_sum_of_connections(steps: list[tuple[str, int, int]]) -> None:
    limiter = FairShareLimiter(requests_max=20, bytes_max=200)
    held = dict.fromkeys(range(1, 5), 0)
    for step, connection, count in steps:
        match step:
            case "take":
                held[connection] += count if limiter.take(connection, count, count * 7) else 0
            case "give" if held[connection]:
                given = min(count, held[connection])
                limiter.release(connection, given)
                held[connection] -= given
            case "forget":
                limiter.forget(connection)
                held[connection] = 0
            case _:
                assert 20 <= limiter.reject(count, count) <= 2000
        assert [limiter.held(connection) for connection in held] == list(held.values())
        assert sum(held.values()) <= 20 + 9
    for connection in held:
        limiter.forget(connection)
    assert limiter.take(1, 10, 100), "all capacity is free again"
