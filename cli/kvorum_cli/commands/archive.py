"""``kvorum backup follow``, ``unfollow``, and the output of ``inspect`` for an archive."""

import asyncio
import math
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from itertools import pairwise

import click

from kvorum import AsyncClient, InvalidRequest
from kvorum_cli.archiver.archiver import Archiver
from kvorum_cli.archiver.change_feed import ChangeFeed
from kvorum_cli.archiver.options import Options
from kvorum_cli.archiver.reporter import reported_location
from kvorum_cli.calls import call
from kvorum_cli.commands.progress import progress_bar
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.internals.archive import (
    Report,
    inspect_archive,
    open_archives,
    open_store,
    time_text,
)
from kvorum_cli.settings import Command, Seconds, settings
from kvorum_cli.signals import REPEAT_SECONDS, handling_signals
from kvorum_cli.views.output import write_json, write_line
from kvorum_proto.command_pb2 import RecordArchive
from kvorum_proto.text.amounts import AmbiguousDuration, duration_ms, human_size
from kvorum_proto.text.quoting import printable

KEEP_SECONDS_MAX = 36_500 * 86_400


def _parse_keep(
    context: click.Context, parameter: click.Parameter, value: str | None
) -> float | None:
    if not value:  # the systemd unit passes an empty value unless KEEP is set
        return None
    seconds = Seconds(KEEP_SECONDS_MAX).convert(value, parameter, context)
    try:
        has_unit = duration_ms(value, is_retention=True) is not None
    except AmbiguousDuration as error:
        raise click.BadParameter(str(error)) from None
    # Taken as seconds, "--keep 30" would delete a month of backups.
    if not has_unit:
        raise click.BadParameter(f"{value} has no unit; give one, as in 30d or 12h")
    return seconds


@click.command(
    cls=Command,
    examples="""
    kvorum backup follow /mnt/backups/prod
    kvorum backup follow s3://backups/prod --keep 90d
    """,
)
@click.argument("archive")
@click.option(
    "--keep",
    callback=_parse_keep,
    metavar="DURATION",
    help="How long changes stay restorable. [30d, or the previous --keep if that is longer]",
)
@click.option(
    "--interval",
    type=Seconds(300),
    default=10,
    metavar="DURATION",
    help="Time between two saves of the changes. [10s]",
)
def follow(archive: str, keep: float | None, interval: float) -> None:
    """Back up continuously to ARCHIVE.

    Saves all changes, so that any time within --keep can be restored. A full backup is normally
    added once a day. Runs until SIGTERM or Ctrl-C. ARCHIVE is a directory or s3://BUCKET/PREFIX. S3
    is configured with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.
    """
    store, _ = open_store(archive, create=True)

    async def run(client: AsyncClient) -> None:
        follower = await Archiver.connect(
            client, store, Options(keep, interval, _report, progress_bar)
        )
        try:
            await follower.run()
        except asyncio.CancelledError:
            await follower.finish()
            raise

    async def run_until_signal(client: AsyncClient) -> None:
        task = asyncio.create_task(run(client))
        cancelled_at = -math.inf

        def cancel(_signal: int) -> None:
            nonlocal cancelled_at
            # A second cancellation abandons the last save, so a quickly repeated signal is ignored.
            if time.monotonic() - cancelled_at >= REPEAT_SECONDS:
                cancelled_at = time.monotonic()
                task.cancel()

        with (
            handling_signals((signal.SIGINT, signal.SIGTERM), cancel),
            suppress(asyncio.CancelledError),
        ):
            await task

    call(run_until_signal)


def _report(event: str, text: str) -> None:
    now = time_text(int(time.time()) * 1_000_000)
    if settings().json:
        write_json({"time": now, "event": event, "message": text})
    else:
        label = "warning: " if event in ("warning", "retrying") else ""
        write_line(f"{now} {label}{printable(text)}")
    sys.stdout.flush()


@click.command(
    cls=Command,
    examples="""
    kvorum backup unfollow s3://backups/old
    kvorum backup unfollow
    """,
)
@click.argument("archive", required=False)
def unfollow(archive: str | None) -> None:
    """Stop reporting a retired ARCHIVE, or all archives.

    The cluster then no longer expects a continuous backup. Stop 'kvorum backup follow' first. While
    that is running, this command only dismisses the warnings of 'kvorum doctor' about damage or a
    gap in the archive. The archive is not changed.
    """
    if archive == "":
        raise click.UsageError("ARCHIVE is empty; omit it to stop reporting all archives")
    location = reported_location(archive) if archive else ""

    async def run(client: AsyncClient) -> str:
        feed = ChangeFeed(client)
        cluster_id = await feed.connect("backup unfollow")
        try:
            await feed.record(RecordArchive(location=location))
            return location
        except InvalidRequest:
            # ARCHIVE may include the subdirectory that is named after the cluster id, so retry
            # without it. The exact location was tried first, because the archive itself may have
            # that name.
            parent, folder = os.path.split(location)
            if folder != cluster_id.hex():
                raise
        await feed.record(RecordArchive(location=parent))
        return parent

    retired = call(run)
    if settings().json:
        write_json({"following": False})
    else:
        destination = f" to {printable(retired)}" if retired else ""
        write_line(f"the cluster no longer expects a continuous backup{destination}")


def show_archive(location: str) -> None:
    """Verify an archive and print its restorable periods. Raise Stop if it is damaged."""
    with progress_bar("reading") as show:
        reports = {archive: inspect_archive(archive, show) for archive in open_archives(location)}
    if settings().json:
        clusters = [_json(archive.cluster, report) for archive, report in reports.items()]
        write_json({"archive": location, "clusters": clusters})
    else:
        blocks = [
            "\n".join(map(printable, _lines(archive.location, report)))
            for archive, report in reports.items()
        ]
        write_line("\n\n".join(blocks))
    if problems := [problem for report in reports.values() for problem in report.problems]:
        raise Stop(Exit.REFUSED, f"the archive is damaged: {problems[0]}")


def _gaps(report: Report) -> list[tuple[int, int]]:
    pairs = pairwise(sorted(report.periods))
    return [(end, start) for (_, end), (start, _) in pairs if end < start]


def _json(cluster: str, report: Report) -> dict[str, object]:
    spans = {
        name: [{"from": time_text(start), "to": time_text(end)} for start, end in pairs]
        for name, pairs in (("periods", report.periods), ("gaps", _gaps(report)))
    }
    return {"cluster_id": cluster, **asdict(report), **spans}


def _lines(location: str, report: Report) -> Iterator[str]:
    condition = "damaged" if report.problems else "undamaged"
    yield f"{location}: {condition}, {human_size(report.size_bytes)}"
    yield (
        f"contents    full backups: {report.bases:,}, segments: {report.segments:,}, "
        f"changes: {report.changes:,}"
    )
    spans = [(start, end, "restorable") for start, end in report.periods]
    spans += [(start, end, "gap") for start, end in _gaps(report)]
    for start, end, kind in sorted(spans):
        yield f"{kind:<11} {time_text(start)} to {time_text(end)}"
    yield from (f"damage      {problem}" for problem in report.problems)
