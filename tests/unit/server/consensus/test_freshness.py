"""The staleness bound of a replica."""

from kvorum_server.consensus.freshness import Freshness


def test_confirmation_counts_only_for_state_that_includes_its_index() -> None:
    freshness = Freshness()
    freshness.confirm(5, at=100, applied=4, log_time=0)
    freshness.confirm(7, at=200, applied=5, log_time=0)
    assert [freshness.fresh_at(applied) for applied in (4, 5, 6, 7)] == [0, 100, 100, 200]


def test_freshness_of_constantly_lagging_replica_advances() -> None:
    freshness = Freshness()
    for applied in range(1, 10):
        freshness.confirm(applied + 3, at=100 * applied, applied=applied, log_time=0)
    assert freshness.fresh_at(9) == 400


def test_delayed_confirmation_does_not_reduce_freshness() -> None:
    freshness = Freshness()
    for at in (200, 100):
        freshness.confirm(5, at=at, applied=5, log_time=0)
    assert freshness.fresh_at(5) == 200
