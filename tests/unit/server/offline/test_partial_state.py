"""A state from which rows are missing is made consistent."""

import pytest

from kvorum_proto.command_pb2 import Put, Submission
from kvorum_server.offline.holes import Hole
from kvorum_server.offline.partial_state import PartialState
from kvorum_server.storage.rows import Table, escape, table_prefix
from tests.kit.memory_engine import MemoryEngine
from tests.unit.server.kv.kv_harness import SPACE, Harness


@pytest.mark.parametrize("level", [6, 8])
def test_lost_key_leaves_no_private_lease(level):
    harness = Harness()
    harness.level = level
    harness.do(Submission(lease_grant={"lease": 5, "ttl_ms": 60_000}))
    for key in (b"kept", b"lost"):
        harness.do(Submission(put=Put(key=key, value=b"value", ttl_ms=60_000)))
    lost = table_prefix(SPACE, Table.CURRENT) + escape(b"lost")
    harness.engine.write({lost: None})
    state = PartialState(harness.engine, SPACE, [Hole(lost, lost + b"\x00")])

    engine = MemoryEngine()
    engine.write(dict(state.consistent_rows()))

    salvaged = Harness(engine=engine)
    salvaged.machine.check_invariants()
    assert salvaged.get(b"kept") == b"value"
    assert salvaged.do(Submission(put=Put(key=b"new", lease=5))).HasField("put")
