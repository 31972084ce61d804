"""Deletes the compacted history of a node's replicas, one batch at a time."""

from bisect import bisect_right
from collections.abc import Mapping

from kvorum_server.kv.machine import KvMachine
from kvorum_server.replica.replica import Replica
from kvorum_server.types import GroupId


class HistoryCleanup:
    """Gives each of `replicas` in turn the chance to delete a batch of compacted history."""

    def __init__(self, replicas: Mapping[GroupId, Replica]) -> None:
        self._replicas = replicas
        self._last_group: GroupId = 0
        self.finished = 0
        """The number of completed cleanups. It increases each time ``advance`` finds that no
        compacted history is left.
        """

    def advance(self) -> bool:
        """Delete a limited number of compacted key versions. Return False if none remain."""
        groups = sorted(self._replicas)
        last = bisect_right(groups, self._last_group)
        for group in groups[last:] + groups[:last]:
            self._last_group = group
            replica = self._replicas[group]
            if not replica.consensus.rebuilding and replica.machine.collect_garbage():
                return True
        self.finished += 1
        return False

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
