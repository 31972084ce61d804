"""Add to a preview what only the history shows: the authors, and signs of a wrong target."""

from collections import defaultdict
from contextlib import suppress
from itertools import islice

from kvorum._errors import Compacted
from kvorum._kv.timeline import Timeline
from kvorum._transactions.revert_plan import Revert
from kvorum._transactions.revert_selection import Selection
from kvorum._transactions.revert_target import LOOKBACK_US, changes_around, time_of
from kvorum_proto.command_pb2 import HistoryEvent
from kvorum_proto.times import from_microseconds, to_microseconds

REVIEWED_KEYS_MAX = 100_000
"""Bounds the memory and the duration of a preview."""
BULK_GAP_US = 1_000_000
BULK_WRITES_MIN = 10


class _Series:
    """The puts, or the deletes, of one author around the target."""

    def __init__(self) -> None:
        self.continues = False
        """Whether the revert undoes a write that immediately follows the target."""
        self.kept: dict[int, tuple[int, int]] = {}
        """The number and the first revision of the writes up to the target, by time."""

    def warning(self, target_us: int, by_revision: bool) -> str | None:
        """Return a warning if the target splits a run of writes without a pause."""
        total, start_us = 0, target_us
        for time_us in sorted(self.kept, reverse=True):
            if start_us - time_us > BULK_GAP_US:
                break
            total, start_us = total + self.kept[time_us][0], time_us
        if not self.continues or total < BULK_WRITES_MIN:
            return None
        problem = "the target seems to be inside a bulk change"
        if target_us - start_us > LOOKBACK_US - BULK_GAP_US:
            return f"{problem} or a steady load; see the history for its start"
        start = self.kept[start_us][1] if by_revision else from_microseconds(start_us).isoformat()
        return f"{problem}, and keeps {total} of its writes; to undo them too, use --before {start}"


async def review(plan: Revert, timeline: Timeline, selection: Selection, is_backup: bool) -> None:
    """Complete `plan.target`, `plan.authors` and `plan.warnings`."""
    moment = plan.time
    if plan.revision:
        moment = await time_of(timeline, plan.revision)
        plan.target += f" ({moment.isoformat() if moment else 'time unknown'})"
    if not timeline.is_recorded:
        return
    target_us = to_microseconds(moment) if moment else 0
    keys = {step.key for step in islice(plan.steps(), min(plan.writes, REVIEWED_KEYS_MAX))}
    series = defaultdict[tuple[str, bool], _Series](_Series)
    is_change, rewritten = False, set[bytes]()
    # The plan is complete, so a compaction only shortens the review.
    with suppress(Compacted):
        async for change in changes_around(timeline, target_us, latest=REVIEWED_KEYS_MAX):
            key, revision, time_us = change.item.key, change.item.mod_revision, change.time_us
            if not time_us or key not in selection:
                continue
            author = _author(change)
            if key in keys:
                plan.authors.setdefault(key, author)
            one = series[author, bool(change.item.version)]
            distance = revision - plan.revision if plan.revision else time_us - target_us
            is_change |= distance == 0 and key not in rewritten
            if distance > 0:
                if len(rewritten) < REVIEWED_KEYS_MAX:
                    rewritten.add(key)
                one.continues |= key in keys and time_us - target_us <= BULK_GAP_US
            elif key not in keys:
                one.kept[time_us] = one.kept.get(time_us, (0, 0))[0] + 1, revision
    if is_backup:
        return
    warnings = [one.warning(target_us, bool(plan.revision)) for one in series.values()]
    if is_change and not plan.writes:
        point = plan.revision or from_microseconds(target_us).isoformat()
        warnings.append(f"the target includes the change at {point}; --before {point} undoes it")
    plan.warnings += tuple(filter(None, warnings))


def _author(change: HistoryEvent) -> str:
    return "(expired)" if change.author.expired else change.author.name or "(anonymous)"
