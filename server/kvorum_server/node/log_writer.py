"""The write-ahead log as a node uses it: appended to at once, made durable by somebody else.

At most one sync is under way. Writes that come meanwhile gather and share the next one, so a slow
disk makes syncs bigger and not more frequent. When one is done, everything that had been appended
before it began is durable.

On a full disk the oldest write goes alone, if it can, the rest waits, and every tick tries again.
Whatever else an append or a sync raises ends the node: a failed sync says nothing about what is on
disk and is never retried.
"""

import itertools
from collections import deque
from collections.abc import Callable

from kvorum_server.events import Write
from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.wal import WriteAheadLog


class LogWriter:
    """Takes the writes of a Host. ``sync`` has the log made durable and calls back when it is;
    ``appended`` is told the number of the newest durable write.
    """

    def __init__(
        self,
        *,
        wal: WriteAheadLog,
        claim_idle_ms: int,
        sync: Callable[[Callable[[], None]], None],
        appended: Callable[[int], None],
        disk_full: Callable[[str, int], object],
    ) -> None:
        self._wal = wal
        self._claim_idle_seconds = claim_idle_ms / 1000
        self._begin_sync = sync
        self._appended = appended
        self._disk_full = disk_full
        self._writes: deque[Write] = deque()
        self._is_syncing = False
        self._was_busy = self._has_claimed = False
        self._busy_at = 0.0
        self.durable = 0
        """The number of the newest write that is durable."""
        self.has_reserve = True
        """Whether the log has room prepared for what it will have to write next."""

    def put(self, write: Write) -> None:
        """The next write; it is appended at once unless a sync is under way."""
        self._writes.append(write)
        if not self._is_syncing:
            self._write()

    def tick(self, now: float) -> None:
        """Tries again what found the disk full. After a silence the log is given a bare claim of
        what is durable, which lets the next start tell a torn tail from damage to what was
        acknowledged.
        """
        if self._was_busy:
            self._was_busy, self._busy_at = False, now
        if self._is_syncing:
            return
        if self._writes:
            self._write()
        elif not self._wal.reserve_ok:
            self._sync(None)
        elif now - self._busy_at >= self._claim_idle_seconds:
            self._wal.claim()
            self._has_claimed = True
            if self._wal.has_unsynced:
                self._sync(None)

    @property
    def is_quiet(self) -> bool:
        """Whether a tick would bring nothing on: the log has claimed what is durable, and nothing
        waits for the disk.
        """
        return self._has_claimed and not (self._is_syncing or self._writes)

    def _write(self) -> None:
        count = len(self._writes)
        try:
            self._append(count)
        except NoSpaceLeft as error:
            self._disk_full(str(error), count)
            count = 1
            try:
                self._append(count)
            except NoSpaceLeft:
                return
        self._was_busy, self._has_claimed = True, False
        self._sync([self._writes.popleft().number for _ in range(count)][-1])

    def _append(self, count: int) -> None:
        """Appends the oldest ``count`` writes; raises DiskFull and leaves the log as it was."""
        oldest = itertools.islice(self._writes, count)
        self._wal.append([record for write in oldest for record in write.records])

    def _sync(self, newest: int | None) -> None:
        self._is_syncing = True
        self._begin_sync(lambda: self._synced(newest))

    def _synced(self, newest: int | None) -> None:
        self._is_syncing = False
        self.has_reserve = self._wal.reserve_ok
        if newest is not None:
            self.durable = newest
            self._appended(newest)
        if self._writes:
            self._write()
