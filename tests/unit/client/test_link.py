"""Tests of the decision to replace a silent connection."""

from kvorum._core.link import Link


def test_idle_time_does_not_count_as_silence():
    link = Link("n1:7400")
    link.become_opening(0.0)
    link.become_ready(0.1)
    link.mark_suspect(60.5)  # a request was sent at 60
    assert not link.is_dead(60.6)
    link.mark_suspect(62.0)
    assert not link.is_dead(62.9)
    assert link.is_dead(63.1)
