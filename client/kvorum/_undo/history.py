"""Select past changes by time and author, and combine each bulk change into one entry."""

from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import NamedTuple

from kvorum._core.results import event_of
from kvorum._errors import Compacted, FutureRevision, InvalidRequest
from kvorum._kv.ranges.timeline import UNIX_TIMES, Timeline, as_point, unix_time_hint
from kvorum._operations import common_prefix, top_folder
from kvorum._types import Event, Time
from kvorum_proto.command_pb2 import HistoryEvent
from kvorum_proto.kv_pb2 import WatchEvent
from kvorum_proto.text.times import from_microseconds, to_microseconds

BULK_KEYS_MIN = 10
BULK_GAP_US_MAX = 500_000
"""A longer pause ends a series of writes."""
STALL_US_MAX = 60_000_000
"""The longest pause within a transaction or a range delete, as during an election."""
STALL_CHANGES_MAX = 2000
"""The most other changes during such a pause, so that listing a busy prefix stays fast."""
BULK_CHANGES_MAX = 100_000
"""The most changes that a bulk change spans, so that a steady load cannot extend it forever."""
INCOMPLETE = (
    "is before the retained history; omit --since to list the retained changes, or search an "
    "archive with --from-backup (Python: since, from_backup)"
)

Change = tuple[int, HistoryEvent]
"""The integer is the group of the change."""


class Span(NamedTuple):
    """An inclusive range of revisions in a group."""

    group: int
    first: int
    last: int


@dataclass(frozen=True, slots=True)
class BulkChange:
    """A change of ten or more keys, which the history lists as one entry.

    It is a transaction, a range delete, or a series of changes that are at most 0.5 seconds apart.
    A series has only expiries, or only one author's puts or deletes in one top-level folder.

    Returned by `AsyncClient.folded_history`; users do not construct it.

    Attributes:
        kind: `"put"`, `"delete"`, or `"change"` for both.
        prefix: The common prefix of the keys.
        key_count: The number of keys.
        first: The earliest change.
    """

    kind: str
    prefix: bytes
    key_count: int
    first: Event


def as_filters(
    since: int | Time | None, until: int | Time | None, author: str | None
) -> tuple[int | datetime | None, int | datetime | None, str | None]:
    """Validate the arguments of a `Selection`."""
    if not isinstance(author, str | None):
        raise TypeError(f"author must be a str, not {type(author).__name__}")
    if author == "":
        raise InvalidRequest("the author is empty; give a user, (anonymous) or (expired)")
    start = None if since is None else as_point(since, "since")
    end = None if until is None else as_point(until, "until")
    # A revision cannot be compared with a time, and the revision 0 is not a bound.
    revisions = [bound for bound in (start, end) if isinstance(bound, int) and bound]
    times = [bound for bound in (start, end) if isinstance(bound, datetime)]
    if revisions != sorted(revisions) or times != sorted(times):
        raise InvalidRequest(f"since ({start}) is after until ({end}); swap them")
    return start, end, author


def as_event(change: HistoryEvent) -> Event:
    return replace(
        event_of(WatchEvent(item=change.item)),
        time=from_microseconds(change.time_us) if change.time_us else None,
        user=change.author.name,
        expired=change.author.expired,
    )


def author_label(change: HistoryEvent) -> str:
    if not change.time_us:
        return "(unknown)"
    if change.author.expired:
        return "(expired)"
    return change.author.name or "(anonymous)"


@dataclass(frozen=True, slots=True)
class Selection:
    """Filters for the changes of `timeline`.

    `since` and `until` are inclusive revisions or times. `author` is an `author_label`.
    """

    timeline: Timeline
    since: int | datetime | None = None
    until: int | datetime | None = None
    author: str | None = None

    async def changes(self, limit: int = 0) -> AsyncIterator[Change]:
        """Yield up to `limit` changes (0 for all), newest first, merging the groups by time."""
        newest = await self.timeline.now()  # waits for committed transactions
        for bound in (self.since, self.until):
            if isinstance(bound, int):
                await self.timeline.at(bound)  # rejects a range in several partitions
                # Such a bound is probably a Unix time that was passed as a revision.
                if bound in UNIX_TIMES and max(newest.values()) < UNIX_TIMES.start:
                    raise FutureRevision(
                        f"revision {bound} is in the future{unix_time_hint(bound)}"
                    )
        streams = {group: self._of_group(group, last, limit) for group, last in newest.items()}

        async def advance(group: int) -> HistoryEvent | None:
            head = await anext(streams[group], None)
            # The check follows the read, because a compaction may overtake the search.
            if head is None and await self._lacks_start(group):
                since = self.since
                start = since.isoformat() if isinstance(since, datetime) else f"revision {since}"
                oldest = await self.timeline.compacted_revision(group)
                raise Compacted(f"{start} {INCOMPLETE}", oldest)
            return head

        heads = {group: head for group in streams if (head := await advance(group))}
        while heads:
            group = max(heads, key=lambda candidate: heads[candidate].time_us)
            yield group, heads[group]
            limit -= 1
            if limit == 0:  # never true if the limit was 0
                return
            if head := await advance(group):
                heads[group] = head
            else:
                del heads[group]

    async def _lacks_start(self, group: int) -> bool:
        """Return whether the history may lack changes from `since` on."""
        if isinstance(self.since, datetime):
            # `since` is inclusive, so the history must reach the microsecond before it.
            time_us = max(1, to_microseconds(self.since) - 1)
            if group == self.timeline.groups[0]:  # one check covers all groups
                with suppress(InvalidRequest):  # the history must stay readable with a wrong clock
                    if await self.timeline.may_precede_undated(time_us):
                        return True
            return await self._starts_after(group, time_us)
        if not self.since:
            return False
        return self.since <= await self.timeline.compacted_revision(group)

    async def _revision_at(self, group: int, moment: datetime) -> int:
        """Return the revision of `group` at `moment`, or 0 if a compaction, a future `moment` or a
        wrong clock makes the revision unknown.
        """
        with suppress(Compacted, FutureRevision, InvalidRequest):
            results = await replace(self.timeline, groups=(group,)).resolve(to_microseconds(moment))
            return results[group].revision
        return 0

    async def _of_group(self, group: int, newest: int, limit: int) -> AsyncIterator[HistoryEvent]:
        """Yield the selected changes of `group` up to the revision `newest`, newest first."""
        # A time narrows the range of revisions if it can be converted to a revision. That can fail,
        # so the time of each change is checked too.
        since = self.since or 1
        until = self.until
        first_us = None
        last_us = None
        if isinstance(since, datetime):
            first_us = to_microseconds(since)
            since = await self._revision_at(group, since - timedelta(microseconds=1)) + 1
        if isinstance(until, datetime):
            last_us = to_microseconds(until)
            until = await self._revision_at(group, until)
            if not until and await self._starts_after(group, last_us):
                return
        # The node can apply the limit only if no change is filtered out here.
        is_filtered = (first_us, last_us, self.author) != (None, None, None)
        async for change in self.timeline.changes(
            group,
            after=since - 1,
            until=min(until or newest, newest),
            limit=0 if is_filtered else limit,
            allow_compacted=True,
        ):
            if (
                (first_us is None or change.time_us >= first_us)
                and (last_us is None or change.time_us <= last_us)
                and self.author in (None, author_label(change))
            ):
                yield change

    async def _starts_after(self, group: int, time_us: int) -> bool:
        """Return whether the retained history of `group` certainly starts after `time_us`."""
        result = (await replace(self.timeline, groups=(group,)).query_time(time_us))[group]
        return not (result.revision or result.undated_revision or result.misdated_revision)


async def writes(changes: AsyncIterator[Change]) -> AsyncIterator[tuple[int, list[HistoryEvent]]]:
    """Yield each *write*, which is the list of the changes of one revision, with its group."""
    write: list[HistoryEvent] = []
    write_group = 0
    write_revision = 0
    async for group, change in changes:
        revision = change.item.mod_revision
        if write and (group, revision) != (write_group, write_revision):
            yield write_group, write
            write = []
        write_group, write_revision = group, revision
        write.append(change)
    if write:
        yield write_group, write


def _kind_of(write: list[HistoryEvent]) -> str:
    kinds = {"put" if change.item.version else "delete" for change in write}
    return kinds.pop() if len(kinds) == 1 else "change"


def signature_of(group: int, write: list[HistoryEvent]) -> str:
    """Return a string that is equal for the revisions that may form one bulk change."""
    first = write[0]
    kind = _kind_of(write)
    if first.author.transaction:
        return first.author.transaction.hex()
    if first.author.range_delete:
        return f"range.{first.author.user}.{first.author.range_delete:x}"
    # A large range delete is applied in several revisions. If they lack the id `range_delete`, each
    # gets its own signature, because joining them would be a guess. A change that is listed as two
    # can be undone in two steps, but the undo of two wrongly joined changes would restore unrelated
    # keys.
    is_range_step = kind == "delete" and len(write) > 1 and not first.author.expired
    if kind == "change" or is_range_step or not first.time_us:
        return f"{group}.{first.item.mod_revision}"
    # Without auth, only the top-level directory distinguishes concurrent writers.
    directory = top_folder(first.item.key)
    if first.author.expired:  # expiries have no writer
        directory = b""
    return f"{kind}.{first.author.user}.{first.author.expired:d}.{directory.hex()}"


def is_series(signature: str) -> bool:
    """Return whether only the author, the time and the directory link the writes of `signature`."""
    return signature.startswith(("put.", "delete."))


@dataclass(slots=True)
class Bulk:
    """A `BulkChange` that is being collected. It changes no key twice."""

    signature: str
    """The `signature_of` each of its writes."""
    kind: str
    prefix: bytes
    first: HistoryEvent
    position: int
    """The index of the bulk's newest change among all changes, which are listed newest first."""
    end: int = 0
    """The index that follows the bulk's oldest change."""
    keys: set[bytes] = field(default_factory=set)
    spans: dict[int, Span] = field(default_factory=dict)
    """The revisions in each group. They may include the writes of other signatures."""

    def add(self, group: int, write: list[HistoryEvent]) -> None:
        """Add `write`, which is older than those added so far."""
        keys = [change.item.key for change in write]
        revision = write[0].item.mod_revision
        self.keys.update(keys)
        self.prefix = common_prefix([self.prefix, *keys])
        self.first = write[-1]
        last = self.spans[group].last if group in self.spans else revision
        self.spans[group] = Span(group, revision, last)
        if self.kind != _kind_of(write):
            self.kind = "change"

    def is_complete(self, time_us: int, position: int) -> bool:
        """Return whether a write at `time_us` and `position` is too far away to be added."""
        if not time_us or position - self.position > BULK_CHANGES_MAX:
            return True
        pause_us = abs(self.first.time_us - time_us)
        has_id = self.first.author.transaction or self.first.author.range_delete
        if has_id and position - self.end <= STALL_CHANGES_MAX:
            return pause_us > STALL_US_MAX
        return pause_us > BULK_GAP_US_MAX


class _BulkCollector:
    """Collects writes, which arrive newest first, into bulks.

    Every write joins a `Bulk`, because only the older writes that follow show whether the bulk
    reaches `BULK_KEYS_MIN`. A smaller bulk is output as its single changes.

    Concurrent writers interleave, so several bulks can grow at the same time. The output waits for
    the bulk of the newest pending change to be complete, so that the entries stay in order.
    """

    def __init__(self) -> None:
        self._pending: deque[tuple[HistoryEvent, Bulk, bool]] = deque()
        """The changes that await output: (change, its bulk, whether it is the bulk's newest)."""
        self._growing: dict[str, Bulk] = {}
        """The bulk that the next write of each signature may join."""
        self._oldest: dict[bytes, tuple[Bulk, int]] = {}
        """For each key, the bulk and the position of its oldest pending write."""
        self._position = 0
        """The number of changes so far."""

    def add(self, group: int, write: list[HistoryEvent]) -> None:
        first = write[0]
        signature = signature_of(group, write)
        bulk = self._growing.get(signature)
        if bulk is None or not self._may_join(bulk, write):
            bulk = Bulk(signature, _kind_of(write), first.item.key, first, self._position)
            self._growing[signature] = bulk
        # A bulk of `BULK_KEYS_MIN` keys is output as one entry, so further changes are not kept.
        for number, change in enumerate(write, len(bulk.keys)):
            if number >= BULK_KEYS_MIN:
                break
            self._pending.append((change, bulk, number == 0))
        bulk.add(group, write)
        for change in write:
            self._oldest[change.item.key] = bulk, self._position
        self._position += len(write)
        bulk.end = self._position

    def _may_join(self, bulk: Bulk, write: list[HistoryEvent]) -> bool:
        if bulk.is_complete(write[0].time_us, self._position):
            return False
        # Joining moves the write up to the bulk's position. The write must not meet or pass a newer
        # change of the same key, because the changes of each key must stay in order.
        return all(self._listed_at(change.item.key) < bulk.position for change in write)

    def _listed_at(self, key: bytes) -> int:
        """Return where the oldest pending write of `key` would be output, or -1 if it has none."""
        if key not in self._oldest:
            return -1
        bulk, position = self._oldest[key]
        return position if len(bulk.keys) < BULK_KEYS_MIN else bulk.position

    def pop_complete(self, time_us: int) -> Iterator[Event | Bulk]:
        """Yield the entries that the next write, which has the time `time_us`, cannot change."""
        while self._pending:
            _, bulk, _ = self._pending[0]
            if not bulk.is_complete(time_us, self._position):
                return
            yield from self._pop()

    def pop_all(self) -> Iterator[Event | Bulk]:
        while self._pending:
            yield from self._pop()

    def _pop(self) -> list[Event | Bulk]:
        """Remove the newest pending change, and return the entry that it stands for, if any."""
        change, bulk, is_newest = self._pending.popleft()
        if self._growing.get(bulk.signature) is bulk:
            del self._growing[bulk.signature]
        if len(bulk.keys) < BULK_KEYS_MIN:
            self._forget(change.item.key, bulk)
            return [as_event(change)]
        if not is_newest:
            return []
        for key in bulk.keys:
            self._forget(key, bulk)
        return [bulk]

    def _forget(self, key: bytes, bulk: Bulk) -> None:
        if key in self._oldest and self._oldest[key][0] is bulk:
            del self._oldest[key]


async def folded(changes: AsyncIterator[Change]) -> AsyncIterator[Event | Bulk]:
    """Yield `changes`, with each bulk change in the place of its newest change."""
    collector = _BulkCollector()
    async for group, write in writes(changes):
        for entry in collector.pop_complete(write[0].time_us):
            yield entry
        collector.add(group, write)
    for entry in collector.pop_all():
        yield entry
