"""Tests of ``witness.py``, which checks client responses against the committed log.

They also cover ``replay.py``, which replays that log.

Each test builds a log from real commands and a history of client responses, and then introduces one
error.
"""

import random
from dataclasses import replace

import pytest

from kvorum_proto import command_pb2
from kvorum_server.config.options import Config
from kvorum_server.kv.commands.operations import Operations
from kvorum_server.state_machine import MachineStatus
from kvorum_server.types import Entry, EntryKind
from tests.simulator.checks.checkers import Violation
from tests.simulator.checks.linearizability import NEVER, Call, check_history
from tests.simulator.checks.model_state import ModelState
from tests.simulator.checks.operations import (
    Compact,
    Compacted,
    Decided,
    Delete,
    Deleted,
    DeleteRange,
    Found,
    Get,
    Increment,
    Incremented,
    Item,
    Operation,
    Outcome,
    Put,
    Rejected,
    Scan,
    Transaction,
    Written,
)
from tests.simulator.checks.replay import replay
from tests.simulator.checks.translation import submission_of
from tests.simulator.checks.witness import check_against_log

A, B = b"a", b"b"
GROUP = 1
SESSION = 1 << 10
"""The session opened by the first entry of a ``Recording``."""


class Recording:
    """A committed log and a history of client calls, built step by step."""

    def __init__(self) -> None:
        self.log: list[Entry] = []
        self.history: list[Call] = []
        self.config = Config()
        self.seen: dict[int, tuple[MachineStatus, object]] = {}
        self.append(command_pb2.Submission(session_open=command_pb2.SessionOpen()))

    def append(self, *submissions: command_pb2.Submission) -> None:
        """Append a committed entry."""
        payload = command_pb2.CommandBatch(submissions=submissions).SerializeToString()
        index = len(self.log) + 1
        self.log.append(Entry(index, 1, EntryKind.COMMANDS, index, 1, payload))

    def commit(self, operation: Operation, sequence: int, session: int = SESSION) -> None:
        """Commit a client command."""
        submission = submission_of(operation)
        submission.session, submission.sequence = session, sequence
        self.append(submission)

    def record(
        self, begin: int, end: int, operation: Operation, outcome: Outcome, sequence: int = 0
    ) -> None:
        """Record a call that received a response."""
        session = SESSION if sequence else 0
        self.history.append(Call(7, begin, end, operation, outcome, session, sequence))

    def lose(self, begin: int, operation: Operation, sequence: int = 0) -> None:
        """Record a call whose response was lost."""
        session = SESSION if sequence else 0
        self.history.append(Call(7, begin, NEVER, operation, None, session, sequence))

    def check(self) -> None:
        """Raise Violation if the history does not match the log."""
        check_against_log(self.history, replay(GROUP, self.config, self.log, self.seen))


def found(revision: int, *items: Item) -> Found:
    return Found(revision, items)


def item(key: bytes, value: bytes, revision: int) -> Item:
    return Item(key, value, revision, revision, 1)


def two_writes() -> Recording:
    """Return a recording that writes key a and then key b."""
    recording = Recording()
    recording.commit(Put(A, b"1"), 1)
    recording.commit(Put(B, b"2"), 2)
    recording.record(0, 10, Put(A, b"1"), Written(2), 1)
    recording.record(20, 30, Put(B, b"2"), Written(3), 2)
    return recording


def test_correct_history_passes() -> None:
    recording = two_writes()
    recording.record(40, 50, Get(A), found(3, item(A, b"1", 2)))
    recording.record(40, 50, Scan(A, b"z"), found(3, item(A, b"1", 2), item(B, b"2", 3)))
    recording.check()


def test_a_read_during_a_write_may_see_either_state() -> None:
    for response in (found(2), found(3, item(B, b"2", 3))):
        recording = two_writes()
        recording.record(15, 25, Get(B), response)
        recording.check()


def test_stale_read_is_reported_with_missed_write() -> None:
    recording = two_writes()
    recording.record(40, 50, Get(B), found(2))
    with pytest.raises(Violation, match=r"(?s)not linearizable: read.*saw Found.*write.*key=b'b'"):
        recording.check()


def test_requested_stale_read_passes() -> None:
    recording = two_writes()
    recording.history.append(Call(7, 40, 50, Get(B), found(2), staleness=0))
    recording.check()


def test_read_of_future_write_is_detected() -> None:
    recording = two_writes()
    recording.record(0, 5, Get(B), found(3, item(B, b"2", 3)))
    with pytest.raises(Violation, match="not linearizable"):
        recording.check()


def test_stale_read_of_nonexistent_state_is_detected() -> None:
    recording = two_writes()
    recording.history.append(Call(7, 40, 50, Get(B), found(3, item(B, b"9", 3)), staleness=0))
    with pytest.raises(Violation, match="no state of the log matches"):
        recording.check()


def test_write_that_disappears_between_reads_is_detected() -> None:
    recording = Recording()
    recording.commit(Put(A, b"1"), 1)
    recording.record(0, 100, Put(A, b"1"), Written(2), 1)
    recording.record(10, 20, Get(A), found(2, item(A, b"1", 2)))
    recording.record(30, 40, Get(A), found(1))
    with pytest.raises(Violation, match="not linearizable"):
        recording.check()


def test_acknowledged_write_missing_from_log_is_detected() -> None:
    recording = two_writes()
    del recording.log[-1]
    with pytest.raises(Violation, match="acknowledged write is not in the log"):
        recording.check()


def test_sessionless_write_missing_from_log_is_detected() -> None:
    recording = two_writes()
    recording.record(40, 50, Put(A, b"3"), Written(4))
    with pytest.raises(Violation, match="acknowledged write is not in the log"):
        recording.check()


def test_response_differing_from_log_is_detected() -> None:
    recording = Recording()
    recording.commit(Increment(A, 5), 1)
    recording.record(0, 10, Increment(A, 5), Incremented(2, 6), 1)
    with pytest.raises(Violation, match="differs from entry 2"):
        recording.check()


def test_unknown_write_may_be_in_log_or_absent() -> None:
    for committed in (True, False):
        recording = Recording()
        if committed:
            recording.commit(Increment(A, 5), 1)
        recording.lose(0, Increment(A, 5), 1)
        recording.check()


def test_duplicate_command_with_session_passes() -> None:
    recording = two_writes()
    recording.commit(Put(A, b"1"), 1)
    recording.check()


def test_reexecuted_duplicate_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The test injects a bug: sessions store no results, so a retried command runs again."""
    recording = two_writes()
    recording.commit(Put(A, b"1"), 1)
    monkeypatch.setattr(
        "kvorum_server.kv.sessions.session.SessionTable.check_sequence", lambda *_: None
    )
    monkeypatch.setattr("kvorum_server.kv.sessions.session.Session.keep", lambda *_: None)
    with pytest.raises(Violation, match="a duplicate command got a different result"):
        recording.check()


def test_a_command_without_session_that_was_sent_once_and_logged_twice_is_detected() -> None:
    recording = Recording()
    for _ in range(2):
        recording.commit(Increment(A, 1), 0, session=0)
    recording.record(0, 10, Increment(A, 1), Incremented(2, 1))
    with pytest.raises(Violation, match="was applied twice"):
        recording.check()


def test_two_equal_lost_commands_may_have_had_two_effects() -> None:
    recording = Recording()
    for _ in range(2):
        recording.commit(Increment(A, 1), 0, session=0)
    recording.lose(0, Increment(A, 1))
    recording.lose(5, Increment(A, 1))
    recording.record(10, 20, Get(A), found(3, Item(A, b"2", 2, 3, 2)))
    recording.check()


def test_unknown_write_visible_before_it_was_sent_is_detected() -> None:
    recording = Recording()
    recording.commit(Increment(A, 1), 0, session=0)
    recording.record(0, 10, Get(A), found(2, Item(A, b"1", 2, 2, 1)))
    recording.lose(20, Increment(A, 1))
    with pytest.raises(Violation, match="not linearizable"):
        recording.check()


def test_effect_of_rejected_command_is_detected() -> None:
    recording = two_writes()
    del recording.history[-1]
    with pytest.raises(Violation, match="was reported as not applied"):
        recording.check()


def test_historical_read_must_match_past_state() -> None:
    recording = two_writes()
    recording.record(40, 50, Get(A, 1), found(3))
    recording.record(40, 50, Scan(A, b"z", 2), found(3, item(A, b"1", 2)))
    recording.record(40, 50, Get(A, 4), Rejected(command_pb2.FUTURE_REVISION))
    recording.check()
    recording.record(40, 50, Get(A, 1), found(3, item(A, b"1", 2)))
    with pytest.raises(Violation, match="no state of the log matches"):
        recording.check()


def test_read_of_compacted_revision_must_be_rejected() -> None:
    recording = two_writes()
    recording.commit(Compact(3), 3)
    recording.record(40, 50, Compact(3), Compacted(3), 3)
    recording.record(15, 60, Get(A, 2), found(3, item(A, b"1", 2)))
    recording.record(35, 60, Get(A, 2), Rejected(command_pb2.COMPACTED))
    recording.check()
    recording.record(55, 60, Get(A, 2), found(3, item(A, b"1", 2)))
    with pytest.raises(Violation, match="not linearizable"):
        recording.check()


def test_compacted_error_before_any_compaction_is_detected() -> None:
    recording = two_writes()
    recording.record(40, 50, Get(A, 2), Rejected(command_pb2.COMPACTED))
    with pytest.raises(Violation, match="no state of the log matches"):
        recording.check()


def test_compaction_by_the_leader_itself_needs_no_client() -> None:
    recording = two_writes()
    recording.commit(Compact(2), 0, session=0)
    recording.check()


def test_a_lost_compaction_is_not_mistaken_for_the_leaders_own() -> None:
    recording = two_writes()
    recording.commit(Compact(2), 0, session=0)
    recording.record(40, 50, Get(A, 1), Rejected(command_pb2.COMPACTED))
    recording.lose(60, Compact(2))
    recording.check()


def test_nested_transaction_is_checked_as_one_step() -> None:
    inner = Transaction(((B, None),), (Increment(B, 2), Scan(A, b"z")), ())
    whole = Transaction(((A, b"1"),), (Put(A, b"9"), inner), (DeleteRange(A, B, 1000),))
    recording = Recording()
    recording.commit(Put(A, b"1"), 1)
    recording.commit(whole, 2)
    recording.record(0, 10, Put(A, b"1"), Written(2), 1)
    seen = found(0, Item(A, b"9", 2, 3, 2), item(B, b"2", 3))
    nested = Decided(0, True, (Incremented(0, 2), seen))
    recording.record(20, 30, whole, Decided(3, True, (Written(0), nested)), 2)
    recording.check()
    recording.history[-1] = replace(
        recording.history[-1], outcome=Decided(3, True, (Written(0), seen))
    )
    with pytest.raises(Violation, match="differs from entry"):
        recording.check()


def test_error_inside_transaction_rolls_it_back() -> None:
    whole = Transaction((), (Put(A, b"9"), Increment(B, 1)), ())
    recording = Recording()
    recording.commit(Put(B, b"text"), 1)
    recording.commit(whole, 2)
    recording.record(0, 10, Put(B, b"text"), Written(2), 1)
    recording.record(20, 30, whole, Rejected(command_pb2.NOT_AN_INTEGER), 2)
    recording.record(40, 50, Get(A), found(2))
    recording.check()


def test_range_delete_truncated_by_limit_passes() -> None:
    recording = Recording()
    recording.config = Config(range_keys_max=1)
    recording.commit(Put(A, b"1"), 1)
    recording.commit(Put(B, b"2"), 2)
    recording.commit(DeleteRange(A, b"z", 1), 3)
    recording.record(0, 10, Put(A, b"1"), Written(2), 1)
    recording.record(20, 30, Put(B, b"2"), Written(3), 2)
    recording.record(40, 50, DeleteRange(A, B, 1), Deleted(4, 1), 3)
    recording.record(60, 70, Get(B), found(4, item(B, b"2", 3)))
    recording.check()


def test_a_replica_that_differs_from_the_log_is_detected() -> None:
    recording = two_writes()
    correct = MachineStatus(3, 1, 3, 3, 0, 1, 0)
    recording.seen = {3: (correct, "n1")}
    recording.check()
    recording.seen = {3: (replace(correct, revision=4), "n2")}
    with pytest.raises(Violation, match="node n2 has"):
        recording.check()


def test_a_state_machine_that_computes_wrongly_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """All replicas compute the same wrong result, so only the model detects it."""
    original = Operations.sum_of

    def sum_of(self: Operations, command: command_pb2.Increment) -> tuple[int, int]:
        number, lease = original(self, command)
        return number + 1, lease

    monkeypatch.setattr(Operations, "sum_of", sum_of)
    recording = Recording()
    recording.commit(Increment(A, 5), 1)
    with pytest.raises(Violation, match="expected Incremented"):
        recording.check()


def random_recording(generator: random.Random) -> Recording:
    """Return a correct history with overlapping calls and some lost responses."""
    recording = Recording()
    model = ModelState.numbered()
    for number in range(60):
        key = generator.choice((A, B))
        operation: Operation = generator.choice(
            (Put(key, b"%d" % number), Increment(key, 1), Delete(key), Get(key), Scan(A, b"z"))
        )
        is_write = isinstance(operation, Put | Increment | Delete)
        if is_write:
            recording.commit(operation, number + 1)
        model, outcome = model.apply(operation)
        begin = 10 * number - generator.randrange(40)
        if is_write and generator.random() < 0.05:
            recording.lose(begin, operation, number + 1)
        else:
            end = 10 * number + generator.randrange(40)
            recording.record(begin, end, operation, outcome, number + 1 if is_write else 0)
    return recording


@pytest.mark.parametrize("seed", range(20))
def test_the_witness_and_the_search_agree(seed: int) -> None:
    """The log-based checker and the linearizability search must reach the same verdict.

    They check a correct history, and then the same history with one read moved in time.
    """
    generator = random.Random(seed)
    recording = random_recording(generator)
    recording.check()
    assert check_history(recording.history).linearizable, f"seed {seed}"
    number, moved = generator.choice(
        [pair for pair in enumerate(recording.history) if isinstance(pair[1].outcome, Found)]
    )
    shift = generator.choice((-1, 1)) * generator.randrange(1, 300)
    recording.history[number] = replace(moved, begin=moved.begin + shift, end=moved.end + shift)
    by_search = check_history(recording.history).linearizable
    assert by_search is not None, f"seed {seed}: undecided"
    if by_search:
        recording.check()
    else:
        with pytest.raises(Violation, match="not linearizable"):
            recording.check()
