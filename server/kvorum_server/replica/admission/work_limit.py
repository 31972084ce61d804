"""Keeps clients' commands out of a leader's log until the leader can apply them soon.

Entries are applied in order, so a lease renewal waits for every entry before it. The leader
therefore limits the *work* of the client commands that it has admitted but not applied. Work is an
estimated number of keys (see ``replica/weights.py``).

The time that a unit takes depends on the commands, the machine and the node's other groups. The
limit is therefore adjusted continuously, so that a committed entry waits for about
``APPLY_WAIT_SECONDS``. A new leader has to apply its own backlog first, so admission is also
*paced* while all followers are behind.
"""

import math
from typing import Final

APPLY_WAIT_SECONDS: Final = 0.2

ENTRIES_MIN: Final = 0.25
ENTRIES_MAX: Final = 8.0
"""The range of the limit, in full entries. The busy groups of a node share the minimum. The maximum
bounds the delay if cheap commands have raised the limit, and expensive ones follow.
"""

FAST_COMMIT_SECONDS: Final = 0.025
"""With slower commits, the maximum grows in proportion, so that it does not limit the rate."""

GROWTH_MAX: Final = 4.0
"""The largest factor by which one measurement raises the limit."""

PACED_ENTRIES_PER_TICK: Final = 1 / 16
"""The admitted work while all followers are behind. It is far below what a node can apply, but
enough for clients that acquire locks or write a few keys.
"""


class WorkLimit:
    """The limit on the work that a leader has admitted but not applied. A burst of commands
    starts with `entry_work`, the work of a full entry.

    >>> limit = WorkLimit(1024)
    >>> limit.measure(4000, appended_at=1.0, committed_at=1.0, is_saturated=True)
    >>> limit.adjust(1.5); limit.work
    1600
    """

    def __init__(self, entry_work: int) -> None:
        self._entry_work = entry_work
        self._estimate = 0
        """The work that the latest measurement allows."""
        self.sharers = 1
        """The number of groups on this node that have unapplied work."""
        self._measured_work = 0
        """The work in the latest measurement, or 0 if that has been used."""
        self._appended_at = self._committed_at = 0.0
        self._is_saturated = False
        self._is_paced = False
        self._credit = 0
        """While paced, the work that may still be admitted. A large command makes it negative."""

    @property
    def work(self) -> int:
        # Without waiting commands, a long delay does not show how much work the node can do.
        entries_min = ENTRIES_MIN if self._is_saturated else 1.0
        return max(self._estimate, math.ceil(entries_min * self._entry_work / self.sharers))

    def free(self, unapplied: int) -> int:
        """Return how much work may be admitted in addition to the work `unapplied`."""
        free = self.work - unapplied
        return min(free, self._credit) if self._is_paced else free

    def charge(self, work: int) -> None:
        if self._is_paced:
            self._credit -= work

    def tick(self, *, is_paced: bool) -> None:
        per_tick = math.ceil(PACED_ENTRIES_PER_TICK * self._entry_work)
        self._credit = min(self._credit + per_tick, per_tick) if is_paced else 0
        self._is_paced = is_paced

    def measure(
        self, work: int, *, appended_at: float, committed_at: float, is_saturated: bool
    ) -> None:
        """Record that an entry was applied. `work` is the unapplied work when the entry was
        appended, including its own. `is_saturated` means that commands are waiting.
        """
        self._measured_work = work
        self._appended_at = appended_at
        self._committed_at = max(appended_at, committed_at)
        self._is_saturated = is_saturated

    def adjust(self, moment: float) -> None:
        """Derive the limit from the latest measurement. `moment` is the time of a later turn, so
        that the measurement includes applying the entry itself.
        """
        if not self._measured_work:
            return
        commit = self._committed_at - self._appended_at
        wait = max(moment - self._committed_at, 1e-6)
        # Work that waits for its commit adds no delay, so that time is allowed in addition. After
        # slow commits, this factor is close to 1, so a very short wait raises the limit faster.
        factor = (commit + APPLY_WAIT_SECONDS) / (commit + wait)
        factor = min(GROWTH_MAX, max(factor, APPLY_WAIT_SECONDS / (GROWTH_MAX * wait)))
        work_max = ENTRIES_MAX * self._entry_work * max(1.0, commit / FAST_COMMIT_SECONDS)
        self._estimate = round(min(self._measured_work * factor, work_max))
        self._measured_work = 0
