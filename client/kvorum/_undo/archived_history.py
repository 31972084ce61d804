"""Select past changes from an archive, as `history.Selection` does from the cluster.

The archive's modules are imported on first use, because most programs never need them.
"""

from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING

from kvorum._core.routing import share_a_tag
from kvorum._errors import InvalidRequest, SeveralPartitions
from kvorum._io.user_warning import warn_application
from kvorum._kv.ranges.timeline import unix_time_hint
from kvorum._operations import RESERVED, range_of
from kvorum._undo.history import Change, author_label
from kvorum_proto.command_pb2 import HistoryEvent
from kvorum_proto.runtime.threads import in_daemon_thread
from kvorum_proto.text.times import to_microseconds
from kvorum_proto.wire.tokens import partition_of

if TYPE_CHECKING:
    from kvorum._archive.lookup import Index


@dataclass(frozen=True, slots=True)
class ArchivedSelection:
    """Filters for the changes of `key` in `namespace`, in the archive at `location`.

    `since`, `until` and `author` are as in `history.Selection`.
    """

    location: str
    namespace: bytes
    key: bytes
    is_prefix: bool
    since: int | datetime | None
    until: int | datetime | None
    author: str | None

    async def changes(self, limit: int = 0) -> AsyncIterator[Change]:
        """Yield up to `limit` changes (0 for all), newest first. Warn about missing periods."""
        from kvorum._archive.clusters import search_order
        from kvorum._archive.lookup import is_archive, time_text

        if not await in_daemon_thread(lambda: is_archive(self.location)):
            raise InvalidRequest(
                f"{self.location} is not an archive; only the directory or the URL of "
                "'kvorum backup follow' has a history"
            )
        since_us, until_us = _time_us(self.since), _time_us(self.until)
        has_revision = any(bound and isinstance(bound, int) for bound in (self.since, self.until))
        indexes = await in_daemon_thread(
            lambda: search_order(self.location, since_us, until_us, has_revision=has_revision)
        )
        name = self.namespace + self.key
        if any(len(index.newest.groups) > 1 for index in indexes):
            self._reject_revisions(name)
        for warning in await in_daemon_thread(lambda: list(self._uncovered(indexes, name))):
            warn_application(warning)
        count = 0
        announced = indexes[0]
        for index in indexes:
            async for change in self._search(index, name):
                if index is not announced:
                    announced = index
                    warn_application(
                        f"the changes up to {time_text(index.newest.time_us)} belong to the "
                        f"earlier cluster {index.archive.location}; a restore may have undone them"
                    )
                yield change
                count += 1
                if count == limit:
                    return

    async def _search(self, index: Index, name: bytes) -> AsyncIterator[Change]:
        from kvorum._archive.change_search import ChangeSearch

        def matches(key: bytes) -> bool:
            if self.is_prefix and not name:
                return not key.startswith(RESERVED)  # as in the cluster's history
            return key.startswith(name) if self.is_prefix else key == name

        search = ChangeSearch(index, matches, _time_us(self.since), _time_us(self.until))
        batches = search.batches()
        while batch := await in_daemon_thread(lambda: next(batches, None)):
            for warning in batch.warnings:
                warn_application(warning)
            for group, change in batch.changes:
                if self._accepts(change):
                    change.item.key = change.item.key.removeprefix(self.namespace)
                    yield group, change

    def _uncovered(self, indexes: list[Index], name: bytes) -> Iterator[str]:
        """Yield warnings for bounds outside the archive.

        A time before the start of the archive is omitted, because `ChangeSearch` reports it.
        """
        from kvorum._archive.lookup import time_text

        if isinstance(self.since, int) and self.since:
            first = indexes[-1]
            oldest = first.archive.first_readable(first.numbers)
            position = partition_of(name, len(first.newest.groups))
            after = oldest.header.groups[position].after if oldest else 0
            # Revision 1 is the empty state.
            if max(2, self.since) <= after:
                yield f"{first.archive.location} starts at revision {after + 1}"
        location = indexes[0].archive.location
        newest = indexes[0].newest

        def is_after_end(bound: int | datetime) -> bool:
            if isinstance(bound, int):
                return bound > newest.groups[partition_of(name, len(newest.groups))].through
            return to_microseconds(bound) > newest.time_us

        if any(is_after_end(bound) for bound in (self.since, self.until) if bound):
            yield (
                f"{location} ends at {time_text(newest.time_us)}; for later changes, omit "
                "--from-backup (Python: from_backup)"
            )

    def _reject_revisions(self, name: bytes) -> None:
        """Reject a revision as a bound if the selected keys span several partitions."""
        if not self.is_prefix or share_a_tag(*range_of(None, None, name)):
            return
        for bound in (self.since, self.until):
            if isinstance(bound, int) and bound:
                raise SeveralPartitions(
                    "the prefix spans several partitions of the archive, whose revisions differ; "
                    f"give a time instead of the revision {bound}{unix_time_hint(bound)}"
                )

    def _accepts(self, change: HistoryEvent) -> bool:
        def position(bound: int | datetime) -> int:
            if isinstance(bound, int):
                return change.item.mod_revision - bound
            return change.time_us - to_microseconds(bound)

        return (
            (not self.since or position(self.since) >= 0)
            and (not self.until or position(self.until) <= 0)
            and self.author in (None, author_label(change))
        )


def _time_us(bound: int | datetime | None) -> int | None:
    return to_microseconds(bound) if isinstance(bound, datetime) else None
