"""Tests of the watch delivery checker."""

from collections.abc import Callable

import pytest

from kvorum_proto.command_pb2 import Item
from kvorum_proto.kv_pb2 import WatchCreate, WatchEvent
from tests.simulator.checks.checkers import Violation
from tests.simulator.checks.telling import check_telling
from tests.simulator.clients.watcher import Diary


def event(revision: int, key: bytes = b"a") -> WatchEvent:
    """Return a put event that replaces the value of the previous revision."""
    item = Item(key=key, value=b"%d" % revision, mod_revision=revision, version=revision)
    old = Item(key=key, value=b"%d" % (revision - 1), mod_revision=revision - 1)
    return WatchEvent(item=item, previous=old)


HAPPENED = [event(revision) for revision in range(2, 8)]


def diary(*revisions: int) -> Diary:
    """Return a watch from revision 2 that received `revisions` and progress up to 7."""
    one = Diary(WatchCreate(key=b"a", previous=True), begin=2, since=2)
    for revision in revisions:
        one.hear(event(revision))
    one.reach(7)
    return one


def test_watch_with_all_events_passes() -> None:
    check_telling([diary(2, 3, 4, 5, 6, 7)], HAPPENED, compacted_revision=0)
    gap = diary()
    gap.gaps.append((0, 5))
    gap.events += HAPPENED[3:]
    check_telling([gap], HAPPENED, compacted_revision=4)


def forge(one: Diary) -> None:
    one.events[3].previous.value = b"?"


def end_early(one: Diary) -> None:
    one.events.pop()


def claim_a_gap(one: Diary) -> None:
    del one.events[:3]
    one.gaps.append((0, 5))


@pytest.mark.parametrize(
    ("revisions", "spoil", "complaint"),
    [
        ((2, 3, 5, 6, 7), None, "event 3"),
        ((2, 3, 3, 4, 5, 6, 7), None, "event 3"),
        ((2, 3, 5, 4, 6, 7), None, "event 3"),
        ((2, 3, 4, 5, 6, 7, 8), None, "not in the log"),
        ((2, 3, 4, 5, 6, 7), end_early, "never received"),
        ((2, 3, 4, 5, 6, 7), forge, "event 4"),
        ((2, 3, 4, 5, 6, 7), claim_a_gap, "the compacted revision is 3"),
    ],
)
def test_wrong_watch_delivery_is_detected(
    revisions: tuple[int, ...], spoil: Callable[[Diary], None] | None, complaint: str
) -> None:
    one = diary(*revisions)
    if spoil is not None:
        spoil(one)
    with pytest.raises(Violation, match=complaint):
        check_telling([one], HAPPENED, compacted_revision=3)


def test_redelivered_event_must_match_original() -> None:
    one = diary(2, 3)
    one.since, one.seen = 3, 1
    assert one.resume(1).from_revision == 3
    one.hear(event(3))
    assert len(one.events) == 2
    one.resume(2)
    with pytest.raises(Violation, match="redelivered as"):
        one.hear(event(4))
