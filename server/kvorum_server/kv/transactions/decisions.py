"""Transaction outcome records, kept by the group that decided the transaction.

A record lists the participants that have not finished. Once all have finished, the record is
*completed*, and remains so that the outcome can still be queried. After
``transaction_outcome_retention_ms``, the leader proposes to delete completed records, oldest first.
The outcome in a record never changes, and a record with unfinished participants is never deleted.
"""

from collections.abc import Container, Iterator
from typing import NamedTuple

from kvorum_proto.command_pb2 import (
    COMMITTED,
    PENDING,
    Finish,
    Forget,
    Result,
    Settle,
    Submission,
    TransactionId,
    TransactionOutcome,
)
from kvorum_proto.levels import SKIP_UNSETTLED_LEVEL
from kvorum_server.kv.rows import DECIDED_KEY, DECIDED_ROW, PARTICIPANT
from kvorum_server.kv.versions.scan import Budget
from kvorum_server.state_machine import DeferredRequest
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import Table, table_end, table_prefix
from kvorum_server.types import GroupId

FORGET_STEP_MS = 1000
"""The extra time (ms) that the leader may wait before it deletes expired transaction outcomes.

The delay lets one command delete many outcomes.
"""


class Decision(NamedTuple):
    """The outcome of a transaction. ``since`` is the timestamp (ms) of the Raft log entry that
    decided the outcome.
    """

    identity: TransactionId
    outcome: TransactionOutcome
    since: int
    participants: tuple[GroupId, ...]
    """The Raft groups in the transaction that have not yet confirmed that they applied the outcome.
    """


class Decisions:
    """A persistent table of transaction outcomes (commit or abort).

    For each transaction, one Raft group decides the outcome and records it in this table. The
    record also lists the other groups that have not yet confirmed that they applied the outcome.
    """

    __slots__ = ("_end", "_oldest_completed", "_overlay", "_prefix", "retention_ms", "unsettled")

    def __init__(self, *, space: int, overlay: Overlay, retention_ms: int) -> None:
        self._overlay = overlay
        self.retention_ms = retention_ms
        self._prefix = table_prefix(space, Table.DECIDED)
        self._end = table_end(space, Table.DECIDED)
        self.unsettled = self._load()
        """The commit and abort decisions that some participating Raft group has not applied yet,
        keyed by the transaction's unique id.
        """
        self._oldest_completed = 0
        """A lower bound on the commit deadlines (ms) of the completed transactions in this table.

        The leader uses the bound to skip the search for expired records when none can have expired.
        The value differs between replicas.
        """

    def outcome(self, identity: TransactionId) -> TransactionOutcome:
        """Return a transaction's recorded outcome, or PENDING if there is no record."""
        row = self._overlay.get(self._key(identity))
        return PENDING if row is None else _outcome_of(row)

    def record(
        self,
        identity: TransactionId,
        outcome: TransactionOutcome,
        since: int,
        participants: tuple[GroupId, ...],
    ) -> None:
        """Store the outcome of a transaction. `participants` are the Raft groups that have not yet
        confirmed that they applied it.
        """
        row = DECIDED_ROW.pack(outcome, since, identity.primary)
        row += b"".join(map(PARTICIPANT.pack, participants))
        self._overlay.put(self._key(identity), row)
        if participants:
            self.unsettled[identity.number] = Decision(identity, outcome, since, participants)
        else:
            self.unsettled.pop(identity.number, None)
            self._oldest_completed = min(self._oldest_completed, identity.not_after)

    def settle(self, settle: Settle) -> None:
        """Record which participating Raft groups have applied a transaction's commit or abort, so
        that they are not notified again. The command `settle` names the transaction and those
        groups.
        """
        decision = self.unsettled.get(settle.transaction.number)
        if decision is not None:
            identity, outcome, since, participants = decision
            left = tuple(group for group in participants if group not in settle.participants)
            self.record(identity, outcome, since, left)

    def deferred_requests(self, in_flight: Container[bytes]) -> Iterator[DeferredRequest]:
        """Yield requests that notify other Raft groups of committed or aborted transactions. There
        is one request for each transaction and each group that has not yet confirmed the outcome.

        Requests that are already in flight are skipped. `in_flight` contains their ids.
        """
        for number, decision in self.unsettled.items():
            for participant in decision.participants:
                name = number + PARTICIPANT.pack(participant)
                if name not in in_flight:
                    yield _finish_request(name, decision, participant)

    # --- Deleting completed records ---

    def forgettable(self, log_time: int) -> Forget | None:
        """Return the command that deletes expired transaction outcomes, or None if none is due."""
        # A record expires one retention period after the commit deadline of its transaction.
        before = log_time - self.retention_ms
        if before < self._oldest_completed + min(FORGET_STEP_MS, self.retention_ms):
            return None
        self._oldest_completed = log_time
        for key, row in self._overlay.scan(self._prefix, self._end):
            if len(row) == DECIDED_ROW.size:
                self._oldest_completed, _ = DECIDED_KEY.unpack_from(key, len(self._prefix))
                break
        return Forget(before=before) if before > self._oldest_completed else None

    def forget(self, forget: Forget, stamp: int, budget: Budget, level: int) -> None:
        """Delete the stored outcomes of completed transactions whose retention period has expired.
        `stamp` is the current time on the group's clock (ms).

        `budget` limits the number of records.
        """
        before = max(0, min(forget.before, stamp - self.retention_ms))
        old = []
        for key, row in self._overlay.scan(self._prefix, self._prefix + _first_key(before)):
            if budget.keys_left == 0:
                break
            if len(row) == DECIDED_ROW.size:
                old.append(key)
            elif level >= SKIP_UNSETTLED_LEVEL:
                # While a participant is down, its unsettled records (at most transactions_max)
                # would use up the budget before the scan reaches a completed one.
                continue
            budget.keys_left -= 1
        for key in old:
            self._overlay.delete(key)

    # --- Rows ---

    def _key(self, identity: TransactionId) -> bytes:
        # The commit deadline comes first, so that records are sorted by their expiry time.
        return self._prefix + DECIDED_KEY.pack(identity.not_after, identity.number)

    def _load(self) -> dict[bytes, Decision]:
        unsettled = {}
        for key, row in self._overlay.scan(self._prefix, self._end):
            if len(row) > DECIDED_ROW.size:
                not_after, number = DECIDED_KEY.unpack_from(key, len(self._prefix))
                _, since, primary = DECIDED_ROW.unpack_from(row)
                identity = TransactionId(number=number, primary=primary, not_after=not_after)
                groups = PARTICIPANT.iter_unpack(row[DECIDED_ROW.size :])
                participants = tuple(group for (group,) in groups)
                unsettled[number] = Decision(identity, _outcome_of(row), since, participants)
        return unsettled

    def check_invariants(self) -> None:
        """Raise AssertionError if the transaction outcomes in memory and in storage differ."""
        assert self.unsettled == self._load(), "unsettled records differ from the rows"


def _first_key(not_after: int) -> bytes:
    return DECIDED_KEY.pack(not_after, b"")


def _outcome_of(row: bytes) -> TransactionOutcome:
    outcome: TransactionOutcome = DECIDED_ROW.unpack_from(row)[0]
    return outcome


def _finish_request(name: bytes, decision: Decision, participant: GroupId) -> DeferredRequest:
    identity = decision.identity
    finish = Finish(transaction=identity, committed=decision.outcome == COMMITTED)
    settle = Submission(settle=Settle(transaction=identity, participants=[participant]))

    def finished(result: Result) -> Submission | None:
        return settle if result.HasField("done") else None

    return DeferredRequest(name, participant, Submission(finish=finish), finished, is_urgent=False)
