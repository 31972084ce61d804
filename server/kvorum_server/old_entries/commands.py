"""The old rules of a partition's deletes, txns and queues."""

from kvorum_proto.command_pb2 import DeleteRange, Operation, Result, Submission, Txn
from kvorum_server.kv.commands.operations import Operations
from kvorum_server.kv.commands.queues.release_0_9 import RawWrites
from kvorum_server.kv.commands.sweep import Sweep
from kvorum_server.kv.commands.txn import Path, TxnExecution
from kvorum_server.kv.versions.scan import Budget
from kvorum_server.old_entries.partition_levels import Levels


class OldSweep(Sweep):
    """At level 6, the first step of a sweep spends the ``keys_left`` of its command, and each range
    or lease has its own limit in bytes. Lower levels have no sweeps.
    """

    levels: Levels

    def delete_range(self, delete: DeleteRange, budget: Budget) -> int:
        if self.levels.entry >= 7:
            return super().delete_range(delete, budget)
        budget.step_keys_left = budget.keys_left
        count = super().delete_range(delete, budget)
        if count:
            budget.keys_left = 0 if self.pending else budget.step_keys_left
        return count

    def _start(self, command: Submission, keys_left: int, budget: Budget) -> int:
        keys_left = super()._start(command, keys_left, budget)
        if self.levels.entry < 7:
            budget.step_bytes = 0
        return keys_left


class OldRawWrites(RawWrites):
    """Below level 9, the keys of a queue are written like any others, without the three rules."""

    def before_put(self, key: bytes) -> None:
        """Accept the put, also in a paused queue or out of a group's order."""

    def note_change(self, key: bytes) -> None:
        """Ignore the change, so that it affects no other key of the job."""


class OldOperations(Operations):
    """Below level 7, a lease with few keys ends in one step, whatever the size of their values."""

    levels: Levels

    def _new_raw_writes(self) -> RawWrites:
        return OldRawWrites(self._versions, self._leases)

    def _end_lease(self, identity: int, count: int, budget: Budget, *, whole: bool = False) -> int:
        if self.levels.entry < 7 and count <= budget.keys_left:
            return self._end_lease_directly(identity, budget, whole)
        return super()._end_lease(identity, count, budget, whole=whole)


class OldTxnExecution(TxnExecution):
    levels: Levels

    def _plan(self, txn: Txn) -> Path:
        path = super()._plan(txn)
        if self.levels.entry < 6:  # compares and deletes share one limit
            self._budget.keys_left -= self._compared
        return path

    def _run_one(self, operation: Operation, result: Result) -> None:
        if self.levels.entry < 5 and operation.HasField("range"):
            # A get that exceeds the limits of the response returns an empty page.
            self._operations.range(operation.range, result, self._budget)
        else:
            super()._run_one(operation, result)
