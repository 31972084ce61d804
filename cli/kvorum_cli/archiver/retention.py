"""Choose the retention period of an archive, and delete its expired objects."""

from kvorum._archive.objects import Archive
from kvorum._archive.store import Damaged, StoreFailed
from kvorum_cli.archiver.options import Options
from kvorum_cli.archiver.reporter import Reporter
from kvorum_cli.archiver.upkeep import DAY_US, DEFAULT_KEEP_US, inherited_keep_us, oldest_needed
from kvorum_proto.archive_pb2 import SegmentHeader
from kvorum_proto.runtime.threads import in_daemon_thread


class Retention:
    def __init__(self, archive: Archive, reporter: Reporter, options: Options) -> None:
        self._archive = archive
        self._reporter = reporter
        self._options = options
        self._has_delete_failed = False
        self.keep_us = DEFAULT_KEEP_US
        self.oldest = 0
        """The `oldest_segment` to record in the next segment, or 0 to keep the current one."""

    async def update_keep(self, last: SegmentHeader) -> None:
        if self._options.keep_seconds is not None:
            self.keep_us = int(self._options.keep_seconds * 1e6)
            return
        if not last.number:
            return  # the segments may be only temporarily unreadable, so keep their retention
        keep_us = await in_daemon_thread(lambda: inherited_keep_us(self._archive, last))
        if keep_us != self.keep_us:
            self.keep_us = keep_us
            text = f"keeping the archive's retention of {keep_us / DAY_US:g} days"
            self._options.report("retention", f"{text}; --keep changes it")

    async def free_space(self, last: SegmentHeader) -> None:
        """Delete expired objects before a segment marks them, because a segment needs space too."""
        if numbers := await in_daemon_thread(self._archive.numbers):
            await self.choose_oldest(last, numbers)
            await self.delete_before(self.oldest, numbers)

    async def choose_oldest(self, last: SegmentHeader, numbers: list[int]) -> None:
        await self.update_keep(last)
        keep_us = self.keep_us
        try:
            self.oldest = await in_daemon_thread(
                lambda: oldest_needed(self._archive, keep_us, numbers)
            )
        except Damaged as damage:
            self._reporter.add_damage(str(damage))
            raise

    async def delete_before(self, oldest: int, numbers: list[int]) -> None:
        try:
            deleted = await in_daemon_thread(lambda: self._archive.delete_before(oldest, numbers))
        except StoreFailed as error:
            # A bucket may forbid deletes on purpose, so the warning is not repeated.
            if not self._has_delete_failed:
                self._options.report("warning", f"expired objects are not deleted: {error}")
            self._has_delete_failed = True
            return
        self._has_delete_failed = False
        if deleted:
            self._options.report("expired", f"deleted {deleted} expired objects")
