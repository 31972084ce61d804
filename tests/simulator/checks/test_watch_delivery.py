"""Tests of the watch delivery checker."""

from collections.abc import Callable

import pytest

from kvorum_proto.command_pb2 import Item
from kvorum_proto.kv_pb2 import WatchCreate, WatchEvent
from tests.simulator.checks.checkers import Violation
from tests.simulator.checks.watch_delivery import check_watch_delivery
from tests.simulator.clients.watcher import WatchLog


def event(revision: int, key: bytes = b"a") -> WatchEvent:
    """Return a put event that replaces the value of the previous revision."""
    item = Item(key=key, value=b"%d" % revision, mod_revision=revision, version=revision)
    old = Item(key=key, value=b"%d" % (revision - 1), mod_revision=revision - 1)
    return WatchEvent(item=item, previous=old)


EVENTS = [event(revision) for revision in range(2, 8)]


def watch_log(*revisions: int) -> WatchLog:
    """Return a watch from revision 2 that received `revisions` and progress up to 7."""
    one = WatchLog(WatchCreate(key=b"a", previous=True), begin=2, since=2)
    for revision in revisions:
        one.record(event(revision))
    one.record_progress(7)
    return one


def test_watch_with_all_events_passes() -> None:
    check_watch_delivery([watch_log(2, 3, 4, 5, 6, 7)], EVENTS, compacted_revision=0)
    gap = watch_log()
    gap.gaps.append((0, 5))
    gap.events += EVENTS[3:]
    check_watch_delivery([gap], EVENTS, compacted_revision=4)


def forge(one: WatchLog) -> None:
    one.events[3].previous.value = b"?"


def end_early(one: WatchLog) -> None:
    one.events.pop()


def claim_a_gap(one: WatchLog) -> None:
    del one.events[:3]
    one.gaps.append((0, 5))


@pytest.mark.parametrize(
    ("revisions", "tamper", "expected_error"),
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
    revisions: tuple[int, ...], tamper: Callable[[WatchLog], None] | None, expected_error: str
) -> None:
    one = watch_log(*revisions)
    if tamper is not None:
        tamper(one)
    with pytest.raises(Violation, match=expected_error):
        check_watch_delivery([one], EVENTS, compacted_revision=3)


def test_redelivered_event_must_match_original() -> None:
    one = watch_log(2, 3)
    one.since, one.seen = 3, 1
    assert one.resume(1).from_revision == 3
    one.record(event(3))
    assert len(one.events) == 2
    one.resume(2)
    with pytest.raises(Violation, match="redelivered as"):
        one.record(event(4))
