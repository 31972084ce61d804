"""Appends to the write-ahead log immediately and syncs it in the background (group commit).

At most one sync is in flight. Writes that arrive during a sync share the next sync, so a slow disk
causes larger syncs, not more of them. When a sync completes, everything appended before it started
is durable.

If the disk is full, only the oldest write is attempted; the others wait, and every tick retries.
Any other error from an append or sync stops the node. A failed sync is never retried, because the
contents of the disk are then unknown.
"""

from collections.abc import Callable
from typing import Final

from kvorum_server.events import Write
from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.wal import WriteAheadLog

PROBE_SECONDS: Final = 5.0
"""The interval at which an idle log is synced, to detect that its disk hangs or has recovered."""


class LogWriter:
    """Writes records to the write-ahead log. `sync` starts a sync and calls its argument on
    completion. `appended` receives the sequence number of the newest durable write. `disk_full`
    receives the error message and the number of waiting writes.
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
        self._writes: list[Write] = []
        self._is_syncing = False
        self._was_busy = self._has_claimed = False
        self._busy_at = 0.0
        self._probe_at: float | None = None
        """When to sync the idle log, or None if the next tick must schedule that."""
        self._running_ticks = self._last_ticks = 0
        self._between_syncs: list[Callable[[], None]] = []
        self._when_current: Callable[[], bool] | None = None
        self.durable = 0
        """The number of the newest durable write."""
        self.has_reserve = True
        """Whether the log has preallocated space for its next writes."""

    def put(self, write: Write) -> None:
        """Queue `write`. It is appended immediately unless a sync is in flight."""
        self._writes.append(write)
        if not self._is_syncing:
            self._write()

    def between_syncs(self, action: Callable[[], None]) -> None:
        """Run `action` as soon as no sync is using the log."""
        if self._is_syncing:
            self._between_syncs.append(action)
        else:
            action()

    def when_current(self, action: Callable[[], bool]) -> None:
        """Run `action` whenever all queued writes have been appended and the log has preallocated
        space, until `action` returns True.

        `action` may append to the log.
        """
        self._when_current = action

    def _run_when_current(self) -> None:
        if self._when_current is not None and self._when_current():
            self._when_current = None

    def tick(self, now: float) -> None:
        """Retry the appends that found the disk full, or sync to delete or preallocate segments. If
        the log is idle, write a claim or test the disk (see ``PROBE_SECONDS``).
        """
        if self._was_busy:
            self._was_busy = False
            self._busy_at = now
        if self._is_syncing:
            self._running_ticks += 1
            return
        if self._probe_at is None:
            self._probe_at = now + PROBE_SECONDS
        if self._wal.retained.unneeded():
            self._sync(None)  # deletes segments, whose space a waiting write may need
        elif self._writes:
            self._write()
        elif not self._wal.reserve_ok:
            self._sync(None)  # retries the preallocation
        else:
            self._run_when_current()
            if now - self._busy_at >= self._claim_idle_seconds:
                self._wal.claim()
                self._has_claimed = True
            if self._wal.has_unsynced:
                self._sync(None)
            elif now >= self._probe_at:
                self._wal.probe()
                self._sync(None)

    @property
    def sync_ticks(self) -> int:
        """The duration of the last sync, or of the running one if that is longer.

        Unlike seconds, ticks exclude the time for which the event loop was busy or paused.
        """
        return max(self._running_ticks, self._last_ticks)

    @property
    def is_quiet(self) -> bool:
        """Whether no write or sync is pending, and a claim covers the last write."""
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
        if count == len(self._writes) and self.has_reserve:
            self._run_when_current()
        self._was_busy = True
        self._has_claimed = False
        newest = self._writes[count - 1].number
        self._writes = self._writes[count:]
        self._sync(newest)

    def _append(self, count: int) -> None:
        """Append the oldest `count` writes, or raise NoSpaceLeft and append none of them."""
        self._wal.append([record for write in self._writes[:count] for record in write.records])

    def _sync(self, newest: int | None) -> None:
        """Start a sync. `newest` is the last write that it makes durable, if there is one."""
        self._is_syncing = True
        self._begin_sync(lambda: self._synced(newest))

    def _synced(self, newest: int | None) -> None:
        self._is_syncing = False
        # `sync_ticks` reports this duration until the next sync. If the duration is far above the
        # previous one, sync again at the next tick, so that one outlier does not make the disk look
        # slow for long.
        self._probe_at = 0.0 if self._running_ticks > 2 * self._last_ticks + 2 else None
        self._last_ticks = self._running_ticks
        self._running_ticks = 0
        self.has_reserve = self._wal.reserve_ok
        if newest is not None:
            self.durable = newest
            self._appended(newest)
        while self._between_syncs:
            self._between_syncs.pop()()
        if self._writes:
            self._write()
