"""``kvorum revert``: return a key or a prefix to an earlier state."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from datetime import datetime
from itertools import islice

import click

from kvorum import AsyncClient, Revert, RevertConflict
from kvorum_cli.commands.kv import Point
from kvorum_cli.commands.progress import progress_bar
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.input_files import open_input
from kvorum_cli.settings import Command, call, settings
from kvorum_cli.views.output import (
    escape,
    json_field,
    key_count,
    write_line,
    write_note,
    write_stderr,
)

PREVIEW_KEYS_MAX = 40


@click.command(
    cls=Command,
    examples="""
    kvorum revert config/color --to 41
    kvorum revert --prefix config/ --to '10m ago'
    kvorum revert --prefix config/ --from-backup nightly.kvb --dry-run
    """,
)
@click.argument("key", required=False)
@click.option("--prefix", metavar="PREFIX", help="Revert all keys with this prefix.")
@click.option("--to", type=Point(), metavar="REVISION|TIME", help="The state to return to.")
@click.option("--from-backup", metavar="FILE", help="Return to the state in this backup.")
@click.option("--dry-run", is_flag=True, help="List all keys that differ; write nothing.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def revert(
    key: str | None,
    prefix: str | None,
    to: int | datetime | None,
    from_backup: str | None,
    dry_run: bool,
    yes: bool,
) -> None:
    """Return KEY, or a prefix, to an earlier state.

    Shows the keys to restore, change and delete, and asks for confirmation. Keys with a lease are
    skipped. A key that changes after the preview is not overwritten; the exit code is then 3. TIME
    is an age such as '10m ago', or ISO 8601.
    """
    if (key is None) == (prefix is None):
        raise click.UsageError("give either KEY or --prefix")
    if not (key or prefix):
        raise click.UsageError("KEY or --prefix is empty; name the keys to revert")
    if (to is None) == (from_backup is None):
        raise click.UsageError("give either --to or --from-backup")
    name, stem = (None if word is None else os.fsencode(word) for word in (key, prefix))
    with (
        nullcontext() if from_backup is None else open_input(from_backup) as file,
        progress_bar("comparing", in_bytes=False),
    ):
        plan = call(lambda kv: kv.revert(name, prefix=stem, to=to, from_backup=file, dry_run=True))
    target = plan.time.isoformat() if plan.time else f"revision {to}"
    if not (plan.writes or plan.skipped) and not call(lambda kv: _exists(kv, name, stem)):
        write_note(f"no key matches {escape(name or stem or b'')}, now or in the earlier state")
    must_ask, as_json = plan.writes and not (dry_run or yes), settings().json
    if must_ask or not as_json:
        write = (lambda line: write_stderr(f"{line}\n")) if as_json else write_line
        _preview(plan, target, None if dry_run else PREVIEW_KEYS_MAX, write)
        sys.stdout.flush()
    for warning in plan.warnings:
        write_note(f"warning: {warning}")
    if must_ask:
        _confirm()
    conflict = _apply(plan, target) if plan.writes and not dry_run else None
    conflicts = conflict.keys if conflict else ()
    written = 0 if dry_run or (conflicts and plan.atomic) else plan.writes - len(conflicts)
    if as_json:
        _write_json(plan, dry_run, written, conflicts)
    else:
        for changed in conflicts:
            write_line(f"conflict\t{escape(changed)}")
        if written:
            write_line(f"reverted {key_count(written)}")
    if conflict:
        raise Stop(Exit.CONFLICT, f"conflict: {conflict}")


async def _exists(kv: AsyncClient, key: bytes | None, prefix: bytes | None) -> bool:
    return bool(await (kv.count(prefix=prefix) if key is None else kv.get(key)))


def _preview(plan: Revert, target: str, limit: int | None, write: Callable[[str], None]) -> None:
    for step in islice(plan.steps(), limit):
        write(f"{step.action}\t{escape(step.key)}")
    if limit and plan.writes + plan.skipped > limit:
        write(f"and {plan.writes + plan.skipped - limit} more; --dry-run lists all")
    if plan.skipped:
        write(f"skipping {key_count(plan.skipped)} with a lease")
    if not plan.writes:
        write(f"back to {target}: nothing to write")
        return
    steps = "in one transaction" if plan.atomic else "not atomically (too large for a transaction)"
    counts = f"restore {plan.restored}, change {plan.changed}, delete {plan.deleted}"
    write(f"back to {target}: {counts}, {steps}")


def _confirm() -> None:
    if not sys.stdin.isatty():
        raise Stop(
            Exit.USAGE, "nothing was written: standard input is not a terminal; confirm with --yes"
        )
    if not click.confirm("Revert these keys?", err=True):
        raise Stop(Exit.REFUSED, "nothing was written")


def _apply(plan: Revert, target: str) -> RevertConflict | None:
    written = 0

    async def apply(client: AsyncClient) -> RevertConflict | None:
        def progress(count: int) -> None:
            nonlocal written
            written = count
            show("keys", count, plan.writes)

        try:
            with progress_bar("reverting", in_bytes=False) as show:
                await client.apply_revert(plan, progress=progress)
        except RevertConflict as conflict:
            return conflict
        return None

    try:
        return call(apply)
    except (Stop, KeyboardInterrupt) as error:
        stop = error if isinstance(error, Stop) else Stop(Exit.INTERRUPTED, "interrupted")
        if not written and stop.code not in (Exit.INTERRUPTED, Exit.UNKNOWN_OUTCOME):
            raise
        raise Stop(
            stop.code,
            f"the revert stopped after at least {written} of {key_count(plan.writes)}; to finish, "
            f"run it again with the same target ({target}): {stop}",
        ) from None


def _write_json(plan: Revert, dry_run: bool, written: int, conflicts: Iterable[bytes]) -> None:
    """Write one object, without holding all its keys in memory."""
    summary = {
        "time": plan.time and plan.time.isoformat(),
        **{name: getattr(plan, name) for name in ("restored", "changed", "deleted", "skipped")},
        "atomic": plan.atomic,
        "dry_run": dry_run,
        "written": written,
        "warnings": plan.warnings,
        "conflicts": [json_field("key", key) for key in conflicts],
    }
    sys.stdout.write(json.dumps(summary, ensure_ascii=False)[:-1] + ', "keys": [')
    for index, step in enumerate(plan.steps()):
        fields = {"action": step.action, **json_field("key", step.key)}
        sys.stdout.write(("," if index else "") + "\n" + json.dumps(fields, ensure_ascii=False))
    write_line("]}")
