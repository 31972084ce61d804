"""Tracks the storage quota, a limit on the size of a node's database files.

Only a leader enforces the quota, by rejecting writes that add data before they enter the log. The
quota therefore never affects how a log entry is applied.

A node over its quota differs from a node with a full disk in two ways:

- It keeps receiving log entries and snapshots, because it needs the deletions that free its space.
- It does not transfer leadership. A new leader would accept writes again, and the data would keep
  growing until that node reached its quota too.
"""

from kvorum_server.config import Config
from kvorum_server.storage.engine import Engine

RESUME_PERCENT = 95
"""Writes resume below this share of the quota, so that the node does not switch back and forth."""

FLUSH_MS = 500
"""The minimum interval, in milliseconds, between early flushes of the database's in-memory data to
disk. A node near its quota flushes early, because only the size of the files can be measured.
"""

QUOTA_EXCEEDED = "storage quota exceeded"
"""The start of the error message in every release. A full disk has the same error code."""


class StorageQuota:
    """Tracks whether the files of `engine` have reached the option ``storage_quota_bytes``."""

    def __init__(self, config: Config, engine: Engine) -> None:
        self._name = config.name
        self._quota_bytes = config.storage_quota_bytes
        self._engine = engine
        self._next_flush_at = 0
        self.rejection: str | None = None
        """The error message for writes that add data, or None while the quota permits them."""

    @property
    def is_exceeded(self) -> bool:
        """Whether this node's database files have reached the storage quota. If so, the partitions
        that this node leads reject writes that add data. The value stays true until the files
        shrink below ``RESUME_PERCENT`` of the quota.
        """
        return self.rejection is not None

    def check(self, now: int) -> bool:
        """Update ``is_exceeded`` by comparing the size of the database files with the storage
        quota. `now` is the monotonic time in milliseconds.

        Return True if the caller should flush the database's in-memory data to disk, so that the
        next check can measure that data too.
        """
        if not self._quota_bytes:
            return False
        size = self._engine.data_size()
        resume_bytes = self._quota_bytes * RESUME_PERCENT // 100
        if size.file_bytes >= (resume_bytes if self.is_exceeded else self._quota_bytes):
            self.rejection = (
                f"{QUOTA_EXCEEDED}: node {self._name} stores {size.file_bytes:,} bytes, "
                f"storage_quota_bytes is {self._quota_bytes:,}, and writes resume below "
                f"{resume_bytes:,}; delete keys and run 'kvorum compact --keep 1 --reclaim', or "
                "raise the quota"
            )
            return False
        self.rejection = None
        # Rows in memory do not count towards the quota, because their compressed size is unknown.
        # Flush them early if they could reach the quota.
        if size.file_bytes + size.unflushed_bytes < self._quota_bytes or now < self._next_flush_at:
            return False
        self._next_flush_at = now + FLUSH_MS
        return True
