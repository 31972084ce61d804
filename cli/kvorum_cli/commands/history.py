"""``kvorum history``: list the changes of a key or a prefix."""

import os
import sys
import warnings
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from datetime import datetime

import click

from kvorum import AsyncClient, BulkChange, Event
from kvorum_cli.calls import call
from kvorum_cli.commands.kv import Point, optional_bytes, quoted_key
from kvorum_cli.exits import ARCHIVE_HINT, Exit, Stop
from kvorum_cli.settings import Command, Number, settings
from kvorum_cli.views.output import escape, json_field, write_json, write_line, write_note


@click.command(
    cls=Command,
    examples="""
    kvorum history config/color
    kvorum history --prefix config/ --since '2h ago' --author deploy
    kvorum history --prefix config/ --limit 5 --output json
    kvorum history --prefix config/ --from-backup s3://backups/prod --until '8d ago'
    """,
)
@click.argument("key", required=False)
@click.option("--prefix", metavar="PREFIX", help="List the changes of all keys with this prefix.")
@click.option("--since", type=Point(), metavar="REVISION|TIME", help="Omit earlier changes.")
@click.option("--until", type=Point(), metavar="REVISION|TIME", help="Omit later changes.")
@click.option("--author", metavar="NAME", help="A user, '(anonymous)' or '(expired)'.")
@click.option(
    "--limit", type=Number(0, 1 << 32), default=100, metavar="N", help="Show N; 0 for all. [100]"
)
@click.option("--from-backup", metavar="ARCHIVE", help="Search an archive instead of the cluster.")
@click.option("--fold/--no-fold", default=None, help="One line per bulk change. [in a terminal]")
@click.option("--long", is_flag=True, help="With KEY: print all fields even if redirected.")
def history(
    *,
    key: str | None,
    prefix: str | None,
    since: int | datetime | None,
    until: int | datetime | None,
    author: str | None,
    limit: int,
    from_backup: str | None,
    fold: bool | None,
    long: bool,
) -> None:
    """Prints one tab-separated line per change: revision, time, author, put or delete, key and
    value, escaped as in 'kvorum scan'. If you give KEY without --long and redirect the output, a
    line has only the revision, put or delete, the value and the time.

    With --prefix, --fold combines each bulk change into one line. A bulk change affects ten or more
    keys, and is a transaction, a range delete, or a quick series of writes by one author.

    Deleted keys are included. Compaction discards old changes, but an ARCHIVE of
    'backup follow' keeps them.
    """
    if (key is None) == (prefix is None):
        raise click.UsageError("give either KEY or --prefix")
    as_json = settings().json
    is_terminal = sys.stdout.isatty()
    if fold and as_json:
        raise click.UsageError("--fold applies only to text; omit it or --output json")
    name = optional_bytes(key)
    stem = optional_bytes(prefix)
    subject = "prefix" if name is None else "key"
    given = os.fsencode(key or prefix or "")
    if fold is None:
        fold = is_terminal
    must_fold = fold and name is None and not as_json

    async def show(kv: AsyncClient) -> int:
        if must_fold:
            changes = kv.folded_history(
                prefix=given, since=since, until=until, author=author, from_backup=from_backup
            )
            return await _write_folded(changes, limit)
        events = await kv.history(
            name,
            prefix=stem,
            since=since,
            until=until,
            author=author,
            limit=limit + 1 if limit else 0,  # one more shows whether older changes exist
            from_backup=from_backup,
        )
        shown = events[:limit] if limit else events
        if as_json and events:
            versions = list(map(_json_version, shown))
            has_more = len(events) > len(shown)
            write_json({**json_field(subject, given), "versions": versions, "more": has_more})
        else:
            for event in shown:
                write_line(_line(event, is_long=long or name is None or is_terminal))
        return len(events)

    with _warnings_as_notes():
        count = call(show, quoted_key(given))
    if not count:
        problem = "has no matching change" if since or until or author else "not found"
        where = "the archive" if from_backup else f"the retained history; {ARCHIVE_HINT}"
        raise Stop(Exit.NOT_FOUND, f"{subject} {quoted_key(given)} {problem} in {where}")
    if 0 < limit < count and not as_json:
        sys.stdout.flush()
        hint = "" if must_fold or name else ", and --fold prints one line per bulk change"
        write_note(f"older versions exist; --limit 0 lists all{hint}")


async def _write_folded(changes: AsyncIterator[Event | BulkChange], limit: int) -> int:
    """Print up to `limit` lines. Return their number, plus one if there are more."""
    count = 0
    async for change in changes:
        count += 1
        if 0 < limit < count:
            break
        write_line(
            _bulk_line(change) if isinstance(change, BulkChange) else _line(change, is_long=True)
        )
        sys.stdout.flush()
    return count


def _line(event: Event, *, is_long: bool) -> str:
    value = escape(event.value) if event.kind == "put" else ""
    if not is_long:
        return f"{event.revision}\t{event.kind}\t{value}\t{_time(event)}"
    line = f"{event.revision}\t{_origin(event)}\t{event.kind}\t{escape(event.key)}"
    return f"{line}\t{value}" if event.kind == "put" else line


def _bulk_line(bulk: BulkChange) -> str:
    # The first revision and time are those that 'kvorum revert --before' needs.
    first = bulk.first
    keys = f"{escape(bulk.prefix)}*\t({bulk.key_count} keys)"
    return f"{first.revision}\t{_origin(first)}\t{bulk.kind}\t{keys}"


def _time(event: Event) -> str:
    return event.time.isoformat(timespec="microseconds") if event.time else "unknown"


def _origin(event: Event) -> str:
    if event.time is None:
        author = "(unknown)"
    elif event.expired:
        author = "(expired)"
    else:
        author = escape(event.user.encode()) if event.user else "(anonymous)"
    return f"{_time(event)}\t{author}"


def _json_version(event: Event) -> dict[str, object]:
    fields: dict[str, object] = {
        "revision": event.revision,
        "kind": event.kind,
        **json_field("key", event.key),
        "time": event.time.isoformat(timespec="microseconds") if event.time else None,
        "user": event.user or None,
        "expired": event.expired,
    }
    if event.kind == "put":
        fields |= json_field("value", event.value)
        fields |= {"version": event.version, "lease": event.lease}
    return fields


@contextmanager
def _warnings_as_notes() -> Iterator[None]:
    """Print the SDK's warnings as ``kvorum: warning: ...`` lines when the block ends."""
    with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
        try:
            yield
        finally:  # a warning may explain the error
            for warning in caught:
                write_note(f"warning: {warning.message}")
