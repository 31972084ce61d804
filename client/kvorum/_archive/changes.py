"""Select and sort the changes that follow a base, in temporary files."""

import sqlite3
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from kvorum._archive.leases import Leases, Origin, decode_lease
from kvorum._kv.ranges.timeline import misordered_error
from kvorum_proto.archive_pb2 import SegmentGroup
from kvorum_proto.command_pb2 import ChangePage, HistoryEvent
from kvorum_proto.wire.backup_file import ItemsBlock, encode_item

Record = tuple[bytes, int, bytes]
"""A key, its lease, and the encoded item. The item is empty if the key was deleted."""
KeyFilter = Callable[[bytes], bool]

# `part` is the number of a partition. `start` and `size` locate the encoded item in a separate
# file. `txn` is the id of the change's transaction, and is empty for other writes.
SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -32000;
CREATE TABLE changes (id INTEGER PRIMARY KEY, part, key, lease, start, size, txn);
CREATE TABLE late (
    id INTEGER PRIMARY KEY, key, unit, prepared_us, is_in_cut, is_named, is_earlier, addend,
    revision
);
"""

# A *late* change was applied after the restored time. Late changes are kept or dropped by *unit*: a
# whole transaction, or else one revision. The three SELECTs collect a unit in `counted`, which
# keeps it, if:
# 1. one of its writes is not late, because a transaction must not be split;
# 2. it was prepared in all partitions by the restored time, so it may have been acknowledged, and
#    it has a write up to `cut`, so the segment has all its writes; or
# 3. a counted unit writes the same key afterwards, because that write may depend on this unit.
#    Shared increments, which have an `addend`, do not depend on each other.
DROP_LATE = """
WITH RECURSIVE counted (unit) AS (
    SELECT txn FROM changes WHERE txn IN (SELECT unit FROM late) AND id NOT IN (SELECT id FROM late)
    UNION SELECT unit FROM late GROUP BY unit HAVING max(prepared_us) <= ? AND max(is_in_cut)
    UNION SELECT earlier.unit FROM counted JOIN late USING (unit) JOIN late AS earlier
        ON earlier.key = late.key AND earlier.id < late.id
        AND earlier.id >= (
            SELECT coalesce(max(id), 0) FROM late AS o
            WHERE o.key = late.key AND o.id < late.id AND o.addend IS NULL
        )
        WHERE late.addend IS NULL OR earlier.addend IS NULL
)
DELETE FROM changes WHERE id IN (SELECT id FROM late WHERE unit NOT IN counted)
"""

# Sum the dropped increments that the last kept change of a key contains.
EXCESS = """
WITH kept (key, last) AS (SELECT key, max(id) FROM late JOIN changes USING (id, key) GROUP BY key)
SELECT key, sum(addend) FROM kept JOIN late USING (key)
WHERE id < last AND id NOT IN (SELECT id FROM changes) GROUP BY key
"""

# Find a change that a revert's `before` has named, but that only rule 3 has kept.
NAMED_BUT_KEPT = """
SELECT id FROM late JOIN changes USING (id) WHERE is_named
AND unit NOT IN (SELECT txn FROM changes WHERE id NOT IN (SELECT id FROM late))
"""

# Count the dropped changes that were written or prepared by the restored time, but follow `cut`.
EARLIER_BUT_DROPPED = """
SELECT count(*) FROM late WHERE NOT is_in_cut AND id NOT IN (SELECT id FROM changes)
AND (is_earlier OR unit IN (SELECT unit FROM late GROUP BY unit HAVING max(prepared_us) <= ?))
"""


class SelectedChanges:
    """The changes up to `time_us`, with whole transactions.

    In each of `groups`, the time selects a revision between `floor` and `cut`, so that a wrong
    clock has a bounded effect. Revisions above `through` are ignored. See `SegmentGroup` in
    `kvorum_proto/archive.proto` for these bounds.

    With `history_of`, the state follows the history of the keys that this filter accepts, and is
    valid only for them: a transaction counts from its first write to one of these keys.
    """

    def __init__(
        self,
        groups: Sequence[SegmentGroup],
        time_us: int,
        scratch: Path | None,
        history_of: KeyFilter | None = None,
    ) -> None:
        self._history_of = history_of
        self._groups = groups
        self._time_us = time_us
        self._late_groups: set[int] = set()
        """The partitions that have had a late change. All their further changes are late too."""
        self._reached_groups: set[int] = set()
        """The partitions that have had a change at exactly `time_us`."""
        self._count = 0
        self._excess: dict[bytes, int] = {}
        self._items = tempfile.TemporaryFile(dir=scratch)  # noqa: SIM115 - see `close`
        self._db = sqlite3.connect("")
        self._db.executescript(SCHEMA)
        self.leases = Leases(self._db)
        self.log_times: dict[int, int] = {}
        """For each partition, the log time of the last change between `floor` and `time_us`."""
        self.later_log_times: dict[int, int] = {}
        """For each partition, an estimate of the log time at `time_us`: the log time of the next
        change, minus the wall-clock time from `time_us` to that change.
        """
        self.next_log_times: dict[int, int] = {}
        """For each partition, the log time of the first change after `time_us`."""

    def close(self) -> None:
        """Delete the temporary files."""
        self._db.close()
        self._items.close()

    def add(self, group: int, page: ChangePage) -> None:
        # `page.leases` describes each lease as it was when the archiver read it. A write's own
        # record of its lease is exact, so that record is used instead where it exists.
        recorded = {change.item.lease for change in page.changes if change.leases.ttl_ms}
        leases = (
            decode_lease(encoded) for lease, encoded in page.leases.items() if lease not in recorded
        )
        self.leases.describe(group, leases, self._origin(group))
        floor = self._groups[group - 1].floor
        through = self._groups[group - 1].through
        start = self._items.tell()
        rows = []
        for change in page.changes:
            item = change.item
            key, revision, lease = item.key, item.mod_revision, item.lease
            if revision > through:
                break
            if lease:
                self.leases.add_version(key, revision, lease)
            size = 0  # a delete has no item
            if item.version:
                numbers = item.create_revision, revision, item.version, lease
                size = self._items.write(encode_item(key, item.value, *numbers))
            self._count += 1
            transaction = change.author.transaction
            if transaction and self._history_of and not self._history_of(key):
                transaction = b""
            rows.append((self._count, group, key, lease, start, size, transaction))
            start += size
            if revision > floor:
                self._note_if_late(group, change, transaction)
            if change.leases.ttl_ms:
                self.leases.describe_recorded(group, lease, change.leases, self._origin(group))
        self._db.executemany("INSERT INTO changes VALUES (?, ?, ?, ?, ?, ?, ?)", rows)

    def _origin(self, group: int) -> Origin:
        return Origin.LATER if group in self._late_groups else Origin.EARLIER

    def _note_if_late(self, group: int, change: HistoryEvent, transaction: bytes) -> None:
        revision = change.item.mod_revision
        bounds = self._groups[group - 1]
        is_in_cut = revision <= bounds.cut
        is_late = group in self._late_groups or change.time_us > self._time_us or not is_in_cut
        if change.time_us == self._time_us:
            self._reached_groups.add(group)
        elif group in self._reached_groups:
            is_late = True  # even with an earlier time, from a new leader whose clock is behind
        if change.log_time:  # an archive of release 0.5 has none
            self._note_log_time(group, change, is_late=is_late)
        if not is_late:
            return
        self._late_groups.add(group)
        position = f"{group} {revision}"
        unit = transaction or position
        prepared_us = None
        if transaction and not self._history_of:
            prepared_us = change.author.started_us or change.time_us
        key = change.item.key
        is_named = (
            change.time_us == self._time_us + 1 and self._history_of and self._history_of(key)
        )
        is_selected = not self._history_of or self._history_of(key)
        is_earlier = is_selected and change.time_us <= self._time_us
        addend = change.leases.addend if change.leases.HasField("addend") else None
        row = self._count, key, unit, prepared_us, is_in_cut, is_named, is_earlier, addend, position
        self._db.execute("INSERT INTO late VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", row)

    def _note_log_time(self, group: int, change: HistoryEvent, *, is_late: bool) -> None:
        if not is_late:
            self.log_times[group] = change.log_time
            return
        self.next_log_times.setdefault(group, change.log_time)
        # The estimate relies on the change's time. `SegmentTimes` has compared that time with the
        # end of the segment only for the revisions up to `start`.
        ahead_us = change.time_us - self._time_us
        if ahead_us > 0 and change.item.mod_revision <= self._groups[group - 1].start:
            self.later_log_times.setdefault(group, change.log_time - ahead_us // 1000)

    def finish(self) -> None:
        """Apply `DROP_LATE`. That needs whole units, so call this after the last `add`."""
        self._db.execute("CREATE INDEX late_units ON late (unit)")
        self._db.execute("CREATE INDEX late_keys ON late (key, id)")
        self._db.execute(DROP_LATE, (self._time_us,))
        if self._db.execute(NAMED_BUT_KEPT).fetchone():
            raise misordered_error(self._time_us + 1)
        self._excess = dict(self._db.execute(EXCESS))
        self._db.execute("CREATE INDEX keys ON changes (part, key, id, lease, start, size)")

    def count_omitted(self) -> int:
        """Return how many changes up to `time_us` only a later segment could have restored."""
        return int(self._db.execute(EARLIER_BUT_DROPPED, (self._time_us,)).fetchone()[0])

    def count_dropped_revisions(self) -> int:
        """Return how many revisions up to `through` are not in the state."""
        query = "SELECT count(DISTINCT revision) FROM late WHERE id NOT IN (SELECT id FROM changes)"
        return int(self._db.execute(query).fetchone()[0])

    def records(self, group: int) -> Iterator[Record]:
        """Yield the last change of each key, in key order."""
        # SQLite takes the other columns from the row with the maximum.
        query = "SELECT key, lease, start, size, max(id) FROM changes WHERE part = ? GROUP BY key"
        for key, lease, start, size, _ in self._db.execute(f"{query} ORDER BY key", (group,)):
            self._items.seek(start)
            encoded = self._items.read(size)
            if excess := self._excess.get(key):
                (item,) = ItemsBlock("the archive", start, 1, encoded).items()
                encoded = encode_item(*item._replace(value=b"%d" % (int(item.value) - excess)))
            yield key, lease, encoded
