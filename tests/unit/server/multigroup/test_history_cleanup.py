"""The deletion of compacted history in batches."""

import dataclasses

from kvorum_proto.command_pb2 import Compact, Submission
from kvorum_server.events import CleanupRequested
from kvorum_server.multigroup.history_cleanup import HistoryCleanup
from tests.unit.server.multigroup.manager_setup import CONFIG, alone, put


def test_cleanup_is_finished_only_after_the_last_batch() -> None:
    machine = alone(dataclasses.replace(CONFIG, compaction_slice_rows=1))
    for _ in range(5):
        machine.propose(put(b"k"))
        machine.settle()
    revision = machine.replica.machine.status().revision
    machine.propose(Submission(compact=Compact(revision=revision)))
    machine.settle()
    cleanup: HistoryCleanup = machine.manager.cleanup
    finished = cleanup.finished
    for _ in range(5):
        machine.turn(CleanupRequested())
    assert cleanup.finished == finished
    machine.turn(CleanupRequested())
    assert cleanup.finished == finished + 1
