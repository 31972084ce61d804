"""Decide whether a transaction has enough time before its deadline to retry its commit."""

import asyncio
import math

COMMIT_SHARE_MIN, COMMIT_SHARE_MAX = 0.05, 0.25
"""The bounds of the time that is reserved for a retried commit, as fractions of the timeout."""


class CommitBudget:
    """Estimates the duration of a commit from the shortest rejected attempt."""

    def __init__(self, timeout: float) -> None:
        self.deadline = asyncio.get_running_loop().time() + timeout
        self._timeout = timeout
        self._commit_seconds: float | None = None

    def record_failure(self, commit_seconds: float) -> None:
        self._commit_seconds = min(commit_seconds, self._commit_seconds or commit_seconds)

    @property
    def last_start(self) -> float:
        """The latest event loop time at which a commit can be expected to finish in time."""
        if self._commit_seconds is None or self.deadline == math.inf:
            return self.deadline
        # Leave time for the whole commit: one that is cut off by the deadline ends in
        # `UnknownOutcome`, which is worse than reporting that the previous attempt was rejected.
        # A commit has two rounds, prepare and decide, and a rejected attempt may have ended after
        # the first. Three times its duration therefore covers both rounds, with a margin.
        needed = max(3 * self._commit_seconds, COMMIT_SHARE_MIN * self._timeout)
        return self.deadline - min(needed, COMMIT_SHARE_MAX * self._timeout)

    @property
    def is_exhausted(self) -> bool:
        return asyncio.get_running_loop().time() >= self.last_start
