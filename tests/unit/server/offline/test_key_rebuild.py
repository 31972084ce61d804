"""Unreadable keys and TTLs are rebuilt from the history and from older states."""

from random import Random

import pytest

from kvorum_proto.command_pb2 import Compact, Delete, Put, Submission
from kvorum_server.offline.holes import Hole
from kvorum_server.offline.key_rebuild import rebuild_keys, rebuild_ttls
from kvorum_server.storage.lost_state import rows_of
from kvorum_server.storage.rows import Table, table_end, table_prefix
from tests.kit.memory_engine import MemoryEngine
from tests.unit.server.kv.history_setup import clear_all
from tests.unit.server.kv.kv_harness import SPACE, Harness
from tests.unit.server.kv.transaction_setup import OTHER, prepare, puts


def write(harness, random):
    for _ in range(8):
        first, second, third = (b"%02d" % random.randrange(20) for _ in range(3))
        harness.apply(
            Submission(put=Put(key=first, value=random.randbytes(random.choice([5, 40_000])))),
            Submission(delete=Delete(key=second)),
            Submission(put=Put(key=third, value=random.randbytes(random.choice([5, 40_000])))),
        )


def copy_of(harness):
    engine = MemoryEngine()
    engine.write(dict(rows_of(harness.overlay.engine, SPACE)))
    return engine


def table_of(engine, table):
    return dict(engine.scan(table_prefix(SPACE, table), table_end(SPACE, table)))


def make_hole(engine, table, random):
    hole = Hole(*sorted(random.sample([*table_of(engine, table), table_end(SPACE, table)], 2)))
    engine.write({key: None for key, _ in engine.scan(*hole)})
    return hole


@pytest.mark.parametrize("level", [4, 5, 8])
@pytest.mark.parametrize("case", ["whole history", "older state", "state too old", "lost events"])
def test_rebuilt_rows_are_exact_and_missing_rows_stay_in_holes(level, case):
    for seed in range(10):
        random = Random(seed)
        harness = Harness()
        harness.level = level
        write(harness, random)
        older = [] if case == "whole history" else [(copy_of(harness), SPACE)]
        if case == "state too old":
            write(harness, random)
        if older:
            revision = harness.machine.status().revision
            harness.do(Submission(compact=Compact(revision=revision, mode=Compact.DELETE)))
            clear_all(harness)
        write(harness, random)
        engine = copy_of(harness)
        expected = table_of(engine, Table.CURRENT)
        holes = [make_hole(engine, Table.CURRENT, random)]
        if case == "lost events":
            holes.append(make_hole(engine, Table.EVENT, random))

        remaining = rebuild_keys(engine, SPACE, holes, older)

        found = table_of(engine, Table.CURRENT)
        assert found.items() <= expected.items()
        for key in expected.keys() - found.keys():
            assert any(hole.start <= key < hole.end for hole in remaining)
        assert bool(remaining) == (case in ("state too old", "lost events"))


def test_ttls_are_rebuilt_unless_a_keep_alive_may_have_extended_them():
    harness = Harness()
    harness.do(Submission(put=Put(key=b"renewed", ttl_ms=60_000)), stamp=1000)
    (renewed,) = table_of(copy_of(harness), Table.TTL)
    harness.do(Submission(lease_keep_alive={"leases": [int.from_bytes(renewed[-8:])]}), stamp=2000)
    for key in (b"replaced", b"replaced", b"deleted", b"kept"):
        harness.do(Submission(principal=5, put=Put(key=key, ttl_ms=60_000)), stamp=3000)
    harness.do(Submission(delete=Delete(key=b"deleted")), stamp=3000)
    engine = copy_of(harness)
    expected = table_of(engine, Table.TTL)
    engine.write(dict.fromkeys(expected))

    rebuild_ttls(engine, SPACE)

    del expected[renewed]
    assert len(expected) == 2
    assert table_of(engine, Table.TTL) == expected


def test_rebuilt_ttl_of_a_locked_key_stays_revoked():
    harness = Harness(group=OTHER)
    harness.do(Submission(put=Put(key=b"locked", ttl_ms=60_000)), stamp=1000)
    (ttl,) = table_of(harness.engine, Table.TTL)
    harness.do(prepare(puts(locked="new")), stamp=1000)
    revoke = Submission(lease_revoke={"lease": int.from_bytes(ttl[-8:])})
    assert harness.do(revoke, stamp=2000).lease_revoke.ending
    engine = copy_of(harness)
    engine.write({ttl: None})

    rebuild_ttls(engine, SPACE)

    assert engine.get(ttl) == harness.engine.get(ttl)
