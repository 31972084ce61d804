"""The watches of a node's clients: who watches what in which group, and what a turn has for them.

Watches belong to connections and to groups. Here is who knows both: it begins and ends watches,
keeps the limits, parks the watches of a connection whose client is slow, and at the end of a turn,
when the turn's rows are written, lets each group tell its watches what has happened (``kv.watch``
says how).
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvorum_proto.command_pb2 import (
    BUSY,
    COMPACTED,
    INVALID_REQUEST,
    LIMIT_EXCEEDED,
    TOO_STALE,
    UNAUTHENTICATED,
    WRONG_GROUP,
    Error,
    ErrorCode,
)
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_server.auth.tokens import Identity
from kvorum_server.auth.user_limits import exceeded_limit
from kvorum_server.config import Config
from kvorum_server.events import WatchesAsked
from kvorum_server.kv.changes import Changes, Position
from kvorum_server.kv.machine import KvMachine
from kvorum_server.kv.watch import GroupWatch, GroupWatches, WatchFilter
from kvorum_server.kv.watch_index import KEY_SPACE_END
from kvorum_server.multigroup.access import Access
from kvorum_server.replica.outbox import Outbox
from kvorum_server.types import GroupId

if TYPE_CHECKING:
    from kvorum_server.replica.replica import Replica

BUSY_RETRY_MS = 1000


@dataclass(slots=True)
class ConnectionWatches:
    """What one connection watches."""

    watches: dict[int, tuple[GroupId, GroupWatch]] = field(default_factory=dict)
    is_paused: bool = False
    newest: int = 0
    """The last watch that was asked for."""
    identity: Identity | None = None
    """Whose rights count."""

    @property
    def user(self) -> int | None:
        """The number of the user; None without auth."""
        return None if self.identity is None else self.identity.number

    def reached(self, group: GroupId, end: Position) -> tuple[Position, int]:
        """All its watches in a group have had everything before a position, at most ``end``; and
        the newest watch that may be told so.

        One that began now, while another was far behind, must not take that one's position for its
        own beginning: the mark is not for it, nor for those after it.
        """
        watches = [watch for of, watch in self.watches.values() if of == group]
        positions = [
            one.position if one.watch_group is None else one.watch_group.position for one in watches
        ]
        position = min([end, *positions])
        if position == end:
            return position, self.newest
        not_yet = [one.number - 1 for one in watches if one.began_at > position]
        return position, min([self.newest, *not_yet])


class WatchManager:
    """The watches of one Host; ``replicas`` is the Host's own table.

    Any replica serves, from what it has applied; where it has got its state from, log or snapshot,
    makes no difference. While nobody watches, a turn costs one look at an empty dictionary.
    """

    def __init__(
        self, config: Config, replicas: Mapping[GroupId, "Replica"], access: Access
    ) -> None:
        self._config = config
        self._access = access
        self._judged_by = access.version
        self._replicas = replicas
        self._watchers: dict[int, ConnectionWatches] = {}
        self._groups: dict[GroupId, GroupWatches] = {}
        self._due_marks: dict[tuple[int, GroupId], bool] = {}
        """Connections that are to be told how far they are in a group; True: now, not only when
        they are up to date."""
        self._marks_due_at = 0
        self._in_touch_at: dict[GroupId, int] = {}
        """When a replica was seen last to be up to date or to lead."""
        self.count = 0
        self._by_user: Counter[int | None] = Counter()

    # --- What the clients want ---

    def ask(self, event: WatchesAsked, outbox: Outbox) -> None:
        """Begins and ends watches of a connection."""
        watcher = self._watchers.setdefault(
            event.connection, ConnectionWatches(identity=event.identity)
        )
        for created in event.created:
            assert created.watch > watcher.newest, "the ids of watches rise"
            watcher.newest = created.watch
            refusal = self._refuse(event.connection, watcher, created)
            if refusal is None:
                self._begin(event.connection, watcher, created)
            else:
                outbox.watched(event.connection).ended.append((created.watch, refusal))
        for number in event.cancelled:
            self._forget(watcher, number)
        for group in event.progress:
            self._due_marks[event.connection, group] = True

    def _refuse(
        self, connection: int, watcher: ConnectionWatches, created: WatchCreate
    ) -> Error | None:
        """Why a watch cannot begin. Where its group is not here, the next ``serve`` says so."""
        denied = self._access.refuse_watch(connection, watcher.identity, created)
        if denied is not None:
            return denied
        key, range_end = created.key, created.range_end
        stream_max, node_max = self._config.client_watches_max, self._config.watches_max
        if not key and not range_end:
            return _error(INVALID_REQUEST, "the key is empty")
        if range_end not in (b"", KEY_SPACE_END) and range_end <= key:
            return _error(INVALID_REQUEST, "the range ends before it begins")
        if max(len(key), len(range_end) - 1) > self._config.key_bytes_max:
            return _error(LIMIT_EXCEEDED, "the key is longer than any that can be written")
        if created.from_revision < 0:
            return _error(INVALID_REQUEST, f"{created.from_revision} is no revision; 0 means now")
        if len(watcher.watches) >= stream_max:
            return _error(LIMIT_EXCEEDED, f"a stream carries at most {stream_max} watches")
        rights = self._access.known_rights(watcher.identity)
        own_max = 0 if rights is None else self._config.user_watches_max
        exceeded = exceeded_limit(
            self.count,
            node_max,
            self._by_user[watcher.user],
            own_max,
            is_administrator=rights is not None and rights.is_administrator,
        )
        if exceeded == "user":
            reason = f"this user has user_watches_max ({own_max}) watches on this node; close some"
            return _error(LIMIT_EXCEEDED, reason)
        if exceeded == "total":
            error = _error(BUSY, f"this node serves its limit of {node_max} watches; ask another")
            error.retry_after_ms = BUSY_RETRY_MS
            return error
        return None

    def _begin(self, connection: int, watcher: ConnectionWatches, created: WatchCreate) -> None:
        changes = self._changes(created.group)
        watches = self._groups.get(created.group)
        if watches is None:
            watches = self._groups[created.group] = GroupWatches()
            if changes is not None:
                changes.listen()
        position, now = (created.from_revision, 0), (0, 0)
        if not created.from_revision and changes is not None:
            position = now = changes.next_position
        watch = GroupWatch(
            connection=connection,
            number=created.watch,
            watch_filter=WatchFilter(
                key=created.key,
                range_end=created.range_end,
                previous=created.previous,
                without_puts=created.without_puts,
                without_deletes=created.without_deletes,
            ),
            position=position,
            began_at=now,
        )
        watches.begin(watch)
        watcher.watches[created.watch] = created.group, watch
        self._due_marks.setdefault((connection, created.group), False)
        self.count += 1
        self._by_user[watcher.user] += 1
        if not watcher.is_paused:
            watches.join(watch)

    def _forget(self, watcher: ConnectionWatches, number: int) -> None:
        """A watch is over; one that is not there has ended already."""
        known = watcher.watches.pop(number, None)
        if known is not None:
            group, watch = known
            self._groups[group].end(watch)
            self.count -= 1
            self._by_user[watcher.user] -= 1
            if not self._by_user[watcher.user]:
                del self._by_user[watcher.user]

    def judge_again(self, outbox: Outbox) -> None:
        """Once a tick: ends the watches of those who have lost the right to them."""
        if self._judged_by == self._access.version:
            return
        self._judged_by = self._access.version
        for connection, watcher in self._watchers.items():
            for number, (_, watch) in list(watcher.watches.items()):
                wanted = watch.watch_filter
                created = WatchCreate(key=wanted.key, range_end=wanted.range_end)
                denied = self._access.refuse_watch(connection, watcher.identity, created)
                if denied is None:
                    continue
                if denied.code == UNAUTHENTICATED and watcher.identity is None:
                    # Auth was just enabled. The stream is closed in this tick, and the client
                    # resumes its watches on a new one.
                    break
                self._forget(watcher, number)
                outbox.watched(connection).ended.append((number, denied))

    # --- Connections ---

    def pause(self, connection: int) -> None:
        """Too much waits for this client: its watches stay where they are."""
        watcher = self._watchers.get(connection)
        if watcher is not None:
            watcher.is_paused = True
            for group, watch in watcher.watches.values():
                self._groups[group].park(watch)

    def resume(self, connection: int) -> None:
        """The client has taken what waited for it: its watches go on."""
        watcher = self._watchers.get(connection)
        if watcher is not None and watcher.is_paused:
            watcher.is_paused = False
            for group, watch in watcher.watches.values():
                self._groups[group].join(watch)

    def disconnect(self, connection: int) -> None:
        """The client is gone."""
        watcher = self._watchers.pop(connection, None)
        if watcher is not None:
            for number in list(watcher.watches):
                self._forget(watcher, number)

    # --- The end of a turn ---

    def serve(self, now: int, outbox: Outbox) -> None:
        """Tells what has happened, as much as a turn may do; ``now`` as the turn has it."""
        if not self._groups and not self._due_marks:
            return
        for group, watches in list(self._groups.items()):
            changes = self._changes(group)
            if changes is None or self._is_cut_off(group, now):
                self._end(group, outbox)
            elif watches.members:
                self._advance(watches, changes, outbox)
            else:
                changes.ignore()
            if not watches.members:
                del self._groups[group]
                self._in_touch_at.pop(group, None)
        if len(self._groups) > 1:
            # Another one begins each turn, since what a turn may do is shared by all groups.
            first = next(iter(self._groups))
            self._groups[first] = self._groups.pop(first)
        self._mark(now, outbox)

    def is_watched(self, group: GroupId) -> bool:
        """Whether anybody watches a group here."""
        return group in self._groups

    @property
    def has_work(self) -> bool:
        """Whether there is more to tell: take another turn."""
        return any(
            (changes := self._changes(group)) is not None and watches.has_work(changes)
            for group, watches in self._groups.items()
        )

    def _changes(self, group: GroupId) -> Changes | None:
        """The events of a group, if its state is here and can be watched."""
        replica = self._replicas.get(group)
        if replica is None or replica.consensus.rebuilding:
            return None
        return replica.machine.changes if isinstance(replica.machine, KvMachine) else None

    def _is_cut_off(self, group: GroupId, now: int) -> bool:
        """Whether a replica may be so far behind that its watches should go elsewhere.

        Silence would look as if nothing happened.
        """
        silence_ms = self._config.watch_silence_ms_max
        elapsed = now - self._in_touch_at.setdefault(group, now)
        if elapsed <= silence_ms // 2:
            return False
        replica = self._replicas[group]
        replica.at(now)
        if replica.is_leader or replica.is_fresh(silence_ms // 2):
            self._in_touch_at[group] = now
            return False
        return elapsed > silence_ms

    def _advance(self, watches: GroupWatches, changes: Changes, outbox: Outbox) -> None:
        oldest = changes.oldest_revision
        for watch in watches.too_old(changes):
            error = _error(
                COMPACTED,
                f"revision {watch.position[0]} was compacted; events are there from {oldest} on",
            )
            error.oldest_revision = oldest
            self._end_watch(watch, error, outbox)
        budget = outbox.budget
        budget.watch_effort = watches.advance(changes, budget.watch_effort)
        for watch, events in watches.take_told():
            outbox.watched(watch.connection).events.append((watch.number, events))
        changes.listen()
        if changes.oldest_revision > oldest:
            # The last events of a quiet watch may be gone: should its client have to go elsewhere,
            # it must not ask for them again.
            self._marks_due_at = 0

    def _end(self, group: GroupId, outbox: Outbox) -> None:
        """This node has nothing to tell of a group, or not any more.

        Its watches end with a reason to go on elsewhere.
        """
        if self._changes(group) is not None:
            error = _error(TOO_STALE, "this replica is cut off from its leader; ask another one")
        elif group in self._replicas and self._replicas[group].consensus.rebuilding:
            error = _error(TOO_STALE, "this replica waits for a snapshot; ask another one")
        else:
            error = _error(WRONG_GROUP, f"this node can tell nothing of group {group}; ask another")
        for watch in list(self._groups[group].members):
            self._end_watch(watch, error, outbox)

    def _end_watch(self, watch: GroupWatch, error: Error, outbox: Outbox) -> None:
        self._forget(self._watchers[watch.connection], watch.number)
        outbox.watched(watch.connection).ended.append((watch.number, error))

    # --- Progress marks ---

    def _mark(self, now: int, outbox: Outbox) -> None:
        """Tells how far they are to all who are due, if they are up to date or have asked.

        A *progress mark* says that all watches which a connection has in a group have had
        everything up to a revision. A connection is due for one when a watch has begun, after a
        compaction, and from time to time; it gets it in the first turn in which they are up to
        date, behind the events. One that asks gets one at once, however far they are: it wants to
        know that somebody is there.
        """
        if now >= self._marks_due_at:
            self._marks_due_at = now + self._config.watch_progress_interval_ms
            for group, watches in self._groups.items():
                for watch in watches.members:
                    self._due_marks.setdefault((watch.connection, group), False)
        for (connection, group), is_asked in list(self._due_marks.items()):
            watcher, changes = self._watchers.get(connection), self._changes(group)
            if watcher is None or changes is None:
                del self._due_marks[connection, group]
                continue
            if watcher.is_paused:
                continue
            position, newest = watcher.reached(group, changes.next_position)
            if position == changes.next_position:
                del self._due_marks[connection, group]
            elif is_asked:
                self._due_marks[connection, group] = False
            else:
                continue
            outbox.watched(connection).progress[group] = position[0] - 1, newest

    def check_invariants(self) -> None:
        """Raises AssertionError when the books do not agree."""
        assert self.count == sum(len(one.watches) for one in self._watchers.values())
        for watches in self._groups.values():
            watches.check_invariants()
        for watcher in self._watchers.values():
            for _, watch in watcher.watches.values():
                assert (watch.watch_group is None) == watcher.is_paused, "who is not paused goes on"


def _error(code: ErrorCode, message: str) -> Error:
    return Error(code=code, message=message)
