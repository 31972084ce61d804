"""Tests for conflicts between footprints, the sets of keys that commands read and write."""

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_server.kv.transactions.footprint import (
    footprint_of_part,
    footprint_of_range,
    footprint_of_write,
)


def write(**command):
    return footprint_of_write(wire.Submission(**command))


PUT_B = wire.Operation(put=wire.Put(key=b"b"))
READ_B = footprint_of_part(wire.TransactionPart(reads=[wire.KeyRead(key=b"b")]))


@pytest.mark.parametrize(
    ("footprint", "conflicts"),
    [
        (write(put=wire.Put(key=b"b")), True),
        (write(put=wire.Put(key=b"c")), False),
        (write(delete=wire.Delete(key=b"b")), True),
        (write(increment=wire.Increment(key=b"b")), True),
        (write(delete_range=wire.DeleteRange(key=b"a", range_end=b"c")), True),
        (write(delete_range=wire.DeleteRange(key=b"a", range_end=b"b")), False),
        (write(delete_range=wire.DeleteRange(key=b"a", range_end=b"\0")), True),
        (write(txn=wire.Txn(failure=[wire.Operation(txn=wire.Txn(success=[PUT_B]))])), True),
        (write(txn=wire.Txn(compares=[wire.Compare(key=b"b")])), False),
        (footprint_of_part(wire.TransactionPart(writes=[PUT_B])), True),
        (READ_B, False),
        (footprint_of_part(wire.TransactionPart(everything=True)), False),
    ],
)
def test_reader_conflicts_only_with_writers_of_its_key(footprint, conflicts):
    assert footprint.conflicts_with(READ_B) is conflicts
    assert READ_B.conflicts_with(footprint) is conflicts


def test_sequential_put_conflicts_with_a_scan_of_its_prefix():
    put = write(put=wire.Put(key=b"jobs/", sequential=True))
    assert put.conflicts_with(footprint_of_range(b"jobs/", b"jobs0"))
    assert not put.conflicts_with(footprint_of_range(b"jobs0", b"k"))


def test_footprint_of_malformed_part_is_empty():
    part = wire.TransactionPart(writes=[wire.Operation(), wire.Operation(txn=wire.Txn())])
    assert footprint_of_part(part).size_bytes() == 0
