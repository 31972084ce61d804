"""The three-phase commit coordinator with the state machines of two groups."""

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
from tests.unit.client.coordinator_setup import (
    CONFIG,
    IDENTITY,
    LOST,
    OTHER,
    PRIMARY,
    outcome_or_error,
)
from tests.unit.server.kv.kv_harness import Harness
from tests.unit.server.kv.transaction_setup import puts


class Groups:
    """Two groups and a client that writes to both."""

    def __init__(self) -> None:
        self.groups = {group: Harness(CONFIG, group=group) for group in (PRIMARY, OTHER)}
        self.parts = {PRIMARY: puts(a="1"), OTHER: puts(b="2")}
        self.coordinator = ThreePhaseCoordinator(IDENTITY, self.parts)

    def round(self) -> None:
        """Deliver the coordinator's messages and pass the responses back."""
        messages = self.coordinator.messages()
        self.coordinator.answered(
            {group: outcome_or_error(self.groups[group].do(messages[group])) for group in messages}
        )

    def end(self) -> list[bytes | None]:
        """Let the groups resolve the transaction without the client; return the values."""
        last_message = self.coordinator.last_message()
        if last_message is not None:
            self.groups[PRIMARY].do(last_message)
        for _ in range(5):
            for harness in self.groups.values():
                harness.stamp += CONFIG.transaction_patience_ms
                for deferred in list(harness.machine.deferred_requests(harness.stamp, ())):
                    command = deferred.conclude(self.groups[deferred.group].do(deferred.command))
                    if command is not None:
                        harness.do(command)
        for harness in self.groups.values():
            answer = harness.read(Query(transactions=TransactionsQuery()))
            assert not answer.transactions.transactions
        return [self.groups[PRIMARY].get(b"a"), self.groups[OTHER].get(b"b")]

    def outcome(self, identity: TransactionId = IDENTITY) -> int:
        """Return the outcome of transaction `identity`, as reported by the group that
        decides it.
        """
        recover = Submission(recover=Recover(transaction=identity))
        return self.groups[PRIMARY].do(recover).recover.outcome


def test_transaction_is_committed_after_two_rounds() -> None:
    groups = Groups()
    groups.round()
    groups.round()
    assert groups.coordinator.phase is Phase.COMMITTED
    assert groups.coordinator.messages() == {}
    assert groups.end() == [b"1", b"2"]
    assert groups.outcome() == COMMITTED


def test_client_crash_between_phases_aborts() -> None:
    groups = Groups()
    groups.round()
    assert groups.coordinator.last_message() is None, (
        "the groups resolve the transaction themselves"
    )
    assert groups.end() == [None, None]


@pytest.mark.parametrize("responding", [(), (OTHER,), (PRIMARY, OTHER)])
def test_client_crash_in_second_phase_is_resolved_by_groups(
    responding: tuple[int, ...],
) -> None:
    groups = Groups()
    groups.round()
    for group in responding:
        groups.groups[group].do(groups.coordinator.messages()[group])
    with pytest.raises(UnknownOutcome) as unknown:
        groups.coordinator.answered({PRIMARY: LOST, OTHER: LOST})
    assert unknown.value.transaction == text_of(IDENTITY)
    all_responded = len(responding) == 2
    assert groups.end() == ([b"1", b"2"] if all_responded else [None, None])
    assert groups.outcome() == (COMMITTED if all_responded else ABORTED)


def test_conflict_aborts_and_releases_all_locks() -> None:
    groups = Groups()
    groups.parts[OTHER].reads.append(KeyRead(key=b"b", mod_revision=9))
    with pytest.raises(Conflict):
        groups.round()
    assert groups.end() == [None, None]
    assert groups.outcome() == ABORTED


def test_pre_commit_after_drop_aborts() -> None:
    groups = Groups()
    groups.round()
    groups.groups[OTHER].do(Submission(drop=Drop(transaction=IDENTITY)))
    with pytest.raises(TransactionAborted, match="nothing was written"):
        groups.round()
    assert groups.end() == [None, None]
