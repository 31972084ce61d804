"""Select past changes by time and author, and fold the changes of a bulk operation."""

from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import NamedTuple

from kvorum._core.results import event_of
from kvorum._errors import Compacted, FutureRevision, InvalidRequest
from kvorum._kv.timeline import UNIX_TIMES, Timeline, as_point, unix_time_hint
from kvorum._types import Event, Time
from kvorum._undo.range_deletes import RANGE_SIGNATURE, RangeDelete, common_prefix, may_be_step
from kvorum_proto.command_pb2 import HistoryEvent
from kvorum_proto.kv_pb2 import WatchEvent
from kvorum_proto.times import from_microseconds, to_microseconds

BULK_KEYS_MIN = 10
BULK_GAP_US_MAX = 500_000
"""A longer pause ends a bulk change."""
BULK_CHANGES_MAX = 100_000
"""A bulk change ends this many changes later, so that a steady load does not extend it forever."""
RANGE_DELETES_MAX = 64
"""The number of range deletes that a step is compared with."""

Change = tuple[int, HistoryEvent]
"""A change with its group."""


class Span(NamedTuple):
    """An inclusive range of revisions in a group."""

    group: int
    first: int
    last: int


@dataclass(frozen=True, slots=True)
class BulkChange:
    """A transaction, or one author's puts or deletes in quick succession, of ten or more keys.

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
    revisions = [one for one in (start, end) if isinstance(one, int) and one]
    times = [one for one in (start, end) if isinstance(one, datetime)]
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
    return "(expired)" if change.author.expired else change.author.name or "(anonymous)"


@dataclass(frozen=True, slots=True)
class Selection:
    """Filters for the changes of `timeline`. The bounds are inclusive."""

    timeline: Timeline
    since: int | datetime | None = None
    until: int | datetime | None = None
    author: str | None = None

    async def changes(self, limit: int = 0) -> AsyncIterator[Change]:
        """Yield up to `limit` changes, newest first, with the groups merged by time."""
        self.timeline.require("the history of a prefix, or with a filter,")
        newest = await self.timeline.now()  # waits for committed transactions
        for bound in (self.since, self.until):
            if isinstance(bound, int):
                await self.timeline.at(bound)  # rejects a range in several partitions
                if bound in UNIX_TIMES and max(newest.values()) < UNIX_TIMES.start:
                    raise FutureRevision(
                        f"revision {bound} is in the future{unix_time_hint(bound)}"
                    )
        streams = {group: self._of_group(group, last, limit) for group, last in newest.items()}
        heads = {g: head for g, one in streams.items() if (head := await anext(one, None))}
        while heads:
            group = max(heads, key=lambda one: heads[one].time_us)
            yield group, heads[group]
            if (limit := limit - 1) == 0:
                return
            if head := await anext(streams[group], None):
                heads[group] = head
            else:
                del heads[group]

    async def _revision_at(self, group: int, moment: datetime) -> int:
        """Return 0 if it is unknown. The history must stay readable if a clock was wrong."""
        with suppress(Compacted, FutureRevision, InvalidRequest):
            return (await replace(self.timeline, groups=(group,)).at(moment))[group]
        return 0

    async def _of_group(self, group: int, newest: int, limit: int) -> AsyncIterator[HistoryEvent]:
        since, until, first_us, last_us = self.since or 1, self.until, None, None
        if isinstance(since, datetime):
            first_us = to_microseconds(since)
            since = await self._revision_at(group, since - timedelta(microseconds=1)) + 1
        if isinstance(until, datetime):
            last_us = to_microseconds(until)
            until = await self._revision_at(group, until)
            if not until and await self._starts_after(group, last_us):
                return
        async for change in self.timeline.changes(
            group,
            after=since - 1,
            until=min(until or newest, newest),
            limit=limit if (first_us, last_us, self.author) == (None, None, None) else 0,
            allow_compacted=True,
        ):
            if (
                (first_us is None or change.time_us >= first_us)
                and (last_us is None or change.time_us <= last_us)
                and self.author in (None, author_label(change))
            ):
                yield change

    async def _starts_after(self, group: int, time_us: int) -> bool:
        result = (await replace(self.timeline, groups=(group,)).query_time(time_us))[group]
        return not (result.revision or result.undated_revision or result.misdated_revision)


async def writes(changes: AsyncIterator[Change]) -> AsyncIterator[tuple[int, list[HistoryEvent]]]:
    """Yield the changes of each revision together, with their group."""
    position, write = (0, 0), list[HistoryEvent]()
    async for group, change in changes:
        if write and position != (group, change.item.mod_revision):
            yield position[0], write
            write = []
        position = group, change.item.mod_revision
        write.append(change)
    if write:
        yield position[0], write


def _kind_of(write: list[HistoryEvent]) -> str:
    kinds = {"put" if change.item.version else "delete" for change in write}
    return kinds.pop() if len(kinds) == 1 else "change"


def _signature_of(group: int, write: list[HistoryEvent]) -> str:
    """Return a string that is equal for the revisions that may form one bulk change."""
    first, kind = write[0], _kind_of(write)
    if first.author.transaction:
        return first.author.transaction.hex()
    if kind == "change" or not first.time_us:
        return f"{group}.{first.item.mod_revision}"
    # Without auth, only the top-level directory distinguishes concurrent writers.
    directory = first.item.key[: first.item.key.find(b"/", 1, 64) + 1]
    if first.author.expired:
        directory = b""
    return f"{kind}.{first.author.user}.{first.author.expired:d}.{directory.hex()}"


def is_part_of(signature: str, group: int, write: list[HistoryEvent]) -> bool:
    """Return whether `write`, which is in the spans of a `Bulk`, belongs to that bulk change."""
    if signature.startswith(RANGE_SIGNATURE):
        return may_be_step(write)  # the spans contain nothing but the steps
    if len(write) > 1 and may_be_step(write):
        return False
    return _signature_of(group, write) == signature


class _SignedWrite(NamedTuple):
    group: int
    write: list[HistoryEvent]
    signature: str


async def _signed_writes(changes: AsyncIterator[Change]) -> AsyncIterator[_SignedWrite]:
    """Yield each write with its signature. Each range delete has its own.

    The writes are delayed, because a step with a single key is only recognized from the other
    steps, which may be older.
    """
    ranges: deque[RangeDelete] = deque(maxlen=RANGE_DELETES_MAX)
    delayed: deque[_SignedWrite] = deque()
    delayed_changes = 0

    def find_range(group: int, write: list[HistoryEvent]) -> RangeDelete | None:
        for candidate in reversed(ranges):
            is_near = abs(candidate.time_us - write[0].time_us) <= BULK_GAP_US_MAX
            if is_near and candidate.accepts(group, write):
                return candidate
        return None

    def pop() -> _SignedWrite:
        group, write, signature = delayed.popleft()
        if len(write) == 1 and may_be_step(write) and (found := find_range(group, write)):
            found.add(group, write)
            signature = found.signature
        return _SignedWrite(group, write, signature)

    async for group, write in writes(changes):
        signature = _signature_of(group, write)
        if len(write) > 1 and may_be_step(write):
            found = find_range(group, write)
            if found is None:
                found = RangeDelete.ending_with(group, write)
                ranges.append(found)
            found.add(group, write)
            signature = found.signature
        delayed.append(_SignedWrite(group, write, signature))
        delayed_changes += len(write)
        while delayed:
            newest = delayed[0].write
            is_undecided = len(newest) == 1 and may_be_step(newest)
            is_near = abs(newest[0].time_us - write[0].time_us) <= BULK_GAP_US_MAX
            if is_undecided and is_near and delayed_changes <= BULK_CHANGES_MAX:
                break
            delayed_changes -= len(newest)
            yield pop()
    while delayed:
        yield pop()


@dataclass(slots=True)
class Bulk:
    """A `BulkChange` that is being collected. It changes no key twice."""

    signature: str
    kind: str
    prefix: bytes
    first: HistoryEvent
    position: int
    """The number of later changes."""
    keys: set[bytes] = field(default_factory=set)
    spans: dict[int, list[Span]] = field(default_factory=dict)
    """The revisions in each group: one span, or one for each step of a range delete."""

    def add(self, group: int, write: list[HistoryEvent]) -> None:
        keys, revision = [change.item.key for change in write], write[0].item.mod_revision
        self.keys.update(keys)
        self.prefix = common_prefix([self.prefix, *keys])
        self.first = write[-1]
        spans = self.spans.setdefault(group, [])
        if spans and not self.signature.startswith(RANGE_SIGNATURE):
            spans[0] = Span(group, revision, spans[0].last)
        else:
            spans.append(Span(group, revision, revision))
        if self.kind != _kind_of(write):
            self.kind = "change"

    def is_complete(self, time_us: int, position: int) -> bool:
        is_paused = not time_us or abs(self.first.time_us - time_us) > BULK_GAP_US_MAX
        return is_paused or position - self.position > BULK_CHANGES_MAX


async def folded(changes: AsyncIterator[Change]) -> AsyncIterator[Event | Bulk]:
    """Yield `changes`, with each bulk change in the place of its newest change."""
    pending: deque[tuple[HistoryEvent, Bulk, bool]] = deque()
    growing: dict[str, Bulk] = {}
    listed_at: dict[bytes, int] = {}
    position = 0

    def pop() -> list[Event | Bulk]:
        change, bulk, is_newest = pending.popleft()
        if growing.get(bulk.signature) is bulk:
            del growing[bulk.signature]
        for key in bulk.keys if is_newest else ():
            if listed_at[key] == bulk.position:
                del listed_at[key]
        if len(bulk.keys) < BULK_KEYS_MIN:
            return [as_event(change)]
        return [bulk] if is_newest else []

    async for group, write, signature in _signed_writes(changes):
        first = write[0]
        while pending and pending[0][1].is_complete(first.time_us, position):
            for line in pop():
                yield line
        bulk = growing.get(signature)
        if (
            bulk is None
            or bulk.is_complete(first.time_us, position)
            # The changes of each key must stay in order.
            or any(listed_at.get(one.item.key, -1) >= bulk.position for one in write)
        ):
            bulk = Bulk(signature, _kind_of(write), first.item.key, first, position)
            growing[signature] = bulk
        for number, change in zip(range(len(bulk.keys), BULK_KEYS_MIN), write, strict=False):
            pending.append((change, bulk, number == 0))
        bulk.add(group, write)
        listed_at.update((one.item.key, bulk.position) for one in write)
        position += len(write)
    while pending:
        for line in pop():
            yield line
