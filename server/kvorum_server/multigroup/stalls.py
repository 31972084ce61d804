"""Detects disks whose syncs are slow only part of the time. All times are in ticks."""

from collections import deque
from dataclasses import dataclass
from typing import Final

from kvorum_server.config.options import Config

WINDOW_TIMEOUTS: Final = 5
"""The number of election timeouts for which a stall of this node's disk is remembered."""

STALLED_PERCENT: Final = 30
"""If two or more stalls fill this share of that time, the disk counts as slow between them too."""

PROBATION_TIMEOUTS: Final = 4
PROBATION_TIMEOUTS_MAX: Final = 300
"""The shortest and the longest ``Probation``, in election timeouts."""


@dataclass(slots=True)
class _Stall:
    start: int
    end: int
    longest_sync: int


class RecentStalls:
    """The recent periods in which this node's syncs were slow."""

    def __init__(self, config: Config) -> None:
        self._slow_ticks = config.slow_sync_ticks
        self._window = WINDOW_TIMEOUTS * config.election_ticks_max
        self._stalls: deque[_Stall] = deque()
        self._is_stalled = False

    def effective_ticks(self, now: int, sync_ticks: int) -> int:
        """Record `sync_ticks`, the duration of the latest sync, and return the duration by which to
        rate the disk.

        A few fast syncs between frequent stalls do not make a disk fit to lead, so the result is
        then at least the longest sync of the mildest stall.
        """
        stalls = self._stalls
        was_stalled = self._is_stalled
        self._is_stalled = sync_ticks >= self._slow_ticks
        continues_stall = was_stalled and bool(stalls)
        if self._is_stalled and not continues_stall:
            stalls.append(_Stall(now - sync_ticks, now, sync_ticks))
        elif self._is_stalled:
            stalls[-1].end = now
            stalls[-1].longest_sync = max(stalls[-1].longest_sync, sync_ticks)
        since = now - self._window
        while stalls and stalls[0].end <= since:
            stalls.popleft()
        if len(stalls) < 2:
            return sync_ticks
        stalled = sum(stall.end - max(stall.start, since) for stall in stalls)
        if 100 * stalled < STALLED_PERCENT * self._window:
            return sync_ticks
        return max(sync_ticks, min(stall.longest_sync for stall in stalls))


class Probation:
    """Keeps leadership from returning to a peer whose disk has been slow repeatedly.

    The first slow period has no probation, and the second has ``PROBATION_TIMEOUTS``. Each further
    one doubles the probation, up to ``PROBATION_TIMEOUTS_MAX``.
    """

    def __init__(self, config: Config) -> None:
        self._timeout = config.election_ticks_max
        self._slow_since: int | None = None
        self._recovered_at: int | None = None
        self._length = 0

    def observe(self, now: int, is_slow: bool) -> None:
        """Record whether the peer's latest report (``types.FitnessReport``) shows a slow disk."""
        slow_since = self._slow_since
        if is_slow:
            self._slow_since = now if slow_since is None else slow_since
            return
        self._slow_since = None
        # Ignore a short slow period. A leader is replaced only after a whole election timeout.
        if slow_since is None or now - slow_since < self._timeout // 2:
            return
        longest = PROBATION_TIMEOUTS_MAX * self._timeout
        if self._recovered_at is None or slow_since - self._recovered_at > 2 * longest:
            self._length = 0  # the first slow period, or the first after a long healthy time
        else:
            self._length = min(longest, max(2 * self._length, PROBATION_TIMEOUTS * self._timeout))
        self._recovered_at = now

    def is_active(self, now: int) -> bool:
        return self._recovered_at is not None and now < self._recovered_at + self._length
