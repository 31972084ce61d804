"""The leases and range delete ids that the history records."""

from kvorum_proto.command_pb2 import (
    ChangesQuery,
    Compact,
    Delete,
    DeleteRange,
    EventLeases,
    Increment,
    LeaseExpire,
    LeaseGrant,
    LeaseKeepAlive,
    Operation,
    Put,
    Query,
    Submission,
    Txn,
)
from kvorum_server.config.options import Config
from kvorum_server.kv.versions.event_details import details_by_position
from kvorum_server.kv.versions.timeline import trailer_of
from kvorum_server.storage.rows import Table
from tests.unit.server.kv.history_setup import changes
from tests.unit.server.kv.kv_harness import Harness


def at_level(level, config=None):
    harness = Harness(config)
    harness.level = level
    return harness


def put(key, ttl_ms=0, lease=0, value=b"1"):
    return Submission(put=Put(key=key, value=value, ttl_ms=ttl_ms, lease=lease))


def records(harness):
    """Return the record of each change without its position, oldest first."""
    found = [change.leases for change in reversed(changes(harness))]
    for record in found:
        record.ClearField("position")
    return found


def test_write_records_its_lease_and_the_ttl_that_it_removes():
    harness = Harness()
    harness.do(put(b"k", ttl_ms=500), stamp=1000)
    harness.do(Submission(increment=Increment(key=b"k", by=1)), stamp=1100)
    harness.do(Submission(lease_grant=LeaseGrant(lease=7, ttl_ms=900)), stamp=1200)
    harness.do(put(b"k", lease=7), stamp=1300)
    harness.do(Submission(delete=Delete(key=b"k")), stamp=1400)
    private = changes(harness)[-1].item.lease
    assert records(harness) == [
        EventLeases(ttl_ms=500, deadline=1500, private=True),
        EventLeases(ttl_ms=500, deadline=1500, private=True),
        EventLeases(ttl_ms=900, deadline=2100, removed_lease=private, removed_deadline=1500),
        EventLeases(),
    ]


def test_delete_records_the_renewed_deadline_after_the_write_was_compacted():
    harness = Harness()
    harness.do(put(b"k", ttl_ms=500), stamp=1000)
    lease = changes(harness)[0].item.lease
    harness.do(Submission(compact=Compact(revision=harness.put(b"other", b""))))
    harness.do(Submission(lease_keep_alive=LeaseKeepAlive(leases=[lease])), stamp=1400)
    harness.restart()
    harness.do(Submission(delete=Delete(key=b"k")))
    assert records(harness) == [EventLeases(removed_lease=lease, removed_deadline=1900)]
    assert harness.read(Query(changes=ChangesQuery())).changes.ttl_renewed_at == 1400


def test_expiry_records_no_deadline():
    harness = Harness()
    harness.do(put(b"k", ttl_ms=500), stamp=1000)
    lease = changes(harness)[0].item.lease
    harness.do(Submission(lease_expire=LeaseExpire(leases=[lease])), stamp=1500)
    assert records(harness)[1:] == [EventLeases()]


def test_rejected_txn_leaves_no_record():
    harness = Harness()
    writes = [Put(key=b"a", ttl_ms=500), Put(key=b"b", lease=404)]
    txn = Submission(txn=Txn(success=[Operation(put=one) for one in writes]))
    rejected, _ = harness.apply(txn, put(b"permanent"))
    assert rejected.HasField("error")
    assert records(harness) == [EventLeases()]


def test_key_of_a_rejected_txn_is_not_deleted_with_its_lease():
    harness = Harness()
    harness.apply(Submission(lease_grant={"lease": 7, "ttl_ms": 500}), put(b"a"))
    writes = [Put(key=b"a", lease=7), Put(key=b"b", lease=404)]
    txn = Submission(txn=Txn(success=[Operation(put=one) for one in writes]))
    assert harness.do(txn).HasField("error")
    harness.machine.check_invariants()
    harness.do(Submission(lease_revoke={"lease": 7}))
    assert harness.get(b"a") is not None


def test_each_row_of_a_large_entry_or_a_sweep_has_only_its_own_records():
    harness, count = Harness(Config(range_keys_max=100)), 250
    keys = [b"%03d" % number + b"k" * 700 for number in range(count)]
    harness.apply(*(put(key, ttl_ms=1000 + n) for n, key in enumerate(keys)), stamp=1000)
    harness.do(Submission(delete_range=DeleteRange(key=b"0", range_end=b"9", atomic=True)))
    deadlines = list(range(2000, 2000 + count))
    found = records(harness)
    assert [one.deadline for one in found[:count]] == deadlines
    assert [one.removed_deadline for one in found[count:]] == deadlines
    trailers = [trailer_of(row) for key, row in harness.rows() if key[4] == Table.EVENT]
    assert len(trailers) > 5
    assert sum(len(one.leases) for one in trailers) == 2 * count
    assert all(len(details_by_position(one)) == len(one.leases) for one in trailers)


def test_history_size_includes_the_records():
    sizes = []
    for level in (7, 8):
        harness = at_level(level)
        harness.do(put(b"k", ttl_ms=500), stamp=1000)
        stored = sum(len(row) for key, row in harness.rows() if key[4] == Table.EVENT)
        sizes.append((stored, harness.machine.undo_history.size_bytes()))
    assert [new - old for old, new in zip(*sizes, strict=True)] == [10, 10]


def test_range_delete_id_is_recorded():
    harness = Harness()
    harness.apply(put(b"a"), put(b"b"))
    step = Submission(delete_range=DeleteRange(key=b"a", range_end=b"b", id=99))
    harness.apply(step, Submission(delete=Delete(key=b"b")))
    assert [one.author.range_delete for one in changes(harness)] == [0, 99, 0, 0]
