"""Lists the changes of a range, and finds the revision at a wall-clock time.

See ``versions/timeline.py``.
"""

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
from kvorum_server.config.options import Config
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.rows import (
    EVENT_KEY,
    EVENT_ROW,
    HAS_TRAILER,
    REVISION_MAX,
    events,
    mod_revision,
)
from kvorum_server.kv.versions.event_details import details_by_position
from kvorum_server.kv.versions.event_search import CURSOR, EventSearch
from kvorum_server.kv.versions.mvcc import Versions, fill_item
from kvorum_server.kv.versions.scan import READ_ROWS, Budget
from kvorum_server.kv.versions.timeline import STEP_US_MAX, author_of, trailer_of
from kvorum_server.storage.engine import Engine
from kvorum_server.storage.rows import PREFIX_BYTES, Table, escape, table_end, table_prefix
from kvorum_server.types import TO_THE_END


class Moment(NamedTuple):
    """A log entry that wrote keys. A field is 0 if it is unknown."""

    revision: int = 0
    """The last revision that the entry wrote."""
    time_us: int = 0
    """The entry's Unix time."""
    run_start: int = 0
    """The first revision of the entry's run."""
    log_time: int = 0


def _was_repeated(time_us: int, earlier: Moment, later: Moment) -> bool:
    """Return whether a clock was set back between two moments and may then have shown `time_us`."""
    if earlier.time_us <= later.time_us + STEP_US_MAX:
        return False
    elapsed_us = (later.log_time - earlier.log_time + 1) * 1000
    return later.time_us - elapsed_us <= time_us <= later.time_us


def _has_transaction(trailer: EventTrailer, until_us: int) -> bool:
    """Return whether the entry has a transaction that may have started by `until_us`. With 0, any
    transaction counts.
    """
    # A start time after `plausible_us` comes from a clock that is ahead. The transaction may then
    # have started at any time.
    plausible_us = trailer.time_us + CLOCK_SKEW_US_MAX
    for author in trailer.authors:
        started_later = 0 < until_us < author.started_us <= plausible_us
        if author.transaction and not started_later:
            return True
    return False


class TimelineQueries:
    def __init__(self, versions: Versions, engine: Engine, config: Config) -> None:
        self._versions = versions
        self._engine = engine
        self._config = config
        self._prefix = table_prefix(versions.space, Table.EVENT)
        self._end = table_end(versions.space, Table.EVENT)

    def set_limits(self, config: Config) -> None:
        self._config = config

    def history(self, query: HistoryQuery, log_time: int) -> Result:
        """Return one page of changes, newest first. A page reads about ``scan_slice_rows`` rows."""
        if len(query.cursor) not in (0, CURSOR.size):
            raise Rejection(ErrorCode.INVALID_REQUEST, "the cursor is not from a history result")
        result = Result()
        page = result.history
        page.compacted_revision = self._versions.compacted_revision
        page.log_time = log_time
        page.ttl_ms_min = self._config.lease_ttl_ms_min
        page.SetInParent()
        self._fill(page, query)
        return result

    def _fill(self, page: HistoryResult, query: HistoryQuery) -> None:
        versions = self._versions
        first = query.key
        range_end = query.range_end or first + b"\x00"
        is_open = query.range_end == TO_THE_END
        # Every key in the range contains these bytes, so a row without them need not be decoded.
        common = b""
        if not query.range_end:
            common = first
        elif not is_open and range_end.startswith(first[:-1]):
            common = first[:-1]
        oldest = max(versions.compacted_revision, query.after_revision)
        newest = query.until_revision if query.until_revision > 0 else REVISION_MAX
        limit: int = query.limit
        keys_only: bool = query.keys_only
        transactions_only: bool = query.transactions_only
        changes = page.changes
        budget = Budget(self._config)
        rows_left = self._config.scan_slice_rows
        values = versions.values(self._engine)
        current = table_prefix(versions.space, Table.CURRENT)
        search = EventSearch(self._engine, versions.space, query, rows_left)
        for name, row, remaining, cost in search.rows(oldest, min(newest, versions.revision)):
            if rows_left <= 0:
                page.cursor = CURSOR.pack(name, remaining)
                return
            rows_left -= cost
            if common not in row:
                continue
            trailer = trailer_of(row)
            rows_left -= 1 + len(trailer.authors)  # the cost of decoding
            if transactions_only and not _has_transaction(trailer, query.started_until_us):
                continue
            found = events(row)[:remaining]
            details = details_by_position(trailer)
            rows_left -= len(found)
            for index, (_, key, version) in reversed(list(enumerate(found))):
                revision = mod_revision(version)
                is_before_end = is_open or key < range_end
                is_in_range = first <= key and is_before_end
                if not (is_in_range and oldest < revision <= newest):
                    continue
                author = author_of(trailer, revision)
                if transactions_only and not (author and author.transaction):
                    continue
                if not keys_only:
                    version = values.complete(current + escape(key), version)
                size = len(key) + (0 if keys_only else len(version))
                # Reading a large value costs `READ_ROWS`. One read beyond the limit is allowed, so
                # that every page has at least one change.
                is_slow = values.reads * READ_ROWS > self._config.scan_slice_rows + READ_ROWS
                if 0 < limit <= len(changes) or is_slow or not budget.take(size):
                    page.cursor = CURSOR.pack(name, index + 1)  # this event has not been listed
                    return
                change = changes.add(
                    time_us=trailer.time_us, author=author, leases=details.get(index)
                )
                fill_item(change.item, key, version, keys_only=keys_only)

    def revision_at(self, query: TimeQuery, log_time: int) -> Result:
        """Return the revision that was current at ``query.time_us``, unless that is uncertain.

        The runs are searched newest first. If their times contradict each other, the result instead
        names a revision whose time is probably wrong, and the range in which the wanted
        revision lies.
        """
        result = Result()
        answer = result.time
        answer.now_us = query.now_us
        runs = list(self._runs())
        ceiling_us = query.now_us  # the earliest time of the newer runs
        now = Moment(time_us=query.now_us, log_time=log_time)
        is_repeated = False  # whether the time may have occurred again after the run
        suspect = 0  # the revision whose time is probably wrong
        latest = self._versions.revision  # the upper end of the uncertain range
        is_bounded = False  # whether `suspect` and `latest` are final
        for position, (first, last) in enumerate(runs):
            successor = runs[position - 1][0] if position else now
            is_repeated = is_repeated or _was_repeated(query.time_us, last, successor)
            found = Moment()
            following = first
            if first.time_us <= query.time_us:
                found, following = self._search(first, last, query.time_us)
            if following.revision and not is_bounded:
                # A revision that is dated after a later one may have been written before the
                # requested time, although its date says otherwise.
                if is_repeated or following.time_us > ceiling_us + CLOCK_SKEW_US_MAX:
                    suspect = following.revision
                else:
                    suspect = 0
                    latest = found.revision or last.run_start - 1
            if not found.revision:
                ceiling_us = min(ceiling_us, first.time_us)
                continue
            if any(self._contradicts(run, found, query) for run in runs[position + 1 :]):
                suspect = suspect or found.revision
                is_bounded = True
                continue
            if suspect:
                answer.misdated_revision = suspect
                answer.earliest_revision = found.revision
                answer.latest_revision = latest
            else:
                answer.revision = found.revision
            return result
        # No run contains the requested time. If readable revisions without a time precede the
        # oldest run, report the last of them, because the wanted revision may be among them.
        answer.oldest_us = runs[-1][0].time_us if runs else 0
        before = runs[-1][1].run_start - 1 if runs else self._versions.revision
        moment = self._moment(before)
        is_dated = moment.revision == before and moment.time_us
        if before >= self._versions.compacted_revision and not is_dated:
            answer.undated_revision = before
        if suspect:
            answer.misdated_revision = suspect
            answer.earliest_revision = answer.undated_revision
            answer.latest_revision = latest
        return result

    def _contradicts(self, run: tuple[Moment, Moment], found: Moment, query: TimeQuery) -> bool:
        """Return whether an earlier `run` shows that `found` may follow the requested time."""
        first, last = run
        time_us: int = query.time_us
        # Recorded times may be up to STEP_US_MAX ahead of a clock that has stepped back.
        if last.time_us <= query.now_us + STEP_US_MAX:
            return time_us <= last.time_us or found.time_us + STEP_US_MAX < last.time_us
        # The run ends in the future, so its times are the wrong ones. They count only if the query
        # has the time of one of its entries, or the microsecond before, as copied from the history.
        if first.time_us > time_us + 1:
            return False
        nearest, _ = self._search(first, last, time_us + 1)
        return nearest.time_us >= time_us

    def _runs(self) -> Iterator[tuple[Moment, Moment]]:
        """Yield the first and the last readable entry of each run, newest run first. The number of
        runs is limited, because each costs disk reads. The limit is at least two.
        """
        revision = self._versions.revision
        compacted = self._versions.compacted_revision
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
        count = bisect_right(
            revisions, time_us, key=lambda revision: self._moment(revision).time_us
        )
        return self._moment(revisions[count - 1]), self._moment(first.revision + count)

    def _moment(self, revision: int) -> Moment:
        row = next(self._engine.scan(self._prefix + EVENT_KEY.pack(revision, 0), self._end), None)
        if row is None:
            return Moment()
        trailer = trailer_of(row[1])
        last_revision = EVENT_KEY.unpack_from(row[0], PREFIX_BYTES)[0]
        log_time = EVENT_ROW.unpack_from(row[1])[0] % HAS_TRAILER
        return Moment(last_revision, trailer.time_us, trailer.run_start, log_time)
