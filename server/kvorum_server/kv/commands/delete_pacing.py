"""Limits the rate of deletes on a full disk.

A delete needs space before it frees any, because it adds rows to the history. Such a row normally
points to the event that wrote the value. If that event is compacted, the row holds a copy of the
value instead. On a full disk, deletes therefore run in *steps*. After each step, the leader pauses
deletes, compacts the history and waits until ``Cleaner`` has deleted the compacted rows. The copies
are normally deleted before the engine flushes them to the disk.

This module never affects how a command in the log is applied.
"""

from collections.abc import Iterator
from itertools import islice

from kvorum_proto.command_pb2 import (
    BUSY,
    RANGE_TOO_LARGE,
    DeleteRange,
    Error,
    Operation,
    Submission,
)
from kvorum_proto.wire.rules import TOO_FULL_FOR_RANGE
from kvorum_server.config.options import MIB, Config
from kvorum_server.kv.versions.compaction import Cleaner
from kvorum_server.kv.versions.mvcc import Versions

STEP_BYTES_MIN = MIB
"""A step may add an eighth of the replica's spare disk space to the history, but at least this."""

DELETING_COMMANDS = frozenset(
    {"delete", "delete_range", "lease_revoke", "txn", "prepare", "end_job", "change_jobs"}
)

PAUSED = Error(
    code=BUSY,
    message="the disk is full, and the space of earlier deletes is being freed; try again shortly",
    retry_after_ms=20,
)

TOO_LARGE = Error(code=RANGE_TOO_LARGE, message=f"{TOO_FULL_FOR_RANGE}; delete the range in parts")


def atomic_ranges(command: Submission | Operation) -> Iterator[DeleteRange]:
    """Yield the atomic deletions of key ranges in `command`, from both branches of a txn."""
    if command.HasField("txn"):
        for operation in command.txn.success[:] + command.txn.failure[:]:
            yield from atomic_ranges(operation)
    elif command.delete_range.atomic and command.delete_range.range_end:
        yield command.delete_range


class DeletePacing:
    """Tracks the current step of one replica. Only the leader rejects deletes, but followers also
    adapt their checkpoints, cleanup and reads to a full disk.
    """

    def __init__(self, versions: Versions, cleaner: Cleaner, config: Config) -> None:
        self._keys_max = config.range_keys_max
        self._versions = versions
        self._cleaner = cleaner
        self._step_bytes = 0
        """How much the deletes of one step may add to the history, or 0 if there are no steps."""
        self._step_start = 0
        """``Versions.deletion_bytes`` at the start of the current step."""
        self.revision = 0
        """The revision up to which the history must be deleted before the next step, or 0."""

    def set_limits(self, config: Config) -> None:
        self._keys_max = config.range_keys_max

    def update(self, spare_bytes: int | None) -> None:
        """Start or end a pause. `spare_bytes` is this replica's share of the space that remains on
        a full disk, or None if deletes need not run in steps.
        """
        self._step_bytes = 0 if spare_bytes is None else max(STEP_BYTES_MIN, spare_bytes // 8)
        self._cleaner.copy_bytes_max = self._step_bytes
        if spare_bytes is None:
            self.revision = 0
            self._step_start = self._versions.deletion_bytes
        elif self._is_step_over():
            self.revision = self._versions.revision
            self._step_start = self._versions.deletion_bytes
        elif self._cleaner.visited_revision >= self.revision:
            self.revision = 0

    @property
    def is_active(self) -> bool:
        """Whether deletes run in steps, because this node or every quorum has a full disk."""
        return self._step_bytes > 0

    @property
    def is_paused(self) -> bool:
        return self.revision > 0 or self._is_step_over()

    def admit(self, submission: Submission) -> Error | None:
        """Return an error if `submission` must wait for the next step, or is too large for one."""
        if not self._step_bytes:
            return None
        deletes = submission.WhichOneof("command") in DELETING_COMMANDS
        # The writes of a `decide` command can only be deletes, because admission rejects other
        # writes on a full disk.
        may_delete = deletes or bool(submission.decide.part.writes)
        if self.is_paused and may_delete:
            return PAUSED
        keys_left = self._keys_max
        for delete in atomic_ranges(submission):
            keys = self._versions.scan(delete.key, delete.range_end, values=False)
            keys_left -= sum(1 for _ in islice(keys, keys_left + 1))
            if keys_left < 0:
                return TOO_LARGE
        return None

    def _is_step_over(self) -> bool:
        return 0 < self._step_bytes <= self._versions.deletion_bytes - self._step_start
