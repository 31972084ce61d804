"""Select past changes from an archive, as `history.Selection` does from the cluster.

The archive's modules are imported on first use, because most programs never need them.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import datetime

from kvorum._core.routing import share_a_tag
from kvorum._errors import InvalidRequest, SeveralPartitions
from kvorum._io.user_warning import warn_application
from kvorum._kv.timeline import unix_time_hint
from kvorum._operations import range_of
from kvorum._undo.history import Change, author_label
from kvorum_proto.command_pb2 import HistoryEvent
from kvorum_proto.threads import in_daemon_thread
from kvorum_proto.times import to_microseconds


@dataclass(frozen=True, slots=True)
class ArchivedSelection:
    """Filters for the changes of `key` in `namespace`. The bounds are inclusive."""

    location: str
    namespace: bytes
    key: bytes
    is_prefix: bool
    since: int | datetime | None
    until: int | datetime | None
    author: str | None

    async def changes(self, limit: int = 0) -> AsyncIterator[Change]:
        """Yield up to `limit` changes, newest first. Warn about those that the archive lacks."""
        from kvorum._archive.change_search import ChangeSearch
        from kvorum._archive.lookup import Index, is_archive, only_archive

        if not await in_daemon_thread(lambda: is_archive(self.location)):
            raise InvalidRequest(
                f"{self.location} is not an archive; only the directory or the URL of "
                "'kvorum backup follow' has a history"
            )
        index = await in_daemon_thread(lambda: Index(only_archive(self.location)))
        name = self.namespace + self.key
        if len(index.newest.groups) > 1:
            self._reject_revisions(name)

        def matches(key: bytes) -> bool:
            return key.startswith(name) if self.is_prefix else key == name

        search = ChangeSearch(index, matches, _time_us(self.since), _time_us(self.until))
        batches, count = search.batches(), 0
        while batch := await in_daemon_thread(lambda: next(batches, None)):
            for warning in batch.warnings:
                warn_application(warning)
            for group, change in batch.changes:
                if self._accepts(change):
                    change.item.key = change.item.key.removeprefix(self.namespace)
                    yield group, change
                    if (count := count + 1) == limit:
                        return

    def _reject_revisions(self, name: bytes) -> None:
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
            """Return a negative number if the change precedes `bound`, and 0 if it is at it."""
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
