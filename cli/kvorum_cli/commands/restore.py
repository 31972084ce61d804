"""``kvorum backup restore``: its options and its report."""

from datetime import datetime
from pathlib import Path
from typing import Any

import click

from kvorum_cli.commands.backup_text import BACKUP_FILE, items_text, revisions_text
from kvorum_cli.commands.kv import Point
from kvorum_cli.commands.progress import progress_bar
from kvorum_cli.commands.restore_access import AccessChoice, report_changes
from kvorum_cli.commands.restore_preview import preview
from kvorum_cli.commands.restore_process import (
    Options,
    Restored,
    check_empty,
    node_directory,
    restore_here,
    restore_node,
)
from kvorum_cli.commands.restore_source import Source, from_archive, from_file, is_plain_file
from kvorum_cli.internals.features import revision_hint
from kvorum_cli.settings import (
    Command,
    Number,
    UserPath,
    settings,
)
from kvorum_cli.signals import exiting_on_termination
from kvorum_cli.views.output import (
    counted,
    write_json,
    write_line,
    write_note,
)
from kvorum_proto.agreement import REPLICAS_DEFAULT_HELP
from kvorum_proto.credentials.access_changes import ACCESS_CHOICES
from kvorum_proto.files.restore_request import PARTITIONS_MAX, REVISION_BUMP_DEFAULT, RestoreTarget
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.text.amounts import parse_limits
from kvorum_proto.text.quoting import as_typed
from kvorum_proto.text.times import RelativeTime

NODES_MAX = 15
REPLICAS_MAX = 1 << 16
REVISION_BUMP_MAX = 1 << 48
REVISION_MIN_MAX = 1 << 52


def _limits(_context: click.Context, _option: object, words: tuple[str, ...]) -> dict[str, int]:
    try:
        return parse_limits(words)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@click.command(
    "restore",
    cls=Command,
    examples="""
    kvorum backup restore nightly.kvb --data ./new && kvorum up --data ./new
    kvorum backup restore s3://backups/prod --to 'yesterday 17:00' --data ./new --nodes 3
    kvorum backup restore nightly.kvb --config /etc/kvorum/kvorum.toml
    kvorum backup restore s3://backups/prod --before 2027-01-05T14:30:07.120841Z --dry-run
    """,
)
@click.argument("file", type=BACKUP_FILE)
@click.option(
    "--config",
    type=UserPath(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Configuration of this machine's node. [KVORUM_CONFIG, unless --data is given]",
)
@click.option(
    "--data",
    type=UserPath(file_okay=False, path_type=Path),
    metavar="DIRECTORY",
    help="New directory of a local cluster; with --config, the node's directory.",
)
@click.option("--to", metavar="TIME", help="With an archive: the time to restore. [the latest]")
@click.option("--before", metavar="TIME", help="With an archive: the first change to undo.")
@click.option(
    "--access",
    type=click.Choice(ACCESS_CHOICES),
    help="With an archive, or on a node: which users, roles and revocations the new cluster gets.",
)
@click.option("--dry-run", is_flag=True, help="Only check FILE, and count the later changes.")
@click.option(
    "--nodes", type=Number(1, NODES_MAX), metavar="N", help="Number of local nodes, for 'up'. [1]"
)
@click.option(
    "--base-port", type=Number(1, 65_535), metavar="PORT", help="Port of the first node. [7400]"
)
@click.option("--name", metavar="NAME", help="Name of this machine's node.")
@click.option(
    "--initial-cluster",
    metavar="NAME=HOST:PORT,...",
    help="Nodes of the new cluster. [on a node: the old members]",
)
@click.option("--token", metavar="TEXT", help="ID of a restore on every machine.")
@click.option(
    "--partitions",
    type=Number(1, PARTITIONS_MAX),
    metavar="N",
    help="Number of partitions. [as in the backup]",
)
@click.option(
    "--accept-loss",
    "accepts_loss",
    is_flag=True,
    help="Change the partitions although the backup is not final.",
)
@click.option(
    "--replicas",
    type=Number(1, REPLICAS_MAX),
    metavar="N",
    help=f"Replicas of each partition. [on a node: as before; or {REPLICAS_DEFAULT_HELP}]",
)
@click.option(
    "--write-quorum",
    type=Number(0, REPLICAS_MAX),
    metavar="N",
    help="With paxos: replicas that must store a write before it is acknowledged; 0 = a majority. "
    "[on a node: as before; or 0]",
)
@click.option(
    "--revision-bump",
    type=Number(1, REVISION_BUMP_MAX),
    default=REVISION_BUMP_DEFAULT,
    metavar="N",
    help=f"Amount to add to the revisions. [{REVISION_BUMP_DEFAULT}]",
)
@click.option(
    "--revision-min",
    type=Number(1, REVISION_MIN_MAX),
    metavar="N",
    help="Minimum initial revision. [microseconds since 1970]",
)
@click.option(
    "--initial-level",
    "level",
    type=Number(0, FEATURE_LEVEL),
    default=0,
    envvar="KVORUM_INITIAL_LEVEL",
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
    callback=_limits,
    metavar="NAME=VALUE",
    help="Raise a cluster limit; repeatable.",
)
def restore(
    file: Path | str,
    config: Path | None,
    data: Path | None,
    to: str | None,
    before: str | None,
    dry_run: bool,
    nodes: int | None,
    base_port: int | None,
    name: str | None,
    initial_cluster: str | None,
    token: str | None,
    **changes: Any,
) -> None:
    """Create a new cluster from FILE.

    FILE may be '-' for standard input, or an archive of 'backup follow'. The new cluster gets a new
    ID, and its revisions and fencing tokens exceed all earlier ones. If an archive or the node's
    old data shows that access was withdrawn after the restored time, the command requires --access.

    With --config or without --data, run the command on one stopped node, whose old data is moved
    aside. It reads the node's options from flags, then KVORUM_* variables, then the file. Run
    'kvorum-server reset' on the other nodes, and start all of them in any order.

    With only --data, all nodes are created on this machine, for 'kvorum up'.

    With --data, --name and --token, each machine loads its own partitions, which avoids their
    transfer. All machines then need the same FILE, --initial-cluster, --token and --revision-min.
    """
    options = Options(file=Path(file), **changes)
    is_local = bool(nodes or base_port)
    # Variables never turn --data into a node's directory, whose contents would be replaced.
    is_on_node = config is not None or (data is None and token is None and not is_local)
    if data is None and not (is_on_node or dry_run):
        raise click.UsageError("--token, --nodes and --base-port require --data DIRECTORY")
    _check_target(is_on_node, (name, initial_cluster, token), is_local=is_local)
    if token and options.revision_min is None:
        raise click.UsageError(
            "two restores would issue the same fencing tokens; restore on one machine with "
            "--config, or give all machines the output of one 'date +%s%6N' as --revision-min"
        )
    target = RestoreTarget(
        config=str(config) if config else None,
        data=str(data) if data else None,
        name=name,
        initial_cluster=initial_cluster,
        token=token,
    )
    directory = data
    if data is None and not is_plain_file(file) and (config or not dry_run):
        directory = node_directory(options, target)  # temporary copies belong on the node's disk
    if data and not (is_on_node or dry_run):
        check_empty(data)
    if isinstance(file, str):
        time = _time(to, before, is_shared=bool(token))
        choice = AccessChoice(file, options.access, options.without_users)
        opening = from_archive(options, choice, time, directory, is_before=before is not None)
    else:
        access = None if is_on_node else options.access
        _reject_archive_options(file, to=to, before=before, access=access)
        opening = from_file(options, None if dry_run else directory)
    with exiting_on_termination(), opening as source:
        if dry_run:
            preview(source)
            return
        options = source.options
        with progress_bar("restoring") as show:
            if is_on_node or token:
                restored = restore_node(options, target, show)
                next_step = _steps_for_members(restored, config) if is_on_node else ""
            else:
                assert data is not None, "only a dry run has no target"
                restored = restore_here(options, data, nodes or 1, base_port, show)
                next_step = f"; 'kvorum up --data {as_typed(data)}' starts it"
    _report(restored, data or restored.data, source, next_step)


def _reject_archive_options(file: Path, **options: str | None) -> None:
    for name, value in options.items():
        if value is not None:
            raise click.UsageError(f"--{name} requires an archive, but {file} is a single backup")


def _time(to: str | None, before: str | None, *, is_shared: bool) -> datetime | None:
    if to is not None and before is not None:
        raise click.UsageError("give either --to or --before")
    option, text = ("--to", to) if before is None else ("--before", before)
    point = None if text is None else Point().convert(text, None, None)
    if is_shared and isinstance(point, RelativeTime):
        raise click.UsageError(f"{option} must be the same time on every machine, so not an age")
    if isinstance(point, int):
        raise click.UsageError(f"with an archive, {option} must be a time{revision_hint(point)}")
    return point


def _steps_for_members(restored: Restored, config: Path | None) -> str:
    members = ", ".join(f"{name}={address}" for name, address in restored.members.items())
    lines = ["", f"the new cluster has {members}, with {counted(restored.replicas, 'replica')}"]
    if restored.old_data:
        lines.append(f"the old data is in {' and '.join(restored.old_data)}")
    if others := [name for name in restored.members if name not in restored.names]:
        reset = "kvorum-server reset --config FILE" if config else "kvorum-server reset"
        lines.append(f"stop {', '.join(others)} and run '{reset}' there; then start all nodes")
    return "\n".join(lines)


def _report(restored: Restored, data: Path, source: Source, next_step: str) -> None:
    if restored.later_access != source.later_access:
        report_changes(restored.later_access, source.options.access)
    for warning in restored.warnings:
        write_note(warning)
    if settings().json:
        write_json(
            {
                "data": str(data),
                "nodes": list(restored.names),
                "members": restored.members,
                "old_data": list(restored.old_data),
                "cluster_id": restored.cluster_id,
                "items": restored.items,
                "revisions": {str(group): number for group, number in restored.revisions.items()},
                **source.json_fields(restored.later_access),
            }
        )
        return
    moment = f" of {source.state.time.isoformat()}" if source.state else ""
    write_line(
        f"restored {items_text(restored.items)}{moment} at "
        f"{revisions_text(restored.revisions)} into {data} ({', '.join(restored.names)}){next_step}"
    )


def _check_target(is_on_node: bool, machine: tuple[str | None, ...], *, is_local: bool) -> None:
    *_, token = machine
    if is_on_node:
        if token or is_local:
            raise click.UsageError("--config excludes --token, --nodes and --base-port")
        return
    if any(machine) and not all(machine):
        raise click.UsageError("--name, --initial-cluster and --token must be given together")
    if any(machine) and is_local:
        raise click.UsageError(
            "--nodes and --base-port apply only to a local cluster, but --name restores one node "
            "of a cluster on several machines; omit --nodes and --base-port"
        )
