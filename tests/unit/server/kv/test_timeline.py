"""The times and authors of revisions, and the queries that use them."""

import pytest

from kvorum_proto.command_pb2 import (
    INVALID_REQUEST,
    Compact,
    Decide,
    Delete,
    Finish,
    HistoryQuery,
    LeaseExpire,
    LeaseGrant,
    LeaseRevoke,
    Operation,
    Prepare,
    Put,
    Query,
    Submission,
    TimeQuery,
    TransactionId,
    TransactionPart,
)
from kvorum_server.config.options import Config
from kvorum_server.kv.timeline_queries import CURSOR
from kvorum_server.kv.versions.timeline import trailer_of
from kvorum_server.storage.rows import Table
from tests.unit.server.kv.history_setup import at, changes, dated, put

DAY = 86_400


def resolve(harness, seconds, now):
    return harness.read(Query(time=TimeQuery(time_us=at(seconds), now_us=at(now)))).time


def test_history_entry_of_several_users_names_each_author():
    harness = dated(5)
    harness.apply(put(b"a"), put(b"b", 7), put(b"c", 7), put(b"d"))
    harness.do(Submission(principal=9, delete=Delete(key=b"a")))
    found = [(one.item.key, one.item.version, one.author.user) for one in changes(harness)]
    assert found[:5] == [(b"a", 0, 9), (b"d", 1, 0), (b"c", 1, 7), (b"b", 1, 7), (b"a", 1, 0)]
    assert {one.time_us for one in changes(harness)} == {at(5)}


def test_history_lease_end_reports_expiry_or_revoking_user():
    harness = dated(0)
    for lease in (1, 2):
        harness.do(Submission(principal=7, lease_grant=LeaseGrant(lease=lease, ttl_ms=1000)))
        harness.do(put(b"%d" % lease, 7, lease=lease))
    harness.do(Submission(author=3, lease_revoke=LeaseRevoke(lease=1)))
    expiry = Submission(lease_expire=LeaseExpire(leases=[2]))
    harness.apply(expiry, put(b"later"), stamp=harness.stamp + 5000)
    found = [(one.item.key, one.author.user, one.author.expired) for one in changes(harness)]
    assert found[:3] == [(b"later", 0, False), (b"2", 0, True), (b"1", 3, False)]


def test_history_transaction_after_restart_keeps_author_and_start():
    harness = dated(1)
    other = TransactionId(number=b"o" * 16, primary=2, not_after=5000)
    own = TransactionId(number=b"p" * 16, primary=1, not_after=5000)
    parts = [TransactionPart(writes=[Operation(put=Put(key=key))]) for key in (b"a", b"b")]
    harness.do(Submission(principal=7, prepare=Prepare(transaction=other, part=parts[0])))
    harness.restart()
    harness.wall_us = at(3)
    decide = Decide(transaction=own, commit=True, part=parts[1], participants=[2])
    finish = Submission(finish=Finish(transaction=other, committed=True))
    harness.apply(finish, put(b"plain"), Submission(principal=8, decide=decide))
    found = [one.author for one in changes(harness, transactions_only=True)]
    assert [(one.user, one.transaction, one.started_us) for one in found] == [
        (8, own.number, at(3)),
        (7, other.number, at(1)),
    ]


@pytest.mark.parametrize("size", [1, 900, 5000])
@pytest.mark.parametrize("options", [{}, {"scan_slice_rows": 1}, {"scan_page_bytes_max": 1}])
def test_history_in_pages_lists_each_change_of_the_range_once(size, options):
    harness = dated(0, config=Config(**options))
    keys = [b"%s/%03d" % (prefix, number) for number in range(90) for prefix in (b"a", b"b")]
    harness.apply(*(put(key, 1 + key[-1] % 2, key * size) for key in keys[:160]))
    for key in keys[160:]:
        harness.do(put(key, 1 + key[-1] % 2, key * size))
    expected = [(key, key * size, 1 + key[-1] % 2) for key in reversed(keys[::2])]
    for limit in (0, 7):
        found = changes(harness, b"a/", b"a0", limit=limit)
        assert [(one.item.key, one.item.value, one.author.user) for one in found] == expected
    assert [one.item.key for one in changes(harness, b"b/001", b"")] == [b"b/001"]


def test_history_compacted_or_excluded_revisions_are_not_listed():
    harness = dated(1, 2, 3, 4)
    harness.do(Submission(compact=Compact(revision=3)))
    assert [one.item.mod_revision for one in changes(harness)] == [5, 4]
    assert [one.item.mod_revision for one in changes(harness, after_revision=4)] == [5]
    assert changes(harness, after_revision=2**63 - 1) == []
    malformed = Query(history=HistoryQuery(key=b"key", cursor=bytes(CURSOR.size - 1)))
    assert harness.read(malformed).error.code == INVALID_REQUEST


def test_history_until_revision_inside_an_entry_skips_later_rows():
    harness = dated(0, config=Config(scan_slice_rows=20))
    harness.apply(put(b"a"), put(b"b"), put(b"c"))
    for _ in range(50):
        harness.do(put(b"later"))
    query = HistoryQuery(key=b"a", range_end=b"z", until_revision=4)
    page = harness.read(Query(history=query)).history
    assert ([one.item.key for one in page.changes], page.cursor) == ([b"b", b"a", b"key"], b"")


def test_rows_below_level_6_have_no_trailer():
    harness = dated()
    harness.level, harness.wall_us = 5, at(0)
    harness.do(put(b"a", 7))
    (row,) = [row for key, row in harness.rows() if key[4] == Table.EVENT]
    assert row[0] == 0
    assert not trailer_of(row).ListFields()
    assert [(one.time_us, one.author.user) for one in changes(harness)] == [(0, 0)]


def test_rows_restart_before_each_entry_changes_nothing():
    steady, restarted = dated(), dated()
    for seconds in (1, 2, 1.5, DAY, 3, None, 4, "compact", 3.5, 5):
        restarted.restart()
        for harness in (steady, restarted):
            if seconds == "compact":
                harness.do(Submission(compact=Compact(revision=8)))
            else:
                harness.wall_us = 0 if seconds is None else at(seconds)
                harness.apply(put(b"a", 7), put(b"b")) if seconds == 5 else harness.put(b"a", b"")
    assert steady.rows() == restarted.rows()


def test_time_between_entries_resolves_to_the_earlier_entry():
    harness = dated(10, 20)
    harness.wall_us = at(30)
    harness.apply(put(b"a"), put(b"b"), put(b"c"))
    harness.wall_us = at(40)
    harness.put(b"d", b"")
    found = [resolve(harness, seconds, 50).revision for seconds in (10, 19, 20, 29, 30, 39, 45)]
    assert found == [2, 2, 3, 3, 6, 6, 7]


def test_time_before_the_history_reports_the_oldest_time():
    harness = dated(None, 10, 20, 30)
    assert (resolve(harness, 9, 50).revision, resolve(harness, 9, 50).oldest_us) == (0, at(10))
    harness.do(Submission(compact=Compact(revision=5)))
    while harness.machine.collect_garbage():
        harness.overlay.flush()
    harness.wall_us = at(40)
    harness.put(b"a", b"")
    assert (resolve(harness, 29, 50).revision, resolve(harness, 29, 50).oldest_us) == (0, at(30))
    assert resolve(harness, 35, 50).revision == 5


@pytest.mark.parametrize("error", [DAY, -DAY, 45, -45])
@pytest.mark.parametrize("entries", [4, 6])
def test_time_with_a_wrong_clock_is_correct_or_rejected(error, entries):
    """Revisions 4 and 5 have wrong times. The leader with the right clock may not have written."""
    true_times = [10, 20, 30, 40, 50, 60][:entries]
    harness = dated(*(time + error * (time in (30, 40)) for time in true_times))
    for seconds in range(11, 65):
        expected = 1 + sum(time <= seconds for time in true_times)
        found = resolve(harness, seconds, 65)
        assert found.revision in (0, expected), seconds
        assert found.revision or 0 < found.earliest_revision <= expected <= found.latest_revision


def test_time_before_or_after_a_clock_that_was_a_day_ahead_resolves():
    harness = dated(10, 20, 30 + DAY, 40, 50)
    assert [resolve(harness, seconds, 60).revision for seconds in (15, 45, 55)] == [2, 5, 6]
    assert resolve(harness, 35, 60).misdated_revision == 4


def test_time_before_a_misdated_run_that_follows_a_compaction_is_not_resolved():
    harness = dated(1)
    harness.do(Submission(compact=Compact(revision=2)))
    for seconds in (DAY, 30):
        harness.wall_us = at(seconds)
        harness.put(b"key", b"value")
    found = resolve(harness, 20, now=40)
    assert (found.revision, found.misdated_revision) == (0, 3)


def test_time_before_all_dated_revisions_names_the_undated_one_unless_compacted():
    assert resolve(dated(), 1, now=9).undated_revision == 1
    harness = dated(None, 5, 6)
    assert resolve(harness, 1, now=9).undated_revision == 2
    harness.do(Submission(compact=Compact(revision=3)))
    assert resolve(harness, 1, now=9).undated_revision == 0
