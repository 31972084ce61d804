"""Compares the events that watches received with those of the replayed log (``replay.py``).

A watch must receive every event in its range once, in order, with the correct previous item. It may
miss only events before the oldest revision in a COMPACTED error, and these must really be
compacted. It must also reach the newest revision known to the clients.
"""

from collections.abc import Sequence

from kvorum_proto.kv_pb2 import WatchCreate, WatchEvent
from tests.simulator.checks.checkers import require
from tests.simulator.clients.watcher import Diary


def check_telling(
    diaries: Sequence[Diary], happened: Sequence[WatchEvent], compacted_revision: int
) -> None:
    """Raise Violation unless every watch received the events in `happened`."""
    for diary in diaries:
        gaps = list(diary.gaps)
        since, told = diary.begin, 0
        for event in happened:
            while gaps and gaps[0][0] == told:
                _, oldest = gaps.pop(0)
                require(
                    oldest <= compacted_revision + 1,
                    f"{diary.wanted}: compaction was reported up to revision {oldest}, but the "
                    f"compacted revision is {compacted_revision}",
                )
                since = max(since, oldest)
            if event.item.mod_revision < since or not _wants(diary.wanted, event):
                continue
            if told == len(diary.events):
                missed = not diary.is_over and event.item.mod_revision < diary.since
                require(not missed, f"{diary.wanted} never received {event}")
                break
            expected = event
            if not diary.wanted.previous:
                expected = WatchEvent(item=event.item)
            require(
                diary.events[told] == expected,
                f"{diary.wanted}, event {told + 1}: received {diary.events[told]}, expected "
                f"{expected}",
            )
            told += 1
        require(
            told == len(diary.events),
            f"{diary.wanted} received events that are not in the log: {diary.events[told:]}",
        )


def _wants(wanted: WatchCreate, event: WatchEvent) -> bool:
    key = event.item.key
    if wanted.without_puts if event.item.version else wanted.without_deletes:
        return False
    if not wanted.range_end:
        return key == wanted.key
    return wanted.key <= key and (wanted.range_end == b"\x00" or key < wanted.range_end)
