"""The policy for a node's disk space: when writes stop, and how much old data is kept.

``DiskSpace`` takes one measurement per tick and publishes it as an immutable ``SpaceStatus``.
``replica/admission/space.py`` decides which commands may run when space is short, and
``reclaim.py`` returns space to the file system.

Only a leader enforces the quota, by rejecting writes that add data before they enter the log. The
quota therefore never affects how a log entry is applied.

A node over its quota differs from a node with a full disk in two ways:

- It keeps receiving log entries and snapshots, because it needs the deletions that free its space.
- It does not transfer leadership. A new leader would accept writes again, and the data would keep
  growing until that node reached its quota too.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Mapping
from typing import Final

from kvorum_server.config.options import MIB, Config
from kvorum_server.events import Ticked
from kvorum_server.multigroup.checkpoints import Checkpoints
from kvorum_server.replica.replica import Replica
from kvorum_server.storage.disk_space import SpaceStatus, resume_bytes
from kvorum_server.storage.engine import Engine
from kvorum_server.types import CATALOG_GROUP, GroupId

RESUME_PERCENT: Final = 95
"""Writes resume below this share of the quota, so that the node does not switch back and forth."""

FLUSH_MS: Final = 500
"""The minimum interval between the early flushes of a node near its quota."""

GARBAGE_BYTES_MIN: Final = 8 * MIB
GARBAGE_DIVISOR: Final = 4
"""The files are rewritten if one in this many bytes is garbage, which bounds the cost per freed
byte.
"""

UNDO_VOLUME_PERCENT: Final = 5
UNDO_QUOTA_PERCENT: Final = 10
"""The undo budget is limited to these shares of the volume and of the quota."""

UNDO_END_PERCENT: Final = 80
"""The use of the quota at which the undo budget reaches 0, well before writes are rejected."""

SHARE_MS: Final = 250
"""The minimum interval at which the undo budget is recomputed and divided among the partitions."""

SHORTAGE_MS: Final = 10_000
"""How long space must stay short before the undo budget shrinks. The delay exists because discarded
history cannot be brought back.
"""


class DiskSpace:
    """Measures the space of one node, and deletes the compacted history of its `replicas`."""

    def __init__(
        self,
        config: Config,
        engine: Engine,
        replicas: Mapping[GroupId, Replica],
        checkpoints: Checkpoints,
    ) -> None:
        self._config = config
        self.engine = engine
        self.replicas = replicas
        self.checkpoints = checkpoints
        self.status = SpaceStatus()
        self.cleanups = 0
        """How often ``clean`` has found that no compacted history is left."""
        self.garbage_bytes = 0
        """An estimate of the deleted history and replicas that the engine's files still hold."""
        self._is_clean = True
        self._last_group: GroupId = 0
        """The group that ``clean`` visited last, so that the groups take turns."""
        self._next_flush_at = self._next_share_at = 0
        self._spare_readings: deque[tuple[int, int]] = deque()
        """The (time, free bytes above ``resume_bytes``) pairs of the last ``SHORTAGE_MS``."""
        self._full_since: dict[GroupId, int] = {}
        """The time since which full disks have blocked the writes of each group."""

    @property
    def is_over_quota(self) -> bool:
        """Whether the quota makes this node's leaders reject writes that add data."""
        return self.status.quota_rejection is not None

    def measure(self, now: int, tick: Ticked) -> SpaceStatus:
        # The log and the state may be on separate disks, and a write needs space on both.
        free_bytes, directory = tick.free_bytes, "state/"
        log_free_bytes = tick.log_free_bytes if tick.log_has_reserve else 0
        if log_free_bytes is not None and log_free_bytes < free_bytes:
            free_bytes, directory = log_free_bytes, "log/"
        volume_bytes = min(tick.volume_bytes, tick.log_volume_bytes or tick.volume_bytes)
        reserve = self._config.disk_reserve_bytes
        resume = resume_bytes(reserve, volume_bytes) if volume_bytes else 2 * reserve
        # The space above `resume` is spare. The segments that are retained for lagging followers
        # have already lowered `free_bytes`, so this limit gives them half of the space that would
        # be spare without them.
        retention_bytes = min(self._config.log_retention_bytes, max(0, free_bytes - resume))
        self.status = SpaceStatus(
            # A disk without any free space is full even if the reserve is 0.
            is_full=free_bytes < max(1, resume if self.status.is_full else reserve),
            free_bytes=free_bytes,
            resume_bytes=resume,
            quota_rejection=self._check_quota(now),
            retained_bytes=tick.retained_bytes,
            retains_too_much=tick.retained_bytes > retention_bytes,
            engine_is_behind=tick.engine_is_behind,
            directory=directory,
        )
        if now >= self._next_share_at:
            self._next_share_at = now + SHARE_MS
            self._share_undo_budget(now, self._undo_budget(now, tick))
        return self.status

    def _undo_budget(self, now: int, tick: Ticked) -> int:
        """Return the budget. It depends only on the state's disk, which stores the history."""
        readings = self._spare_readings
        if not readings:
            # A shortage at startup may have just begun, so assume that the whole budget fitted. The
            # budget is at most half of the spare space, hence the factor 2.
            readings.append((now, 2 * self._config.undo_bytes_max))
        readings.append((now, tick.free_bytes - self.status.resume_bytes))
        while readings[0][0] < now - SHORTAGE_MS:
            readings.popleft()
        # Use the best recent reading, so that a brief shortage discards no history.
        spare_bytes = max(spare for _, spare in readings)
        limits = [self._config.undo_bytes_max, spare_bytes // 2]
        if tick.volume_bytes:
            limits.append(tick.volume_bytes * UNDO_VOLUME_PERCENT // 100)
        if quota := self._config.storage_quota_bytes:
            limits.append(quota * UNDO_QUOTA_PERCENT // 100)
            limits.append(quota * UNDO_END_PERCENT // 100 - self.engine.data_size().file_bytes)
        return max(0, min(limits))

    def _share_undo_budget(self, now: int, budget_bytes: int) -> None:
        """Give each partition an equal share, plus a share of what smaller histories leave.

        A partition gets nothing once full disks have blocked its writes for ``SHORTAGE_MS``.
        """
        histories = [
            (replica.partition.undo_history, replica)
            for replica in self.replicas.values()
            if replica.partition is not None and not replica.consensus.rebuilding
        ]
        share = size_limit(budget_bytes, [history.size_bytes() for history, _ in histories])
        self._full_since = {
            replica.group: self._full_since.get(replica.group, now)
            for _, replica in histories
            if replica.quorum_is_full()
        }
        for history, replica in histories:
            stays_full = now - self._full_since.get(replica.group, now) >= SHORTAGE_MS
            history.budget_bytes = 0 if stays_full else share

    def _check_quota(self, now: int) -> str | None:
        quota = self._config.storage_quota_bytes
        if not quota:
            return None
        size = self.engine.data_size()
        resume = quota * RESUME_PERCENT // 100
        if size.file_bytes >= (resume if self.is_over_quota else quota):
            return (
                f"storage quota exceeded: node {self._config.name} stores {size.file_bytes:,} "
                f"bytes, storage_quota_bytes is {quota:,}, and writes resume below {resume:,}; "
                "delete keys and run 'kvorum compact --keep 1 --reclaim', or raise the quota"
            )
        # Rows in memory do not count towards the quota, because their compressed size is unknown.
        # Flush them early if they could reach the quota.
        if size.file_bytes + size.unflushed_bytes >= quota and now >= self._next_flush_at:
            self._next_flush_at = now + FLUSH_MS
            self.checkpoints.after_flush(lambda _: None)
        return None

    def maintain(self) -> bool:
        """Delete a batch of compacted history, limit the deletes on a full disk, and request a
        checkpoint if a log needs one. Call this after the replicas' ticks.

        Return whether compacted history remains.
        """
        has_history = self.clean()
        is_paused = False
        spare_bytes = min(self.status.free_bytes, self._config.disk_reserve_bytes)
        for replica in self.replicas.values():
            partition = replica.partition
            if partition is not None and not replica.consensus.rebuilding:
                share = spare_bytes // len(self.replicas)
                partition.pacing.update(share if replica.quorum_is_full() else None)
                is_paused |= partition.pacing.is_paused
        self.checkpoints.check_logs(disk_full=self.status.is_full, deletes_are_paused=is_paused)
        return has_history

    def clean(self) -> bool:
        """Delete a batch of the next replica's compacted history. Return False if none remains."""
        groups = sorted(self.replicas)
        last = bisect_right(groups, self._last_group)
        for group in groups[last:] + groups[:last]:
            self._last_group = group
            replica = self.replicas[group]
            if replica.consensus.rebuilding:
                continue
            self._is_clean = not replica.machine.collect_garbage()
            partition = replica.partition
            if partition is not None:
                self.garbage_bytes += partition.cleaner.freed_bytes
                partition.cleaner.freed_bytes = 0
            if not self._is_clean:
                return True
        self.cleanups += 1
        return False

    def count_written(self, size_bytes: int) -> None:
        """Lower the estimate of garbage, because new data makes RocksDB compact about as much old
        data.
        """
        self.garbage_bytes = max(0, self.garbage_bytes - size_bytes)

    def has_much_garbage(self) -> bool:
        """Count dropped replicas as garbage, and return whether a rewrite is worth its cost."""
        spaces = [
            replica.space for replica in self.replicas.values() if replica.group != CATALOG_GROUP
        ]
        self.garbage_bytes += self.engine.take_dropped_bytes(spaces)
        return (
            self._is_clean
            and self.garbage_bytes >= GARBAGE_BYTES_MIN
            and self.garbage_bytes >= self.engine.data_size().file_bytes // GARBAGE_DIVISOR
        )

    def forget_garbage(self) -> None:
        """Reset the estimate, because the files are about to be rewritten."""
        self.garbage_bytes = 0


def size_limit(budget: int, sizes: list[int]) -> int:
    """Return a limit for each of `sizes` that keeps their sum within `budget`.

    >>> size_limit(90, [50, 50, 50]), size_limit(90, [10, 99, 99]), size_limit(90, [0, 5, 20])
    (30, 40, 85)
    """
    count = len(sizes)
    # The largest size always remains, so that it can grow into the unused budget.
    for size in sorted(sizes)[:-1]:
        if size * count <= budget:
            budget -= size
            count -= 1
    return budget // max(1, count)
