"""``kvorum import``: write the keys of a file to the cluster.

The import has three steps, so that invalid input changes nothing:

1. Parse the whole input into a temporary file.
2. Ask the cluster whether it accepts the longest key, the largest value, and the longest and
   shortest TTL.
3. Write the keys in batches.
"""

import asyncio
import marshal
import os
import sys
import tempfile
from collections.abc import Awaitable, Iterable, Iterator
from contextlib import suppress
from operator import itemgetter
from typing import IO

import click

from kvorum import (
    AsyncClient,
    Fence,
    InvalidRequest,
    KvorumError,
    LeaseNotFound,
    PermissionDenied,
    Put,
    unfenced,
)
from kvorum_cli.calls import call
from kvorum_cli.commands.env_files import has_env_name
from kvorum_cli.commands.json_stream import InputError
from kvorum_cli.commands.key_files import FORMATS, EntryReader, FileEntry
from kvorum_cli.commands.kv import quoted_key
from kvorum_cli.commands.progress import Show, progress_bar
from kvorum_cli.commands.undo_hint import UndoHint, shell_prefix
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.holding import holding_option
from kvorum_cli.input_files import empty_stream, input_name, is_stream, open_input
from kvorum_cli.internals.features import put_each
from kvorum_cli.settings import Command, settings
from kvorum_cli.views.output import key_count, write_json, write_line

BATCH_ENTRIES_MAX = 1024
BATCH_BYTES_MAX = 4 << 20


@click.command(
    "import",
    cls=Command,
    writes=True,
    examples="""
    kvorum import keys.jsonl --dry-run
    kvorum import keys.jsonl --strip-prefix staging/ --add-prefix production/
    kvorum import .env --add-prefix shop/
    etcdctl get '' --prefix -w json | kvorum import - --leased skip
    """,
)
@click.argument("file")
@click.option(
    "--strip-prefix",
    default="",
    metavar="PREFIX",
    help="Remove this prefix, which every key must have.",
)
@click.option("--add-prefix", metavar="PREFIX", help="Then prepend this to every key.")
@click.option(
    "--format", "file_format", type=click.Choice(FORMATS), help="Format of FILE. [detected]"
)
@click.option("--allow-partial", is_flag=True, help="Accept part of an export, or an empty pipe.")
@click.option(
    "--leased",
    type=click.Choice(["skip", "permanent"]),
    help="How to import keys with a lease but no TTL.",
)
@click.option("--drop-flags", is_flag=True, help="Import Consul's keys without their flags.")
@click.option(
    "--env-reader",
    type=click.Choice(["dotenv"]),
    help="Read a .env file as python-dotenv does, even where sh differs.",
)
@click.option("--dry-run", is_flag=True, help="Check FILE and count existing keys; write nothing.")
@holding_option
def import_(
    file: str,
    strip_prefix: str,
    add_prefix: str | None,
    file_format: str | None,
    allow_partial: bool,
    leased: str | None,
    drop_flags: bool,
    env_reader: str | None,
    dry_run: bool,
    holding: list[Fence] | None,
) -> None:
    """FILE, or '-' for standard input, is the output of 'kvorum export', 'kvorum scan -o json',
    'etcdctl get -w json' or 'consul kv export', or a .env file. Existing keys are overwritten.
    The whole input is checked before the first write. The writes are not atomic; after an error,
    run the command again.
    """
    if add_prefix == "":
        raise click.UsageError("--add-prefix is empty; give a prefix, or omit the option")
    name = input_name(file)
    with tempfile.TemporaryFile() as temporary:
        spool = Spool(temporary)
        try:
            with open_input(file) as opened:
                reader = EntryReader(
                    opened,
                    file_format,
                    may_be_env=file == "-" or has_env_name(file),
                    allow_partial=allow_partial,
                    leased=leased,
                    drop_flags=drop_flags,
                    env_reader=env_reader,
                )
                # An empty file is valid, because it is the export of an empty range.
                if reader.is_empty and is_stream(file, opened) and not allow_partial:
                    raise empty_stream(file, "use --allow-partial")
                old = os.fsencode(strip_prefix)
                new = os.fsencode(add_prefix or "")
                # In a pipeline, the preceding command may be drawing its own progress bar.
                with progress_bar("checking", hidden=not opened.seekable()) as show:
                    _read(reader, spool, old, new, show)
            if dry_run:
                _report_dry_run(spool.count, call(lambda client: _count_existing(client, spool)))
            else:
                _import(spool, holding)
        except InputError as error:
            raise Stop(
                Exit.USAGE, f"nothing was imported: {name}, line {error.line}: {error}"
            ) from None


# --- Reading and checking ---


class Spool:
    """The parsed entries, stored in a temporary file."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.count = 0
        self.prefix = b""
        """The common prefix of the keys, for the ``kvorum revert`` command of `UndoHint`."""
        self.size_bytes = 0
        self.extremes: dict[str, tuple[float, int, FileEntry]] = {}
        """The (size or TTL, line number, entry) of the longest key, the largest value, and the
        longest and shortest TTL. The shortest TTL is negated, so that all four are maxima.
        """
        self._batch: dict[bytes, tuple[object, ...]] = {}
        """The entries that are not in the file yet, by key."""
        self._batch_bytes = 0

    def add(self, line: int, entry: FileEntry) -> None:
        key, value, ttl, _ = entry
        is_full = len(self._batch) == BATCH_ENTRIES_MAX or self._batch_bytes >= BATCH_BYTES_MAX
        if is_full or key in self._batch:
            self._store_batch()
        self._batch[key] = tuple(entry)
        size = _size(entry)
        self._batch_bytes += size
        self.size_bytes += size
        if not self.count:
            self.prefix = shell_prefix(key, key)  # cuts the key at a zero byte
        elif not key.startswith(self.prefix):
            self.prefix = shell_prefix(self.prefix, key)
        self.count += 1
        measures: list[tuple[str, float]] = [("key", len(key)), ("value", len(value))]
        if ttl is not None:
            measures += [("long ttl", ttl), ("short ttl", -ttl)]
        for name, measure in measures:
            if name not in self.extremes or measure > self.extremes[name][0]:
                self.extremes[name] = measure, line, entry

    def _store_batch(self) -> None:
        data = marshal.dumps(list(self._batch.values()))
        self._file.write(len(data).to_bytes(4) + data)
        self._batch = {}
        self._batch_bytes = 0

    def batches(self) -> Iterator[list[FileEntry]]:
        """Yield the entries in their original order, in batches in which no key occurs twice.

        The puts of a batch run concurrently, so two puts of one key could be reordered.
        """
        self._store_batch()
        self._file.seek(0)
        while length := int.from_bytes(self._file.read(4)):
            yield list(map(FileEntry._make, marshal.loads(self._file.read(length))))


def _size(entry: FileEntry) -> int:
    return len(entry.key) + len(entry.value)


def _read(reader: EntryReader, spool: Spool, old: bytes, new: bytes, show: Show) -> None:
    """Append all entries to `spool`, with the key prefix `old` replaced by `new`."""
    for line, entry in reader:
        if old and entry.key == old and not new and not entry.value:
            # Consul stores a folder as a key such as "shop/", which stripping would leave empty.
            continue
        key = renamed(line, entry.key, old, new)
        spool.add(line, entry if key == entry.key else entry._replace(key=key))
        if spool.count % BATCH_ENTRIES_MAX == 0:
            show(key_count(spool.count), spool.size_bytes, None)


def renamed(line: int, key: bytes, old: bytes, new: bytes) -> bytes:
    """Replace the prefix `old` of `key` with `new`, or raise `InputError` for `line`."""
    if not key.startswith(old):
        raise InputError(
            line,
            f"key {quoted_key(key)} does not start with {quoted_key(old)}; correct --strip-prefix, "
            "or export only that prefix",
        )
    result = new + key[len(old) :]
    if not result or result[0] == 0:
        problem = "starts with a reserved zero byte" if result else "is empty"
        raise InputError(
            line,
            f"the key cannot be imported because it {problem}, which is not allowed for keys; "
            "remove the entry from the input, or use --add-prefix to prepend a prefix to all keys",
        )
    return result


async def _check_limits(client: AsyncClient, spool: Spool) -> None:
    """Raise `InputError` if the cluster rejects one of the extreme entries. Nothing is written."""
    extremes = {(line, entry) for _, line, entry in spool.extremes.values()}
    for line, entry in sorted(extremes, key=itemgetter(0)):
        try:
            # A node validates both branches, but a txn without conditions never runs `otherwise`.
            with unfenced():
                await client.txn(otherwise=[Put(entry.key, entry.value, ttl=entry.ttl)])
        except InvalidRequest as error:
            raise InputError(
                line,
                f"the cluster does not accept the entry for key {quoted_key(entry.key)}: {error}",
            ) from None


async def _count_existing(client: AsyncClient, spool: Spool) -> int:
    """Check the limits, and return how many of the keys already exist."""
    await _check_limits(client, spool)
    existing = done_bytes = 0
    with progress_bar("comparing") as show:
        for batch in spool.batches():
            items = await client.get_many(entry.key for entry in batch)
            existing += sum(item is not None for item in items.values())
            done_bytes += sum(map(_size, batch))
            show("", done_bytes, spool.size_bytes)
    return existing


def _report_dry_run(count: int, existing: int) -> None:
    if settings().json:
        write_json({"keys": count, "existing": existing, "dry_run": True})
    else:
        write_line(f"would import {key_count(count)} and overwrite {existing} of them")


# --- Writing ---


class Writer:
    def __init__(self, spool: Spool, holding: list[Fence] | None) -> None:
        self._holding = holding
        self._spool = spool
        self._leases: dict[str, int] = {}
        """The id of the lease that was granted for each label (`FileEntry.lease`)."""
        self.hint = UndoHint(spool.prefix, is_wider=True, writes_ttls="long ttl" in spool.extremes)
        self.has_started = False
        """Whether the checks have passed, so that keys may have been written."""
        self.written = 0
        self.expired = 0
        """The number of keys that were skipped because their lease expired during the import."""

    async def run(self, client: AsyncClient) -> None:
        await _check_limits(client, self._spool)
        # The hint may need a partition that is unavailable, but that the import does not write to.
        with suppress(KvorumError):
            await self.hint.prepare(client)
        self.has_started = True
        done_bytes = 0
        with progress_bar("importing") as show:
            for batch in self._spool.batches():
                await self._write(client, batch)
                done_bytes += sum(map(_size, batch))
                show(key_count(self.written), done_bytes, self._spool.size_bytes)
        await self.hint.advance_to_history(client)

    async def _write(self, client: AsyncClient, batch: list[FileEntry]) -> None:
        # The first entry with a label determines the TTL of its lease.
        ttls = {entry.lease: entry.ttl for entry in reversed(batch) if entry.ttl and entry.lease}
        await _finish_all(
            self._grant(client, label, ttl)
            for label, ttl in ttls.items()
            if label not in self._leases
        )
        leased = [entry for entry in batch if entry.lease]
        others = [entry for entry in batch if not entry.lease]
        await _finish_all(
            [self._put_all(client, others), *(self._put_leased(client, entry) for entry in leased)]
        )

    async def _grant(self, client: AsyncClient, label: str, ttl: float) -> None:
        self._leases[label] = await client.grant_lease(ttl)

    async def _put_all(self, client: AsyncClient, entries: list[FileEntry]) -> None:
        values = {entry.key: entry.value for entry in entries}
        ttls = {entry.key: entry.ttl for entry in entries if entry.ttl}
        errors = await put_each(client, values, ttls, self._holding)
        self.written += len(values) - len(errors)
        if errors:
            raise _naming_key(*next(iter(errors.items())))

    async def _put_leased(self, client: AsyncClient, entry: FileEntry) -> None:
        lease = self._leases[entry.lease]
        try:
            await client.put(entry.key, entry.value, lease=lease, holding=self._holding)
        except LeaseNotFound:
            self.expired += 1
        except KvorumError as error:
            raise _naming_key(entry.key, error) from None
        else:
            self.written += 1


def _naming_key(key: bytes, error: BaseException) -> BaseException:
    """Return `error`, with `key` in its message if the key may be its cause."""
    if isinstance(error, (InvalidRequest, PermissionDenied)):
        return type(error)(f"cannot import key {quoted_key(key)}: {error}")
    return error


async def _finish_all(calls: Iterable[Awaitable[None]]) -> None:
    """Run `calls` concurrently. Raise the first error only after all of them have finished."""
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        if outcome is not None:
            raise outcome


def _import(spool: Spool, holding: list[Fence] | None) -> None:
    writer = Writer(spool, holding)
    try:
        call(writer.run)
    except (Stop, KeyboardInterrupt) as error:
        if not writer.has_started:
            raise
        if writer.written:
            writer.hint.show()
        stop = error if isinstance(error, Stop) else Stop(Exit.INTERRUPTED, "interrupted")
        # The exit code UNAVAILABLE suggests that nothing was applied, so a partial import must
        # not use it.
        is_partial = writer.written > 0 and stop.code == Exit.UNAVAILABLE
        raise Stop(
            Exit.UNKNOWN_OUTCOME if is_partial else stop.code,
            f"the import stopped early; at least {writer.written} of {key_count(spool.count)} "
            f"were written, and it is safe to import the file again: {stop}",
        ) from None
    if settings().json:
        write_json({"keys": writer.written, "expired": writer.expired, "dry_run": False})
    else:
        expired = f"; {writer.expired} expired during the import" if writer.expired else ""
        write_line(f"imported {key_count(writer.written)}{expired}")
    if writer.written:
        sys.stdout.flush()
        writer.hint.show()
