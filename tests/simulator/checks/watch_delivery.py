"""Compares the events that watches received with those of the replayed log (``replay.py``).

A watch must receive every event in its range once, in order, with the correct previous item. It may
miss only events before the oldest revision in a COMPACTED error, and these must really be
compacted. It must also reach the newest revision known to the clients.
"""

from collections.abc import Sequence

from kvorum_proto.kv_pb2 import WatchCreate, WatchEvent
from tests.simulator.checks.checkers import require
from tests.simulator.clients.watcher import WatchLog


def check_watch_delivery(
    watch_logs: Sequence[WatchLog], happened: Sequence[WatchEvent], compacted_revision: int
) -> None:
    """Raise Violation unless every watch received the events in `happened`."""
    for watch_log in watch_logs:
        gaps = list(watch_log.gaps)
        since, received = watch_log.begin, 0
        oldest_max = compacted_revision + (not watch_log.wanted.includes_compacted)
        for event in happened:
            while gaps and gaps[0][0] == received:
                _, oldest = gaps.pop(0)
                require(
                    oldest <= oldest_max,
                    f"{watch_log.wanted}: compaction was reported up to revision {oldest}, but the "
                    f"compacted revision is {compacted_revision}",
                )
                since = max(since, oldest)
            if event.item.mod_revision < since or not _matches(watch_log.wanted, event):
                continue
            if received == len(watch_log.events):
                missed = not watch_log.is_over and event.item.mod_revision < watch_log.since
                require(not missed, f"{watch_log.wanted} never received {event}")
                break
            expected = WatchEvent(item=event.item)
            expected.expired = event.expired and watch_log.reports_expiry
            is_previous_compacted = (
                watch_log.wanted.includes_compacted
                and event.item.mod_revision <= compacted_revision
                and not watch_log.events[received].HasField("previous")
            )
            has_previous = watch_log.wanted.previous and event.HasField("previous")
            if has_previous and not is_previous_compacted:
                expected.previous.CopyFrom(event.previous)
            require(
                watch_log.events[received] == expected,
                f"{watch_log.wanted}, event {received + 1}: "
                f"received {watch_log.events[received]}, expected "
                f"{expected}",
            )
            received += 1
        require(
            received == len(watch_log.events),
            f"{watch_log.wanted} received events that are not in the log: "
            f"{watch_log.events[received:]}",
        )


def _matches(wanted: WatchCreate, event: WatchEvent) -> bool:
    key = event.item.key
    if wanted.without_puts if event.item.version else wanted.without_deletes:
        return False
    if not wanted.range_end:
        return key == wanted.key
    return wanted.key <= key and (wanted.range_end == b"\x00" or key < wanted.range_end)
