"""Exponential backoff, without a clock or random numbers. Callers add their own jitter."""

DOUBLINGS_MAX = 64
"""Enough to reach any longest delay. Many more doublings would overflow a float."""


def backoff(retries: int, first: float, longest: float) -> float:
    """Return the delay after `retries` earlier ones: `first`, doubled each time up to `longest`.

    >>> [backoff(retries, 0.25, 1.5) for retries in (0, 1, 2, 3, 10**9)]
    [0.25, 0.5, 1.0, 1.5, 1.5]
    """
    assert retries >= 0, "retries are counted from 0"
    return min(first * 2.0 ** min(retries, DOUBLINGS_MAX), longest)
