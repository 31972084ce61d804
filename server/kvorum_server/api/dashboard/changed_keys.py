"""Find the keys of one bulk change, and plan the `Revert` that undoes only this change."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple

from kvorum import InvalidRequest, Item, Revert
from kvorum_proto.command_pb2 import HistoryEvent
from kvorum_proto.text.times import from_microseconds
from kvorum_server.api.backend.sdk import (
    READ_KEYS_MAX,
    Change,
    RemovedTtls,
    RevertSelection,
    Span,
    Timeline,
    common_prefix,
    differences,
    get_at,
    is_series,
    signature_of,
    writes,
)

UNDO_KEYS_MAX = 200_000


class Written(NamedTuple):
    """A key, the revision before its change, and its mod revision afterwards (0 if deleted)."""

    key: bytes
    group: int
    before: int
    after: int


@dataclass(frozen=True, slots=True)
class ChangedKeys:
    """The keys of a `history.Bulk`, in key order, and its oldest change, `first`."""

    timeline: Timeline
    keys: list[Written]
    first: HistoryEvent
    is_series: bool
    """See `history.is_series`. A series may include unrelated writes, so a preview must list every
    key.
    """

    @classmethod
    async def read(cls, timeline: Timeline, spans: Iterable[Span], signature: str) -> ChangedKeys:
        """Read the keys of the `history.Bulk` that has these `spans` and this `signature`."""
        keys: dict[bytes, Written] = {}
        oldest = None
        async for group, write in writes(_changes_in(timeline, spans)):
            if signature_of(group, write) != signature:
                continue
            if oldest is None or write[0].time_us <= oldest.time_us:
                oldest = write[0]
            for item in (change.item for change in write):
                # The writes come newest first. If a key has several, the newest one gives `after`
                # and the oldest one gives `before`.
                if later := keys.get(item.key):
                    after = later.after
                elif item.version:
                    after = item.mod_revision
                else:
                    after = 0
                keys[item.key] = Written(item.key, group, item.mod_revision - 1, after)
            if len(keys) > UNDO_KEYS_MAX:
                raise InvalidRequest(f"more than {UNDO_KEYS_MAX} keys changed; use kvorum revert")
        if oldest is None:
            raise InvalidRequest("the history has no such change; open it from the recent changes")
        return cls(timeline, sorted(keys.values()), oldest, is_series(signature))

    def folders(self, delimiter: bytes) -> Counter[bytes]:
        """Count the keys by folder, at the first level at which they differ."""
        prefix = common_prefix([self.keys[0].key, self.keys[-1].key])
        head, separator, _ = prefix.rpartition(delimiter)
        parent = head + separator
        counts = Counter[bytes]()
        for written in self.keys:
            name, separator, _ = written.key.removeprefix(parent).partition(delimiter)
            folder = parent + name + separator if separator else parent
            counts[folder] += 1
        return counts

    async def item(self, written: Written, revision: int) -> Item | None:
        """Return the item at `revision`, which is `written.before` or `written.after`."""
        if not revision:
            return None
        return await get_at(self.timeline, written.key, written.group, revision)

    async def plan(self) -> Revert:
        """Return the revert as if previewed right after the change, so later writes conflict."""
        caller = self.timeline.caller
        table = await caller.table("revert", self.timeline.timeout)
        before = self._items(lambda written: written.before)
        after = self._items(lambda written: written.after)
        selection = RevertSelection(
            None, None, everything=True, match=None, exclude=None, only=None
        )
        # The target is the last microsecond before the change. An undated change has the time 0.
        plan = Revert(caller, from_microseconds(max(0, self.first.time_us - 1)))
        rows = differences(before, after, selection, self.removed_ttls())
        await plan._fill(rows, table, diff=False)
        return plan

    def removed_ttls(self) -> RemovedTtls:
        """Return the TTLs that the keys have lost in this change or later."""
        starts: dict[int, int] = {}
        for written in self.keys:
            starts[written.group] = min(written.before, starts.get(written.group, written.before))
        return RemovedTtls(self.timeline, starts)

    async def _items(self, revision_of: Callable[[Written], int]) -> AsyncIterator[Item]:
        keys = [written for written in self.keys if revision_of(written)]
        for start in range(0, len(keys), READ_KEYS_MAX):
            batch = keys[start : start + READ_KEYS_MAX]
            reads = [self.item(written, revision_of(written)) for written in batch]
            for item in await asyncio.gather(*reads):
                if item is not None:
                    yield item


async def _changes_in(timeline: Timeline, spans: Iterable[Span]) -> AsyncIterator[Change]:
    for group, first, last in spans:
        async for change in timeline.changes(group, after=first - 1, until=last, keys_only=True):
            yield group, change
