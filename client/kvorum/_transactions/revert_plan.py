"""Compare the current keys with an earlier state, and store the difference in a temporary file."""

import asyncio
import heapq
import marshal
import os
import tempfile
import weakref
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator
from datetime import datetime
from typing import Any, BinaryIO, Literal, NamedTuple, TypeAlias

from kvorum._core.routing import RoutingTable
from kvorum._errors import InvalidRequest, KeyNotFound
from kvorum._io.caller import Caller
from kvorum._kv.timeline import Timeline
from kvorum._operations import REQUEST_BYTES_MAX
from kvorum._types import Item
from kvorum_proto.backup_pb2 import BackupGroup, BackupHeader
from kvorum_proto.times import from_microseconds
from kvorum_proto.wire.backup_file import BackupError, BackupReader, ItemsBlock, omission_note
from kvorum_proto.wire.tokens import partition_of

Action: TypeAlias = Literal["restore", "change", "delete", "skip"]
Row: TypeAlias = tuple[Action, bytes, bytes | None, int]
"""An action, its key, the value to write, and the key's revision at the preview (0 if absent)."""

BATCH_KEYS_MAX = 500
"""Per partition. Each key is read and written, and ``transaction_keys_max`` defaults to 1000."""
BATCH_BYTES_MAX = REQUEST_BYTES_MAX - 1024
ROW_OVERHEAD_BYTES = 40


class Spool:
    """Lists of plain values in a temporary file, which is deleted with this object."""

    def __init__(self) -> None:
        self._file = tempfile.TemporaryFile()  # noqa: SIM115 - closed by the finalizer
        weakref.finalize(self, self._file.close)

    def add(self, rows: list[Any]) -> tuple[int, int]:
        """Store `rows`, and return their location."""
        return self._file.seek(0, os.SEEK_END), self._file.write(marshal.dumps(rows))

    def read(self, locations: Iterable[tuple[int, int]]) -> Iterator[Any]:
        for offset, size in locations:
            self._file.seek(offset)
            yield from marshal.loads(self._file.read(size))


class RevertStep(NamedTuple):
    """The action of a revert for one key.

    Returned by `Revert.steps`; users do not construct it.

    Attributes:
        action: `"restore"` for a key that was deleted, `"change"` for one whose value differs,
            `"delete"` for one that did not exist, or `"skip"` for one that has or had a lease.
        key: The key.
        value: The value to write, or None.
    """

    action: Action
    key: bytes
    value: bytes | None


class Revert:
    """The writes that return keys to an earlier state.

    Returned by `AsyncClient.revert`; users do not construct it. The writes are stored in a
    temporary file, not in memory.

    Attributes:
        restored: The number of deleted keys to restore.
        changed: The number of keys whose value is changed back.
        deleted: The number of keys to delete.
        skipped: The number of keys that differ, but have or had a lease.
        time: The time of the earlier state, or None for a revision.
        warnings: Messages about keys that the backup does not or may not cover.
    """

    def __init__(self, caller: Caller, time: datetime | None) -> None:
        self.restored = self.changed = self.deleted = self.skipped = 0
        self.time = time
        self.warnings: tuple[str, ...] = ()
        self._scope = caller.dispatcher.cluster_id, caller.name_prefix
        self._spool = Spool()
        self._batches: list[tuple[int, int]] = []
        self._skips: list[tuple[int, int]] = []

    def __repr__(self) -> str:
        return (
            f"<Revert restored={self.restored} changed={self.changed} deleted={self.deleted} "
            f"skipped={self.skipped}>"
        )

    @property
    def writes(self) -> int:
        """The number of keys to restore, change or delete."""
        return self.restored + self.changed + self.deleted

    @property
    def atomic(self) -> bool:
        """Whether the writes fit in one transaction: 500 keys and 2 MiB in each partition."""
        return len(self._batches) <= 1

    def steps(self) -> Iterator[RevertStep]:
        """Iterate over the keys that differ.

        Returns:
            The writes in key order, and then the skipped keys.

        Example::

            before = await kv.put("color", "red")
            await kv.delete("color")
            plan = await kv.revert("color", to=before.revision, dry_run=True)
            assert list(plan.steps()) == [("restore", b"color", b"red")]
        """
        return (RevertStep(*row[:3]) for row in self._spool.read(self._batches + self._skips))

    async def _fill(self, rows: AsyncIterator[Row], table: RoutingTable) -> None:
        """Store `rows` in batches that each fit in a transaction."""
        batch: list[Row] = []
        skips: list[Row] = []
        keys, sizes, actions = Counter[int](), Counter[int](), Counter[Action]()
        async for row in rows:
            action, key, value, _ = row
            actions[action] += 1
            if action == "skip":
                skips.append(row)
                if len(skips) == BATCH_KEYS_MAX:
                    self._skips.append(self._spool.add(skips))
                    skips = []
                continue
            group = table.group_of(key)
            size = 2 * (len(self._scope[1]) + len(key)) + len(value or b"") + ROW_OVERHEAD_BYTES
            if batch and (keys[group] == BATCH_KEYS_MAX or sizes[group] + size > BATCH_BYTES_MAX):
                self._batches.append(self._spool.add(batch))
                batch, keys, sizes = [], Counter(), Counter()
            batch.append(row)
            keys[group] += 1
            sizes[group] += size
        self._skips.append(self._spool.add(skips))
        if batch:
            self._batches.append(self._spool.add(batch))
        self.restored, self.changed = actions["restore"], actions["change"]
        self.deleted, self.skipped = actions["delete"], actions["skip"]


async def differences(
    wanted: AsyncIterator[Item], current: AsyncIterator[Item]
) -> AsyncIterator[Row]:
    """Yield the rows that turn `current` into `wanted`. Both are in key order."""
    old, new = await anext(wanted, None), await anext(current, None)
    while old or new:
        if old and (not new or old.key < new.key):
            yield _skip(old) if old.lease else ("restore", old.key, old.value, 0)
            old = await anext(wanted, None)
        elif new and (not old or new.key < old.key):
            yield _skip(new) if new.lease else ("delete", new.key, None, new.mod_revision)
            new = await anext(current, None)
        elif old and new:
            if old.value != new.value or bool(old.lease) != bool(new.lease):
                is_leased = old.lease or new.lease
                yield _skip(new) if is_leased else ("change", new.key, old.value, new.mod_revision)
            old, new = await anext(wanted, None), await anext(current, None)


def _skip(item: Item) -> Row:
    return "skip", item.key, None, 0


class BackupState:
    """The selected items of a backup. `empty_groups` are its partitions without any key."""

    def __init__(
        self, header: BackupHeader, empty_groups: set[int], items: AsyncIterator[Item]
    ) -> None:
        self.time = from_microseconds(header.created_ms * 1000)
        self._header = header
        self._is_marked = header.HasField("omitted")
        self._doubtful = set(header.omitted.groups) if self._is_marked else empty_groups
        self._items = items
        self._keys = Counter[int]()
        """The current keys of each doubtful partition."""

    async def differences(
        self, current: AsyncIterator[Item], namespace: bytes
    ) -> AsyncIterator[Row]:
        """Yield the rows that turn `current` into this state, except in omitted partitions."""
        async for row in differences(self._items, current):
            if self._doubtful and row[0] == "delete":
                group = partition_of(namespace + row[1], self._header.partitions) + 1
                if group in self._doubtful:
                    self._keys[group] += 1
                    if self._is_marked:
                        continue
            yield row

    def warnings(self) -> Iterator[str]:
        """Yield the warnings for the rows that `differences` has seen."""
        if note := omission_note(self._header):
            yield (
                f"the backup was {note}, whose keys are not reverted "
                f"({self._keys.total()} of the selected keys)"
            )
            return
        for group, count in sorted(self._keys.items()):
            yield (
                f"partition {group} is empty in the backup, so the revert deletes {count} of its "
                "keys; if the backup was saved with --without, use another one"
            )


async def read_backup(file: BinaryIO, timeline: Timeline) -> BackupState:
    """Verify the whole backup, and return its state in the range of `timeline`."""
    name, namespace = str(getattr(file, "name", "the backup")), timeline.caller.name_prefix
    stem, spool = namespace + timeline.key, Spool()
    groups: list[list[tuple[int, int]]] = []
    try:
        reader = BackupReader(file, name)
        for block in reader.blocks():
            if isinstance(block, BackupGroup):
                groups.append([])
            elif isinstance(block, ItemsBlock):
                rows = [
                    (item.key[len(namespace) :], *item[1:])
                    for item in block.items()
                    if (item.key.startswith(stem) if timeline.range_end else item.key == stem)
                ]
                if rows:
                    groups[-1].append(spool.add(rows))
            await asyncio.sleep(0)
    except BackupError as error:
        raise InvalidRequest(str(error)) from None
    if not any(groups):
        subject = "with the prefix " if timeline.range_end else ""
        if note := omission_note(reader.header):
            name += f", which was {note},"
        raise KeyNotFound(f"{name} contains no key {subject}{stem!r}; check the file and the key")

    async def items() -> AsyncIterator[Item]:
        for row in heapq.merge(*map(spool.read, groups)):
            yield Item(*row)

    empty_groups = {count.group for count in reader.counts if not count.items}
    return BackupState(reader.header, empty_groups, items())
