"""Tests of a page with the total count of its range, and of items in etcd's layout."""

import random

import pytest

from kvorum_proto.command_pb2 import Delete, Put, Query, Range, Submission
from kvorum_proto.etcd_pb2 import KeyValue, RangeResponse
from kvorum_server.config.options import Config
from kvorum_server.kv.versions.scan import COUNTS_MAX, MARK_KEYS, Marks
from tests.unit.server.kv.counting_engine import CountingEngine
from tests.unit.server.kv.kv_harness import Harness

KEYS = [b"k%04d" % number for number in range(8 * MARK_KEYS)]


def put_all(harness: Harness, keys: list[bytes]) -> int:
    return harness.apply(*(Submission(put=Put(key=key)) for key in keys))[-1].put.revision


@pytest.mark.parametrize("seed", range(3))
def test_total_matches_the_keys_of_its_revision(seed: int) -> None:
    chance = random.Random(seed)
    harness = Harness(Config(scan_slice_rows=chance.choice((1, 100, 4096))))
    states = {put_all(harness, KEYS[::2]): KEYS[::2]}
    for _ in range(60):
        if chance.random() < 0.05:
            keys, added = states[max(states)], chance.sample(KEYS, 50)
            deleted = chance.sample(keys, 50)
            harness.apply(*(Submission(delete=Delete(key=key)) for key in deleted))
            states[put_all(harness, added)] = sorted({*keys} - {*deleted} | {*added})
        query = Range(
            key=chance.choice((b"k", KEYS[300], chance.choice(KEYS))),
            range_end=chance.choice((b"l", KEYS[1800], b"\x00")),
            revision=chance.choice((0, *states)),
            limit=chance.choice((1, 7, 900)),
            reverse=chance.random() < 0.4,
            count_only=chance.random() < 0.2,
            with_total=True,
        )
        end = query.range_end.strip(b"\x00") or b"z"
        keys = [key for key in states[query.revision or max(states)] if query.key <= key < end]
        page = [] if query.count_only else sorted(keys, reverse=query.reverse)[: query.limit]
        found = harness.read(Query(range=query)).range
        assert found.HasField("total")
        assert (found.total, [item.key for item in found.items]) == (len(keys), page)
        assert found.count == len(keys if query.count_only else page)


def test_later_page_does_not_count_the_range_again() -> None:
    engine = CountingEngine()
    harness = Harness(engine=engine)
    revision = put_all(harness, KEYS)
    query = Range(key=b"k", range_end=b"l", limit=10, with_total=True)
    assert harness.read(Query(range=query)).range.total == len(KEYS)
    first_bytes, engine.read_bytes = engine.read_bytes, 0
    harness.put(b"k9", b"")
    query.key, query.revision = KEYS[20], revision
    assert harness.read(Query(range=query)).range.total == len(KEYS) - 20
    assert engine.read_bytes < first_bytes / 4


def test_etcd_layout_parses_as_a_range_response() -> None:
    harness = Harness()
    for value in (b"old", b"older", b"new"):
        harness.put(b"k", value)
    found = harness.read(Query(range=Range(key=b"k", etcd_layout=True))).range
    item = KeyValue(key=b"k", value=b"new", create_revision=2, mod_revision=4, version=3)
    assert RangeResponse.FromString(found.etcd_items.SerializeToString()).kvs == [item]
    assert (found.count, len(found.items), found.HasField("total")) == (1, 0, False)
    assert harness.read(Query(range=Range(key=b"x", etcd_layout=True))).range.HasField("etcd_items")


def test_marks_above_limit_forget_least_recently_used_revision() -> None:
    marks, query = Marks(), Range(key=b"a", range_end=b"z")
    for revision in range(COUNTS_MAX + 1):
        marks.add(query, revision, {b"k": revision})
        assert marks.of(query, 0) == {b"k": 0}
    assert not any(marks.of(query, revision) for revision in range(100, 120))
    assert marks.of(query, 2) == {b"k": 2}
    assert marks.of(query, 1) == {}
