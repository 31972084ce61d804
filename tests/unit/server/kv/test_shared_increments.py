"""Prepared increments that share the lock of their key."""

import pytest

from kvorum_proto.command_pb2 import (
    LOCKED,
    NOT_AN_INTEGER,
    Delete,
    Get,
    Increment,
    KeyRead,
    Operation,
    Put,
    Query,
    Range,
    Submission,
    TransactionPart,
)
from tests.unit.server.kv.history_setup import changes
from tests.unit.server.kv.kv_harness import Harness
from tests.unit.server.kv.transaction_setup import CONFIG, OTHER, finish, prepare, puts


@pytest.fixture
def harness():
    harness = Harness(CONFIG, group=OTHER)
    harness.put(b"sum", b"100")
    return harness


def add(by, key=b"sum", **options):
    return TransactionPart(writes=[Operation(increment=Increment(key=key, by=by, **options))])


def test_increments_commit_in_any_order_and_survive_a_restart(harness):
    for name, by in (("a", 1), ("b", 20), ("c", -300)):
        assert harness.do(prepare(add(by), name)).HasField("done")
    harness.restart()
    harness.do(finish("c"))
    harness.do(finish("a", committed=False))
    assert harness.read(Query(get=Get(key=b"sum"))).error.code == LOCKED
    harness.do(finish("b"))
    assert harness.get(b"sum") == b"-180"
    assert [one.leases.addend for one in changes(harness)[:2]] == [20, -300]


def test_retried_get_waits_for_newer_increments_too(harness):
    harness.do(prepare(add(1)))
    assert harness.read(Query(get=Get(key=b"sum"), asked_at=1)).error.code == LOCKED


def test_shared_lock_excludes_every_other_use(harness):
    harness.do(prepare(add(1)))
    reads = TransactionPart(reads=[KeyRead(key=b"sum", mod_revision=2)])
    for command in (
        Submission(put=Put(key=b"sum", value=b"text")),
        Submission(delete=Delete(key=b"sum")),
        prepare(puts(sum="text"), "put"),
        prepare(add(1, minimum=0), "bounded"),
        prepare(reads, "read"),
    ):
        assert harness.do(command).error.code == LOCKED
    assert harness.read(Query(range=Range(key=b"a", range_end=b"z"))).error.code == LOCKED


@pytest.mark.parametrize(
    "part",
    [
        add(1, minimum=0),
        add(1, maximum=1000),
        add(2**40),
        add(1, b"new", ttl_ms=1000),
        add(1, b"huge"),
        TransactionPart(reads=[KeyRead(key=b"sum", mod_revision=2)], writes=add(1).writes),
    ],
    ids=["minimum", "maximum", "large amount", "creates a TTL", "near overflow", "also read"],
)
def test_increment_that_depends_on_the_value_is_exclusive(harness, part):
    harness.put(b"huge", b"%d" % (2**63 - 2))
    assert harness.do(prepare(part)).HasField("done")
    second = add(1, part.writes[0].increment.key)
    assert harness.do(prepare(second, "second")).error.code == LOCKED


def test_increment_of_text_fails_at_the_prepare(harness):
    harness.put(b"sum", b"text")
    assert harness.do(prepare(add(1))).error.code == NOT_AN_INTEGER


def test_level_8_locks_exclusively(harness):
    harness.level = 8
    harness.do(prepare(add(1), "old"))
    assert harness.do(prepare(add(1), "second")).error.code == LOCKED
    harness.level = 9
    assert harness.do(prepare(add(1), "third")).error.code == LOCKED
    harness.do(finish("old"))
    assert harness.get(b"sum") == b"101"
