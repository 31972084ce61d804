"""``kvorum backup restore``: its options and its report."""

from __future__ import annotations

from pathlib import Path

import click

from kvorum import ArchiveError
from kvorum_cli.commands.access_changes import AccessChanges, access_changes
from kvorum_cli.commands.backup_text import BACKUP_FILE, items_text, revisions_text
from kvorum_cli.commands.progress import progress_bar
from kvorum_cli.commands.restore_process import (
    Options,
    Restored,
    check_empty,
    configured_directory,
    restore_for_all,
    restore_here,
    restore_one,
)
from kvorum_cli.commands.restore_source import from_archive, from_file, warn
from kvorum_cli.internals.archive import ArchivedState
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
    write_stderr,
)
from kvorum_proto.agreement import REPLICAS_DEFAULT_HELP
from kvorum_proto.text.quoting import as_typed

NODES_MAX = 15
REVISION_BUMP_MAX = 1 << 48
REVISION_MIN_MAX = 1 << 52


@click.command(
    "restore",
    cls=Command,
    examples="""
    kvorum backup restore nightly.kvb --data ./new && kvorum up --data ./new
    kvorum backup restore s3://backups/prod --to 'yesterday 17:00' --data ./new --nodes 3
    kvorum backup restore nightly.kvb --config /etc/kvorum/kvorum.toml
    """,
)
@click.argument("file", type=BACKUP_FILE)
@click.option(
    "--config",
    type=UserPath(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Configuration of this machine's node, which then sends the data to the others.",
)
@click.option(
    "--data",
    type=UserPath(file_okay=False, path_type=Path),
    metavar="DIRECTORY",
    help="New directory of a local cluster; with --config, the node's directory.",
)
@click.option("--to", metavar="TIME", help="With an archive: the time to restore. [the latest]")
@click.option(
    "--nodes", type=Number(1, NODES_MAX), metavar="N", help="Number of local nodes, for 'up'. [1]"
)
@click.option(
    "--base-port", type=Number(1, 65_535), metavar="PORT", help="Port of the first node. [7400]"
)
@click.option("--name", metavar="NAME", help="Restore only the partitions of this node.")
@click.option(
    "--initial-cluster",
    metavar="NAME=HOST:PORT,...",
    help="Nodes of the new cluster. [with --config: the old members]",
)
@click.option("--token", metavar="TEXT", help="With --name: ID of this restore.")
@click.option(
    "--partitions", type=Number(1), metavar="N", help="Number of partitions. [as in the backup]"
)
@click.option(
    "--accept-loss", is_flag=True, help="Change the partitions although the backup is not final."
)
@click.option(
    "--replicas",
    type=Number(1),
    metavar="N",
    help=f"Replicas of each partition. [with --config: as before; or {REPLICAS_DEFAULT_HELP}]",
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
    help="Minimum initial revision. [microseconds since 1970]",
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
    config: Path | None,
    data: Path | None,
    to: str | None,
    nodes: int | None,
    base_port: int | None,
    name: str | None,
    initial_cluster: str | None,
    token: str | None,
    partitions: int | None,
    accept_loss: bool,
    replicas: int | None,
    write_quorum: int | None,
    initial_level: int | None,
    without_users: bool,
    limits: tuple[str, ...],
    revision_bump: int | None,
    revision_min: int | None,
) -> None:
    """Create a new cluster from FILE.

    FILE may be '-' for standard input, or an archive of 'backup follow'. The new cluster gets a new
    ID, and its revisions and fencing tokens exceed all earlier ones.

    With --config, run the command on one stopped node, whose old data is moved aside. Run
    'kvorum-server reset' on the other nodes, and start all of them in any order.

    With only --data, all nodes are created on this machine, for 'kvorum up'.

    With --name, each machine loads its own partitions, which avoids their transfer. All machines
    then need the same FILE, --initial-cluster, --token and --revision-min.
    """
    _check_target(config, data, (name, initial_cluster, token), is_local=bool(nodes or base_port))
    if name and revision_min is None:
        raise click.UsageError(
            "two restores would issue the same fencing tokens; restore on one machine with "
            "--config, or give all machines the output of one 'date +%s%6N' as --revision-min"
        )
    options = Options(
        file=Path(file),
        partitions=partitions,
        accepts_loss=accept_loss,
        replicas=replicas,
        revision_bump=revision_bump,
        revision_min=revision_min,
        write_quorum=write_quorum,
        initial_level=initial_level,
        without_users=without_users,
        limits=limits,
    )
    directory = data or configured_directory(config)
    if config is None:
        check_empty(directory)
    if isinstance(file, str):
        source = from_archive(options, file, to, directory, is_shared=bool(name))
    elif to is None:
        source = from_file(options, directory)
    else:
        raise click.UsageError(f"--to requires an archive, but {file} is a single backup")
    with exiting_on_termination(), source as (options, state):
        undone = _undone_changes(state, without_users) if state else None
        with progress_bar("restoring") as show:
            if config is not None:
                restored = restore_for_all(options, config, directory, initial_cluster, show)
                next_step = _steps_for_members(restored)
            elif name and initial_cluster and token:
                restored = restore_one(options, directory, name, initial_cluster, token, show)
                next_step = ""
            else:
                restored = restore_here(options, directory, nodes or 1, base_port, show)
                next_step = f"; 'kvorum up --data {as_typed(directory)}' starts it"
    _report(restored, directory, state.time.isoformat() if state else "", undone, next_step)


def _steps_for_members(restored: Restored) -> str:
    members = ", ".join(f"{name}={address}" for name, address in restored.members.items())
    lines = ["", f"the new cluster has {members}, with {counted(restored.replicas, 'replica')}"]
    if restored.old_data:
        lines.append(f"the old data is in {' and '.join(restored.old_data)}")
    if others := [name for name in restored.members if name not in restored.names]:
        lines.append(
            f"stop {', '.join(others)} and run 'kvorum-server reset --config FILE' there; then "
            "start all nodes"
        )
    return "\n".join(lines)


def _undone_changes(state: ArchivedState, without_users: bool) -> AccessChanges | None:
    """Return the changes of access after `state`. Warn and return None if they are unreadable."""
    try:
        latest = state.latest_users(warn)
    except ArchiveError as error:
        warn(
            "later revocations and changes of users cannot be listed, so repeat them from your "
            f"audit log: {error}"
        )
        return None
    return access_changes(state.users(), latest, without_users=without_users)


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
    restored: Restored, data: Path, time: str, undone: AccessChanges | None, next_step: str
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
                "members": restored.members,
                "old_data": list(restored.old_data),
                "cluster_id": restored.cluster_id,
                "items": restored.items,
                "revisions": {str(group): number for group, number in restored.revisions.items()},
                **({"time": time, "later_access": undone and _json_undone(undone)} if time else {}),
            }
        )
        return
    moment = f" of {time}" if time else ""
    write_line(
        f"restored {items_text(restored.items)}{moment} at "
        f"{revisions_text(restored.revisions)} into {data} ({', '.join(restored.names)}){next_step}"
    )


def _check_target(
    config: Path | None, data: Path | None, machine: tuple[str | None, ...], *, is_local: bool
) -> None:
    name, _, token = machine
    if config is not None:
        if name or token or is_local:
            raise click.UsageError("--config excludes --name, --token, --nodes and --base-port")
        return
    if data is None:
        raise click.UsageError("give a node's --config, or --data for a cluster on this machine")
    if any(machine) and not all(machine):
        raise click.UsageError("--name, --initial-cluster and --token must be given together")
    if any(machine) and is_local:
        raise click.UsageError(
            "--nodes and --base-port apply only to a local cluster, but --name restores one node "
            "of a cluster on several machines; omit --nodes and --base-port"
        )
