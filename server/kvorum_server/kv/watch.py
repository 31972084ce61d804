"""The watches of a group: each is told every change of its range, once, in order.

A watch has a *position* in the history of its group: the first event that it has not had. Watches
at the same position are a *watch group*: they share an index and read together, and where one
arrives at the position of another the two become one. So a watch that began long ago, came back, or
was paused goes on at its position until it is where everybody is. Nothing is handed over between
"old" and "new" events, so nothing can be lost or repeated there. Only where the events come from
differs (see ``changes``).
"""

from bisect import bisect_left, insort
from collections.abc import Iterator
from dataclasses import dataclass, field

from kvorum_proto.kv_pb2 import EncodedWatchEvents, WatchEvent
from kvorum_server.kv.changes import Change, Changes, Position
from kvorum_server.kv.mvcc import fill_item
from kvorum_server.kv.rows import REVISION_MAX, is_tombstone
from kvorum_server.kv.watch_index import WatchIndex

NOWHERE: Position = (REVISION_MAX + 1, 0)

EFFORT_BYTES = 256
"""To deliver so many bytes is as much work as to look at an event."""

JOINED_BYTES_MAX = 512 * 1024
"""Events for one watch that travel together."""


@dataclass(frozen=True, slots=True)
class WatchFilter:
    """What a watch wants to be told: of a range, as commands name it, and how."""

    key: bytes
    range_end: bytes
    previous: bool = False
    without_puts: bool = False
    without_deletes: bool = False


@dataclass(slots=True, eq=False)
class GroupWatch:
    """One watch of one connection."""

    connection: int
    number: int
    watch_filter: WatchFilter
    position: Position
    """Where it goes on while it is parked; in a watch group, the watch group knows."""
    began_at: Position = (0, 0)
    """Where now was, if it was to begin now: its client learns that from a progress mark."""
    watch_group: "WatchGroup | None" = None


@dataclass(slots=True, eq=False)
class Subscribers:
    """The watches of a watch group that have the same filter, and what they have not been handed
    yet.

    An event is encoded once for each form of it, and what a turn has for them is joined once;
    members only add their ids. So it costs little more to tell ten thousand watches of one range
    than to tell one.
    """

    watch_filter: WatchFilter
    watches: dict[GroupWatch, None] = field(default_factory=dict)
    told: list[bytes] = field(default_factory=list)

    @property
    def key(self) -> bytes:
        """For the index."""
        return self.watch_filter.key

    @property
    def range_end(self) -> bytes:
        """For the index."""
        return self.watch_filter.range_end


class WatchGroup:
    """Watches that have had the same events: all before ``position``.

    The position may be in the future: then the group waits until history gets there.
    """

    __slots__ = ("_index", "_subscribers", "_told", "count", "position")

    def __init__(self, position: Position) -> None:
        self.position = position
        self.count = 0
        self._subscribers: dict[WatchFilter, Subscribers] = {}
        self._index: WatchIndex[Subscribers] = WatchIndex()
        self._told: list[Subscribers] = []

    def add(self, watch: GroupWatch) -> None:
        """A watch that is at the position of the watch group."""
        watch_filter = watch.watch_filter
        subscribers = self._subscribers.get(watch_filter)
        if subscribers is None:
            subscribers = self._subscribers[watch_filter] = Subscribers(watch_filter)
            self._index.add(subscribers)
        subscribers.watches[watch] = None
        watch.watch_group = self
        self.count += 1

    def remove(self, watch: GroupWatch) -> None:
        """A watch leaves, with the position."""
        subscribers = self._subscribers[watch.watch_filter]
        del subscribers.watches[watch]
        if not subscribers.watches:
            del self._subscribers[watch.watch_filter]
            self._index.remove(subscribers)
        watch.watch_group, watch.position = None, self.position
        self.count -= 1

    def watches(self) -> list[GroupWatch]:
        """All of them."""
        return [
            watch for subscribers in self._subscribers.values() for watch in subscribers.watches
        ]

    def tell(self, change: Change, changes: Changes) -> int:
        """Tells an event to all who want it, encoded once for each form; the effort of it."""
        _, key, version, _ = change
        found = self._index.find(key)
        if not found:
            return 0
        deletes = is_tombstone(version)
        forms: dict[bool, bytes] = {}
        effort = 0
        for subscribers in found:
            watch_filter = subscribers.watch_filter
            if watch_filter.without_deletes if deletes else watch_filter.without_puts:
                continue
            encoded = forms.get(watch_filter.previous)
            if encoded is None:
                event = WatchEvent()
                fill_item(event.item, key, version)
                old = changes.before(change) if watch_filter.previous else None
                if old is not None:
                    fill_item(event.previous, key, old)
                encoded = forms[watch_filter.previous] = event.SerializeToString()
            if not subscribers.told:
                self._told.append(subscribers)
            subscribers.told.append(encoded)
            effort += 1 + len(subscribers.watches) * len(encoded) // EFFORT_BYTES
        return effort

    def take_told(self) -> list[tuple[GroupWatch, bytes]]:
        """What the members were told since the last call: encoded WatchEvents without an id."""
        told = []
        for subscribers in self._told:
            for joined in _join(subscribers.told):
                told += [(watch, joined) for watch in subscribers.watches]
            subscribers.told = []
        self._told = []
        return told


def _join(events: list[bytes]) -> Iterator[bytes]:
    """Encoded events as WatchEvents that fit into a frame, or hold a single one."""
    begin = size = 0
    for end, event in enumerate(events):
        size += len(event)
        if size > JOINED_BYTES_MAX and end > begin:
            yield EncodedWatchEvents(events=events[begin:end]).SerializeToString()
            begin, size = end, len(event)
    yield EncodedWatchEvents(events=events[begin:]).SerializeToString()


class GroupWatches:
    """All watches of a group; ``members`` has the parked ones as well."""

    __slots__ = ("_positions", "_told", "_watch_groups", "members")

    def __init__(self) -> None:
        self.members: dict[GroupWatch, None] = {}
        self._watch_groups: dict[Position, WatchGroup] = {}
        self._positions: list[Position] = []
        """Those of the watch groups, ascending."""
        self._told: list[tuple[GroupWatch, bytes]] = []

    # --- Coming and going ---

    def begin(self, watch: GroupWatch) -> None:
        """A new watch, parked at its position."""
        self.members[watch] = None

    def end(self, watch: GroupWatch) -> None:
        """A watch is over."""
        self.park(watch)
        del self.members[watch]

    def join(self, watch: GroupWatch) -> None:
        """A parked watch goes on from its position."""
        assert watch.watch_group is None, "a watch is in one watch group"
        watch_group = self._watch_groups.get(watch.position)
        if watch_group is None:
            watch_group = WatchGroup(watch.position)
            self._add(watch_group)
        watch_group.add(watch)

    def park(self, watch: GroupWatch) -> None:
        """A watch is told nothing more until it joins again. Idempotent."""
        watch_group = watch.watch_group
        if watch_group is not None:
            watch_group.remove(watch)
            if not watch_group.count:
                self._remove(watch_group)

    def _add(self, watch_group: WatchGroup) -> None:
        assert watch_group.position not in self._watch_groups, (
            "watch groups have different positions"
        )
        self._watch_groups[watch_group.position] = watch_group
        insort(self._positions, watch_group.position)

    def _remove(self, watch_group: WatchGroup) -> None:
        del self._watch_groups[watch_group.position]
        del self._positions[bisect_left(self._positions, watch_group.position)]

    # --- Being told ---

    def has_work(self, changes: Changes) -> bool:
        """Whether anybody has not been told all that has happened."""
        return bool(self._positions) and self._positions[0] < changes.next_position

    def too_old(self, changes: Changes) -> list[GroupWatch]:
        """Parks the watches whose next events were compacted; they cannot go on."""
        ended: list[GroupWatch] = []
        while self._positions and self._positions[0][0] < changes.oldest_revision:
            watches = self._watch_groups[self._positions[0]].watches()
            for watch in watches:
                self.park(watch)
            ended += watches
        return ended

    def advance(self, changes: Changes, effort: int) -> int:
        """Tells the watches what they have not had, as far as the effort goes; what is left of it.

        What was told is in ``take_told``.

        A watch group stops between two events and goes on in the next turn. One half of the effort
        goes to those who are nearly there, so that nobody who is up to date waits for somebody's
        ancient history; the other half to those who are farthest behind, who take along whom they
        meet. So ten thousand watches that come back at ten thousand positions read the history
        once.

        Only what has been applied in this turn or before is told.
        """
        for foremost, floor in ((True, effort - effort // 2), (False, 0)):
            while effort > floor:
                due = bisect_left(self._positions, changes.next_position)
                if not due:
                    return effort
                position = self._positions[due - 1 if foremost else 0]
                effort = self._run(self._watch_groups[position], changes, effort, floor)
        return effort

    def _run(self, watch_group: WatchGroup, changes: Changes, effort: int, floor: int) -> int:
        """One watch group goes on, until it is up to date or the effort is down at the floor."""
        self._remove(watch_group)
        position = changes.next_position
        meeting = self._next_position(watch_group)
        for change in changes.since(watch_group.position):
            if meeting <= change[0]:
                watch_group = self._gather(watch_group, change[0])
                meeting = self._next_position(watch_group)
            if effort <= floor:
                position = change[0]
                break
            effort -= 1 + watch_group.tell(change, changes)
        watch_group = self._gather(watch_group, position)
        self._told += watch_group.take_told()
        self._add(watch_group)
        return effort

    def _next_position(self, watch_group: WatchGroup) -> Position:
        """Where a running watch group would meet the next one."""
        ahead = bisect_left(self._positions, watch_group.position)
        return self._positions[ahead] if ahead < len(self._positions) else NOWHERE

    def _gather(self, watch_group: WatchGroup, position: Position) -> WatchGroup:
        """A running watch group arrives at a position, with all whom it has met on its way."""
        while (meeting := self._next_position(watch_group)) <= position:
            other = self._watch_groups[meeting]
            self._remove(other)
            self._told += watch_group.take_told()
            if other.count > watch_group.count:
                watch_group, other = other, watch_group
            for watch in other.watches():
                watch_group.add(watch)
        watch_group.position = position
        return watch_group

    def take_told(self) -> list[tuple[GroupWatch, bytes]]:
        """What watches were told since the last call, in order: WatchEvents without an id."""
        told, self._told = self._told, []
        return told

    def check_invariants(self) -> None:
        """Raises AssertionError when a watch is not where it should be.

        Watch groups are not empty and have different positions; a watch is in one watch group or is
        *parked* with its position.
        """
        assert self._positions == sorted(self._watch_groups), (
            "positions are those of the watch groups"
        )
        for position, watch_group in self._watch_groups.items():
            assert watch_group.position == position, "a watch group is found where it is"
            assert watch_group.count == len(watch_group.watches()) > 0, "a watch group has watches"
            assert all(watch.watch_group is watch_group for watch in watch_group.watches()), (
                "and they know it"
            )
        joined = sum(watch_group.count for watch_group in self._watch_groups.values())
        assert joined == sum(watch.watch_group is not None for watch in self.members)
