"""The kept size of a range equals a scan, whatever is written during and after the first count."""

import random

import pytest

from kvorum_proto.command_pb2 import ErrorCode, Query, Range, Result, Submission
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.config.options import Config
from kvorum_server.kv.versions.counts import RANGES_MAX, Counts
from tests.unit.server.kv.counting_engine import CountingEngine
from tests.unit.server.kv.kv_harness import Harness

KEYS = [b"%02d" % number for number in range(40)]
RANGES = [(b"0", b"\0"), (b"00", b"20"), (b"10", b"30"), (b"20", b"40"), (b"30", b"10")]


def write_randomly(harness, generator):
    key, other = sorted(generator.sample(KEYS, 2))
    choice = generator.random()
    if choice < 0.6:
        harness.put(key, b"v" * generator.choice((1, 2000)))
    elif choice < 0.7:
        harness.do(Submission(delete={"key": key}))
    elif choice < 0.75:
        harness.do(Submission(delete_range={"key": key, "range_end": other, "atomic": True}))
    else:
        writes = [{"put": {"key": key}}, {"delete": {"key": other}}]
        failing = {"put": {"key": b"absent", "ignore_value": True}}
        result = harness.do(Submission(txn={"success": [*writes, failing]}))
        assert result.error.code == ErrorCode.KEY_NOT_FOUND


@pytest.mark.parametrize("seed", range(6))
def test_count_beside_writes_and_rollbacks_equals_scan(seed):
    generator, harness = random.Random(seed), Harness(Config(scan_slice_rows=2, range_keys_max=3))
    harness.level, scans = (4, 5, FEATURE_LEVEL)[seed % 3], []
    for _ in range(200):
        write_randomly(harness, generator)
        key, end = generator.choice(RANGES)
        query = Range(key=key, range_end=end)
        expected = len(harness.keys(query))
        query.with_total, query.limit = True, 3
        query.count_only, query.reverse = generator.random() < 0.5, generator.random() < 0.5
        scans = [(scan.advance() or scan, size) for scan, size in scans]
        scans.append((harness.machine.read(Query(range=query)), expected))
        assert all(one.range.total == size for one, size in scans if isinstance(one, Result))
        scans = [(one, size) for one, size in scans if not isinstance(one, Result)]


def test_second_count_of_large_range_reads_no_rows():
    harness = Harness(Config(scan_slice_rows=8), CountingEngine())
    for key in KEYS:
        harness.put(key, b"v")
    query = Query(range=Range(key=b"1", range_end=b"3", count_only=True))
    assert harness.read(query).range.count == 20
    harness.put(b"15a", b"v")
    harness.engine.read_bytes = 0
    assert harness.read(query).range.count == 21
    assert harness.engine.read_bytes == 0


def test_counts_above_limit_forget_least_recently_used_range():
    counts = Counts()
    for number in range(RANGES_MAX + 1):
        counts.track(b"%d" % number, b"z")(7)
        assert counts.find(b"0", b"z") == 7
    assert counts.find(b"1", b"z") is None
