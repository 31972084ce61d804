"""The methods of `AsyncClient` that list past changes."""

import os
from collections import deque
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from datetime import datetime

from kvorum._core import scan as _scan
from kvorum._errors import Compacted
from kvorum._kv.key_value import KeyValue
from kvorum._kv.ranges.timeline import Timeline, key_or_prefix
from kvorum._kv.watch import NOTHING_WRITTEN, put_of
from kvorum._operations import (
    UINT32_MAX,
    as_bytes,
    as_key,
    as_whole,
)
from kvorum._types import Bytes, Duration, Event, Time
from kvorum._undo.archived_history import ArchivedSelection
from kvorum._undo.history import Bulk, BulkChange, Selection, as_event, as_filters, folded

HISTORY_ATTEMPTS = 3
"""An attempt fails if a compaction discards the revisions that it is reading."""


class HistoryMethods(KeyValue):
    async def history(
        self,
        key: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        since: int | Time | None = None,
        until: int | Time | None = None,
        author: str | None = None,
        limit: int = 0,
        from_backup: str | os.PathLike[str] | None = None,
        timeout: Duration | None = None,
    ) -> tuple[Event, ...]:
        """Return the puts and deletes that have not been compacted, with their times and users.

        For a large prefix, a node searches the changes of whole partitions. `since` and `until`
        shorten the search.

        Args:
            key: A single key. It may have been deleted.
            prefix: Select the keys with this prefix instead.
            since: The earliest revision or time to include. By default, the list starts where the
                retained history does.
            until: The latest revision or time to include.
            author: Only the changes of this user, of clients without a user (`"(anonymous)"`), or
                of lease expiries (`"(expired)"`).
            limit: The maximum number of events; 0 means no limit.
            from_backup: Search this archive instead of the cluster: a directory or
                `s3://BUCKET/PREFIX`. Give `since` or `until` to read less data. If the archive
                lacks a part of that period, a `UserWarning` is issued.
            timeout: The longest time to wait for the search to advance, in seconds.

        Returns:
            The latest events, newest first. Those of different partitions are ordered by time. For
            a single key without filters or `from_backup`, they include the put of the current
            value, even if it is older than the retained history.

        Raises:
            ArchiveError: The archive is unreadable, or holds several clusters for one time.
            Compacted: `since` is before the retained history, or compaction repeatedly discarded
                the revisions that were being searched.
            SeveralPartitions: A bound is a revision and the prefix spans partitions.

        Example::

            await kv.put("shade", "red")
            await kv.delete("shade")
            deleted, written = await kv.history("shade", limit=2)
            assert deleted.kind == "delete" and written.value == b"red"
        """
        first, range_end = key_or_prefix(key, prefix)
        count = min(as_whole(limit, "limit"), UINT32_MAX)
        filters = as_filters(since, until, author)
        if from_backup is not None:
            archived = self._archived(from_backup, key, prefix, filters)
            return tuple([as_event(change) async for _, change in archived.changes(count)])
        timeline = await Timeline.of(self._caller, first, range_end, timeout, "history")
        if (prefix, since, until, author) != (None, None, None, None):
            changes = Selection(timeline, *filters).changes(count)
            return tuple([as_event(change) async for _, change in changes])
        await timeline.now()  # waits for committed transactions
        for _ in range(HISTORY_ATTEMPTS - 1):
            with suppress(Compacted):
                return await self._history(timeline, count)
        return await self._history(timeline, count)

    def folded_history(
        self,
        *,
        prefix: Bytes,
        since: int | Time | None = None,
        until: int | Time | None = None,
        author: str | None = None,
        from_backup: str | os.PathLike[str] | None = None,
        timeout: Duration | None = None,
    ) -> AsyncIterator[Event | BulkChange]:
        """Iterate over the `history` of a prefix, with one entry per `BulkChange`.

        Args:
            prefix: Select the keys with this prefix.
            since: As in `history`.
            until: As in `history`.
            author: As in `history`.
            from_backup: As in `history`.
            timeout: The deadline for each request, in seconds.

        Returns:
            An iterator over the changes, newest first.

        Example::

            async for change in kv.folded_history(prefix="app/"):
                print(change)
        """
        keys = key_or_prefix(None, prefix)
        filters = as_filters(since, until, author)

        async def pages() -> AsyncIterator[Iterable[Event | BulkChange]]:
            if from_backup is None:
                timeline = await Timeline.of(self._caller, *keys, timeout, "history")
                changes = Selection(timeline, *filters).changes()
            else:
                changes = self._archived(from_backup, None, prefix, filters).changes()
            async for entry in folded(changes):
                if isinstance(entry, Bulk):
                    yield [
                        BulkChange(entry.kind, entry.prefix, len(entry.keys), as_event(entry.first))
                    ]
                else:
                    yield [entry]

        return _scan.Paged(pages())

    def _archived(
        self,
        archive: str | os.PathLike[str],
        key: Bytes | None,
        prefix: Bytes | None,
        filters: tuple[int | datetime | None, int | datetime | None, str | None],
    ) -> ArchivedSelection:
        location = os.fsdecode(archive)
        namespace = self._caller.name_prefix
        name = as_bytes(prefix or b"", "prefix") if key is None else as_key(key)
        return ArchivedSelection(location, namespace, name, key is None, *filters)

    async def _history(self, timeline: Timeline, limit: int) -> tuple[Event, ...]:
        """Return the history of one key, including the version that has survived compaction."""
        key = timeline.key
        timeout = timeline.timeout
        (group,) = timeline.groups
        events: deque[Event] = deque(maxlen=limit or None)
        oldest = NOTHING_WRITTEN
        try:
            item = await self.get(key, revision=oldest, timeout=timeout)
        except Compacted as compacted:
            oldest = compacted.oldest_revision
            item = await self.get(key, revision=oldest, timeout=timeout)
        if item is not None:
            events.append(put_of(item))
        changes = timeline.changes(group, after=oldest, limit=limit)
        events += reversed([as_event(change) async for change in changes])
        return tuple(reversed(events))
