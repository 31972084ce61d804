"""Tests for client session bookkeeping, compared with a simple model."""

from hypothesis import given
from hypothesis import strategies as st

from kvorum._core.session import ClientSession


def session(window: int = 4) -> ClientSession:
    """Return a session with a 10-second idle time, opened at time 100."""
    return ClientSession(77, idle_ms=10_000, window=window, now=100.0)


@given(st.lists(st.one_of(st.just("take"), st.integers(0, 30)), max_size=200))
def test_acknowledged_below_is_lowest_pending_sequence(steps: list[str | int]) -> None:
    ours, taken = session(), 0
    waiting: list[int] = []
    for step in steps:
        if step == "take":
            low = min(waiting, default=taken + 1)
            assert ours.has_capacity() == (taken + 1 - low < 4)
            if ours.has_capacity():
                taken += 1
                assert ours.take() == taken
                waiting.append(taken)
        elif isinstance(step, int) and waiting:
            ours.finish(waiting.pop(step % len(waiting)))
        assert ours.acknowledged_below == min(waiting, default=taken + 1)


def test_full_window_opens_only_when_oldest_call_finishes() -> None:
    ours = session(window=2)
    first, second = ours.take(), ours.take()
    assert not ours.has_capacity()
    ours.finish(second)
    assert not ours.has_capacity()
    ours.finish(first)
    assert ours.has_capacity()


def test_session_is_usable_for_half_idle_time_after_last_confirmed_send() -> None:
    ours = session()
    assert ours.usable(104.9)
    assert not ours.usable(105.0)
    ours.answered(ours.take(), 103.0)
    ours.answered(ours.take(), 101.0)
    assert ours.usable(107.9)
    assert not ours.usable(108.0)


def test_an_expired_session_is_not_used() -> None:
    ours = session()
    ours.expired = True
    assert not ours.usable(100.0)
