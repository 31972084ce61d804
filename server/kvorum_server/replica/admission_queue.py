"""Keeps clients' commands out of a leader's log until the leader can apply them soon.

Entries are applied in order, so a lease renewal waits for every entry before it. The leader
therefore limits the *work* of the client commands that it has admitted but not applied. Work is an
estimated number of keys (see ``weights.py``). Lease renewals and the commands of nodes are exempt.

The time that a unit takes depends on the commands, the machine and the node's other groups. The
limit is therefore adjusted continuously, so that a committed entry waits for about
``APPLY_WAIT_SECONDS``. A new leader has to apply its own backlog first, so admission is also
*paced* while all followers are behind.

Further commands wait here, unparsed and in their order of arrival. Connections take turns, so a
client with a few commands does not wait for another client's whole bulk load.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from kvorum_proto.command_pb2 import CommandBatch, Submission
from kvorum_server.events import Proposed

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

SHARES_MAX: Final = 16
"""The most shares into which the limit is divided, because admitting a share has a fixed cost."""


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


class WaitingBatch:
    """A client's batch of commands, which arrived at the moment `arrived_at`."""

    def __init__(self, proposed: Proposed, arrived_at: float) -> None:
        self.proposed = proposed
        self.arrived_at = arrived_at
        self._submissions: list[Submission] | None = None
        self._taken = 0

    @property
    def ids(self) -> tuple[int, ...]:
        """The request ids of the commands that are still waiting."""
        return self.proposed.ids[self._taken :]

    @property
    def is_empty(self) -> bool:
        return self._taken == len(self.proposed.ids)

    def take(self, work: int, weigh: Callable[[Submission], int]) -> Proposed:
        """Remove and return the first commands that amount to `work`, or all of them."""
        proposed = self.proposed
        if self._submissions is None:
            self._submissions = _divisible_commands(proposed)
        submissions = self._submissions
        start = end = self._taken
        while end < len(submissions) and work > 0:
            work -= weigh(submissions[end])
            end += 1
        if start == 0 and end == len(submissions):
            self._taken = len(proposed.ids)
            return proposed
        self._taken = end
        commands = CommandBatch(submissions=submissions[start:end]).SerializeToString()
        ids = proposed.ids[start:end]
        return Proposed(
            proposed.connection, proposed.group, ids, commands, False, proposed.identity
        )


def _divisible_commands(proposed: Proposed) -> list[Submission]:
    """Return the commands of `proposed`, or an empty list if it is a single command or malformed.
    ``batching.admit`` rejects a malformed batch as a whole.
    """
    if len(proposed.ids) == 1:
        return []
    try:
        submissions = CommandBatch.FromString(proposed.commands).submissions[:]
    except DecodeError:
        return []
    return submissions if len(submissions) == len(proposed.ids) else []


class AdmissionQueue:
    """The commands that wait for admission to one group. `weigh` returns a command's work."""

    def __init__(self, weigh: Callable[[Submission], int]) -> None:
        self._weigh = weigh
        self._by_connection: dict[int, deque[WaitingBatch]] = {}
        """The first connection has the next turn."""
        self.commands = 0

    def add(self, proposed: Proposed, arrived_at: float) -> None:
        batches = self._by_connection.get(proposed.connection)
        if batches is None:
            batches = self._by_connection[proposed.connection] = deque()
        batches.append(WaitingBatch(proposed, arrived_at))
        self.commands += len(proposed.ids)

    def take(self, free: int, limit: int) -> tuple[Proposed, float]:
        """Remove the next connection's share of the work `limit`, of which `free` is unused. Return
        these commands, at least one, and their time of arrival.
        """
        share = min(free, math.ceil(limit / min(SHARES_MAX, len(self._by_connection))))
        connection = next(iter(self._by_connection))
        batches = self._by_connection.pop(connection)
        batch = batches[0]
        proposed = batch.take(share, self._weigh)
        self.commands -= len(proposed.ids)
        if batch.is_empty:
            batches.popleft()
        if batches:
            self._by_connection[connection] = batches
        return proposed, batch.arrived_at

    def remove(self, connection: int) -> list[int]:
        """Remove the commands of `connection`, and return their request ids."""
        ids: list[int] = []
        for batch in self._by_connection.pop(connection, ()):
            ids += batch.ids
        self.commands -= len(ids)
        return ids

    def connections(self) -> list[int]:
        return list(self._by_connection)
