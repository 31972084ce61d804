"""Deleting large values does a bounded amount of work per command."""

from collections.abc import Iterator

from kvorum_proto.command_pb2 import Delete, DeleteRange, Operation, Submission, Txn
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.config.options import KIB
from kvorum_server.kv.commands.sweep import DELETE_STEP_BYTES
from tests.kit.memory_engine import MemoryEngine
from tests.unit.server.kv.kv_harness import Harness

VALUE = bytes(DELETE_STEP_BYTES // 8)
RANGE = DeleteRange(key=b"0", range_end=b"a")


def with_ten_large_values() -> Harness:
    """Return a partition with values of level 5, which a delete must read, unlike newer ones."""
    harness = Harness()
    harness.level = 5
    for number in range(10):
        harness.put(b"%d" % number, VALUE)
    harness.level = FEATURE_LEVEL
    return harness


def test_range_deletion_stops_at_the_byte_limit_and_continues_from_next_key() -> None:
    harness = with_ten_large_values()
    first = harness.do(Submission(delete_range=RANGE)).delete_range
    assert (first.deleted, first.next_key) == (8, b"8")
    assert [harness.get(key) for key in (b"7", b"8")] == [None, VALUE]
    rest = DeleteRange(key=first.next_key, range_end=RANGE.range_end)
    second = harness.do(Submission(delete_range=rest)).delete_range
    assert (second.deleted, second.next_key) == (2, b"")


class ScanCountingEngine(MemoryEngine):
    """An engine that counts the bytes that its scans read."""

    scanned_bytes = 0

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator:
        for key, row in super().scan(start, end, reverse=reverse):
            self.scanned_bytes += len(row)
            yield key, row


def test_step_does_not_read_all_values_that_are_stored_with_their_keys() -> None:
    engine = ScanCountingEngine()
    harness = Harness(engine=engine)
    harness.level = 4
    for number in range(10, 24):
        harness.put(b"%d" % number, VALUE)
    harness.level = FEATURE_LEVEL
    harness.put(b"first", b"")  # the first entry after loading reads the last event
    engine.scanned_bytes = 0
    step = harness.do(Submission(delete_range=RANGE)).delete_range
    assert (step.deleted, step.next_key) == (8, b"18")
    assert DELETE_STEP_BYTES < engine.scanned_bytes < DELETE_STEP_BYTES + 2 * len(VALUE)


def test_byte_limit_spares_atomic_deletions() -> None:
    delete = DeleteRange(key=RANGE.key, range_end=RANGE.range_end, atomic=True)
    result = with_ten_large_values().do(Submission(delete_range=delete)).delete_range
    assert (result.deleted, result.next_key) == (10, b"")


def test_byte_limit_does_not_apply_inside_a_txn() -> None:
    txn = Txn(success=[Operation(delete_range=RANGE)])
    (result,) = with_ten_large_values().do(Submission(txn=txn)).txn.results
    assert result.delete_range.deleted == 10


def test_deleted_bytes_count_as_effort() -> None:
    harness = with_ten_large_values()
    before = harness.machine.effort
    harness.do(Submission(delete=Delete(key=b"0")))
    assert harness.machine.effort - before == len(VALUE) // KIB
