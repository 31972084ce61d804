"""The coordinator of three phases and the state machines of two groups."""

import pytest

from kvorum import Conflict, TransactionAborted, UnknownOutcome
from kvorum._transactions.three_phases import Phase, ThreePhaseCoordinator
from kvorum_proto.command_pb2 import (
    ABORTED,
    COMMITTED,
    Drop,
    KeyRead,
    Query,
    Recover,
    Submission,
    TransactionId,
    TransactionsQuery,
)
from kvorum_proto.wire.transaction_ids import text_of
from tests.unit.client.test_coordinator import CONFIG, IDENTITY, LOST, OTHER, PRIMARY, answer_of
from tests.unit.server.kv.kv_harness import Harness
from tests.unit.server.kv.test_transaction import puts


class Groups:
    """Two groups and a client that writes in both."""

    def __init__(self) -> None:
        self.groups = {group: Harness(CONFIG, group=group) for group in (PRIMARY, OTHER)}
        self.parts = {PRIMARY: puts(a="1"), OTHER: puts(b="2")}
        self.coordinator = ThreePhaseCoordinator(IDENTITY, self.parts)

    def round(self) -> None:
        """Everybody gets what the coordinator sends, and answers."""
        messages = self.coordinator.messages()
        self.coordinator.answered(
            {group: answer_of(self.groups[group].do(messages[group])) for group in messages}
        )

    def end(self) -> list[bytes | None]:
        """The client has gone, and time passes; what the keys hold when nobody has locks."""
        last_message = self.coordinator.last_message()
        if last_message is not None:
            self.groups[PRIMARY].do(last_message)
        for _ in range(5):
            for harness in self.groups.values():
                harness.stamp += CONFIG.transaction_patience_ms
                for deferred in list(harness.machine.deferred_requests(harness.stamp, ())):
                    command = deferred.conclude(self.groups[deferred.group].do(deferred.question))
                    if command is not None:
                        harness.do(command)
        for harness in self.groups.values():
            answer = harness.read(Query(transactions=TransactionsQuery()))
            assert not answer.transactions.transactions
        return [self.groups[PRIMARY].get(b"a"), self.groups[OTHER].get(b"b")]

    def outcome(self, identity: TransactionId = IDENTITY) -> int:
        """What the primary tells whoever asks."""
        recover = Submission(recover=Recover(transaction=identity))
        return self.groups[PRIMARY].do(recover).recover.outcome


def test_two_rounds_commit_whoever_dies_then() -> None:
    groups = Groups()
    groups.round()
    groups.round()
    assert groups.coordinator.phase is Phase.COMMITTED
    assert groups.coordinator.messages() == {}
    assert groups.end() == [b"1", b"2"]
    assert groups.outcome() == COMMITTED


def test_a_client_that_dies_between_the_phases_has_done_nothing() -> None:
    groups = Groups()
    groups.round()
    assert groups.coordinator.last_message() is None, "the groups find out by themselves"
    assert groups.end() == [None, None]


@pytest.mark.parametrize("heard", [(), (OTHER,), (PRIMARY, OTHER)])
def test_a_client_that_dies_in_the_second_phase_leaves_it_to_the_groups(
    heard: tuple[int, ...],
) -> None:
    groups = Groups()
    groups.round()
    for group in heard:
        groups.groups[group].do(groups.coordinator.messages()[group])
    with pytest.raises(UnknownOutcome) as unknown:
        groups.coordinator.answered({PRIMARY: LOST, OTHER: LOST})
    assert unknown.value.transaction == text_of(IDENTITY)
    everybody = len(heard) == 2
    assert groups.end() == ([b"1", b"2"] if everybody else [None, None])
    assert groups.outcome() == (COMMITTED if everybody else ABORTED)


def test_a_conflict_frees_everybody_at_once() -> None:
    groups = Groups()
    groups.parts[OTHER].reads.append(KeyRead(key=b"b", mod_revision=9))
    with pytest.raises(Conflict):
        groups.round()
    assert groups.end() == [None, None]
    assert groups.outcome() == ABORTED


def test_whoever_is_too_slow_begins_again() -> None:
    groups = Groups()
    groups.round()
    groups.groups[OTHER].do(Submission(drop=Drop(transaction=IDENTITY)))
    with pytest.raises(TransactionAborted, match="nothing was written"):
        groups.round()
    assert groups.end() == [None, None]
