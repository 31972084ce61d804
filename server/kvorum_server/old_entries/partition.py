"""The state machine for a partition's old entries, and the choice between it and ``KvMachine``.

Before an entry that needs the other machine, a replica loads that machine from the same rows. This
can happen more than once, because a leader of release 0.9 may still propose old entries.
"""

from collections.abc import Sequence
from typing import Final, cast

from kvorum_proto.command_pb2 import DeleteRange, RaiseLimits, Result, Submission
from kvorum_proto.levels import OLDEST_LEVEL
from kvorum_proto.wire.tokens import TokenRange
from kvorum_server.config.options import Config
from kvorum_server.kv.commands.txn import TxnExecution
from kvorum_server.kv.machine import KvMachine, Parts
from kvorum_server.kv.sessions.lease import id_offset_of
from kvorum_server.kv.versions.cache import RowCache
from kvorum_server.kv.versions.large_values import LARGE_VERSION_BYTES
from kvorum_server.kv.versions.scan import Budget
from kvorum_server.old_entries.commands import OldOperations, OldSweep, OldTxnExecution
from kvorum_server.old_entries.leases import OldLeases
from kvorum_server.old_entries.partition_levels import UNLIMITED, Levels
from kvorum_server.old_entries.sessions import OldRequestIds, OldSessions
from kvorum_server.old_entries.transactions import OldTransactions
from kvorum_server.old_entries.versions import OldTimeline, OldVersions
from kvorum_server.state_machine import StateMachine, commands_in
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import MetaRow, rows_format
from kvorum_server.types import Entry, EntryKind, GroupId

OLD_PARTS: Final = Parts(
    OldLeases, OldVersions, OldSweep, OldOperations, OldTransactions, OldSessions, OldRequestIds
)


def is_old(entry: Entry) -> bool:
    return entry.level < OLDEST_LEVEL and entry.kind is EntryKind.COMMANDS


def needs_other_machine(machine: StateMachine, entry: Entry) -> bool:
    """Return whether `machine` cannot apply `entry`. Both apply entries without commands."""
    if isinstance(machine, OldMachine):
        return entry.kind is EntryKind.COMMANDS and not is_old(entry)
    return is_old(entry) and isinstance(machine, KvMachine)


def load_partition(
    next_entry: Entry | None = None,
    *,
    space: int,
    overlay: Overlay,
    config: Config,
    group: GroupId,
    tokens: TokenRange | None = None,
    cache: RowCache | None = None,
) -> KvMachine:
    """Load the machine that applies `next_entry`. Without an entry, load the one that can continue
    a stored sweep. A sweep must be finished before the machine is changed.
    """
    if next_entry is None:
        row = overlay.get(MetaRow.key(space))
        old = row is not None and MetaRow.decode(space, row).format < rows_format(OLDEST_LEVEL)
    else:
        old = is_old(next_entry)
    if old:
        return OldMachine(space, overlay, config, group, tokens, cache)
    return KvMachine(
        space=space, overlay=overlay, config=config, group=group, tokens=tokens, cache=cache
    )


class OldMachine(KvMachine):
    def __init__(
        self,
        space: int,
        overlay: Overlay,
        config: Config,
        group: GroupId,
        tokens: TokenRange | None,
        cache: RowCache | None,
    ) -> None:
        self._levels = levels = Levels()
        super().__init__(
            space=space,
            overlay=overlay,
            config=config,
            group=group,
            tokens=tokens,
            cache=cache,
            parts=OLD_PARTS,
        )
        self._versions.timeline = timeline = OldTimeline(space, overlay)
        timeline.levels = levels
        cast(OldLeases, self._leases).levels = levels
        cast(OldVersions, self._versions).levels = levels
        cast(OldSweep, self._sweep).levels = levels
        cast(OldOperations, self._operations).levels = levels
        cast(OldTransactions, self._transactions).levels = levels

    def _set_command_limits(self) -> None:
        self._levels.row_format = self._format
        super()._set_command_limits()
        if not self._levels.has_reached(8):  # raised limits lengthen the steps and the results
            self._command_config = self.config
            self._sweep.step_keys = self.config.range_keys_max

    def _apply_commands(self, entry: Entry, submissions: Sequence[Submission]) -> list[bytes]:
        assert is_old(entry), "a current entry needs KvMachine"
        self._levels.entry = entry.level
        self._set_command_limits()
        self._versions.large_bytes = LARGE_VERSION_BYTES if entry.level >= 6 else UNLIMITED
        commands = commands_in(entry.payload)  # a copy, because `submissions` must not change
        for command in commands:
            _clear_ignored_fields(command, self._levels)
        results = super()._apply_commands(entry, commands)
        self._levels.entry = OLDEST_LEVEL
        return results

    def _seed_of(self, entry: Entry) -> int:
        """Return 0, because generated ids depend only on the log index below level 9."""
        return 0

    def _lease_id_offset(self) -> int:
        """Below level 8, the offset repeats every 1,024 partitions. Below level 5, it is 0."""
        if self._levels.entry >= 8:
            return super()._lease_id_offset()
        return id_offset_of((self._group - 1) % 1024 + 1) if self._levels.entry >= 5 else 0

    def _budget(self) -> Budget:
        has_sweeps = self._levels.entry >= 6
        budget = super()._budget() if has_sweeps else Budget(self.config)
        if self._levels.entry < 7:  # OLD_BYTES_MAX does not apply
            budget.old_bytes = -UNLIMITED
        return budget

    def _delete_range(self, delete: DeleteRange) -> bytes:
        if self._levels.entry < 5:  # a step has no limit in bytes
            return self._run(self._operations.delete_range, delete)
        return super()._delete_range(delete)

    def _txn_execution(self, budget: Budget) -> TxnExecution:
        execution = OldTxnExecution(self._versions, self._operations, budget)
        execution.levels = self._levels
        return execution

    def _adopt_limits(self, command: RaiseLimits) -> bytes:
        if self._levels.entry < 7:  # the command succeeds without any effect
            result = Result()
            result.done.SetInParent()
            return result.SerializeToString()
        return super()._adopt_limits(command)


def _clear_ignored_fields(command: Submission, levels: Levels) -> None:
    if levels.entry < 3:
        command.ClearField("request")
    if levels.entry < 4:
        command.ClearField("principal")
    if levels.entry < 5:
        command.ClearField("must_yield")
        command.ClearField("limits")
    if command.HasField("compact") and not levels.has_reached(7):
        command.compact.ClearField("mode")
    if levels.entry < 8 and command.HasField("delete_range"):
        command.delete_range.ClearField("id")
