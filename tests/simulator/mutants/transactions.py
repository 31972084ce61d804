"""Mutants of the isolation of cross-partition transactions.

See ``consensus.py`` for the conventions. The mutants of the commit protocols are in
``tests/unit/server/kv/commit_mutants.py``, where thousands of interleavings can be tried.
"""

from collections.abc import Sequence

import pytest

from kvorum._io.caller import Caller
from kvorum._operations import FIRST_KEY
from kvorum._transactions.commit import Commit
from kvorum_proto import command_pb2
from kvorum_proto.command_pb2 import (
    ABORTED,
    FORGOTTEN,
    Decide,
    Query,
    Result,
    TransactionId,
    TransactionOutcome,
    TransactionPart,
)
from kvorum_server.kv.commands.lock_table import LockTable
from kvorum_server.kv.commands.txn import TxnExecution as Txn
from kvorum_server.kv.queries import Queries
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.transactions.transaction import Transactions
from kvorum_server.kv.versions.scan import Budget


def leave_scanned_ranges_unlocked(patch: pytest.MonkeyPatch) -> None:
    """A transaction locks the keys that it scanned but not the gaps between them."""

    def may_add(self: LockTable, key: bytes, is_append: bool = False) -> bool:
        return key not in self._writers and key not in self._readers

    patch.setattr(LockTable, "may_add", may_add)


def read_ignoring_locks(patch: pytest.MonkeyPatch) -> None:
    """Plain reads ignore the locks of a transaction that may already be committed."""
    patch.setattr(Queries, "_check_locks", lambda self, arm, query, log_time: None)


def scan_ignoring_locks(patch: pytest.MonkeyPatch) -> None:
    """Plain scans ignore the locks that plain gets respect."""
    patch.setattr(Queries, "_check_range", lambda self, query, log_time: None)


def retry_read_ignoring_old_locks(patch: pytest.MonkeyPatch) -> None:
    """A retried read ignores locks that already existed at its first attempt."""
    original = Queries._check_locks

    def check_locks(self: Queries, arm: str | None, query: Query, log_time: int) -> None:
        try:
            original(self, arm, query, log_time)
        except Rejection as refusal:
            refusal.error.log_time = max(1, log_time - 1000)
            raise

    patch.setattr(Queries, "_check_locks", check_locks)


def write_over_locks(patch: pytest.MonkeyPatch) -> None:
    """A compare-and-set checks values but ignores locks."""
    original = Txn.run

    def run(self: Txn, command: command_pb2.Txn, result: Result) -> None:
        operations = self._operations
        locks = operations._locks
        operations._locks = LockTable(operations._versions)
        try:
            original(self, command, result)
        finally:
            operations._locks = locks

    patch.setattr(Txn, "run", run)


def skip_primary_validation(patch: pytest.MonkeyPatch) -> None:
    """The primary partition commits its writes without validating its reads."""
    original = Transactions.decide

    def decide(self: Transactions, command: Decide, result: Result, budget: Budget) -> None:
        unread = Decide()
        unread.CopyFrom(command)
        del unread.part.reads[:]
        del unread.part.scans[:]
        original(self, unread, result, budget)

    patch.setattr(Transactions, "decide", decide)


def report_deleted_record_as_aborted(patch: pytest.MonkeyPatch) -> None:
    """A transaction whose commit record has been deleted is reported as aborted."""
    original = Transactions._outcome_without_record

    def outcome(self: Transactions, identity: TransactionId) -> TransactionOutcome:
        found = original(self, identity)
        return ABORTED if found == FORGOTTEN else found

    patch.setattr(Transactions, "_outcome_without_record", outcome)


def skip_read_only_validation(patch: pytest.MonkeyPatch) -> None:
    """A read-only transaction does not validate that its reads form a consistent snapshot."""

    async def validate(self: Commit, parts: dict[int, TransactionPart], deadline: float) -> None:
        """Do nothing, instead of validating the transaction's reads. This is the injected bug."""

    patch.setattr(Commit, "_validate", validate)


def start_watch_ignoring_locks(patch: pytest.MonkeyPatch) -> None:
    """A watch wrongly picks its start revision without waiting for transactions on its keys."""
    original = Caller.revisions

    async def revisions(
        self: Caller, groups: Sequence[int], key: bytes, range_end: bytes, *limits: float | None
    ) -> dict[int, int]:
        return await original(self, groups, FIRST_KEY, FIRST_KEY + b"\0", *limits)

    patch.setattr(Caller, "revisions", revisions)


def skip_fence_check(patch: pytest.MonkeyPatch) -> None:
    """A node applies a plain write without checking its fences."""
    patch.setattr("kvorum_server.kv.machine.check_fences", lambda *arguments: None)


def commit_without_fence_check(patch: pytest.MonkeyPatch) -> None:
    """A node prepares or commits a transaction without checking its fences."""
    name = "kvorum_server.kv.transactions.transaction.check_fences"
    patch.setattr(name, lambda *arguments: None)


def apply_after_fence_ended(patch: pytest.MonkeyPatch) -> None:
    """A fenced write is applied although its lock's partition no longer protects the hold."""
    patch.setattr(Transactions, "check_pending", lambda self, identity: None)
