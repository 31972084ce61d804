"""The position from which a watch resumes, in the client library and in a node's own APIs.

A replica resumes a watch only at the first event of a revision. The receiver therefore counts the
events of its latest revision, and drops as many after it has resumed.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence

from kvorum_proto.kv_pb2 import WatchEvent


def revision_of(event: WatchEvent) -> int:
    return event.item.mod_revision


def count_at_last_revision(events: Sequence[WatchEvent]) -> int:
    return len(events) - bisect_left(events, events[-1].item.mod_revision, key=revision_of)


class WatchPosition:
    """The progress of a watch in the partition `group`.

    All events before `revision` have been received, and `seen` events of that revision.
    """

    __slots__ = ("group", "repeats", "revision", "seen")

    def __init__(self, group: int, revision: int) -> None:
        self.group = group
        self.revision = revision
        self.seen = 0
        self.repeats = 0
        """The number of upcoming events that were received before the watch resumed."""

    def resume(self) -> None:
        """Expect the events from the start of `revision` again."""
        self.repeats = self.seen

    def drop_repeats(self, events: Sequence[WatchEvent]) -> list[WatchEvent]:
        """Return the next `events` without those that were already received."""
        # `seen` can come from a REST client's event ID and be too high. Events of later revisions
        # are therefore never dropped.
        count = min(self.repeats, bisect_right(events, self.revision, key=revision_of))
        self.repeats -= count
        return list(events[count:])

    def record(self, revision: int, count: int) -> None:
        """Record new events, of which the last `count` have `revision`."""
        self.seen = self.seen + count if revision == self.revision else count
        self.revision = revision
        self.repeats = 0

    def advance(self, next_revision: int) -> None:
        """Record that all events before `next_revision` were received."""
        if next_revision > self.revision:
            self.move_to(next_revision)

    def move_to(self, revision: int) -> None:
        """Continue with the first event of `revision`, which may be an earlier one."""
        self.revision = revision
        self.seen = self.repeats = 0
