"""``kvorum backup``: save and inspect backups.

``save`` streams a backup through the SDK to standard output, or into a temporary file that is
renamed once it is complete and synced. ``inspect`` verifies a file offline. The other subcommands
are in ``archive.py`` and ``restore.py``.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO

import click

from kvorum_cli.calls import call
from kvorum_cli.commands.archive import follow, show_archive, unfollow
from kvorum_cli.commands.backup_text import BACKUP_FILE, items_text, revisions_text
from kvorum_cli.commands.progress import progress_bar
from kvorum_cli.commands.restore import restore
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.input_files import input_name, open_input, standard_output
from kvorum_cli.new_file import guarded_write
from kvorum_cli.settings import (
    Command,
    CommandGroup,
    Number,
    UserPath,
    settings,
    show_help_without_subcommand,
)
from kvorum_cli.views.output import (
    counted,
    json_text,
    write_all,
    write_json,
    write_line,
    write_stderr,
)
from kvorum_proto.files.staged_file import staged_file
from kvorum_proto.files.user_files import STANDARD_STREAM
from kvorum_proto.text.amounts import human_size
from kvorum_proto.wire.backup_file import (
    FORMAT,
    BackupContents,
    BackupError,
    BackupReader,
    omission_note,
    verify_backup,
)


@click.group(cls=CommandGroup)
@click.pass_context
def backup(context: click.Context) -> None:
    show_help_without_subcommand(context)


backup.add_command(follow)
backup.add_command(restore)
backup.add_command(unfollow)


# --- Save ---


@backup.command(
    "save",
    cls=Command,
    examples="""
    kvorum backup save nightly.kvb
    kvorum backup save last.kvb --final
    kvorum backup save nightly.kvb --from n3 --force
    set -o pipefail; kvorum backup save - | gzip > new.gz && mv new.gz nightly.kvb.gz
    """,
)
@click.argument("file", type=UserPath(dir_okay=False, allow_dash=True, path_type=Path))
@click.option(
    "--from", "source", default="", metavar="NAME", help="Node to read from. [the leader]"
)
@click.option(
    "--without",
    type=Number(1),
    multiple=True,
    metavar="GROUP",
    help="Save this permanently lost partition as empty; may be repeated.",
)
@click.option(
    "--final", is_flag=True, help="Freeze the cluster first, so that no write is missing."
)
@click.option("--force", is_flag=True, help="Overwrite an existing file.")
def save(file: Path, source: str, without: tuple[int, ...], final: bool, force: bool) -> None:
    """Save all keys and values to FILE.

    The cluster keeps serving requests. The file contains a consistent snapshot of the cluster,
    including every write that was acknowledged before the backup started.

    With --final, the cluster rejects all writes from now on, even after a restart, until 'kvorum
    cluster resume'. A save that fails before FILE is complete ends its own freeze.

    If FILE is '-', the backup goes to standard output and the summary to standard error.
    """
    is_stream = file == STANDARD_STREAM
    if is_stream and standard_output().isatty():
        raise click.UsageError("standard output is a terminal; redirect it, or give a file name")
    with (
        nullcontext() if is_stream else guarded_write(file, force=force),
        ExitStack() as output,
        progress_bar("saving") as show,
    ):
        opened: _StandardOutput | BinaryIO = _StandardOutput()
        if not is_stream:
            opened = output.enter_context(staged_file(file, file.parent, os.replace))
        summary = call(
            lambda client: client.backup(
                opened,
                final=final,
                source=source,
                without=without,
                progress=lambda items, size_bytes: show(items_text(items), size_bytes, None),
                store=output.close,  # syncs and renames the file
            ),
            str(file),
        )
    if settings().json:
        line = json_text(
            {
                "file": str(file),
                "cluster_id": summary.cluster_id.hex(),
                "final": final,
                "items": summary.items,
                "size_bytes": summary.size_bytes,
                "revisions": {str(group): revision for group, revision in summary.revisions},
                "checksum": summary.checksum.hex(),
            }
        )
    else:
        line = (
            f"saved {items_text(summary.items)} at {revisions_text(dict(summary.revisions))} to "
            f"{'standard output' if is_stream else file}, {human_size(summary.size_bytes)}"
        )
        if final:
            line += "\nthe cluster is frozen: restore this backup, or run 'kvorum cluster resume'"
    if is_stream:
        write_stderr(line + "\n")
    else:
        write_line(line)


class _StandardOutput:
    def write(self, data: bytes) -> None:
        write_all(sys.stdout.buffer, data)
        sys.stdout.buffer.flush()  # detects a write error before the nodes record the backup


# --- Inspect ---


@backup.command(
    "inspect",
    cls=Command,
    examples="""
    kvorum backup inspect nightly.kvb
    kvorum backup inspect s3://backups/prod --output json
    gunzip -c nightly.kvb.gz | kvorum backup inspect -
    """,
)
@click.argument("file", type=BACKUP_FILE)
def inspect(file: Path | str) -> None:
    """Verify FILE and summarize its contents.

    Verifies every checksum and does not need a cluster. If the file is corrupt, reports the byte
    offset and exits with 5. FILE may be '-' for standard input, or an archive of 'backup follow',
    whose restorable periods and gaps are then listed.
    """
    if isinstance(file, str):
        show_archive(file)
        return
    contents = _read(file)
    if settings().json:
        write_json(_json_contents(file, contents))
        return
    for line in _contents_lines(file, contents):
        write_line(line)


def _read(file: Path) -> BackupContents:
    """Verify the whole file. Raise Stop if it is invalid or unreadable."""
    try:
        with open_input(file) as opened, progress_bar("reading") as show:

            def progress(reader: BackupReader) -> None:
                show("", reader.offset, reader.size_bytes)

            return verify_backup(opened, input_name(file), progress)
    except BackupError as error:
        raise Stop(Exit.REFUSED, str(error)) from None
    except OSError as error:
        raise Stop(Exit.INPUT_OUTPUT, f"cannot read {file}: {error.strerror or error}") from None


def _json_contents(file: Path, contents: BackupContents) -> dict[str, object]:
    header = contents.header
    return {
        "file": str(file),
        "format": FORMAT,
        "size_bytes": contents.size_bytes,
        "checksum": contents.checksum.hex(),
        "cluster_id": header.cluster_id.hex(),
        "created_ms": header.created_ms,
        "final": bool(header.freeze_epoch),
        "version": header.version,
        "protocol": header.protocol,
        "level": header.level,
        "partitions": header.partitions,
        "omitted_groups": list(header.omitted.groups) if header.HasField("omitted") else None,
        "settings": dict(sorted(header.settings.items())),
        "groups": [
            {
                "group": group.group,
                "revision": group.revision,
                "compacted_revision": group.compacted_revision,
                "index": group.index,
                "term": group.term,
                "log_time_ms": group.log_time,
                "items": count.items,
                "item_bytes": count.item_bytes,
            }
            for group, count in contents.groups
        ],
    }


def _contents_lines(file: Path, contents: BackupContents) -> Iterator[str]:
    header = contents.header
    created = datetime.fromtimestamp(header.created_ms / 1000, UTC)
    partitions = counted(header.partitions, "partition")
    name = input_name(file)
    note = omission_note(header)
    extent = f"partial ({note})" if note else "whole"
    yield f"{name}: {extent} and undamaged, {human_size(contents.size_bytes)}, format {FORMAT}"
    yield f"saved     {created:%Y-%m-%d %H:%M:%S} UTC from kvorum {header.version}"
    yield f"cluster   {header.cluster_id.hex()}, {header.protocol}, {partitions}"
    if header.freeze_epoch:
        yield "final     has every write, unless 'kvorum cluster resume' was run afterwards"
    yield f"checksum  {contents.checksum.hex()}"
    yield ""
    columns = "{:<5}  {:>12}  {:>12}  {:>12}  {:>9}"
    yield columns.format("GROUP", "REVISION", "COMPACTED", "ITEMS", "SIZE")
    for group, count in contents.groups:
        yield columns.format(
            group.group,
            group.revision,
            group.compacted_revision,
            count.items,
            human_size(count.item_bytes),
        )
