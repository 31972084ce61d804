"""Lists the cross-partition transactions that a recovery keeps in only some of their partitions.

The state names the participants of a transaction only until all of them have finished. They may
have finished on other nodes, while this node's replica of one participant was behind. The logs are
therefore searched too: a transaction is torn if one partition has committed it, and the log of
another participant should contain its commit but does not.

A transaction is missed if the partition that has it has compacted its entries or deleted its
outcome. ``partition_ends.py`` warns of that.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from kvorum_proto.command_pb2 import (
    COMMITTED,
    PENDING,
    Operation,
    Submission,
    TransactionId,
    TransactionInfo,
)
from kvorum_proto.wire.transaction_ids import text_of
from kvorum_server.kv.transactions.decisions import Decisions
from kvorum_server.offline.key_names import commands_of, key_names
from kvorum_server.offline.partition_ends import entry_time_us
from kvorum_server.storage.lost_state import has_whole_log
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.recovery import RecoveredReplica
from kvorum_server.types import GroupId


class _Part(NamedTuple):
    """One partition's part of a transaction, from its first command in that partition's log."""

    identity: TransactionId
    participants: Sequence[GroupId]
    """The groups that the command names. A two-phase ``Prepare`` names only the primary."""
    writes: Sequence[Operation]
    time_us: int
    is_three_phase: bool


class PartitionTransactions:
    """The transactions of one partition. `rows` and `unfinished` describe the end of its log."""

    def __init__(
        self,
        replica: RecoveredReplica,
        rows: Overlay,
        unfinished: Sequence[TransactionInfo],
        end_us: int,
    ) -> None:
        self.unfinished = unfinished
        self.parts: dict[bytes, _Part] = {}
        self._pending = {info.transaction.number for info in unfinished if info.outcome == PENDING}
        self._decisions = Decisions(space=replica.space, overlay=rows, retention_ms=0)
        self._has_whole_log = has_whole_log(replica)
        self._start_us = next(filter(None, map(entry_time_us, replica.entries)), end_us)
        self._finished: set[bytes] = set()
        """The transactions that a ``Finish`` in the log has committed."""
        self._requested: set[bytes] = set()
        """The transactions with a request to commit or pre-commit, which may have failed."""
        for entry in replica.entries:
            for command in commands_of([entry]):
                self._add(command, entry_time_us(entry))

    def _add(self, command: Submission, time_us: int) -> None:
        prepare, decide = command.prepare, command.decide
        if prepare.part.writes:
            others = prepare.participants or [prepare.transaction.primary]
            is_three_phase = bool(prepare.participants)
            part = _Part(prepare.transaction, others, prepare.part.writes, time_us, is_three_phase)
            self.parts.setdefault(prepare.transaction.number, part)
        elif decide.commit:
            part = _Part(
                decide.transaction, decide.participants, decide.part.writes, time_us, False
            )
            self.parts.setdefault(decide.transaction.number, part)
            self._requested.add(decide.transaction.number)
        elif command.HasField("pre_commit"):
            self._requested.add(command.pre_commit.transaction.number)
        elif command.finish.committed:
            self._finished.add(command.finish.transaction.number)

    def has_committed(self, identity: TransactionId) -> bool:
        return identity.number in self._finished or self._decisions.outcome(identity) == COMMITTED

    def has_part(self, identity: TransactionId, *, is_three_phase: bool = False) -> bool:
        """Return whether this partition is known to keep its part of a committed transaction."""
        # In two-phase commit, a prepared group gets the outcome from the primary. In three-phase
        # commit, it aborts on its own unless it has pre-committed.
        will_commit = identity.number in self._pending and not is_three_phase
        return will_commit or identity.number in self._requested or self.has_committed(identity)

    def lacks(self, part: _Part) -> bool:
        """Return whether this partition lacks the transaction of another partition's `part`."""
        # This partition commits after the command of `part`. If that command precedes this log, the
        # commit may have been compacted.
        is_in_log = self._has_whole_log or part.time_us > self._start_us
        return is_in_log and not self.has_part(part.identity, is_three_phase=part.is_three_phase)


def torn_transactions(
    partitions: Mapping[GroupId, PartitionTransactions], lost: Collection[GroupId]
) -> list[str]:
    """Return one line for each transaction that may lose its outcome or some of its writes."""
    lines: dict[bytes, str] = {}
    for group, partition in partitions.items():
        for identity, missing in _incomplete_commits(group, partitions, lost):
            line = f"transaction {text_of(identity)}: it was committed, but its writes in "
            line += " and ".join(f"group {other}" for other in missing) + " may be lost"
            part = partition.parts.get(identity.number)
            if part is not None and (keys := key_names(part.writes)):
                line += f"; group {group} keeps its writes to {keys}"
            lines.setdefault(identity.number, line)
    for group, partition in partitions.items():
        for info in partition.unfinished:
            identity = info.transaction
            if info.outcome == PENDING and identity.primary in lost:
                lines.setdefault(
                    identity.number,
                    f"transaction {text_of(identity)}: its outcome was lost with group "
                    f"{identity.primary}; its writes in group {group} are discarded, unless "
                    "another group has recorded the commit",
                )
    return list(lines.values())


def _incomplete_commits(
    group: GroupId, partitions: Mapping[GroupId, PartitionTransactions], lost: Collection[GroupId]
) -> Iterator[tuple[TransactionId, list[GroupId]]]:
    """Yield each transaction that `group` has committed, with the groups that may lack it."""
    partition = partitions[group]
    for part in partition.parts.values():
        missing = [
            other
            for other in part.participants
            if other in lost or (other in partitions and partitions[other].lacks(part))
        ]
        if missing and partition.has_committed(part.identity):
            yield part.identity, missing
    # The state also has the commits whose entries are compacted, until all participants confirm.
    for info in partition.unfinished:
        missing = [
            other
            for other in info.participants
            if other not in partitions or not partitions[other].has_part(info.transaction)
        ]
        if missing and info.outcome == COMMITTED:
            yield info.transaction, missing
