"""``kvorum delete``: delete a key or a range of keys."""

import os
import sys

import click

from kvorum import (
    AsyncClient,
    DeleteRange,
    DeleteRangeResult,
    Fence,
)
from kvorum_cli.calls import call
from kvorum_cli.commands.kv import not_found, optional_bytes, quoted_key
from kvorum_cli.commands.undo_hint import UndoHint, range_prefix
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.holding import holding_option
from kvorum_cli.internals.spanning import delete_atomically
from kvorum_cli.settings import Command, settings
from kvorum_cli.views.output import (
    key_count,
    write_json,
    write_line,
)


@click.command(
    cls=Command,
    writes=True,
    examples="""
    kvorum delete greeting
    kvorum delete --prefix user/
    kvorum delete a --range-end c
    """,
)
@click.argument("key", required=False)
@click.option("--prefix", metavar="PREFIX", help="Delete all keys with this prefix.")
@click.option("--range-end", metavar="KEY", help="Delete from KEY up to this key (exclusive).")
@holding_option
def delete(
    key: str | None, prefix: str | None, range_end: str | None, holding: list[Fence] | None
) -> None:
    """Up to 100,000 keys are deleted atomically, or 1,000 in several partitions or on a full disk.
    A larger range is deleted in batches, as is a range in several partitions whose atomic delete
    fails; after an error, run the command again. The command that restores the range is printed on
    standard error.

    A missing KEY is exit code 1, but an empty range is not an error.
    """
    if (key is None) == (prefix is None):
        raise click.UsageError("give either KEY or --prefix")
    if prefix is not None and range_end is not None:
        raise click.UsageError("--range-end requires KEY and cannot be used with --prefix")
    if prefix == "":
        raise click.UsageError("an empty --prefix would delete every key: give a non-empty prefix")
    if range_end is not None and "" in (key, range_end):
        raise click.UsageError("KEY or --range-end is empty; give both bounds of the range")
    if key is not None and range_end is None:
        _delete_one(key, holding)
        return
    start = optional_bytes(key)
    end = optional_bytes(range_end)
    stem = optional_bytes(prefix)
    keys = DeleteRange(start=start, end=end, prefix=stem)
    # A revert selects keys by prefix, so the undo of a range may cover more than the range.
    undo_prefix = range_prefix(start or b"", end or b"") if stem is None else stem
    hint = UndoHint(undo_prefix, ("--only", "restore"), is_wider=stem is None)
    try:
        deletion = call(lambda client: _delete_range(client, keys, holding, hint))
    except (Stop, KeyboardInterrupt) as error:
        # After these errors, keys may have been deleted.
        code = error.code if isinstance(error, Stop) else Exit.INTERRUPTED
        is_lost_between_batches = code == Exit.LOST and hint.is_inexact
        if code in (Exit.UNKNOWN_OUTCOME, Exit.INTERRUPTED) or is_lost_between_batches:
            hint.show()
        raise
    if settings().json:
        write_json({"deleted": deletion.deleted, "revision": deletion.revision})
    else:
        # A range across partitions has no revision, because each partition has its own.
        revision = f", revision {deletion.revision}" if deletion.revision else ""
        write_line(f"deleted {key_count(deletion.deleted)}{revision}")
    if deletion.deleted:
        sys.stdout.flush()
        hint.show()


async def _delete_range(
    client: AsyncClient, keys: DeleteRange, holding: list[Fence] | None, hint: UndoHint
) -> DeleteRangeResult:
    await hint.prepare(client)
    done = await delete_atomically(client, keys, holding)
    if done is None:  # nothing was deleted, for example because the range is too large
        hint.is_inexact = True
        done = await client.delete_range(
            start=keys.start, end=keys.end, prefix=keys.prefix, holding=holding
        )
        await hint.advance_to_history(client)
    elif done.revision and isinstance(hint.point, int):
        hint.point = done.revision - 1  # so that the revert keeps the writes since `prepare`
    elif done.deleted and not done.revision:  # a transaction across partitions
        await hint.advance_to_delete(client)
    return done


def _delete_one(key: str, holding: list[Fence] | None) -> None:
    done = call(lambda client: client.delete(os.fsencode(key), holding=holding), quoted_key(key))
    if settings().json:
        write_json({"deleted": int(done.deleted), "revision": done.revision})
    elif done.deleted:
        write_line(f"deleted, revision {done.revision}")
    if not done.deleted:
        raise not_found(key, None)
