"""Watch events of a revision that changes one key twice, which release 0.2.0 could write."""

import pytest

from kvorum_proto.command_pb2 import Delete, Operation, Put, Submission, Txn
from kvorum_server.kv.versions.mvcc import value_of
from tests.unit.server.kv.kv_harness import Harness


@pytest.mark.parametrize("is_buffered", [True, False], ids=["from memory", "from storage"])
@pytest.mark.parametrize("previous", [b"old", None])
def test_both_events_report_the_version_before_the_revision(
    previous: bytes | None, is_buffered: bool
) -> None:
    harness = Harness()
    if previous is not None:
        harness.put(b"a", previous)
    changes = harness.machine.changes
    if is_buffered:
        changes.listen()
    position = changes.next_position
    writes = Operation(put=Put(key=b"a", value=b"new")), Operation(delete=Delete(key=b"a"))
    siblings = [Operation(txn=Txn(success=[write])) for write in writes]
    harness.do(Submission(txn=Txn(success=siblings)))
    found = [changes.before(change) for change in changes.since(position)]
    assert [version and value_of(version) for version in found] == [previous, previous]
