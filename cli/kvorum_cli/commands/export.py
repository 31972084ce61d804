"""``kvorum export``: write keys, values and remaining TTLs as JSON Lines."""

import asyncio
import math
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from pathlib import Path

import click

from kvorum import AsyncClient, Compacted, Item, LeaseInfo
from kvorum_cli.calls import call
from kvorum_cli.commands.key_files import EMPTY_EXPORT, ExportWriter, FileEntry
from kvorum_cli.commands.kv import at_option, match_option, optional_bytes, stale_option
from kvorum_cli.commands.progress import progress_bar
from kvorum_cli.input_files import standard_output
from kvorum_cli.new_file import new_file
from kvorum_cli.settings import Command, UserPath, settings
from kvorum_cli.signals import exiting_on_termination
from kvorum_cli.views.output import discard, key_count, write_json, write_line, write_note

BATCH_ITEMS_MAX = 256
BATCH_BYTES_MAX = 4 << 20
LOOKUP_ATTEMPTS = 5


@click.command(
    cls=Command,
    examples="""
    kvorum export keys.jsonl
    set -o pipefail; kvorum export --prefix app/ | gzip > new.gz && mv new.gz app.jsonl.gz
    """,
)
@click.argument("file", type=UserPath(dir_okay=False, allow_dash=True), default="-")
@click.option("--prefix", default="", metavar="PREFIX", help="Export only keys with this prefix.")
@match_option
@at_option
@click.option("--force", is_flag=True, help="Overwrite an existing file.")
@stale_option
def export(
    file: str,
    prefix: str,
    match: str | None,
    at: int | datetime | None,
    force: bool,
    stale: float | None,
) -> None:
    """Without FILE, or with '-', writes to standard output. FILE appears only when it is complete.
    The export is one consistent state of the keys. Read it with 'kvorum import'.
    """
    stem = os.fsencode(prefix)
    pattern = optional_bytes(match)

    def write(client: AsyncClient, writer: ExportWriter) -> Awaitable[int]:
        items = client.scan(prefix=stem, match=pattern, revision=at or 0, max_staleness=stale)
        return _write(items, Expiries(client, stale, is_past=bool(at)), writer)

    if str(file) == "-":
        _export_to_standard_output(write)
        return
    path = Path(file)
    with new_file(path, force=force) as opened:
        count = call(lambda client: write(client, ExportWriter(opened)))
    if settings().json:
        write_json({"file": str(path), "keys": count})
    else:
        write_line(f"exported {key_count(count)} to {path}")


def _export_to_standard_output(
    write: Callable[[AsyncClient, ExportWriter], Awaitable[int]],
) -> None:
    output = standard_output()
    writer = ExportWriter(output)
    with exiting_on_termination():
        try:
            call(lambda client: write(client, writer))
        except BaseException:
            try:
                # A program that reads the export must notice that it is incomplete.
                if not output.isatty():
                    writer.fail()
                    output.flush()
            except OSError:
                discard(sys.stdout)
            raise
    if not writer.count and not output.isatty() and not output.seekable():
        output.write(EMPTY_EXPORT)


async def _write(items: AsyncIterator[Item], expiries: Expiries, writer: ExportWriter) -> int:
    """Return the number of keys written, which excludes those whose lease has ended."""
    with progress_bar("exporting", hidden=writer.is_terminal) as show:
        async for batch in _batches(items):
            writer.add(await expiries.entries(batch))
            show(key_count(writer.count), writer.size_bytes, None)
    writer.finish()
    if expiries.ended:
        write_note(f"omitted {key_count(expiries.ended)} whose TTL or lease has ended since")
    return writer.count


async def _batches(items: AsyncIterator[Item]) -> AsyncIterator[list[Item]]:
    batch: list[Item] = []
    size_bytes = 0
    async for item in items:
        batch.append(item)
        size_bytes += len(item.value)
        if len(batch) == BATCH_ITEMS_MAX or size_bytes >= BATCH_BYTES_MAX:
            yield batch
            batch = []
            size_bytes = 0
    yield batch


class Expiries:
    """Looks up the remaining TTL of each exported key.

    `stale` is the maximum staleness of the reads, in seconds. `is_past` means that the keys were
    read at an earlier revision or time, so their current state is irrelevant.
    """

    def __init__(
        self, client: AsyncClient, stale: float | None = None, *, is_past: bool = False
    ) -> None:
        self._is_past = is_past
        self.ended = 0
        """The number of keys of a past state that were omitted because their lease has ended."""
        self._client = client
        self._stale = stale
        self._shared: dict[int, int] = {}
        """The remaining seconds of each granted lease, so that all its keys get the same TTL."""

    async def entries(self, items: list[Item]) -> list[FileEntry]:
        """Return `items` with their TTLs, without the keys that have expired since the scan."""
        leased = [item for item in items if item.lease]
        found = await asyncio.gather(*map(self._leased_entry, leased))
        by_key = {entry.key: entry for entry in found if entry is not None}
        return [
            by_key[item.key] if item.lease else FileEntry(item.key, item.value)
            for item in items
            if not item.lease or item.key in by_key
        ]

    async def _lease_info(self, lease: int, item: Item) -> LeaseInfo | None:
        client = self._client
        stale = self._stale
        info = await client.lease_info(lease, of_key=item.key, max_staleness=stale)
        if info is not None or stale is None:
            return info
        # After a failover, the replica may not have the lease yet. A read at the item's revision
        # moves the client to a replica that has reached that revision.
        with suppress(Compacted):
            await client.get(item.key, revision=item.mod_revision, max_staleness=stale)
        return await client.lease_info(lease, of_key=item.key, max_staleness=stale)

    async def _leased_entry(self, item: Item) -> FileEntry | None:
        """Return `item` with its TTL, or None if it has expired."""
        lease = item.lease
        for _ in range(LOOKUP_ATTEMPTS):
            if lease in self._shared:
                # The id is a string, because jq and JavaScript round large integers.
                return FileEntry(item.key, item.value, self._shared[lease], str(lease))
            info = await self._lease_info(lease, item)
            if info is not None and not info.ending:
                ttl = max(1, math.ceil(info.remaining))
                if info.private:
                    return FileEntry(item.key, item.value, ttl)
                ttl = self._shared.setdefault(lease, ttl)
                return FileEntry(item.key, item.value, ttl, str(lease))
            if self._is_past:
                self.ended += 1
                return None
            # Each put with a TTL replaces the key's lease, so the key may still exist.
            current = await self._client.get(item.key, max_staleness=self._stale)
            if current is None or current.lease == lease:  # deleted, or about to be
                return None
            lease = current.lease
            if not lease:
                return FileEntry(item.key, item.value)
        # The key is rewritten faster than its lease can be read, so its TTL is unknown. Export the
        # shortest TTL, because the scanned value has been overwritten anyway.
        return FileEntry(item.key, item.value, 1)
