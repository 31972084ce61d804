"""Lists the changes of a range, and finds the revision at a wall-clock time. See ``timeline``."""

from bisect import bisect_right
from collections.abc import Iterator
from typing import NamedTuple

from kvorum_proto.command_pb2 import (
    ErrorCode,
    EventTrailer,
    HistoryQuery,
    HistoryResult,
    Result,
    TimeQuery,
)
from kvorum_proto.wire.rules import CLOCK_SKEW_US_MAX
from kvorum_server.config import Config
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.rows import EVENT_KEY, REVISION_MAX, events, mod_revision
from kvorum_server.kv.versions.event_leases import leases_by_position
from kvorum_server.kv.versions.event_search import CURSOR, EventSearch
from kvorum_server.kv.versions.mvcc import Versions, fill_item
from kvorum_server.kv.versions.scan import READ_ROWS, Budget
from kvorum_server.kv.versions.timeline import STEP_US_MAX, trailer_of
from kvorum_server.storage.engine import Engine
from kvorum_server.storage.rows import PREFIX_BYTES, Table, escape, table_end, table_prefix
from kvorum_server.types import TO_THE_END


class Moment(NamedTuple):
    """The last revision of a log entry, with the fields of its trailer. 0 means unknown."""

    revision: int = 0
    time_us: int = 0
    run_start: int = 0


def _has_transaction(trailer: EventTrailer, until_us: int) -> bool:
    """Return whether the entry has a transaction that may have started by `until_us` (0: ever)."""
    plausible_us = trailer.time_us + CLOCK_SKEW_US_MAX
    return any(
        one.transaction and not 0 < until_us < one.started_us <= plausible_us
        for one in trailer.authors
    )


class TimelineQueries:
    """Runs history and time queries on the event rows of one group."""

    def __init__(self, versions: Versions, engine: Engine, config: Config) -> None:
        self._versions = versions
        self._engine = engine
        self._config = config
        self._prefix = table_prefix(versions.space, Table.EVENT)
        self._end = table_end(versions.space, Table.EVENT)

    def history(self, query: HistoryQuery, log_time: int) -> Result:
        """Return one page of changes, newest first. A page reads about ``scan_slice_rows`` rows."""
        if len(query.cursor) not in (0, CURSOR.size):
            raise Rejection(ErrorCode.INVALID_REQUEST, "the cursor is not from a history result")
        result = Result()
        page = result.history
        page.compacted_revision = self._versions.compacted_revision
        page.log_time, page.ttl_ms_min = log_time, self._config.lease_ttl_ms_min
        page.SetInParent()
        self._fill(page, query)
        return result

    def _fill(self, page: HistoryResult, query: HistoryQuery) -> None:
        versions, first, range_end = self._versions, query.key, query.range_end
        range_end = range_end or first + b"\x00"
        is_open = query.range_end == TO_THE_END
        # Every key of a prefix's range contains these bytes.
        common = first[:-1] if not is_open and range_end.startswith(first[:-1]) else b""
        oldest = max(versions.compacted_revision, query.after_revision)
        newest = query.until_revision if query.until_revision > 0 else REVISION_MAX
        budget, rows_left = Budget(self._config), self._config.scan_slice_rows
        values, current = versions.values(self._engine), table_prefix(versions.space, Table.CURRENT)
        search = EventSearch(self._engine, versions.space, query, rows_left)
        for name, row, remaining, cost in search.rows(oldest, min(newest, versions.revision)):
            if rows_left <= 0:
                page.cursor = CURSOR.pack(name, remaining)
                return
            rows_left -= cost
            if (common if query.range_end else first) not in row:
                continue
            trailer = trailer_of(row)
            rows_left -= 1 + len(trailer.authors)
            if query.transactions_only and not _has_transaction(trailer, query.started_until_us):
                continue
            found, leases = events(row)[:remaining], leases_by_position(trailer)
            rows_left -= len(found)
            for index, (_, key, version) in reversed(list(enumerate(found))):
                revision = mod_revision(version)
                if not (
                    oldest < revision <= newest and first <= key and (key < range_end or is_open)
                ):
                    continue
                position = bisect_right(trailer.revisions, revision)
                author = trailer.authors[position - 1] if position else None
                if query.transactions_only and not (author and author.transaction):
                    continue
                if not query.keys_only:
                    version = values.complete(current + escape(key), version)
                size = len(key) + (0 if query.keys_only else len(version))
                is_slow = values.reads * READ_ROWS > self._config.scan_slice_rows + READ_ROWS
                if 0 < query.limit <= len(page.changes) or is_slow or not budget.take(size):
                    page.cursor = CURSOR.pack(name, index + 1)
                    return
                change = page.changes.add(
                    time_us=trailer.time_us, author=author, leases=leases.get(index)
                )
                fill_item(change.item, key, version, keys_only=query.keys_only)

    def revision_at(self, query: TimeQuery) -> Result:
        """Return the revision that was current at ``query.time_us``, unless that is uncertain."""
        result = Result()
        answer, now_us = result.time, query.now_us + STEP_US_MAX
        answer.now_us = query.now_us
        runs = list(self._runs())
        # A revision that is dated after a later one may have been written before the time.
        ceiling_us, suspect, latest = query.now_us, 0, self._versions.revision
        is_bounded = False
        for position, (first, last) in enumerate(runs):
            found, following = Moment(), first
            if first.time_us <= query.time_us:
                found, following = self._search(first, last, query.time_us)
            if following.revision and not is_bounded:
                is_ahead = following.time_us > ceiling_us + CLOCK_SKEW_US_MAX
                suspect = following.revision if is_ahead else 0
                latest = latest if is_ahead else found.revision or last.run_start - 1
            if not found.revision:
                ceiling_us = min(ceiling_us, first.time_us)
                continue
            # A revision that is dated before an earlier one may have been written after the time.
            # If the earlier one is dated in the future, it is the one that is wrong.
            if any(
                found.time_us + STEP_US_MAX < end.time_us <= now_us
                for _, end in runs[position + 1 :]
            ):
                suspect, is_bounded = suspect or found.revision, True
                continue
            if suspect:
                answer.misdated_revision = suspect
                answer.earliest_revision, answer.latest_revision = found.revision, latest
            else:
                answer.revision = found.revision
            return result
        answer.oldest_us = runs[-1][0].time_us if runs else 0
        before = runs[-1][1].run_start - 1 if runs else self._versions.revision
        moment = self._moment(before)
        is_dated = moment.revision == before and moment.time_us
        if before >= self._versions.compacted_revision and not is_dated:
            answer.undated_revision = before
        if suspect:
            answer.misdated_revision = suspect
            answer.earliest_revision, answer.latest_revision = answer.undated_revision, latest
        return result

    def _runs(self) -> Iterator[tuple[Moment, Moment]]:
        """Yield the first and the last readable entry of each run, newest run first."""
        revision, compacted = self._versions.revision, self._versions.compacted_revision
        for _ in range(self._config.scan_slice_rows // READ_ROWS + 2):
            last = self._moment(revision)
            if revision < compacted or last.revision != revision or not last.time_us:
                return
            yield self._moment(max(last.run_start, compacted)), last
            revision = last.run_start - 1

    def _search(self, first: Moment, last: Moment, time_us: int) -> tuple[Moment, Moment]:
        """Return the run's last entry up to `time_us`, and the next one if the run has it."""
        if last.time_us <= time_us:
            return last, Moment()
        revisions = range(first.revision, last.revision)
        count = bisect_right(revisions, time_us, key=lambda one: self._moment(one).time_us)
        return self._moment(revisions[count - 1]), self._moment(first.revision + count)

    def _moment(self, revision: int) -> Moment:
        """Return the log entry that wrote `revision`."""
        row = next(self._engine.scan(self._prefix + EVENT_KEY.pack(revision, 0), self._end), None)
        if row is None:
            return Moment()
        trailer = trailer_of(row[1])
        last_revision = EVENT_KEY.unpack_from(row[0], PREFIX_BYTES)[0]
        return Moment(last_revision, trailer.time_us, trailer.run_start)
