"""Add to a preview what only the history shows: the authors, and signs of a wrong target.

The work depends on the size of the revert, not on the number of changes since its target.
"""

from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice

from kvorum._errors import Compacted
from kvorum._kv.timeline import Timeline
from kvorum._undo.history import author_label
from kvorum._undo.plan import Revert
from kvorum._undo.selection import Selection
from kvorum._undo.target import LOOKBACK_US, changes_between, time_of
from kvorum_proto.command_pb2 import HistoryEvent
from kvorum_proto.levels import UNDO_HISTORY_LEVEL
from kvorum_proto.times import from_microseconds, to_microseconds

REVIEWED_KEYS_MAX = 100_000
"""Bounds the memory and the duration of a preview."""
OTHER_CHANGES_MAX = 10_000
"""The search for authors passes this many unrelated changes, and then looks up single keys."""
LOOKUPS_MAX = 500
BULK_GAP_US = 1_000_000
BULK_WRITES_MIN = 10


async def review(plan: Revert, timeline: Timeline, selection: Selection, is_backup: bool) -> None:
    """Complete `plan.target`, `plan.authors` and `plan.warnings`."""
    if plan.writes:
        plan.warnings += tuple(
            f"no key matches {repr(one)[1:]}; a pattern must match the whole key"
            for one in selection.unmatched
        )
    moment = plan.time
    if plan.revision:
        moment = await time_of(timeline, plan.revision)
        plan.target += f" ({moment.isoformat() if moment else 'time unknown'})"
    if not timeline.is_recorded:
        return
    steps = islice(plan.steps(), min(plan.writes, REVIEWED_KEYS_MAX))
    actions = {step.key: step.action for step in steps}
    # The plan is complete, so a compaction only shortens the review.
    with suppress(Compacted):
        if actions:
            deletes_first = sorted(actions, key=lambda key: actions[key] != "delete")
            plan.authors = await _authors(timeline, deletes_first)
        if moment and not is_backup:
            target = _Target(timeline, selection, plan.revision, to_microseconds(moment))
            await (target.check_bulk(set(actions)) if actions else target.check_mistake())
            plan.warnings += tuple(target.warnings)


async def _authors(timeline: Timeline, keys: list[bytes]) -> dict[bytes, str]:
    """Return the last authors of the recently changed `keys`, and of the first others."""
    missing, authors = dict.fromkeys(keys), dict[bytes, str]()
    # Before release 0.5, a node reads its whole history to find one key.
    has_index = timeline.caller.dispatcher.directory.level >= UNDO_HISTORY_LEVEL

    def record(change: HistoryEvent | None) -> None:
        if change and change.time_us and change.item.key in missing:
            del missing[change.item.key]
            authors[change.item.key] = author_label(change)

    count = len(keys) + OTHER_CHANGES_MAX // len(timeline.groups)
    for group, newest in (await timeline.now()).items():
        after = max(0, newest - count) if has_index else 0
        async for change in timeline.changes(
            group, after=after, limit=count, keys_only=True, allow_compacted=True
        ):
            record(change)
            if not missing:
                return authors
    for key in list(missing)[: LOOKUPS_MAX * has_index]:
        record(await _last_change(timeline, key))
    return authors


async def _last_change(timeline: Timeline, key: bytes) -> HistoryEvent | None:
    group = (await timeline.caller.table("revert", timeline.timeout)).group_of(key)
    changes = replace(timeline, key=key, range_end=b"").changes(group, limit=1, keys_only=True)
    return next(iter([change async for change in changes]), None)


@dataclass(slots=True)
class _Target:
    """Collects the warnings about the target of a revert."""

    timeline: Timeline
    selection: Selection
    revision: int | None
    time_us: int
    warnings: list[str] = field(default_factory=list)

    def _distance(self, change: HistoryEvent) -> int:
        if self.revision:
            return change.item.mod_revision - self.revision
        return change.time_us - self.time_us

    async def check_mistake(self) -> None:
        """Warn if the target is itself the last change of a selected key."""
        async for change in changes_between(self.timeline, self.time_us - 1, self.time_us):
            if self._distance(change) == 0 and change.item.key in self.selection:
                if await _last_change(self.timeline, change.item.key) == change:
                    point = self.revision or from_microseconds(self.time_us).isoformat()
                    self.warnings.append(
                        f"the target includes the change at {point}; --before {point} undoes it"
                    )
                return

    async def check_bulk(self, keys: set[bytes]) -> None:
        """Warn if the target splits a series of writes. `keys` are the keys to revert."""
        timeline, end_us = self.timeline, self.time_us
        runs = {
            _series(change): _Run(end_us)
            async for change in changes_between(timeline, end_us - 1, end_us + BULK_GAP_US)
            if self._distance(change) > 0 and change.item.key in keys
        }
        changes_left = REVIEWED_KEYS_MAX
        while changes_left > 0 and self.time_us - end_us < LOOKBACK_US:
            if not any(run.reaches(end_us) for run in runs.values()):
                break
            start_us = end_us - BULK_GAP_US
            changes = [one async for one in changes_between(timeline, start_us, end_us)]
            for change in sorted(changes, key=lambda one: -one.time_us):
                key, run = change.item.key, runs.get(_series(change))
                is_kept = self._distance(change) <= 0 and key not in keys and key in self.selection
                if run and is_kept and run.reaches(change.time_us):
                    run.start_us, run.revision = change.time_us, change.item.mod_revision
                    run.writes += 1
            end_us, changes_left = start_us, changes_left - len(changes)
        for run in runs.values():
            if run.writes >= BULK_WRITES_MIN:
                self.warnings.append(run.warning(end_us, bool(self.revision)))


@dataclass(slots=True)
class _Run:
    """The writes of a series that precede the target without a pause, and the first of them."""

    start_us: int
    revision: int = 0
    writes: int = 0

    def reaches(self, time_us: int) -> bool:
        return self.start_us - time_us < BULK_GAP_US

    def warning(self, searched_us: int, by_revision: bool) -> str:
        problem = "the target seems to be inside a bulk change"
        if self.reaches(searched_us):
            return f"{problem} or a steady load; see the history for its start"
        start = self.revision if by_revision else from_microseconds(self.start_us).isoformat()
        return (
            f"{problem}, and keeps {self.writes} of its writes; to undo them too, use "
            f"--before {start}"
        )


def _series(change: HistoryEvent) -> tuple[str, bool]:
    """Return a value that is equal for the puts, or the deletes, of one author."""
    return author_label(change), bool(change.item.version)
