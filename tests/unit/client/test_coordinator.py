"""Tests for the commit coordinator against two real state machines, with scripted delivery."""

from collections.abc import Iterator

import pytest

from kvorum import (
    Conflict,
    DeadlineExceeded,
    InvalidRequest,
    KvorumError,
    Locked,
    TransactionAborted,
    Unavailable,
    UnknownOutcome,
)
from kvorum._transactions.coordinator import (
    Coordinator,
    Phase,
    identity_of,
    primary_of,
)
from kvorum_proto.command_pb2 import (
    ABORTED,
    KeyRead,
    Operation,
    Put,
    Query,
    Recover,
    Submission,
    TransactionId,
    TransactionOutcome,
    TransactionPart,
    TransactionsQuery,
)
from kvorum_proto.wire.transaction_ids import text_of
from kvorum_server.kv.transactions.decisions import FORGET_STEP_MS
from tests.unit.client.coordinator_setup import (
    CONFIG,
    IDENTITY,
    LOST,
    OTHER,
    PRIMARY,
    outcome_or_error,
)
from tests.unit.server.kv.kv_harness import Harness
from tests.unit.server.kv.transaction_setup import puts, run_group_requests


class Groups:
    """A coordinator and the two groups that it sends messages to."""

    def __init__(self) -> None:
        self.groups = {group: Harness(CONFIG, group=group) for group in (PRIMARY, OTHER)}
        self.parts = {PRIMARY: puts(a="1"), OTHER: puts(b="2")}
        self.coordinator = Coordinator(IDENTITY, self.parts)

    def send(self, group: int, message: Submission) -> TransactionOutcome | KvorumError:
        """Apply `message` in `group` and return the response."""
        return outcome_or_error(self.groups[group].do(message))

    def round(self) -> None:
        """Deliver the coordinator's pending messages and pass it the responses."""
        messages = self.coordinator.messages()
        self.coordinator.answered({group: self.send(group, messages[group]) for group in messages})

    def values(self) -> list[bytes | None]:
        """Let the groups resolve the transaction, then return the values of both keys."""
        run_group_requests(self.groups[PRIMARY], self.groups[OTHER], 0)
        return [self.groups[PRIMARY].get(b"a"), self.groups[OTHER].get(b"b")]

    def send_last_message(self) -> None:
        """Send the abort command that a client sends when it gives up during a commit."""
        last_message = self.coordinator.last_message()
        assert last_message is not None
        self.send(PRIMARY, last_message)

    def is_free(self) -> bool:
        """Return whether no group holds a lock."""
        query = Query(transactions=TransactionsQuery())
        answers = [harness.read(query).transactions for harness in self.groups.values()]
        return not any(one.locks for answer in answers for one in answer.transactions)


@pytest.fixture
def groups() -> Iterator[Groups]:
    groups = Groups()
    yield groups
    assert groups.is_free(), "no locks may remain"


def test_commit_across_groups_takes_two_rounds(groups: Groups) -> None:
    assert list(groups.coordinator.messages()) == [OTHER]
    groups.round()
    assert list(groups.coordinator.messages()) == [PRIMARY]
    groups.round()
    assert groups.coordinator.messages() == {}
    assert groups.coordinator.last_message() is None
    assert groups.values() == [b"1", b"2"]


def test_one_group_needs_one_round() -> None:
    primary = Harness(CONFIG)
    coordinator = Coordinator(IDENTITY, {PRIMARY: puts(a="1")})
    ((group, decide),) = coordinator.messages().items()
    coordinator.answered({group: outcome_or_error(primary.do(decide))})
    assert coordinator.phase is Phase.FINISHED
    assert primary.get(b"a") == b"1"


def test_conflict_at_primary_aborts_all_groups(groups: Groups) -> None:
    groups.parts[PRIMARY].reads.append(KeyRead(key=b"a", mod_revision=9))
    groups.round()
    with pytest.raises(Conflict):
        groups.round()
    assert groups.coordinator.last_message() is None, "the primary already has the outcome"
    assert groups.values() == [None, None]


def test_rejected_prepare_leaves_no_locks(groups: Groups) -> None:
    groups.parts[OTHER].reads.append(KeyRead(key=b"b", mod_revision=9))
    with pytest.raises(Conflict):
        groups.round()
    assert groups.coordinator.last_message() is None
    assert groups.values() == [None, None]


def test_lost_prepare_response_leads_to_abort(groups: Groups) -> None:
    ((group, prepare),) = groups.coordinator.messages().items()
    groups.send(group, prepare)
    with pytest.raises(DeadlineExceeded, match="nothing was written"):
        groups.coordinator.answered({group: LOST})
    groups.send_last_message()
    assert groups.values() == [None, None]


@pytest.mark.parametrize("arrived", [False, True])
def test_cancellation_during_decide_is_atomic(groups: Groups, arrived: bool) -> None:
    groups.round()
    ((group, decide),) = groups.coordinator.messages().items()
    if arrived:
        groups.send(group, decide)
    groups.send_last_message()
    groups.send(group, decide)
    assert groups.values() == ([b"1", b"2"] if arrived else [None, None])


@pytest.mark.parametrize("arrived", [False, True])
def test_lost_decision_is_resolved(groups: Groups, arrived: bool) -> None:
    groups.round()
    ((group, decide),) = groups.coordinator.messages().items()
    if arrived:
        groups.send(group, decide)
    groups.coordinator.answered({group: LOST})
    groups.round()
    if not arrived:
        with pytest.raises(TransactionAborted):
            groups.round()
    assert groups.values() == ([b"1", b"2"] if arrived else [None, None])


@pytest.mark.parametrize("arrived", [False, True])
def test_decision_retried_after_retention_has_unknown_outcome(
    groups: Groups, arrived: bool
) -> None:
    """A suspended client resends its decision after the outcome may have been deleted."""
    groups.round()
    ((group, decide),) = groups.coordinator.messages().items()
    if arrived:
        groups.send(group, decide)
        run_group_requests(groups.groups[PRIMARY], groups.groups[OTHER], 0)
    primary = groups.groups[PRIMARY]
    primary.stamp = IDENTITY.not_after + CONFIG.transaction_outcome_retention_ms + FORGET_STEP_MS
    forget = primary.machine.maintenance(primary.stamp)
    assert bool(forget) == arrived
    if forget:
        primary.apply(*forget)
    groups.coordinator.answered({group: LOST})
    with pytest.raises(UnknownOutcome, match=text_of(IDENTITY)):
        groups.round()
    run_group_requests(groups.groups[OTHER], primary, groups.groups[OTHER].stamp + 1000)


def test_unconfirmed_decision_has_unknown_outcome(groups: Groups) -> None:
    assert isinstance(groups.coordinator.late(), DeadlineExceeded)
    groups.round()
    groups.coordinator.answered({PRIMARY: LOST})
    late = groups.coordinator.late()
    assert isinstance(late, UnknownOutcome)
    assert late.transaction == text_of(IDENTITY)
    with pytest.raises(UnknownOutcome, match=text_of(IDENTITY)):
        groups.coordinator.answered({PRIMARY: Unavailable("no leader")})
    groups.send_last_message()
    assert groups.values() == [None, None]


def test_abort_is_recorded_for_transaction_with_excessive_deadline() -> None:
    groups = Groups()
    far = TransactionId(number=b"f" * 16, primary=PRIMARY, not_after=CONFIG.transaction_ms_max * 9)
    groups.coordinator = Coordinator(far, groups.parts)
    groups.round()
    with pytest.raises(InvalidRequest, match="transaction_ms_max"):
        groups.round()
    groups.send_last_message()
    assert groups.values() == [None, None]
    assert groups.is_free()
    recovered = groups.groups[PRIMARY].do(Submission(recover=Recover(transaction=far)))
    assert recovered.recover.outcome == ABORTED


def test_first_rejection_ends_round() -> None:
    parts = {PRIMARY: puts(a="1"), OTHER: puts(b="2"), 3: puts(c="3")}
    coordinator = Coordinator(IDENTITY, parts)
    with pytest.raises(Locked):
        coordinator.answered({OTHER: Locked("locked by another transaction")})
    last_message = coordinator.last_message()
    assert last_message is not None
    assert list(last_message.decide.participants) == [3], "group 3 has not responded"


def test_primary_is_written_group_with_most_operations() -> None:
    read = [KeyRead(key=b"k%d" % number) for number in range(3)]
    write = Operation(put=Put(key=b"w"))
    parts = {
        1: TransactionPart(reads=read),
        2: TransactionPart(writes=[write]),
        3: TransactionPart(reads=read[:1], writes=[write]),
        4: TransactionPart(reads=read[:1], writes=[write]),
    }
    assert primary_of(parts) == 3


def test_transaction_id_round_trips_through_text() -> None:
    assert identity_of(text_of(IDENTITY)) == IDENTITY
    for text in ("", "t", "00-1-2", "-1--2", f"{text_of(IDENTITY)}-1"):
        with pytest.raises(InvalidRequest, match="not the id"):
            identity_of(text)
