"""History queries that use the stored versions as an index."""

import random

import pytest

from kvorum_proto.command_pb2 import Compact, Delete, HistoryQuery, Query, Submission
from kvorum_server.config.options import Config
from kvorum_server.kv.versions.event_search import CURSOR
from tests.unit.server.kv.history_setup import changes, dated, put


@pytest.mark.parametrize("range_end", [b"", b"b"])
def test_history_of_quiet_keys_skips_other_changes(range_end):
    harness = dated(0, config=Config(scan_slice_rows=200))
    for write in (put(b"a"), Submission(delete=Delete(key=b"a")), put(b"a")):
        harness.do(write)
        for _ in range(200):
            harness.do(put(b"busy"))
    page = harness.read(Query(history=HistoryQuery(key=b"a", range_end=range_end))).history
    assert ([one.item.mod_revision for one in page.changes], page.cursor) == ([405, 204, 3], b"")


@pytest.mark.parametrize("rows", [1, 40])
def test_history_with_random_bounds_equals_filtered_full_history(rows):
    harness, chance = dated(0, config=Config(scan_slice_rows=rows)), random.Random(rows)
    keys = [b"a", b"a\x00", b"ab", *[b"busy"] * 9]
    for _ in range(40):
        writes = [put(key, value=bytes(chance.choice([1, 900, 5000]))) for key in keys]
        writes += [Submission(delete=Delete(key=key)) for key in keys[:3]]
        harness.apply(*chance.choices(writes, k=chance.randint(1, 9)))
    harness.do(Submission(compact=Compact(revision=20)))
    everything = changes(harness)
    for key, end in [(b"a", b""), (b"busy", b""), (b"a\x00", b"b"), (b"ab", b"b")] * 10:
        after, until, limit = chance.randrange(60), chance.randrange(1, 220), chance.randrange(3)
        found = changes(harness, key, end, after_revision=after, until_revision=until, limit=limit)
        in_range = [one for one in everything if key <= one.item.key < (end or key + b"\x00")]
        assert found == [one for one in in_range if after < one.item.mod_revision <= until]


@pytest.mark.parametrize("name", [bytes(10), b"\xff" * 10])
def test_history_cursor_before_all_revisions_lists_nothing(name):
    assert changes(dated(0), cursor=CURSOR.pack(name, 1)) == []
