"""Deletes the compacted history of a node's replicas, one batch at a time."""

from bisect import bisect_right
from collections.abc import Mapping

from kvorum_server.config import MIB
from kvorum_server.kv.machine import KvMachine
from kvorum_server.replica.replica import Replica
from kvorum_server.types import GroupId

GARBAGE_BYTES_MIN = 8 * MIB
GARBAGE_DIVISOR = 4
"""The files are rewritten if this part of them is garbage, which bounds the cost per freed byte."""


class HistoryCleanup:
    """Gives each of `replicas` in turn the chance to delete a batch of compacted history."""

    def __init__(self, replicas: Mapping[GroupId, Replica]) -> None:
        self._replicas = replicas
        self._last_group: GroupId = 0
        self.finished = 0
        """The number of completed cleanups. It increases each time ``advance`` finds that no
        compacted history is left.
        """
        self.garbage_bytes = 0
        """An estimate of the deleted history and replicas that RocksDB's files still hold."""
        self._is_idle = True

    def advance(self) -> bool:
        """Delete a limited number of compacted key versions. Return False if none remain."""
        groups = sorted(self._replicas)
        last = bisect_right(groups, self._last_group)
        for group in groups[last:] + groups[:last]:
            self._last_group = group
            replica = self._replicas[group]
            if replica.consensus.rebuilding:
                continue
            machine = replica.machine
            self._is_idle = not machine.collect_garbage()
            if isinstance(machine, KvMachine):
                self.garbage_bytes += machine.cleaner.freed_bytes
                machine.cleaner.freed_bytes = 0
            if not self._is_idle:
                return True
        self.finished += 1
        return False

    def count_written(self, size_bytes: int) -> None:
        """Discount new data, because it makes RocksDB compact about as much old data."""
        self.garbage_bytes = max(0, self.garbage_bytes - size_bytes)

    def is_rewrite_due(self, file_bytes: int) -> bool:
        """Return whether the cleanup has left enough garbage in files of `file_bytes`."""
        threshold = max(GARBAGE_BYTES_MIN, file_bytes // GARBAGE_DIVISOR)
        return self._is_idle and self.garbage_bytes >= threshold

    def pace_deletes(self, spare_bytes: int) -> bool:
        """Update each partition's ``DeletePacing``. Return whether any deletes are paused."""
        is_paused = False
        for replica in self._replicas.values():
            machine = replica.machine
            if isinstance(machine, KvMachine) and not replica.consensus.rebuilding:
                share = spare_bytes // len(self._replicas)
                machine.pacing.update(share if replica.quorum_is_full() else None)
                is_paused |= machine.pacing.is_paused
        return is_paused
