"""``kvorum revert``: return a key or a prefix to an earlier state."""

import difflib
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import datetime
from itertools import chain, islice
from typing import BinaryIO

import click

from kvorum import AsyncClient, Fence, PartlyReverted, Revert, RevertConflict
from kvorum_cli.calls import call
from kvorum_cli.commands.kv import Point, optional_bytes
from kvorum_cli.commands.progress import progress_bar
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.holding import holding_option
from kvorum_cli.input_files import open_input
from kvorum_cli.internals.archive import is_archive
from kvorum_cli.internals.features import revision_hint
from kvorum_cli.settings import Command, confirm, settings
from kvorum_cli.views.output import (
    escape,
    json_field,
    json_text,
    key_count,
    write_line,
    write_note,
    write_stderr,
)

PREVIEW_KEYS_MAX = 40
DIFF_LINES_MAX = 2000
"""Values with more lines are not diffed, because the time grows quadratically."""


@click.command(
    cls=Command,
    writes=True,
    examples="""
    kvorum revert config/color --before 42
    kvorum revert --prefix config/ --to '10m ago'
    kvorum revert --match 'app/*/host' --only restore --to '1h ago'
    kvorum revert --prefix config/ --from-backup nightly.kvb --dry-run
    """,
)
@click.argument("key", required=False)
@click.option("--prefix", metavar="PREFIX", help="Revert all keys with this prefix.")
@click.option("--everything", is_flag=True, help="Revert all keys.")
@click.option("--match", multiple=True, metavar="GLOB", help="Only matching keys. Repeatable.")
@click.option("--exclude", multiple=True, metavar="GLOB", help="Omit matching keys. Repeatable.")
@click.option(
    "--only",
    multiple=True,
    type=click.Choice(["restore", "change", "delete"]),
    help="Only this action. Repeatable.",
)
@click.option("--to", type=Point(), metavar="REVISION|TIME", help="The state to return to.")
@click.option("--before", type=Point(), metavar="REVISION|TIME", help="The first change to undo.")
@click.option("--from-backup", metavar="FILE|ARCHIVE", help="Read the state from a backup.")
@click.option(
    "--with-ttl/--without-ttl",
    default=None,
    help="Revert or skip keys that had a TTL. [revert; from a backup, fail]",
)
@click.option("--skip-conflicts", is_flag=True, help="Omit the conflicts, and write the rest.")
@click.option("--diff", is_flag=True, help="Show how the values will change.")
@click.option("--dry-run", is_flag=True, help="List all keys that differ; write nothing.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@holding_option
def revert(
    key: str | None,
    prefix: str | None,
    everything: bool,
    match: tuple[str, ...],
    exclude: tuple[str, ...],
    only: tuple[str, ...],
    to: int | datetime | None,
    before: int | datetime | None,
    from_backup: str | None,
    with_ttl: bool | None,
    skip_conflicts: bool,
    diff: bool,
    dry_run: bool,
    yes: bool,
    holding: list[Fence] | None,
) -> None:
    """Shows the keys to delete (created since then), restore (deleted since then) and change, and
    asks for confirmation. A key that changes after the preview is a conflict, and is not
    overwritten. So is a deleted key that was recreated, with --only restore. Without
    --skip-conflicts, the exit code is then 3. GLOB must match the whole key. TIME is, for example,
    '10m ago', 'yesterday 17:00' or ISO 8601.
    """
    ranges = [key is not None, prefix is not None, everything].count(True)
    if ranges > 1 or not (ranges or match):  # --match alone implies a prefix
        raise click.UsageError("give either KEY, --prefix or --everything")
    if "" in (key, prefix):
        raise click.UsageError("KEY or --prefix is empty; name the keys, or use --everything")
    name = optional_bytes(key)
    stem = optional_bytes(prefix)
    patterns = [os.fsencode(pattern) for pattern in match]
    with (
        _backup_source(from_backup, to, before) as source,
        progress_bar("comparing", in_bytes=isinstance(source, str)) as show,
    ):
        plan = call(
            lambda kv: kv.revert(
                name,
                prefix=stem,
                everything=everything,
                match=patterns or None,
                exclude=map(os.fsencode, exclude),
                only=only or None,
                to=to,
                before=before,
                from_backup=source,
                with_ttl=with_ttl,
                diff=diff,
                dry_run=True,
                read_progress=show,
            )
        )
    if not (plan.writes or plan.skipped or plan.conflicts or plan.warnings):
        # The plan may be empty because of a mistyped key, prefix or pattern.
        for word in call(lambda kv: _unmatched(kv, name, stem, patterns)):
            earlier = "" if only or exclude else ", now or in the earlier state"
            write_note(f"no key matches {escape(word)}{earlier}")
    _carry_out(plan, holding, skip_conflicts=skip_conflicts, diff=diff, dry_run=dry_run, yes=yes)


@contextmanager
def _backup_source(
    source: str | None, to: int | datetime | None, before: int | datetime | None
) -> Iterator[str | BinaryIO | None]:
    """Validate the options that select the earlier state. Yield the location of the archive, the
    open backup file, or None if the state comes from the cluster's history.
    """
    points = [point for point in (to, before) if point is not None]
    if source is not None and is_archive(source):
        # Require a time, because the latest state of an archive usually includes the mistake that
        # the user wants to undo.
        point = before if to is None else to
        if len(points) > 1 or not isinstance(point, datetime):
            problem = "with an archive, give either --to or --before with a time"
            if isinstance(point, int):
                problem += revision_hint(point)
            raise click.UsageError(problem)
        yield source
    elif len(points) != (1 if source is None else 0):  # a backup file has only one state
        hint = f"; {source} is not an archive" if source else ""
        raise click.UsageError(f"give either --to, --before or --from-backup{hint}")
    else:
        with nullcontext() if source is None else open_input(source) as file:
            yield file


def _carry_out(
    plan: Revert,
    holding: list[Fence] | None,
    *,
    skip_conflicts: bool,
    diff: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Preview `plan`, confirm it, apply it and report the result."""
    recreated = len(plan.conflicts)
    will_fail = recreated > 0 and not skip_conflicts
    must_ask = plan.writes > 0 and not (dry_run or yes or will_fail)
    as_json = settings().json
    if must_ask or not as_json:
        if plan.source:
            write_note(f"read from {plan.source}")
        write = (lambda line: write_stderr(f"{line}\n")) if as_json else write_line
        _preview(plan, None if dry_run else PREVIEW_KEYS_MAX, diff, write)
        sys.stdout.flush()
    for warning in plan.warnings:
        write_note(f"warning: {warning}")
    if must_ask:
        confirm("Revert these keys?")
    must_apply = (plan.writes or will_fail) and not dry_run
    conflict = _apply(plan, skip_conflicts, holding) if must_apply else None
    is_partial = isinstance(conflict, PartlyReverted)
    was_rejected = conflict is not None and not is_partial
    written = 0 if dry_run or was_rejected else plan.writes + recreated - len(plan.conflicts)
    if as_json:
        _write_json(plan, dry_run, written, diff)
    else:
        for changed in plan.conflicts:
            write_line(f"conflict\t{escape(changed)}")
        if written:
            write_line(f"reverted {key_count(written)}")
    if conflict:
        raise Stop(Exit.CONFLICT, f"{'partly reverted' if is_partial else 'conflict'}: {conflict}")


async def _unmatched(
    kv: AsyncClient, key: bytes | None, prefix: bytes | None, patterns: list[bytes]
) -> list[bytes]:
    """Return the arguments that select no current key."""
    if key:
        return [] if await kv.get(key) else [key]
    if prefix and not await kv.count(prefix=prefix):
        return [prefix]
    unmatched = []
    for pattern in patterns:
        matching = kv.scan(prefix=prefix, match=pattern, limit=1, keys_only=True)
        if not [item async for item in matching]:
            unmatched.append(pattern)
    return unmatched


def _diff(current: bytes | None, wanted: bytes | None, restores_ttls: bool) -> Iterator[str]:
    """Yield a unified diff without its header. Binary and very long values show their size."""
    sides = [[] if value is None else value.split(b"\n") for value in (current, wanted)]
    if max(map(len, sides)) > DIFF_LINES_MAX or b"\0" in (current or b"") + (wanted or b""):
        for sign, value in (("-", current), ("+", wanted)):
            if value is not None:
                yield f"{sign}({len(value)} bytes)"
    elif current == wanted:
        yield "(only the TTL or lease changes)" if restores_ttls else "(the lease is removed)"
    else:
        old, new = ([escape(line) for line in side] for side in sides)
        yield from islice(difflib.unified_diff(old, new, lineterm=""), 3, None)


def _preview(plan: Revert, limit: int | None, diff: bool, write: Callable[[str], None]) -> None:
    deletes = (step for step in plan.steps() if step.action == "delete")
    others = (step for step in plan.steps() if step.action != "delete")
    # Scripts expect two columns, so the authors appear only in output for people.
    authors = plan.authors if diff or sys.stdout.isatty() else {}
    for step in islice(chain(islice(deletes, plan.deleted), others), limit):
        author = f"\t{escape(authors[step.key].encode())}" if step.key in authors else ""
        write(f"{step.action}\t{escape(step.key)}{author}")
        if diff and step.action != "skip":
            for line in _diff(plan.replaced(step), step.value, restores_ttls=bool(plan.expiring)):
                write(f"  {line}")
    if limit and plan.writes + plan.skipped > limit:
        write(f"and {plan.writes + plan.skipped - limit} more; --dry-run lists all")
    if plan.conflicts:
        write(f"cannot restore {key_count(len(plan.conflicts))} recreated differently")
    if plan.expiring:
        write(f"giving {key_count(plan.expiring)} the rest of the earlier TTL")
    if plan.skipped:
        write(f"skipping {key_count(plan.skipped)} with a lease")
    if set(plan.authors.values()) - {"(anonymous)"}:
        ranked = Counter(plan.authors.values()).most_common()
        if len(plan.authors) < plan.writes:
            ranked.append(("(unknown)", plan.writes - len(plan.authors)))
        names = (f"{escape(name.encode())} ({key_count(count)})" for name, count in ranked)
        write(f"last changed by {', '.join(names)}")
    if not plan.writes:
        write(f"back to {plan.target}: nothing to write")
        return
    steps = "in one transaction" if plan.atomic else "not atomically (too large for a transaction)"
    counts = f"restore {plan.restored}, change {plan.changed}, delete {plan.deleted}"
    write(f"back to {plan.target}: {counts}, {steps}")


def _apply(
    plan: Revert, skip_conflicts: bool, holding: list[Fence] | None
) -> RevertConflict | None:
    written = 0

    async def apply(client: AsyncClient) -> RevertConflict | None:
        def progress(count: int) -> None:
            nonlocal written
            written = count
            show("keys", count, plan.writes)

        try:
            with progress_bar("reverting", in_bytes=False) as show:
                await client.apply_revert(
                    plan, skip_conflicts=skip_conflicts, progress=progress, holding=holding
                )
        except RevertConflict as conflict:
            return conflict
        return None

    try:
        return call(apply)
    except (Stop, KeyboardInterrupt) as error:
        stop = error if isinstance(error, Stop) else Stop(Exit.INTERRUPTED, "interrupted")
        if not written and stop.code not in (Exit.INTERRUPTED, Exit.UNKNOWN_OUTCOME):
            raise
        instead = f" (instead of an age, give --to {plan.target})" if plan.time else ""
        raise Stop(
            stop.code,
            f"the revert stopped after at least {written} of {key_count(plan.writes)}; to finish, "
            f"run the same command again{instead}: {stop}",
        ) from None


def _write_json(plan: Revert, dry_run: bool, written: int, diff: bool) -> None:
    """Write one object, without holding all its keys in memory."""
    summary = {
        "time": plan.time.isoformat() if plan.time else None,
        "target": plan.target,
        "source": plan.source,
        **{name: getattr(plan, name) for name in ("restored", "changed", "deleted", "skipped")},
        "expiring": plan.expiring,
        "atomic": plan.atomic,
        "dry_run": dry_run,
        "written": written,
        "warnings": plan.warnings,
        "conflicts": [json_field("key", key) for key in plan.conflicts],
    }
    # Omit the closing brace, so that the keys can follow as they are computed.
    sys.stdout.write(json_text(summary)[:-1] + ', "keys": [')
    for index, step in enumerate(plan.steps()):
        fields = {"action": step.action, **json_field("key", step.key)}
        if step.key in plan.authors:
            fields["author"] = plan.authors[step.key]
        if diff:
            for name, value in (("value", step.value), ("replaced", plan.replaced(step))):
                if value is not None:
                    fields |= json_field(name, value)
        sys.stdout.write(("," if index else "") + "\n" + json_text(fields))
    write_line("]}")
