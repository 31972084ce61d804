"""Report the state of an archive to the cluster, and derive problems from the reports."""

from collections.abc import Iterator
from dataclasses import replace

from kvorum._core.results import DONE
from kvorum._core.routing import CATALOG_GROUP
from kvorum._io.caller import Caller
from kvorum._types.status import ArchiveStatus, ClusterStatus, Problem
from kvorum_proto.command_pb2 import CommandBatch, RecordArchive, Submission
from kvorum_proto.net.certificate_expiry import describe_remaining
from kvorum_proto.text.quoting import as_typed
from kvorum_proto.text.times import from_microseconds

LAG_INTERVALS_MAX = 3
LAG_GRACE_SECONDS = 60
"""An archive may lag by `LAG_INTERVALS_MAX` times its archiver's ``--interval`` plus this time, as
in the alert rule KvorumArchiveLags.
"""
GAP_WARNING_SECONDS = 86_400
"""The age at which a gap becomes a note instead of a warning, because a gap cannot be repaired.
The alert rule KvorumArchiveGap uses the same age.
"""


async def record_archive(caller: Caller, report: RecordArchive) -> None:
    batch = CommandBatch(submissions=[Submission(record_archive=report)])
    route = caller.dispatcher.route(CATALOG_GROUP)
    done = replace(DONE, request="record_archive")
    await caller.finish(caller.start_idempotent(route, batch, done, None))


def archives_of(cluster: ClusterStatus) -> tuple[ArchiveStatus, ...]:
    """Return the archives according to the newest replica of the catalog."""
    replicas = [
        (status.applied, node)
        for node in cluster.nodes
        for status in node.groups
        if status.group == CATALOG_GROUP and not status.rebuilding
    ]
    if not replicas:
        return ()
    _, node = max(replicas, key=lambda replica: replica[0])
    return node.archives


def archive_problems(cluster: ClusterStatus) -> Iterator[Problem]:
    now = max((node.wall_time for node in cluster.nodes), default=0.0)
    for archive in archives_of(cluster):
        yield from _problems(archive, now)


def _problems(archive: ArchiveStatus, now: float) -> Iterator[Problem]:
    subject = "the continuous backup"
    argument = ""
    if archive.location:
        subject += f" to {archive.location}"
        argument = f" {as_typed(archive.location)}"
    if archive.lag_seconds > LAG_INTERVALS_MAX * archive.interval_seconds + LAG_GRACE_SECONDS:
        yield Problem(
            "warning",
            f"{subject} is {describe_remaining(archive.lag_seconds)} behind; a restore would lose "
            "the writes of that period",
            "check that 'kvorum backup follow' is running, and read its log; if you no longer use "
            f"it, run 'kvorum backup unfollow{argument}'",
        )
    inspect = f"'kvorum backup inspect{argument}' lists the times that can be restored"
    dismiss = f"'kvorum backup unfollow{argument}' dismisses this report"
    if archive.damage:
        yield Problem(
            "warning",
            f"{subject} is damaged: {archive.damage}",
            f"check the storage; {inspect}, and {dismiss}",
        )
    if archive.gap_end:
        start = _time_text(archive.gap_start)
        end = _time_text(archive.gap_end)
        yield Problem(
            "warning" if now - archive.gap_end < GAP_WARNING_SECONDS else "note",
            f"{subject} cannot restore the times from {start} to {end}",
            f"the log of 'kvorum backup follow' names the cause; {inspect}, and {dismiss}",
        )


def _time_text(seconds: float) -> str:
    return from_microseconds(round(seconds * 1e6)).isoformat(timespec="seconds")
