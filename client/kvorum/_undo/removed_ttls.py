"""Find when the keys that were deleted or overwritten would have expired.

Deadlines are in the log time of each key's partition, so no wall clock affects them.
"""

from collections.abc import Mapping
from typing import NamedTuple

from kvorum._core.results import HISTORY
from kvorum._io.caller import Caller
from kvorum._kv.timeline import Timeline
from kvorum._operations import INT64_MAX
from kvorum._types import Duration, Item
from kvorum_proto.command_pb2 import HistoryQuery, Query
from kvorum_proto.levels import EXPIRY_HISTORY_LEVEL


def records_ttls(caller: Caller) -> bool:
    """Return whether the cluster's history records TTLs."""
    return caller.dispatcher.directory.level >= EXPIRY_HISTORY_LEVEL


class TtlClock(NamedTuple):
    """A partition's log time, and the shortest TTL that it accepts."""

    log_time: int
    ttl_ms_min: int

    @classmethod
    async def read(
        cls, caller: Caller, group: int, key: bytes, timeout: Duration | None
    ) -> "TtlClock":
        """Query `group`. The caller needs only the permission to read `key`."""
        query = Query(history=HistoryQuery(key=key, after_revision=INT64_MAX))
        page = await caller.query(caller.dispatcher.route(group), query, HISTORY, timeout)
        return cls(page.log_time, page.ttl_ms_min)

    def ttl_until(self, deadline: int) -> float | None:
        """Return the TTL in seconds that ends at `deadline`, or None if it would be too short."""
        remaining_ms = deadline - self.log_time
        return remaining_ms / 1000 if remaining_ms >= max(1, self.ttl_ms_min) else None


class RemovedTtls:
    """The first TTL that each key of `timeline` lost after the revision `after` of its group.

    The history records this only for private leases, so locks and the keys of granted leases have
    no deadline here.
    """

    def __init__(self, timeline: Timeline, after: Mapping[int, int]) -> None:
        self._timeline = timeline
        self._after = after
        self._deadlines: dict[bytes, tuple[int, int]] | None = None
        """The removed lease of each key, and its deadline, or 0 if that has passed."""

    async def deadline_of(self, item: Item) -> int:
        """Return the deadline of the earlier `item`, or 0 if it has passed or is unknown."""
        if self._deadlines is None:  # most reverts involve no lease, and need not read the history
            self._deadlines = await self._read()
        lease, deadline = self._deadlines.get(item.key, (0, 0))
        return deadline if lease == item.lease else 0

    async def _read(self) -> dict[bytes, tuple[int, int]]:
        timeline = self._timeline
        deadlines: dict[bytes, tuple[int, int]] = {}
        if not records_ttls(timeline.caller):
            return deadlines
        for group, after in self._after.items():
            clock: TtlClock | None = None
            # The changes come newest first, so the oldest one of each key remains.
            async for change in timeline.changes(
                group, after=after, keys_only=True, allow_compacted=True
            ):
                key, leases = change.item.key, change.leases
                if not leases.removed_lease:
                    continue
                if clock is None:
                    clock = await TtlClock.read(timeline.caller, group, key, timeline.timeout)
                is_alive = clock.ttl_until(leases.removed_deadline) is not None
                deadlines[key] = leases.removed_lease, leases.removed_deadline if is_alive else 0
        return deadlines
