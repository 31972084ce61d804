"""Find the archived changes that a time from the history names, and the state before them."""

from collections.abc import Callable, Iterator
from datetime import datetime

from kvorum._archive.change_search import ChangeSearch
from kvorum._archive.clusters import locate
from kvorum_proto.command_pb2 import HistoryEvent
from kvorum_proto.text.times import from_microseconds
from kvorum_proto.wire.rules import CLOCK_SKEW_US_MAX


def changes_between(
    location: str, matches: Callable[[bytes], bool], since_us: int, until_us: int
) -> Iterator[HistoryEvent]:
    """Yield the archived changes of the matching keys between two inclusive times."""
    index, target = locate(location, until_us)
    # After a temporary read error, the restore would apply changes that this search has skipped.
    required = range(target.base.first_segment, target.number + 1)
    for batch in ChangeSearch(index, matches, since_us, until_us, required).batches():
        yield from (change for _, change in batch.changes if since_us <= change.time_us <= until_us)


def preceding(location: str, matches: Callable[[bytes], bool], time_us: int) -> datetime:
    """Like `_undo.target.preceding`, for the matching keys of an archive."""
    named = {
        change.author.transaction: change.author.started_us
        for change in changes_between(location, matches, time_us, time_us)
        if change.author.transaction
    }
    first_us = time_us
    if named:
        started_us = min(time_us, *named.values()) - CLOCK_SKEW_US_MAX
        for change in changes_between(location, matches, started_us, time_us):
            if change.author.transaction in named:
                first_us = min(first_us, change.time_us)
    return from_microseconds(first_us - 1)
