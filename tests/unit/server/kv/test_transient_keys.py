"""Validation of keys that were created and deleted after a transaction found them absent."""

import itertools

import pytest

from kvorum_proto.command_pb2 import CONFLICT, Query, Submission
from tests.kit.memory_engine import MemorySnapshot
from tests.unit.server.kv.kv_harness import Harness

PARTS = [
    ({"reads": [{"key": b"b"}]}, b"b"),
    ({"reads": [{"key": b"a"}, {"key": b"d"}]}, b"ad"),
    ({"scans": [{"key": b"b"}]}, b"b"),
    ({"scans": [{"key": b"b", "range_end": b"d"}]}, b"bc"),
    ({"scans": [{"key": b"b", "range_end": b"\x00"}]}, b"bcd"),
]


def create_and_delete(key):
    return Submission(put={"key": key}), Submission(delete={"key": key})


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("part", "covered"), PARTS)
def test_transient_key_conflicts_only_if_read_and_deleted_later(
    part, covered, restarts, monkeypatch
):
    monkeypatch.setattr(MemorySnapshot, "clock", itertools.count(1).__next__)  # a slow disk
    for key in (b"a", b"b", b"c", b"d"):
        kv = Harness()
        results = kv.apply(*create_and_delete(b"b"), *create_and_delete(key))
        if restarts:
            kv.restart()
        result = kv.read(Query(validate={"part": part, "revision": results[1].delete.revision}))
        assert result.error.code == (CONFLICT if key in covered else 0)
        assert kv.read(Query(validate={"part": part})).HasField("done")


def test_compacted_delete_causes_a_conflict():
    kv = Harness()
    kv.apply(*create_and_delete(b"b"))
    kv.do(Submission(compact={"revision": kv.put(b"a", b"")}))
    result = kv.read(Query(validate={"part": {"reads": [{"key": b"b"}]}, "revision": 1}))
    assert result.error.code == CONFLICT
    assert "compacted" in result.error.message
