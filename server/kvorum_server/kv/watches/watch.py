"""The watches of one group. Each receives every change in its key range, once and in order.

Watches at the same position form a *watch group*. A watch group reads each event once, and looks up
which of its watches cover the event's key.

When a watch group reaches the position of another, the two merge. A watch that starts in the past,
reconnects or was paused simply advances until it merges with the others.

Old events are read from storage and new ones from memory (see ``changes``), but the same code
delivers both. No event can therefore be lost or duplicated when a watch catches up.

A watch of idle keys needs progress notifications, or compaction would pass its position.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator
from dataclasses import dataclass, field

from kvorum_proto.kv_pb2 import EncodedWatchEvents, WatchEvent
from kvorum_server.kv.rows import REVISION_MAX, is_tombstone
from kvorum_server.kv.versions.mvcc import fill_item
from kvorum_server.kv.watches.changes import Change, Changes, Position
from kvorum_server.kv.watches.watch_index import WatchIndex
from kvorum_server.storage.time_slice import TimeSlice

NO_POSITION: Position = (REVISION_MAX + 1, 0)
"""A position after all events."""

EFFORT_BYTES = 256
"""The bytes of queued events that cost one unit of the effort in ``GroupWatches.advance``."""

READ_EFFORT = 16
"""The effort of reading an uncached large value, which may wait for the disk."""

JOINED_BYTES_MAX = 512 * 1024
"""The limit on the events in one message to a watch. A larger event gets its own message."""


@dataclass(frozen=True, slots=True)
class WatchFilter:
    key: bytes
    range_end: bytes
    """The exclusive end: empty for a single key, or a zero byte for no upper bound."""
    previous: bool = False
    """Whether each event includes the version that it replaced."""
    without_puts: bool = False
    without_deletes: bool = False
    includes_compacted: bool = False
    """Whether etcd's rules apply: hidden revisions count as compacted, and the watch may start at
    the compacted revision itself, whose events have no previous values.
    """


@dataclass(slots=True, eq=False)
class GroupWatch:
    connection: int
    number: int
    """The watch's id, which is unique within ``connection``."""
    watch_filter: WatchFilter
    position: Position
    """The next event that a paused watch needs. It is not updated while the watch is active."""
    began_at: Position = (0, 0)
    """``Changes.next_position`` at the watch's creation, or (0, 0) if it has a start revision.

    Progress notifications for an earlier position exclude this watch. Its client would otherwise
    resume from there, and receive events from before the watch was created.
    """
    watch_group: WatchGroup | None = None
    """None while the watch is paused."""

    def oldest_revision(self, changes: Changes) -> int:
        """Return the oldest revision at which this watch may start or resume."""
        if self.watch_filter.includes_compacted:
            return changes.oldest_stored_revision()
        return changes.oldest_revision


@dataclass(slots=True, eq=False)
class Subscribers:
    """Watches with the same range, options and position, and the events queued for them. The events
    are encoded once, so ten thousand such watches cost little more than one.
    """

    watch_filter: WatchFilter
    watches: dict[GroupWatch, None] = field(default_factory=dict)
    queued: list[bytes] = field(default_factory=list)
    """The encoded ``WatchEvent`` messages for the next ``take_queued``."""

    @property
    def key(self) -> bytes:
        return self.watch_filter.key

    @property
    def range_end(self) -> bytes:
        return self.watch_filter.range_end


class WatchGroup:
    """Watches that next need the event at ``position``, which may be in the future."""

    __slots__ = ("_index", "_queued", "_subscribers", "count", "position")

    def __init__(self, position: Position) -> None:
        self.position = position
        self.count = 0
        self._subscribers: dict[WatchFilter, Subscribers] = {}
        self._index: WatchIndex[Subscribers] = WatchIndex()
        self._queued: list[Subscribers] = []

    def add(self, watch: GroupWatch) -> None:
        """Add `watch`, which must have reached ``self.position``."""
        watch_filter = watch.watch_filter
        subscribers = self._subscribers.get(watch_filter)
        if subscribers is None:
            subscribers = self._subscribers[watch_filter] = Subscribers(watch_filter)
            self._index.add(subscribers)
        subscribers.watches[watch] = None
        watch.watch_group = self
        self.count += 1

    def remove(self, watch: GroupWatch) -> None:
        """Remove `watch`, and save its progress in ``watch.position``."""
        subscribers = self._subscribers[watch.watch_filter]
        del subscribers.watches[watch]
        if not subscribers.watches:
            del self._subscribers[watch.watch_filter]
            self._index.remove(subscribers)
        watch.watch_group = None
        watch.position = self.position
        self.count -= 1

    def watches(self) -> list[GroupWatch]:
        return [
            watch for subscribers in self._subscribers.values() for watch in subscribers.watches
        ]

    def deliver(self, change: Change, changes: Changes) -> int:
        """Queue `change` for each matching watch, and return the effort spent."""
        (revision, _), key, version, _ = change
        found = self._index.find(key)
        if not found:
            return 0
        deletes = is_tombstone(version)
        encodings: dict[bool, bytes] = {}
        effort = 0
        for subscribers in found:
            watch_filter = subscribers.watch_filter
            is_filtered = watch_filter.without_deletes if deletes else watch_filter.without_puts
            if is_filtered:
                continue
            has_previous = watch_filter.previous
            # By etcd's rules, a version that was replaced at a compacted or hidden revision is
            # gone.
            if watch_filter.includes_compacted and revision <= changes.visible_revision:
                has_previous = False
            encoded = encodings.get(has_previous)
            if encoded is None:
                event = WatchEvent()
                reads = changes.values.reads
                version = changes.complete(key, version)
                effort += (changes.values.reads - reads) * READ_EFFORT
                fill_item(event.item, key, version)
                if deletes and changes.is_expiry(revision):
                    event.expired = True
                old = changes.before(change) if has_previous else None
                if old is not None:
                    fill_item(event.previous, key, old)
                encoded = encodings[has_previous] = event.SerializeToString()
            if not subscribers.queued:
                self._queued.append(subscribers)
            subscribers.queued.append(encoded)
            effort += 1 + len(subscribers.watches) * len(encoded) // EFFORT_BYTES
        return effort

    def take_queued(self) -> list[tuple[GroupWatch, bytes]]:
        """Return and clear the queued events, as encoded WatchEvents without a watch id."""
        queued = []
        for subscribers in self._queued:
            for joined in _join(subscribers.queued):
                queued += [(watch, joined) for watch in subscribers.watches]
            subscribers.queued = []
        self._queued = []
        return queued


def _join(events: list[bytes]) -> Iterator[bytes]:
    """Yield encoded WatchEvents messages, each with up to ``JOINED_BYTES_MAX`` of `events`."""
    begin = size = 0
    for end, event in enumerate(events):
        size += len(event)
        if size > JOINED_BYTES_MAX and end > begin:
            yield EncodedWatchEvents(events=events[begin:end]).SerializeToString()
            begin = end
            size = len(event)
    yield EncodedWatchEvents(events=events[begin:]).SerializeToString()


class GroupWatches:
    """The watches that this node serves for one group. ``members`` includes the paused ones."""

    __slots__ = ("_positions", "_queued", "_watch_groups", "members")

    def __init__(self) -> None:
        self.members: dict[GroupWatch, None] = {}
        self._watch_groups: dict[Position, WatchGroup] = {}
        self._positions: list[Position] = []
        """The positions of the watch groups, in ascending order."""
        self._queued: list[tuple[GroupWatch, bytes]] = []

    # --- Adding and removing watches ---

    def begin(self, watch: GroupWatch) -> None:
        """Register `watch`. It is paused until :meth:`join`."""
        self.members[watch] = None

    def end(self, watch: GroupWatch) -> None:
        self.park(watch)
        del self.members[watch]

    def join(self, watch: GroupWatch) -> None:
        """Start or resume the delivery to `watch`, from its position."""
        assert watch.watch_group is None, "the watch is already in a watch group"
        watch_group = self._watch_groups.get(watch.position)
        if watch_group is None:
            watch_group = WatchGroup(watch.position)
            self._add(watch_group)
        watch_group.add(watch)

    def park(self, watch: GroupWatch) -> None:
        """Pause the delivery to `watch` until :meth:`join`. Idempotent."""
        watch_group = watch.watch_group
        if watch_group is not None:
            watch_group.remove(watch)
            if not watch_group.count:
                self._remove(watch_group)

    def _add(self, watch_group: WatchGroup) -> None:
        assert watch_group.position not in self._watch_groups, (
            "a watch group already has this position"
        )
        self._watch_groups[watch_group.position] = watch_group
        insort(self._positions, watch_group.position)

    def _remove(self, watch_group: WatchGroup) -> None:
        del self._watch_groups[watch_group.position]
        del self._positions[bisect_left(self._positions, watch_group.position)]

    # --- Delivery ---

    def has_work(self, changes: Changes) -> bool:
        return bool(self._positions) and self._positions[0] < changes.next_position

    def too_old(self, changes: Changes) -> list[GroupWatch]:
        """Pause and return the active watches whose next events are compacted. The caller ends
        them.
        """
        ended: list[GroupWatch] = []
        count = bisect_left(self._positions, (changes.visible_revision + 1, 0))
        for position in self._positions[:count]:
            for watch in self._watch_groups[position].watches():
                if position[0] < watch.oldest_revision(changes):
                    self.park(watch)
                    ended.append(watch)
        return ended

    def advance(self, changes: Changes, effort: int) -> int:
        """Queue events from `changes` for ``take_queued``, and return the remaining `effort`.

        `effort` limits the work of this call. Reading an event costs 1, and queuing it costs extra.
        The next call continues where this one stopped.
        """
        # Spend half of the effort on the watches that are furthest ahead, so that a slow catch-up
        # never delays them. Spend the rest on those furthest behind: they merge with the others on
        # their way, so watches that resume at different positions share one pass over the history.
        for newest_first, reserve in ((True, effort - effort // 2), (False, 0)):
            time_slice = changes.time_slice()
            while effort > reserve:
                due = bisect_left(self._positions, changes.next_position)
                if not due:
                    return effort
                position = self._positions[due - 1 if newest_first else 0]
                effort = self._run(
                    self._watch_groups[position], changes, effort, reserve, time_slice
                )
        return effort

    def _run(
        self,
        watch_group: WatchGroup,
        changes: Changes,
        effort: int,
        reserve: int,
        time_slice: TimeSlice,
    ) -> int:
        """Queue events for `watch_group` until none are left or `effort` has dropped to `reserve`,
        the share of other watches. Return the remaining effort.
        """
        self._remove(watch_group)
        position = changes.next_position
        merge_position = self._next_position(watch_group)
        is_buffered = changes.is_buffered(watch_group.position)
        reads = changes.values.reads
        for change in changes.since(watch_group.position):
            if merge_position <= change[0]:
                watch_group = self._gather(watch_group, change[0])
                merge_position = self._next_position(watch_group)
            if effort <= reserve:
                position = change[0]
                break
            effort -= 1 + watch_group.deliver(change, changes)
            has_read_storage = not is_buffered or changes.values.reads != reads
            if has_read_storage and time_slice.is_over():
                effort = min(effort, reserve)
        watch_group = self._gather(watch_group, position)
        self._queued += watch_group.take_queued()
        self._add(watch_group)
        return effort

    def _next_position(self, watch_group: WatchGroup) -> Position:
        """Return the lowest position that is not behind `watch_group`, or ``NO_POSITION``. The
        caller must have removed `watch_group` from ``self._watch_groups``, or the result would be
        the position of `watch_group` itself.
        """
        ahead = bisect_left(self._positions, watch_group.position)
        return self._positions[ahead] if ahead < len(self._positions) else NO_POSITION

    def _gather(self, watch_group: WatchGroup, position: Position) -> WatchGroup:
        """Advance `watch_group` to `position`, and return it merged with every group that it
        reaches or passes. The events before `position` must already be queued for `watch_group`.
        """
        while (merge_position := self._next_position(watch_group)) <= position:
            other = self._watch_groups[merge_position]
            self._remove(other)
            self._queued += watch_group.take_queued()
            # Move the watches of the smaller group.
            if other.count > watch_group.count:
                watch_group, other = other, watch_group
            for watch in other.watches():
                watch_group.add(watch)
        watch_group.position = position
        return watch_group

    def take_queued(self) -> list[tuple[GroupWatch, bytes]]:
        """Return and clear the collected results of ``WatchGroup.take_queued``, in order."""
        queued, self._queued = self._queued, []
        return queued

    def check_invariants(self) -> None:
        assert self._positions == sorted(self._watch_groups), (
            "the positions differ from the watch groups"
        )
        for position, watch_group in self._watch_groups.items():
            assert watch_group.position == position, "a watch group has the wrong position"
            assert watch_group.count == len(watch_group.watches()) > 0, "wrong or zero watch count"
            assert all(watch.watch_group is watch_group for watch in watch_group.watches()), (
                "a watch refers to another watch group"
            )
        joined = sum(watch_group.count for watch_group in self._watch_groups.values())
        assert joined == sum(watch.watch_group is not None for watch in self.members)
