"""Mutants of watch event delivery. See ``consensus.py`` for the conventions."""

from collections.abc import Iterator
from typing import Any

import pytest

from kvorum_server.kv.machine import KvMachine
from kvorum_server.kv.watches.changes import Change, Changes, Position
from kvorum_server.kv.watches.watch import GroupWatches, WatchGroup
from kvorum_server.multigroup.watch_manager import WatchManager
from kvorum_server.storage.overlay import Overlay
from kvorum_server.types import GroupId


def skip_events_at_catch_up(patch: pytest.MonkeyPatch) -> None:
    """A watch misses the events of the batch during which it catches up."""
    original = Changes.since

    def since(self: Changes, position: Position) -> Iterator[Change]:
        is_live = position == self._recent_from
        for change in original(self, position):
            if is_live or change[0] < self._recent_from:
                yield change

    patch.setattr(Changes, "since", since)


def repeat_events_after_catch_up(patch: pytest.MonkeyPatch) -> None:
    """A watch that catches up with the live events wrongly receives the latest batch twice."""
    original = GroupWatches._run

    def run(self: GroupWatches, watch_group: WatchGroup, changes: Changes, *limits: Any) -> int:
        was_live = watch_group.position == changes._recent_from
        left = original(self, watch_group, changes, *limits)
        joined = self._watch_groups.get(changes.next_position)
        if joined is not None and not was_live and changes._recent_from not in self._watch_groups:
            self._remove(joined)
            joined.position = changes._recent_from
            self._add(joined)
        return left

    patch.setattr(GroupWatches, "_run", run)


def deliver_uncommitted_events(patch: pytest.MonkeyPatch) -> None:
    """Watches receive the events of entries that are appended but not yet committed."""
    original = WatchManager._changes

    class TimedOverlay(Overlay):
        def clock(self) -> float:
            return self.engine.clock()

    def changes_ahead(self: WatchManager, group: GroupId) -> Changes | None:
        known = original(self, group)
        if known is None:
            return None
        replica = self._replicas[group]
        overlay = TimedOverlay(known._engine)
        ahead = KvMachine(space=replica.space, overlay=overlay, config=self._config, group=group)
        log = replica.consensus.log
        for entry in log.entries(replica.applied[0] + 1, log.last_index):
            ahead.apply(entry)
        return Changes(ahead._versions, known._history, overlay)  # type: ignore[arg-type]

    patch.setattr(WatchManager, "_changes", changes_ahead)


def buffer_events_without_watches(patch: pytest.MonkeyPatch) -> None:
    """A replica keeps all new events in memory after its last watch has ended."""
    patch.setattr(Changes, "ignore", lambda self: None)
