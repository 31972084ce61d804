"""Write changes to the destination, in txns that stay within its limits."""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter

from kvorum_cli.mirror.leases import Leases
from kvorum_cli.mirror.marker import Markers
from kvorum_cli.mirror.progress import Progress
from kvorum_cli.mirror.scope import quoted
from kvorum_cli.mirror.store import Invalid, KeyState, LeaseMissing, Rejected, Store, partition_in

TXN_KEYS_MAX = 126
"""The default limit of 128 operations per txn, minus the two that `Markers.write` adds."""
TXN_BYTES_MAX = 1 << 20


def batches(entries: Iterable[KeyState]) -> Iterator[list[KeyState]]:
    """Split `entries` into txns. The changes of one revision stay together if they fit.

    A batch keeps only the last change of each key, because a txn cannot write a key twice.
    """
    batch: dict[bytes, KeyState] = {}
    size = 0
    for _, grouped in groupby(entries, attrgetter("revision")):
        revision = list(grouped)
        is_whole = _fits(len(revision), sum(entry.size for entry in revision))
        parts = [revision] if is_whole else [[entry] for entry in revision]
        for part in parts:
            part_size = sum(entry.size for entry in part)
            if batch and not _fits(len(batch) + len(part), size + part_size):
                yield list(batch.values())
                batch = {}
                size = 0
            batch.update((entry.key, entry) for entry in part)
            size += part_size
    if batch:
        yield list(batch.values())


def _fits(keys: int, size: int) -> bool:
    return keys <= TXN_KEYS_MAX and size <= TXN_BYTES_MAX


class Writer:
    """Writes each partition in order, and different partitions concurrently."""

    def __init__(
        self, destination: Store, markers: Markers, leases: Leases, progress: Progress
    ) -> None:
        self._destination = destination
        self._markers = markers
        self._leases = leases
        self._progress = progress

    async def write(self, entries: Iterable[KeyState]) -> None:
        """Put or delete `entries`, which come from `Leases.prepare`. Calls must not overlap."""
        by_partition = defaultdict(list)
        for entry in entries:
            by_partition[partition_in(self._destination, entry.key)].append(entry)
        async with asyncio.TaskGroup() as group:
            for partition, own in by_partition.items():
                group.create_task(self._write_partition(partition, own))

    async def _write_partition(self, partition: int, entries: list[KeyState]) -> None:
        for batch in batches(entries):
            try:
                await self._write_batch(partition, batch)
            except LeaseMissing:  # a copied lease expired, perhaps while this process was paused
                await self._write_after_renewal(partition, batch)
            deleted = sum(entry.value is None for entry in batch)
            self._progress.deleted += deleted
            self._progress.written += len(batch) - deleted

    async def _write_after_renewal(self, partition: int, batch: list[KeyState]) -> None:
        for entry in batch:
            is_alive = not entry.lease or await self._leases.restore(entry.lease)
            try:
                await self._write_batch(
                    partition, [entry if is_alive else KeyState(entry.key, None)]
                )
            except LeaseMissing:
                raise Rejected(
                    f"cannot attach {quoted(entry.key)} to lease {entry.lease} in the destination "
                    "cluster, because an unrelated lease there has the same id (another user's "
                    "lease, or one created for a key with a ttl); wait until that lease expires, "
                    "or revoke it, which deletes its keys"
                ) from None

    async def _write_batch(self, partition: int, batch: Sequence[KeyState]) -> None:
        try:
            await self._markers.write(partition, batch)
        except Invalid as error:
            if len(batch) > 1:  # the destination has lower limits, or rejects one of the keys
                await self._write_batch(partition, batch[: len(batch) // 2])
                await self._write_batch(partition, batch[len(batch) // 2 :])
            elif batch[0].value is None:
                raise _rejection(batch[0], error) from None
            else:
                await self._write_alone(partition, batch[0])

    async def _write_alone(self, partition: int, entry: KeyState) -> None:
        """Write a value that is too large for a txn with a plain put."""
        await self._markers.write(partition, [], large_key=entry.key)
        try:
            await self._markers.put(partition, entry)
        except Invalid as error:
            raise _rejection(entry, error) from None
        await self._markers.write(partition, [])  # clears `large_key`


def _rejection(entry: KeyState, error: Invalid) -> Rejected:
    return Rejected(
        f"cannot copy the key {quoted(entry.key)} ({entry.size} bytes with its value): {error}; "
        "skip the key with --exclude, or raise the destination's limit if it is too large"
    )
