"""Creates, limits and pauses the watches of a node's clients, and delivers their events.

Events are delivered at the end of a turn, after the applied rows have been written to the engine.
``kv/watches`` matches the events with the watches.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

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
from kvorum_server.config.options import Config
from kvorum_server.events import WatchesRequested
from kvorum_server.kv.watches.changes import Changes, Position
from kvorum_server.kv.watches.watch import GroupWatch, GroupWatches, WatchFilter
from kvorum_server.kv.watches.watch_index import KEY_SPACE_END
from kvorum_server.multigroup.access import Access
from kvorum_server.replica.outbox import Outbox
from kvorum_server.types import GroupId

if TYPE_CHECKING:
    from kvorum_server.replica.replica import Replica

BUSY_RETRY_MS: Final = 1000


@dataclass(slots=True)
class ConnectionWatches:
    watches: dict[int, tuple[GroupId, GroupWatch]] = field(default_factory=dict)
    """The group and the state of each watch, by watch id."""
    is_paused: bool = False
    newest: int = 0
    """The id of the most recently requested watch."""
    identity: Identity | None = None
    """The user whose permissions apply."""
    reports_progress: bool = False
    """Whether each batch of events is followed by a progress notification."""

    @property
    def user(self) -> int | None:
        """The numeric id of the authenticated user, or None if auth is disabled."""
        return None if self.identity is None else self.identity.number

    def reached(self, group: GroupId, end: Position) -> tuple[Position, int]:
        """Return the (position, watch id) for a progress notification about `group`.

        All of this connection's watches on `group` with an id up to that one have received every
        event before the position. The position is at most `end`.
        """
        watches = [
            watch for watched_group, watch in self.watches.values() if watched_group == group
        ]
        positions = [
            watch.position if watch.watch_group is None else watch.watch_group.position
            for watch in watches
        ]
        position = min([end, *positions])
        if position == end:
            return position, self.newest
        # A client resumes a watch from its last reported position. Exclude a watch that started at
        # a later position without a start revision: its client would otherwise resume too early,
        # and receive events from before the watch was created.
        id_limits = [watch.number - 1 for watch in watches if watch.began_at > position]
        return position, min([self.newest, *id_limits])


class WatchManager:
    """The client watches of one node, served from the applied state of leaders and followers alike.
    `replicas` is not copied, so later changes are visible.
    """

    def __init__(self, config: Config, replicas: Mapping[GroupId, Replica], access: Access) -> None:
        self._config = config
        self._access = access
        self._checked_version = access.version
        self._replicas = replicas
        self._watchers: dict[int, ConnectionWatches] = {}
        self._groups: dict[GroupId, GroupWatches] = {}
        self._due_progress: dict[tuple[int, GroupId], bool] = {}
        """The pending notifications by (connection, group): True to send one immediately, or False
        to wait until the watches have received all existing events.
        """
        self._progress_due_at = 0
        self._fresh_at: dict[GroupId, int] = {}
        """When each replica was last seen to be the leader or up to date."""
        self.count = 0
        self._by_user: Counter[int | None] = Counter()

    # --- Client requests ---

    def handle(self, event: WatchesRequested, outbox: Outbox) -> None:
        watcher = self._watchers.get(event.connection)
        if watcher is None:
            watcher = self._watchers[event.connection] = ConnectionWatches(
                identity=event.identity, reports_progress=event.reports_progress
            )
        for created in event.created:
            assert created.watch > watcher.newest, "watch ids must increase"
            watcher.newest = created.watch
            rejection = self._check(event.connection, watcher, created)
            if rejection is None:
                self._begin(event.connection, watcher, created)
            else:
                outbox.watched(event.connection).ended.append((created.watch, rejection))
        for number in event.cancelled:
            self._forget(watcher, number)
        for group in event.progress:
            self._due_progress[event.connection, group] = True

    def _check(
        self, connection: int, watcher: ConnectionWatches, created: WatchCreate
    ) -> Error | None:
        """Return why `created` is rejected, or None. :meth:`serve` checks its group later."""
        denied = self._access.check_watch(connection, watcher.identity, created)
        if denied is not None:
            return denied
        key, range_end = created.key, created.range_end
        key_max = self._config.key_bytes_max
        stream_max = self._config.client_watches_max
        node_max = self._config.watches_max
        if not key and not range_end:
            return _error(INVALID_REQUEST, "the key of the watch is empty; give a key or a range")
        if range_end not in (b"", KEY_SPACE_END) and range_end <= key:
            return _error(INVALID_REQUEST, "range_end must be greater than key")
        # `range_end` may have one more byte, so that a range can end just after the longest key.
        if max(len(key), len(range_end) - 1) > key_max:
            return _error(
                LIMIT_EXCEEDED,
                f"the key or range_end is longer than key_bytes_max ({key_max} bytes)",
            )
        if created.from_revision < 0:
            return _error(
                INVALID_REQUEST,
                f"revision {created.from_revision} is negative; use 0 to watch from now",
            )
        if len(watcher.watches) >= stream_max:
            reason = f"this stream has client_watches_max ({stream_max}) watches; close some"
            return _error(LIMIT_EXCEEDED, reason)
        permissions = self._access.known_permissions(watcher.identity)
        # Without an authenticated user, there is no per-user limit.
        own_max = 0 if permissions is None else self._config.user_watches_max
        exceeded = exceeded_limit(
            self.count,
            node_max,
            self._by_user[watcher.user],
            own_max,
            is_administrator=permissions is not None and permissions.is_administrator,
        )
        if exceeded == "user":
            reason = (
                f"this user has reached the limit of {own_max} watches on this node "
                "(user_watches_max); close some"
            )
            return _error(LIMIT_EXCEEDED, reason)
        if exceeded == "total":
            error = _error(
                BUSY,
                f"this node has reached its limit of {node_max} watches (watches_max); try "
                "another node, close some watches, or raise the option",
            )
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
        position = (created.from_revision, 0)  # the first event of that revision
        began_at = (0, 0)  # with a start revision, `reached` never has to leave the watch out
        if not created.from_revision and changes is not None:
            position = began_at = changes.next_position
        watch = GroupWatch(
            connection=connection,
            number=created.watch,
            watch_filter=WatchFilter(
                key=created.key,
                range_end=created.range_end,
                previous=created.previous,
                without_puts=created.without_puts,
                without_deletes=created.without_deletes,
                includes_compacted=created.includes_compacted,
            ),
            position=position,
            began_at=began_at,
        )
        watches.begin(watch)
        watcher.watches[created.watch] = created.group, watch
        self._due_progress.setdefault((connection, created.group), False)
        self.count += 1
        self._by_user[watcher.user] += 1
        if not watcher.is_paused:
            watches.join(watch)

    def _forget(self, watcher: ConnectionWatches, number: int) -> None:
        """Remove a watch, unless it has already ended."""
        known = watcher.watches.pop(number, None)
        if known is not None:
            group, watch = known
            self._groups[group].end(watch)
            self.count -= 1
            self._by_user[watcher.user] -= 1
            if not self._by_user[watcher.user]:
                del self._by_user[watcher.user]

    def reauthorize(self, outbox: Outbox) -> None:
        """End the watches whose users have lost permission for them. Called once per tick."""
        if self._checked_version == self._access.version:
            return
        self._checked_version = self._access.version
        for connection, watcher in self._watchers.items():
            for number, (_, watch) in list(watcher.watches.items()):
                wanted = watch.watch_filter
                created = WatchCreate(key=wanted.key, range_end=wanted.range_end)
                denied = self._access.check_watch(connection, watcher.identity, created)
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
        watcher = self._watchers.get(connection)
        if watcher is not None:
            watcher.is_paused = True
            for group, watch in watcher.watches.values():
                self._groups[group].park(watch)

    def resume(self, connection: int) -> None:
        watcher = self._watchers.get(connection)
        if watcher is not None and watcher.is_paused:
            watcher.is_paused = False
            for group, watch in watcher.watches.values():
                self._groups[group].join(watch)

    def disconnect(self, connection: int) -> None:
        watcher = self._watchers.pop(connection, None)
        if watcher is not None:
            for number in list(watcher.watches):
                self._forget(watcher, number)

    # --- The end of a turn ---

    def serve(self, now: int, outbox: Outbox) -> None:
        """Add undelivered events and progress notifications to `outbox`. The work per turn is
        limited by ``outbox.budget``.
        """
        if not self._groups and not self._due_progress:
            return
        for group, watches in list(self._groups.items()):
            changes = self._changes(group)
            if changes is None or self._must_move_watches(group, now):
                self._end(group, outbox)
            # A machine is `unfinished` during a sweep, whose events are not complete yet.
            elif watches.members and not self._replicas[group].machine.unfinished:
                self._advance(group, watches, changes, outbox)
            if not watches.members:
                self._release(group)
        if len(self._groups) > 1:
            # Rotate the order, because all groups share the turn's budget.
            first = next(iter(self._groups))
            self._groups[first] = self._groups.pop(first)
        self._send_progress(now, outbox)

    def _release(self, group: GroupId) -> None:
        """Stop buffering the events of `group`, whose last watch has ended."""
        del self._groups[group]
        self._fresh_at.pop(group, None)
        replica = self._replicas.get(group)
        if replica is not None and replica.partition is not None:
            replica.partition.changes.ignore()

    def is_watched(self, group: GroupId) -> bool:
        return group in self._groups

    @property
    def has_work(self) -> bool:
        return bool(self._groups) and any(
            (changes := self._changes(group)) is not None
            and watches.has_work(changes)
            and not self._replicas[group].machine.unfinished
            for group, watches in self._groups.items()
        )

    def _changes(self, group: GroupId) -> Changes | None:
        """Return the changes of `group`, or None if this node cannot serve its watches."""
        replica = self._replicas.get(group)
        if replica is None or replica.consensus.rebuilding:
            return None
        partition = replica.partition
        return None if partition is None else partition.changes

    def _must_move_watches(self, group: GroupId, now: int) -> bool:
        """Return whether the watches of `group` must resume on another node.

        That is the case if the replica has not been current for twice ``watch_lag_ms_max``, or is a
        follower whose disk is much slower than those of its peers. Clients would otherwise conclude
        that nothing has changed.
        """
        lag_ms_max = self._config.watch_lag_ms_max
        replica = self._replicas[group]
        if replica.is_slow_follower:
            return True
        if group not in self._fresh_at:
            # Without a leader, other replicas may be no better, so start measuring from now.
            consensus = replica.consensus
            is_known = consensus.has_leader_contact and consensus.fresh_at != 0
            self._fresh_at[group] = consensus.fresh_at if is_known else now
        elapsed = now - self._fresh_at[group]
        if elapsed <= lag_ms_max:
            return False
        replica.at(now)
        if replica.is_current(lag_ms_max):
            # Measure from the proof, because the contact may have been lost before this check. A
            # leader is current even without a recent proof.
            has_proof = replica.is_fresh(lag_ms_max)
            self._fresh_at[group] = replica.consensus.fresh_at if has_proof else now
            return False
        # This limit normally equals the option `watch_silence_ms_max`.
        return elapsed > 2 * lag_ms_max

    def _advance(
        self, group: GroupId, watches: GroupWatches, changes: Changes, outbox: Outbox
    ) -> None:
        oldest = changes.visible_revision
        for watch in watches.too_old(changes):
            available = watch.oldest_revision(changes)
            error = _error(
                COMPACTED,
                f"revision {watch.position[0]} was compacted; the oldest available is {available}",
            )
            error.oldest_revision = available
            self._end_watch(watch, error, outbox)
        budget = outbox.budget
        budget.watch_effort = watches.advance(changes, budget.watch_effort)
        for watch, events in watches.take_queued():
            outbox.watched(watch.connection).events.append((watch.number, events))
            if self._watchers[watch.connection].reports_progress:
                self._due_progress[watch.connection, group] = True
        changes.listen()  # empties the buffer of recent events, which have been delivered
        if changes.visible_revision > oldest:
            # The last events of an idle watch may now be compacted. Send progress, so that its
            # client does not request them again when it resumes on another node.
            self._progress_due_at = 0

    def _end(self, group: GroupId, outbox: Outbox) -> None:
        """End all watches of `group` with an error that makes clients resume on another node."""
        if self._changes(group) is not None:
            error = _error(TOO_STALE, "this replica is cut off from its leader; try another node")
        elif group in self._replicas and self._replicas[group].consensus.rebuilding:
            error = _error(TOO_STALE, "this replica is waiting for a snapshot; try another node")
        else:
            error = _error(
                WRONG_GROUP, f"this node has no replica of group {group}; try another node"
            )
        for watch in list(self._groups[group].members):
            self._end_watch(watch, error, outbox)

    def _end_watch(self, watch: GroupWatch, error: Error, outbox: Outbox) -> None:
        self._forget(self._watchers[watch.connection], watch.number)
        outbox.watched(watch.connection).ended.append((watch.number, error))

    # --- Progress notifications ---

    def _send_progress(self, now: int, outbox: Outbox) -> None:
        """Send the due progress notifications: periodically, after a new watch or a compaction, on
        request, and with ``reports_progress`` after each batch of events.
        """
        if now >= self._progress_due_at:
            self._progress_due_at = now + self._config.watch_progress_interval_ms
            for group, watches in self._groups.items():
                for watch in watches.members:
                    self._due_progress.setdefault((watch.connection, group), False)
        for (connection, group), is_requested in list(self._due_progress.items()):
            watcher = self._watchers.get(connection)
            changes = self._changes(group)
            if watcher is None or changes is None:
                del self._due_progress[connection, group]
                continue
            if watcher.is_paused:
                continue
            position, newest = watcher.reached(group, changes.next_position)
            # A notification normally waits until the watches have received all existing events. A
            # requested one does not wait, because clients use it to check that the node is alive.
            if position == changes.next_position:
                del self._due_progress[connection, group]
            elif is_requested:
                self._due_progress[connection, group] = False
            else:
                continue
            # `position` is that of the next event, so only the revision before it is complete.
            outbox.watched(connection).progress[group] = position[0] - 1, newest

    def check_invariants(self) -> None:
        assert self.count == sum(len(watcher.watches) for watcher in self._watchers.values())
        for watches in self._groups.values():
            watches.check_invariants()
        for watcher in self._watchers.values():
            for _, watch in watcher.watches.values():
                assert (watch.watch_group is None) == watcher.is_paused, (
                    "a watch must be parked exactly when its connection is paused"
                )


def _error(code: ErrorCode, message: str) -> Error:
    return Error(code=code, message=message)
