"""``kvorum backup restore --dry-run``: verify the source, and count the changes that it lacks."""

from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime

from kvorum_cli.calls import call
from kvorum_cli.commands.backup_text import items_text, partitioning_warnings
from kvorum_cli.commands.progress import progress_bar
from kvorum_cli.commands.restore_process import Options
from kvorum_cli.commands.restore_source import Source
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.input_files import input_name
from kvorum_cli.internals.archive import ArchivedState, time_text
from kvorum_cli.settings import settings
from kvorum_cli.views.output import write_json, write_line, write_note
from kvorum_proto.backup_pb2 import BackupHeader
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.wire.backup_file import BackupContents, BackupError, omission_note, verify_backup

STATUS_SECONDS = 2.0
"""The default timeout for the cluster, which is often down before a restore."""

Revisions = dict[str, dict[int, int]]
"""The revision of each partition, by the cluster's ID."""


@dataclass(frozen=True, slots=True)
class _Loss:
    """The number of later revisions. `until` is "cluster", "archive", or None if it is unknown."""

    changes: int | None
    until: str | None
    text: str


def preview(source: Source) -> None:
    """Print what a restore of `source` would have. Raise Stop if the source would be rejected."""
    options, state = source.options, source.state
    contents = _verify(options)
    header = contents.header
    _check_header(header, options)
    if omission := omission_note(header):
        write_note(f"warning: the backup was {omission}; the new cluster would lack those keys")
    loss = _loss(contents, state)
    _check_partitions(header, options, loss)
    for warning in partitioning_warnings(header.partitions, options.partitions or 1):
        write_note(warning)
    time = state.time if state else datetime.fromtimestamp(header.created_ms / 1000, UTC)
    if settings().json:
        write_json(
            {
                "dry_run": True,
                "source_cluster_id": header.cluster_id.hex(),
                "items": contents.items,
                "time": time.isoformat(),
                "lost_changes": loss.changes,
                "compared_with": loss.until,
                **source.json_fields(),
            }
        )
        return
    write_line(f"would restore {items_text(contents.items)} of {time.isoformat()}")
    write_line(loss.text)


def _verify(options: Options) -> BackupContents:
    try:
        with (
            nullcontext(options.stream) if options.stream else options.file.open("rb") as file,
            progress_bar("verifying") as show,
        ):
            return verify_backup(
                file,
                input_name(options.file),
                lambda reader: show("", reader.offset, reader.size_bytes),
            )
    except BackupError as error:
        raise Stop(Exit.REFUSED, str(error)) from None


def _check_header(header: BackupHeader, options: Options) -> None:
    """Reject what ``kvorum-server restore`` would reject for any node."""
    name = input_name(options.file)
    if header.level > FEATURE_LEVEL:
        raise Stop(
            Exit.REFUSED,
            f"{name} comes from a cluster at feature level {header.level}, but this release "
            f"supports only {FEATURE_LEVEL}; upgrade kvorum",
        )


def _check_partitions(header: BackupHeader, options: Options, loss: _Loss) -> None:
    """Reject a change of the partitions that may lose writes, as the restore would."""
    if options.partitions in (None, header.partitions) or options.accepts_loss:
        return
    if not header.freeze_epoch:
        reason = "is not a final backup"
    elif loss.changes:
        reason = "is final, but the cluster has continued since"
    else:
        return
    raise Stop(
        Exit.REFUSED,
        f"{input_name(options.file)} {reason}, so a change of the partitions could lose later "
        "writes; save a new one with 'kvorum backup save --final', or pass --accept-loss",
    )


def _loss(contents: BackupContents, state: ArchivedState | None) -> _Loss:
    starts: Revisions = {
        contents.header.cluster_id.hex(): {one.group: one.revision for one, _ in contents.groups}
    }
    ends: Revisions = {}
    clusters = [state.sequel().source, *state.sequel().successors] if state else []
    for cluster in clusters:
        name = cluster.index.archive.cluster
        starts.setdefault(name, dict(enumerate((one.after for one in cluster.oldest.groups), 1)))
        ends[name] = dict(enumerate((one.through for one in cluster.index.newest.groups), 1))
    running, problem = _running(starts)
    if not (running or ends):
        return _Loss(None, None, f"the number of later changes is unknown: {problem}")
    count = state.dropped_revisions if state else 0
    for name, start in starts.items():
        for group, revision in start.items():
            end = max(known.get(name, {}).get(group, 0) for known in (ends, running))
            count += max(0, end - revision)
    lost = f"{count:,} later {'change' if count == 1 else 'changes'}"
    if running:
        return _Loss(count, "cluster", f"would lose {lost} of the running cluster")
    end_time = time_text(max(cluster.end_us for cluster in clusters))
    return _Loss(
        count,
        "archive",
        f"would lose {lost} up to the archive's end, {end_time}; the rest is unknown: {problem}",
    )


def _running(wanted: Revisions) -> tuple[Revisions, str]:
    """Return the revisions of the running cluster if it is in `wanted`, or else the reason."""
    timeout = settings().request_timeout or STATUS_SECONDS
    try:
        status = call(lambda client: client.cluster_status(timeout=timeout))
    except Stop as stop:
        return {}, str(stop).partition("; ")[0]
    found: Revisions = {}
    for node in status.nodes:
        revisions = found.setdefault(node.cluster_id.hex(), {})
        for replica in node.groups:
            revisions[replica.group] = max(replica.revision, revisions.get(replica.group, 0))
    problem = "another cluster is running" if found else "no node responds"
    for name in found.keys() & wanted.keys():
        if wanted[name].keys() <= found[name].keys():
            return {name: found[name]}, ""
        problem = "a partition has no reachable replica"
    return {}, f"{problem} at {settings().endpoints_or_default}"
