"""One attempt by ``kvorum mirror`` to keep a destination cluster in sync with a source cluster.

The attempt compares a snapshot of the source with the destination and writes the differences. It
then applies the source's later changes, until either cluster fails.

Every attempt starts with this full comparison, instead of resuming where the last one stopped. The
first start, a restart after a crash and a restart after compaction therefore work the same way.
"""

import asyncio
import time
from contextlib import aclosing, suppress
from dataclasses import dataclass

from kvorum_cli.exits import Exit, Stop
from kvorum_cli.mirror.leases import Leases
from kvorum_cli.mirror.marker import OVERWRITE, Marker, Markers
from kvorum_cli.mirror.progress import Display, Lag, Progress
from kvorum_cli.mirror.scope import Pair, Scope, pairs, quoted
from kvorum_cli.mirror.store import (
    Interrupted,
    KeyState,
    Revisions,
    Store,
    WatchBatch,
    partition_in,
)
from kvorum_cli.mirror.writer import Writer

REPORT_SECONDS = 1.0
COPY_KEYS_MAX = 2000
BUFFER_BYTES_MAX = 16 << 20
"""Reading from the source pauses when this much data has not been written yet."""


@dataclass(frozen=True, slots=True)
class Mirror:
    """The connections and the state that all attempts share."""

    source: Store
    destination: Store
    scope: Scope
    markers: Markers
    progress: Progress
    display: Display


class ForeignWrite(Stop):
    def __init__(self, key: bytes) -> None:
        super().__init__(
            Exit.CONFLICT,
            f"another client changed the key {quoted(key)} in the destination, so the mirror has "
            f"stopped; to continue, stop that client and restart the mirror; {OVERWRITE}",
        )


class Session:
    """One attempt. Its background tasks run in `tasks`."""

    def __init__(self, mirror: Mirror, tasks: asyncio.TaskGroup) -> None:
        self._source = mirror.source
        self._destination = mirror.destination
        self._scope = mirror.scope
        self._markers = mirror.markers
        self._progress = mirror.progress
        self._display = mirror.display
        self._tasks = tasks
        self.leases = Leases(self._source, self._destination, self._scope, tasks)
        self._writer = Writer(self._destination, self._markers, self.leases, self._progress)
        self._writing = asyncio.Lock()
        self._position: Revisions = {}
        """The last copied revision of each source partition."""
        self._buffer: asyncio.Queue[WatchBatch] = asyncio.Queue()
        self._buffered_bytes = 0

    async def copy(self, *, overwrite: bool) -> None:
        """Make the destination equal to a snapshot of the source.

        Unless `overwrite` is set, raise Stop if the destination has another client's keys.
        """
        source = self._source
        destination = self._destination
        prefix = self._scope.prefix
        before = await destination.revisions(prefix)
        self._markers.source_revision = sum((await source.revisions(prefix)).values())
        total = await source.count(prefix)
        if not overwrite:
            await self._markers.check_destination(before)
        await self._markers.claim(before)
        claimed = await destination.revisions(prefix)
        self._position = await source.revisions(prefix)
        if overwrite:
            self._markers.record_checked(claimed)
        self._progress.state = "copying"
        self._progress.compared = 0
        self._progress.total = total
        self._tasks.create_task(self._watch_destination(claimed if overwrite else before))
        self._tasks.create_task(self._report())
        scans = self._scope.scan(source, self._position), self._scope.scan(destination, claimed)
        page = []
        size = 0
        async for pair in pairs(*scans):
            if pair.destination.value is not None and not self._markers.covers(pair.destination):
                # Another client wrote the key after `check_destination`. Stop now, because the
                # watch on the destination may report the write only after the mirror has
                # overwritten it.
                raise ForeignWrite(pair.destination.key)
            page.append(pair)
            size += pair.source.size + pair.destination.size
            if len(page) == COPY_KEYS_MAX or size > BUFFER_BYTES_MAX:
                await self._copy_page(page)
                page = []
                size = 0
        await self._copy_page(page)

    async def _copy_page(self, page: list[Pair]) -> None:
        async with self._writing:
            # Pass the keys that need no write too, because their leases must also be renewed.
            wanted = await self.leases.prepare([pair.source for pair in page])
            await self._writer.write(
                entry
                for entry, pair in zip(wanted, page, strict=True)
                if Pair(entry, pair.destination).difference
            )
        self._progress.compared += sum(entry.value is not None for entry in wanted)
        self._progress.leases = len(self.leases.held)

    async def follow(self) -> None:
        """Copy the source's changes after the snapshot, until cancelled."""
        self._progress.state = "following"
        self._tasks.create_task(self._watch_source())
        while True:
            received = [await self._buffer.get()]
            received += [self._buffer.get_nowait() for _ in range(self._buffer.qsize())]
            self._buffered_bytes = 0
            entries = [
                entry for part in received for entry in part.entries if entry.key in self._scope
            ]
            async with self._writing:
                self._markers.source_revision = sum(received[-1].position.values())
                await self._writer.write(await self.leases.prepare(entries))
            self._position = received[-1].position
            for _ in received:
                self._buffer.task_done()

    async def _watch_source(self) -> None:
        async with aclosing(self._source.watch(self._scope.prefix, self._position)) as watch:
            async for changes in watch:
                self._buffer.put_nowait(changes)
                self._buffered_bytes += sum(entry.size for entry in changes.entries)
                if self._buffered_bytes > BUFFER_BYTES_MAX:
                    await self._buffer.join()

    async def _watch_destination(self, after: Revisions) -> None:
        """Handle the changes that other clients make to mirrored keys after revisions `after`."""
        # For each partition, the revision of its last change and the `Marker` at that revision.
        markers: dict[int, tuple[int, Marker]] = {}
        async with aclosing(self._destination.watch(self._scope.prefix, after)) as watch:
            async for changes in watch:
                for entry in changes.entries:
                    if entry.key not in self._scope:
                        continue
                    partition = partition_in(self._destination, entry.key)
                    if partition not in markers or markers[partition][0] != entry.revision:
                        marker = await self._markers.read(partition, entry.revision)
                        markers[partition] = entry.revision, marker
                    if not markers[partition][1].covers(entry):
                        await self._handle_foreign_change(entry)
                # Ignore progress notifications, because etcd before 3.4.25 may send one ahead of
                # the events that it covers.
                if changes.entries:
                    self._markers.record_checked(changes.position)

    async def _handle_foreign_change(self, entry: KeyState) -> None:
        """Raise Stop, unless `entry` deletes a key with a lease. Such a delete may be an expiry in
        the destination, so the key is copied again.
        """
        previous = await self._destination.get(entry.key, entry.revision - 1)
        async with self._writing:
            may_be_expiry = entry.value is None and previous is not None and bool(previous.lease)
            if not may_be_expiry:
                # Release the markers, so that the next start requires --overwrite. The check at
                # startup sees only the existing keys. It would miss this conflict if the change was
                # a delete, or if the mirror has overwritten the value since.
                with suppress(Stop):
                    await self._markers.release()
                raise ForeignWrite(entry.key)
            if current := await self._source.get(entry.key):
                await self._writer.write(await self.leases.prepare([current]))

    async def _report(self) -> None:
        """Show the progress periodically, and check for a restored source or a second mirror."""
        progress = self._progress
        lag = Lag()
        while True:
            progress.leases = len(self.leases.held)
            self._display.show(progress)
            reached = sum(self._position.values())
            revisions = await self._source.revisions(self._scope.prefix)
            if sum(revisions.values()) < reached:
                raise Interrupted(
                    "the revision of the source cluster has decreased, "
                    "so it was probably emptied or restored from a backup"
                )
            lag.sample(time.monotonic(), revisions)
            await self._markers.check_claim()
            await asyncio.sleep(REPORT_SECONDS)
            if progress.state == "following":
                measured = lag.measure(time.monotonic(), self._position)
                progress.lag_revisions, progress.lag_seconds = measured
