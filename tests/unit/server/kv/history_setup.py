"""Write, read and clean up the history of a KvMachine."""

from kvorum_proto.command_pb2 import (
    HistoryQuery,
    Put,
    Query,
    Submission,
)
from tests.unit.server.kv.kv_harness import Harness

SECOND = 1_000_000

START = 1_800_000_000


def clear_all(harness: Harness) -> int:
    """Call `collect_garbage` until no garbage is left, and return the number of calls."""
    slices = 1
    while harness.machine.collect_garbage():
        harness.overlay.flush()
        slices += 1
    harness.overlay.flush()
    return slices


def at(seconds):
    return round((START + seconds) * SECOND)


def dated(*times, config=None):
    """Return a harness that has written revision 2 at the first time, 3 at the second, ..."""
    harness = Harness(config)
    for seconds in times:
        harness.wall_us = 0 if seconds is None else at(seconds)
        harness.put(b"key", b"value")
    return harness


def put(key, user=0, value=b"v", lease=0):
    return Submission(principal=user, put=Put(key=key, value=value, lease=lease))


def changes(harness, key=b"\x01", range_end=b"\x00", **options):
    query, found = HistoryQuery(key=key, range_end=range_end, **options), []
    while True:
        page = harness.read(Query(history=query)).history
        found += page.changes
        if not page.cursor:
            return found
        query.cursor = page.cursor
