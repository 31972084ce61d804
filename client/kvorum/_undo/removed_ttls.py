"""Find when the keys that were deleted or overwritten would have expired.

Deadlines are in the log time of each key's partition, so no wall clock affects them.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from kvorum._core.results import HISTORY
from kvorum._io.caller import Caller
from kvorum._kv.ranges.timeline import Timeline
from kvorum._operations import INT64_MAX
from kvorum._types import Duration, Item
from kvorum_proto.command_pb2 import HistoryQuery, Query

# The reasons for skipping a key, as they appear in warnings.
NEW = "did not exist before and will expire"
REPLACED = "would have expired but got a new TTL or lease"
UNKNOWN = "had a granted or revoked lease, or a TTL that the history has not recorded"


class TtlClock(NamedTuple):
    """A partition's log time, and the shortest TTL that it accepts."""

    log_time: int
    ttl_ms_min: int

    @classmethod
    async def read(
        cls, caller: Caller, group: int, key: bytes, timeout: Duration | None
    ) -> TtlClock:
        """Query `group`. The caller needs only the permission to read `key`."""
        # No change is after this revision, so the response has only the page's metadata.
        query = Query(history=HistoryQuery(key=key, after_revision=INT64_MAX))
        page = await caller.query(caller.dispatcher.route(group), query, HISTORY, timeout)
        return cls(page.log_time, page.ttl_ms_min)

    def ttl_until(self, deadline: int) -> float | None:
        """Return the TTL in seconds that ends at `deadline`, or None if it would be too short."""
        remaining_ms = deadline - self.log_time
        return remaining_ms / 1000 if remaining_ms >= max(1, self.ttl_ms_min) else None


class Removal(NamedTuple):
    """A change that removed a key's TTL, or the expiry of the key.

    `revision` is 0 if the history has no such change. `lease` is the removed lease, or 0 for an
    expiry.
    """

    revision: int = 0
    lease: int = 0
    deadline: int = 0
    """The log time at which the key would have expired. It is 0 if that time has passed, or is
    closer than the shortest TTL.
    """
    shorter_leases: tuple[int, ...] = ()
    """The key's later leases that end before `deadline`.

    Two are considered. The undo of a bulk change needs the lease that replaced the removed one, and
    a revert needs the key's latest lease.
    """


class RemovedTtls:
    """The TTLs that the keys of `timeline` lost after the revision `after` of their group.

    The history records removed TTLs only for private leases, so locks and the keys of granted
    leases have no deadline here.
    """

    def __init__(self, timeline: Timeline, after: Mapping[int, int]) -> None:
        self._timeline = timeline
        self._after = after
        self._first_removals: dict[bytes, Removal] | None = None
        self._skips: dict[str, tuple[int, bytes]] = {}
        """The number of keys and the first key, by the reason for skipping them."""

    async def deadline_of(self, old: Item | None, new: Item | None) -> int:
        """Return the deadline with which to revert the current `new` to the earlier `old`.

        Return 0 if the key must be skipped. Either `old` has a lease that `new` lacks, or `old` is
        None and `new` has a lease.
        """
        if old is None:
            assert new is not None, "the key exists in one of the states"
            return self._skip(new.key, NEW)
        if new is not None and await self.has_expired(old, new):
            return self._skip(old.key, REPLACED)
        removal = await self._removal_of(old)
        if removal.lease == old.lease:
            return removal.deadline
        if removal.revision and not removal.lease:  # the key has expired, which needs no warning
            return 0
        return self._skip(old.key, UNKNOWN)

    async def has_expired(self, old: Item, new: Item) -> bool:
        """Return whether `old`, which the current `new` has replaced, would have expired."""
        if old.lease in (0, new.lease):
            return False
        removal = await self._removal_of(old)
        return bool(removal.revision) and removal.lease in (0, old.lease) and not removal.deadline

    async def is_shortened(self, old: Item, new: Item) -> bool:
        """Return whether a write has replaced the TTL of `old` with one that ends earlier."""
        if not old.lease or new.lease in (0, old.lease):
            return False
        removal = await self._removal_of(old)
        return removal.lease == old.lease and new.lease in removal.shorter_leases

    def warnings(self) -> Iterator[str]:
        """Yield why keys were skipped, except for those that would have expired anyway."""
        for reason, (count, key) in self._skips.items():
            keys = "1 key" if count == 1 else f"{count} keys"
            yield f"skipping {keys} that {reason}, such as {repr(key[:60])[1:]}"

    def _skip(self, key: bytes, reason: str) -> int:
        count, first = self._skips.get(reason, (0, key))
        self._skips[reason] = count + 1, first
        return 0

    async def _removal_of(self, item: Item) -> Removal:
        """Return the first removal after `item` was written, or an empty one."""
        timeline = self._timeline
        if self._first_removals is None:  # most reverts involve no lease, and need no history
            self._first_removals = await _first_removals(timeline, self._after)
        removal = self._first_removals.get(item.key, Removal())
        if not 0 < removal.revision <= item.mod_revision:
            return removal
        # That removal precedes `item`, which was written after the revision in `_after`, for
        # example during a bulk change. Search again from the revision of `item`.
        group = (await timeline.caller.table("revert", timeline.timeout)).group_of(item.key)
        single = replace(timeline, key=item.key, range_end=b"")
        return (await _first_removals(single, {group: item.mod_revision})).get(item.key, Removal())


async def _first_removals(timeline: Timeline, starts: Mapping[int, int]) -> dict[bytes, Removal]:
    """Return the first removal of each key after the revision in `starts` of its group."""
    removals: dict[bytes, Removal] = {}
    for group, after in starts.items():
        clock: TtlClock | None = None
        latest: dict[bytes, tuple[int, int]] = {}  # the last lease of each key, and its deadline
        # The changes come newest first, so the oldest one of each key remains.
        async for change in timeline.changes(
            group, after=after, keys_only=True, allow_compacted=True
        ):
            item = change.item
            leases = change.leases
            if item.lease:
                latest.setdefault(item.key, (item.lease, leases.deadline))
            if change.author.expired:
                removals[item.key] = Removal(item.mod_revision)
            elif leases.removed_lease:
                if clock is None:
                    clock = await TtlClock.read(timeline.caller, group, item.key, timeline.timeout)
                deadline = leases.removed_deadline
                if clock.ttl_until(deadline) is None:
                    deadline = 0
                successors = (item.lease, leases.deadline), latest.get(item.key, (0, 0))
                shorter = tuple(lease for lease, end in successors if lease and end < deadline)
                removals[item.key] = Removal(
                    item.mod_revision, leases.removed_lease, deadline, shorter
                )
    return removals
