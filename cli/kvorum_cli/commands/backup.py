"""``kvorum backup``: save, inspect and restore backups.

``save`` streams a backup through the SDK to standard output, or into a temporary file that is
renamed once it is complete and synced. ``inspect`` verifies a file offline. ``restore`` runs
``kvorum-server restore`` for each data directory. Without ``--name``, the directories get the
layout that ``kvorum up`` expects.

``follow`` and ``unfollow`` are defined in ``commands.archive``.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, BinaryIO

import click

from kvorum import ArchiveError
from kvorum_cli.commands.access_changes import AccessChanges, access_changes
from kvorum_cli.commands.archive import follow, show_archive, unfollow
from kvorum_cli.commands.kv import Point
from kvorum_cli.commands.progress import progress_bar
from kvorum_cli.commands.restore import Options, Restored, check_empty, restore_here, restore_one
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.input_files import input_name, open_input, standard_output
from kvorum_cli.internals import revision_hint
from kvorum_cli.internals.archive import ArchivedState, archived_state, is_archive
from kvorum_cli.new_file import guarded_write
from kvorum_cli.settings import (
    Command,
    CommandGroup,
    Number,
    UserPath,
    call,
    settings,
    show_help_without_subcommand,
)
from kvorum_cli.signals import exiting_on_termination
from kvorum_cli.views.output import (
    counted,
    json_text,
    write_all,
    write_json,
    write_line,
    write_note,
    write_stderr,
)
from kvorum_proto.agreement import REPLICAS_DEFAULT_HELP
from kvorum_proto.files.staged_file import staged_file
from kvorum_proto.files.user_files import STANDARD_STREAM, scratch_near, seekable
from kvorum_proto.text.amounts import human_size
from kvorum_proto.text.quoting import as_typed
from kvorum_proto.text.times import RelativeTime
from kvorum_proto.wire.backup_file import (
    FORMAT,
    BackupContents,
    BackupError,
    BackupReader,
    omission_note,
    verify_backup,
)

NODES_MAX = 15
REVISION_BUMP_MAX = 1 << 48
REVISION_MIN_MAX = 1 << 52


class _Source(UserPath):
    """Converts a backup file to a `Path`, and leaves the location of an archive as a string."""

    def convert(
        self, value: Any, parameter: click.Parameter | None, context: click.Context | None
    ) -> Any:
        return value if is_archive(value) else super().convert(value, parameter, context)


BACKUP_FILE = _Source(exists=True, dir_okay=False, allow_dash=True, path_type=Path)


@click.group(cls=CommandGroup)
@click.pass_context
def backup(context: click.Context) -> None:
    """Save, inspect and restore backups."""
    show_help_without_subcommand(context)


backup.add_command(follow)
backup.add_command(unfollow)


# --- Save ---


@backup.command(
    "save",
    cls=Command,
    examples="""
    kvorum backup save nightly.kvb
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
@click.option("--force", is_flag=True, help="Overwrite an existing file.")
def save(file: Path, source: str, without: tuple[int, ...], force: bool) -> None:
    """Save all keys and values to FILE.

    The cluster keeps serving requests. The file contains a consistent snapshot of the cluster,
    including every write that was acknowledged before the backup started.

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
                source=source,
                without=without,
                progress=lambda items, size_bytes: show(_count(items), size_bytes, None),
                store=output.close,  # syncs and renames the file
            ),
            str(file),
        )
    if settings().json:
        line = json_text(
            {
                "file": str(file),
                "cluster_id": summary.cluster_id.hex(),
                "items": summary.items,
                "size_bytes": summary.size_bytes,
                "revisions": {str(group): revision for group, revision in summary.revisions},
                "checksum": summary.checksum.hex(),
            }
        )
    else:
        line = (
            f"saved {_count(summary.items)} at {_revisions(dict(summary.revisions))} to "
            f"{'standard output' if is_stream else file}, {human_size(summary.size_bytes)}"
        )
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


# --- Restore ---


@backup.command(
    "restore",
    cls=Command,
    examples="""
    kvorum backup restore nightly.kvb --data ./new && kvorum up --data ./new
    kvorum backup restore s3://backups/prod --to 'yesterday 17:00' --data ./new --nodes 3
    kvorum backup restore nightly.kvb --data /var/lib/kvorum/data --name n1 --token 2026-11-23 \\
    --revision-min "$NOW" --initial-cluster n1=10.0.0.1:7400,n2=10.0.0.2:7400,n3=10.0.0.3:7400
    """,
)
@click.argument("file", type=BACKUP_FILE)
@click.option(
    "--data",
    type=UserPath(file_okay=False, path_type=Path),
    required=True,
    metavar="DIRECTORY",
    help="Directory to create; it must be empty or not exist.",
)
@click.option("--to", metavar="TIME", help="With an archive: the time to restore. [the latest]")
@click.option(
    "--nodes", type=Number(1, NODES_MAX), metavar="N", help="Number of local nodes, for 'up'. [1]"
)
@click.option(
    "--base-port", type=Number(1, 65_535), metavar="PORT", help="Port of the first node. [7400]"
)
@click.option("--name", metavar="NAME", help="Restore only this node of a multi-machine cluster.")
@click.option("--initial-cluster", metavar="NAME=HOST:PORT,...", help="All nodes of that cluster.")
@click.option("--token", metavar="TEXT", help="ID of this restore; the same on every machine.")
@click.option(
    "--partitions", type=Number(1), metavar="N", help="Number of partitions. [as in the backup]"
)
@click.option(
    "--replicas",
    type=Number(1),
    metavar="N",
    help=f"Replicas of each partition. [{REPLICAS_DEFAULT_HELP}]",
)
@click.option(
    "--write-quorum",
    type=Number(0),
    metavar="N",
    help="With paxos: replicas that must store a write before it is acknowledged. [a majority]",
)
@click.option(
    "--revision-bump",
    type=Number(1, REVISION_BUMP_MAX),
    metavar="N",
    help="Amount to add to the revisions. [1000000000]",
)
@click.option(
    "--revision-min",
    type=Number(1, REVISION_MIN_MAX),
    metavar="N",
    help="Minimum initial revision. [for a local cluster: microseconds since 1970]",
)
@click.option(
    "--initial-level",
    type=Number(0),
    metavar="N",
    help="Feature level, if not below the backup's. [KVORUM_INITIAL_LEVEL, or the highest]",
)
@click.option(
    "--without-users",
    is_flag=True,
    help="Omit users and roles, so that the new cluster accepts every client.",
)
@click.option(
    "--limit",
    "limits",
    multiple=True,
    metavar="NAME=VALUE",
    help="Raise a cluster limit; repeatable.",
)
def restore(
    file: Path | str,
    data: Path,
    to: str | None,
    nodes: int | None,
    base_port: int | None,
    name: str | None,
    initial_cluster: str | None,
    token: str | None,
    partitions: int | None,
    replicas: int | None,
    write_quorum: int | None,
    initial_level: int | None,
    without_users: bool,
    limits: tuple[str, ...],
    revision_bump: int | None,
    revision_min: int | None,
) -> None:
    """Create a new cluster from FILE.

    The new nodes must not be running. The new cluster gets a new ID; the old cluster is not
    affected. Run the command as the user that will run the node. FILE may be '-' for standard
    input, or an archive of 'backup follow'. With --to, the command lists later revocations and
    changes of users, as commands that repeat them.

    --revision-min is the lowest revision at which the new cluster may start. Revisions serve as the
    fencing tokens of locks. If two restores of FILE start at the same revision, they issue the same
    tokens, and a stale lock holder could be accepted as the current one.

    To restore onto several machines, first run 'date +%s%6N' once. It prints the current time in
    microseconds, so each restore gets a higher number. Then run this command on each machine with
    --name, and pass that number as --revision-min.

    Without --name, all nodes are created on this machine. --revision-min then defaults to the
    current time in microseconds, unless you give --revision-bump.
    """
    machine = (name, initial_cluster, token)
    _check_target(machine, is_local=bool(nodes or base_port))
    options = Options(
        file=Path(file),
        partitions=partitions,
        replicas=replicas,
        revision_bump=revision_bump,
        revision_min=revision_min,
        write_quorum=write_quorum,
        initial_level=initial_level,
        without_users=without_users,
        limits=limits,
    )
    if isinstance(file, str):
        source = _from_archive(options, file, to, data, is_local=not name)
    elif to is None:
        source = _from_file(options, data)
    else:
        raise click.UsageError(f"--to requires an archive, but {file} is a single backup")
    with exiting_on_termination(), source as (options, state):
        undone = _undone_changes(state, without_users) if state else None
        with progress_bar("restoring") as show:
            if name and initial_cluster and token:
                restored = restore_one(options, data, name, initial_cluster, token, show)
            else:
                restored = restore_here(options, data, nodes or 1, base_port, show)
    _report(restored, data, state.time.isoformat() if state else "", undone, is_local=not name)


def _undone_changes(state: ArchivedState, without_users: bool) -> AccessChanges | None:
    """Return the changes of access after `state`. Warn and return None if they are unreadable."""
    try:
        latest = state.latest_users(_warn)
    except ArchiveError as error:
        _warn(
            "later revocations and changes of users cannot be listed, so repeat them from your "
            f"audit log: {error}"
        )
        return None
    return access_changes(state.users(), latest, without_users=without_users)


def _warn(text: str) -> None:
    write_note(f"warning: {text}")


def _report_undone(undone: AccessChanges) -> None:
    withdrawn = (
        "warning: the restored cluster allows access that was withdrawn later; to withdraw it "
        "again, run these commands before clients can connect:"
    )
    granted = (
        "the restored cluster lacks access that was granted later; an intruder may have granted "
        "it, so run only the commands that you trust:"
    )
    user = f", as the user {' or '.join(undone.administrators)}" if undone.administrators else ""
    last = (
        "warning: the restored cluster lacks later restrictions that affect administrators; run "
        f"these commands last, before clients can connect{user}:"
    )
    for heading, commands in (
        (withdrawn, undone.withdrawn),
        (granted, undone.granted),
        (last, undone.withdrawn_last),
    ):
        if commands:
            write_note(heading)
            write_stderr("".join(f"  {command}\n" for command in commands))


def _json_undone(undone: AccessChanges) -> dict[str, list[str]]:
    return {
        "withdrawn": [*undone.withdrawn, *undone.withdrawn_last],
        "granted": undone.granted,
        "commands": [*undone.withdrawn, *undone.granted, *undone.withdrawn_last],
    }


def _report(
    restored: Restored, data: Path, time: str, undone: AccessChanges | None, *, is_local: bool
) -> None:
    if undone:
        _report_undone(undone)
    for warning in restored.warnings:
        write_note(warning)
    if settings().json:
        write_json(
            {
                "data": str(data),
                "nodes": list(restored.names),
                "cluster_id": restored.cluster_id,
                "items": restored.items,
                "revisions": {str(group): number for group, number in restored.revisions.items()},
                **({"time": time, "later_access": undone and _json_undone(undone)} if time else {}),
            }
        )
        return
    start = f"; 'kvorum up --data {as_typed(data)}' starts it" if is_local else ""
    moment = f" of {time}" if time else ""
    write_line(
        f"restored {_count(restored.items)}{moment} at "
        f"{_revisions(restored.revisions)} into {data} ({', '.join(restored.names)}){start}"
    )


@contextmanager
def _from_file(options: Options, data: Path) -> Iterator[tuple[Options, ArchivedState | None]]:
    """Like `_from_archive`, for a backup file. The state is None, and `options` gets a stream only
    if a subprocess cannot open the file by name.
    """
    file = options.file
    # A path such as /dev/stdin or /dev/fd/3 refers to a descriptor of this process.
    if file != STANDARD_STREAM and file.is_file() and not file.is_relative_to("/dev"):
        yield options, None
        return
    with open_input(file) as opened, seekable(opened, data) as stream:
        yield replace(options, stream=stream), None


@contextmanager
def _from_archive(
    options: Options, location: str, to: str | None, data: Path, *, is_local: bool
) -> Iterator[tuple[Options, ArchivedState | None]]:
    """Yield `options` with the state at `to` as its stream, and that state."""
    point = None if to is None else Point().convert(to, None, None)
    if not is_local and isinstance(point, RelativeTime):
        raise click.UsageError("--to must be the same time on every machine, so not an age")
    # The old cluster continued to issue fencing tokens after the restored time, and adding a fixed
    # amount to the restored revision may not exceed them. The current time in microseconds does,
    # but it is the default only for a local restore without --revision-bump.
    has_safe_default = is_local and not options.revision_bump
    if options.revision_min is None and not has_safe_default:
        raise click.UsageError(
            "give the output of 'date +%s%6N' as --revision-min, the same on every machine, so "
            "that fencing tokens keep increasing"
        )
    check_empty(data)
    if isinstance(point, int):
        raise click.UsageError(f"with an archive, --to must be a time{revision_hint(point)}")
    with ExitStack() as stack:
        with progress_bar("reading") as show:
            state = stack.enter_context(
                archived_state(location, point, _warn, scratch_near(data), show)
            )
        if options.revision_min is not None and options.revision_min <= state.last_revision:
            raise click.UsageError(
                f"--revision-min would reuse fencing tokens, because the archive reaches revision "
                f"{state.last_revision}; give the output of 'date +%s%6N'"
            )
        write_note(f"restoring from {state.source}")
        options = replace(options, stream=state.file, revision_above=state.last_revision)
        yield options, state


# --- Formatting and validation ---


def _count(items: int) -> str:
    return f"{items:,} {'item' if items == 1 else 'items'}"


def _revisions(revisions: dict[int, int]) -> str:
    """Describe the revisions of a backup.

    >>> _revisions({1: 18}), _revisions({1: 18, 2: 9})
    ('revision 18', 'the revisions of 2 partitions')
    """
    if len(revisions) == 1:
        return f"revision {next(iter(revisions.values()))}"
    return f"the revisions of {len(revisions)} partitions"


def _check_target(machine: tuple[str | None, ...], *, is_local: bool) -> None:
    if any(machine) and not all(machine):
        raise click.UsageError("--name, --initial-cluster and --token must be given together")
    if any(machine) and is_local:
        raise click.UsageError(
            "--nodes and --base-port apply only to a local cluster, but --name restores one node "
            "of a cluster on several machines; omit --nodes and --base-port"
        )
