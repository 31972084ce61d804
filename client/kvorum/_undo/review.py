"""Complete the preview of a revert with authors and warnings.

The warnings point out a pattern that matches no key, and signs that the user has chosen the wrong
*target*, the revision or time to revert to.

The work depends on the size of the revert, not on the number of changes since its target.
"""

from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice

from kvorum._errors import Compacted
from kvorum._kv.ranges.timeline import Timeline
from kvorum._undo.history import BULK_GAP_US_MAX, BULK_KEYS_MIN, author_label
from kvorum._undo.plan import Revert
from kvorum._undo.selection import RevertSelection
from kvorum._undo.target import changes_between, time_of
from kvorum_proto.command_pb2 import HistoryEvent
from kvorum_proto.text.times import from_microseconds, to_microseconds

REVIEWED_KEYS_MAX = 100_000
"""Bounds the memory and the duration of a preview."""
OTHER_CHANGES_MAX = 10_000
"""The search for authors reads about this many unrelated changes, and then queries single keys."""
LOOKUPS_MAX = 500
LOOKBACK_US = 60_000_000
"""How far back from a target to search for the start of a bulk change."""


async def review(
    plan: Revert, timeline: Timeline, selection: RevertSelection, is_backup: bool
) -> None:
    """Complete `plan.target`, `plan.authors` and `plan.warnings`."""
    if plan.writes:
        plan.warnings += tuple(
            f"no key matches {repr(pattern)[1:]}; a pattern must match the whole key"
            for pattern in selection.unmatched
        )
    moment = plan.time
    if plan.revision:
        moment = await time_of(timeline, plan.revision)
        plan.target += f" ({moment.isoformat() if moment else 'time unknown'})"
    steps = islice(plan.steps(), min(plan.writes, REVIEWED_KEYS_MAX))
    actions = {step.key: step.action for step in steps}
    # The plan is complete, so a compaction only shortens the review.
    with suppress(Compacted):
        if actions:
            # `_authors` may find only the first keys, and the preview lists deletes first.
            deletes_first = sorted(actions, key=lambda key: actions[key] != "delete")
            plan.authors = await _authors(timeline, deletes_first)
        # The checks compare the target with the cluster's history, so they skip a backup.
        if moment and not is_backup:
            target = _Target(timeline, selection, plan.revision, to_microseconds(moment))
            if actions:
                await target.check_bulk(set(actions))
            else:
                await target.check_mistake()
            plan.warnings += tuple(target.warnings)


async def _authors(timeline: Timeline, keys: list[bytes]) -> dict[bytes, str]:
    """Return the last author of each of `keys` that has changed recently.

    Then look up the authors of up to `LOOKUPS_MAX` further keys.
    """
    missing = dict.fromkeys(keys)
    authors: dict[bytes, str] = {}

    def record(change: HistoryEvent | None) -> None:
        if change and change.time_us and (key := change.item.key) in missing:
            del missing[key]
            authors[key] = author_label(change)

    count = len(keys) + OTHER_CHANGES_MAX // len(timeline.groups)
    for group, newest in (await timeline.now()).items():
        after = max(0, newest - count)
        async for change in timeline.changes(
            group, after=after, limit=count, keys_only=True, allow_compacted=True
        ):
            record(change)
            if not missing:
                return authors
    for key in list(missing)[:LOOKUPS_MAX]:
        record(await _last_change(timeline, key))
    return authors


async def _last_change(timeline: Timeline, key: bytes) -> HistoryEvent | None:
    group = (await timeline.caller.table("revert", timeline.timeout)).group_of(key)
    changes = replace(timeline, key=key, range_end=b"").changes(group, limit=1, keys_only=True)
    found = [change async for change in changes]
    return found[0] if found else None


@dataclass(slots=True)
class _Target:
    """Collects the warnings about the target of a revert."""

    timeline: Timeline
    selection: RevertSelection
    revision: int | None
    time_us: int
    warnings: list[str] = field(default_factory=list)

    def _distance(self, change: HistoryEvent) -> int:
        if self.revision:
            return change.item.mod_revision - self.revision
        return change.time_us - self.time_us

    async def check_mistake(self) -> None:
        """Warn if the target is itself the last change of a selected key. The user probably named
        the change to undo, but a revert to that point keeps the change.
        """
        async for change in changes_between(self.timeline, self.time_us - 1, self.time_us):
            if self._distance(change) == 0 and change.item.key in self.selection:
                if await _last_change(self.timeline, change.item.key) == change:
                    point = self.revision or from_microseconds(self.time_us).isoformat()
                    self.warnings.append(
                        f"the target includes the change at {point}; --before {point} undoes it"
                    )
                return

    async def check_bulk(self, keys: set[bytes]) -> None:
        """Warn if the target splits a `_series` of writes. `keys` are the keys to revert."""
        timeline = self.timeline
        end_us = self.time_us
        # Each series that the revert undoes right after the target may have started earlier.
        bursts = {
            _series(change): _Burst(end_us)
            async for change in changes_between(timeline, end_us - 1, end_us + BULK_GAP_US_MAX)
            if self._distance(change) > 0 and change.item.key in keys
        }
        # Search backwards, one `BULK_GAP_US_MAX` at a time, until each series has a pause.
        changes_left = REVIEWED_KEYS_MAX
        while changes_left > 0 and self.time_us - end_us < LOOKBACK_US:
            if not any(burst.reaches(end_us) for burst in bursts.values()):
                break
            start_us = end_us - BULK_GAP_US_MAX
            changes = [change async for change in changes_between(timeline, start_us, end_us)]
            for change in sorted(changes, key=lambda change: -change.time_us):
                key = change.item.key
                burst = bursts.get(_series(change))
                is_kept = self._distance(change) <= 0 and key not in keys and key in self.selection
                if burst and is_kept and burst.reaches(change.time_us):
                    burst.start_us = change.time_us
                    burst.revision = change.item.mod_revision
                    burst.writes += 1
            end_us = start_us
            changes_left -= len(changes)
        for burst in bursts.values():
            if burst.writes >= BULK_KEYS_MIN:
                self.warnings.append(burst.warning(end_us, by_revision=bool(self.revision)))


@dataclass(slots=True)
class _Burst:
    """The writes of a `_series` that precede the target without a pause.

    `start_us` and `revision` are those of the earliest write that was found so far.
    """

    start_us: int
    revision: int = 0
    writes: int = 0

    def reaches(self, time_us: int) -> bool:
        return self.start_us - time_us <= BULK_GAP_US_MAX

    def warning(self, searched_us: int, by_revision: bool) -> str:
        """Describe the burst after a search that went back to the time `searched_us`."""
        problem = "the target seems to be inside a bulk change"
        if self.reaches(searched_us):
            return f"{problem} or a steady load; see the history for its start"
        start = self.revision if by_revision else from_microseconds(self.start_us).isoformat()
        return (
            f"{problem}, and keeps {self.writes} of its writes; to undo them too, use "
            f"--before {start}"
        )


def _series(change: HistoryEvent) -> tuple[str, bool]:
    """Return a value that is equal for the puts, or the deletes, of one author.

    Unlike `history.signature_of`, it joins consecutive bulk changes, such as those of a script that
    deletes several folders. A needless warning does less harm than a partial revert.
    """
    return author_label(change), bool(change.item.version)
