"""The old rules of transactions across partitions."""

from itertools import islice

from kvorum_proto.command_pb2 import (
    ABORTED,
    Decide,
    ErrorCode,
    Forget,
    Put,
    Recover,
    Result,
    TransactionId,
    TransactionPart,
)
from kvorum_server.kv.commands.operations import Operations
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.rows import DECIDED_ROW
from kvorum_server.kv.transactions.intents import NO_KEYS, Intents
from kvorum_server.kv.transactions.transaction import Transactions, past_deadline
from kvorum_server.kv.versions.scan import Budget
from kvorum_server.old_entries.partition_levels import Levels
from kvorum_server.storage.rows import Table, table_end, table_prefix
from kvorum_server.types import GroupId


class OldIntents(Intents):
    """Below level 9, every increment locks its key exclusively, and no put adds a job."""

    def _shared_keys(self, part: TransactionPart, is_prepare: bool) -> frozenset[bytes]:
        return NO_KEYS

    def _jobs_in(self, puts: list[Put]) -> list[Put]:
        return []


class OldTransactions(Transactions):
    levels: Levels

    def _new_intents(self, operations: Operations) -> Intents:
        return OldIntents(self._versions, operations, self.locks, self._leases)

    def _is_too_late_to_prepare(self, identity: TransactionId) -> bool:
        return self.levels.entry >= 2 and super()._is_too_late_to_prepare(identity)

    def recover(self, recover: Recover, result: Result, budget: Budget) -> None:
        if self.levels.entry < 2:  # only the primary reports outcomes
            self._check_primary(recover.transaction)
        super().recover(recover, result, budget)

    def decide(self, decide: Decide, result: Result, budget: Budget) -> None:
        try:
            super().decide(decide, result, budget)
        except Rejection as rejection:
            if self.levels.entry >= 2 or rejection.error.code != ErrorCode.STALE_SEQUENCE:
                raise
            # Level 1 reports a forgotten outcome as an abort.
            if decide.commit:
                raise past_deadline() from None
            result.decide.outcome = ABORTED
            result.decide.revision = self._versions.revision_so_far

    def _make_intents(
        self, part: TransactionPart, budget: Budget, *, is_prepare: bool = False
    ) -> TransactionPart:
        if self.levels.entry < 5:  # the keys of an ending lease can be locked
            return self.intents.make(part, budget)
        return super()._make_intents(part, budget, is_prepare=is_prepare)

    def _record_abort(self, identity: TransactionId, participants: tuple[GroupId, ...]) -> None:
        if self.levels.entry < 8:  # keep all `participants`, however many aborts wait for them
            self._decisions.record(identity, ABORTED, self.stamp, participants)
        else:
            super()._record_abort(identity, participants)

    def forget(self, forget: Forget, result: Result, budget: Budget) -> None:
        if self.levels.entry < 5:  # unsettled records spend the budget too
            start = table_prefix(self._space, Table.DECIDED)
            rows = self._overlay.scan(start, table_end(self._space, Table.DECIDED))
            examined = islice(rows, budget.keys_left)
            budget.keys_left = sum(len(row) == DECIDED_ROW.size for _, row in examined)
        super().forget(forget, result, budget)
