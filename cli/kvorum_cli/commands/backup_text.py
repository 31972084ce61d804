"""The wording and the argument that the ``backup`` commands share."""

from pathlib import Path
from typing import Any

import click

from kvorum_cli.internals.archive import is_archive
from kvorum_cli.settings import (
    UserPath,
)


class _Source(UserPath):
    """Converts a backup file to a `Path`, and leaves the location of an archive as a string."""

    def convert(
        self, value: Any, parameter: click.Parameter | None, context: click.Context | None
    ) -> Any:
        return value if is_archive(value) else super().convert(value, parameter, context)


BACKUP_FILE = _Source(exists=True, dir_okay=False, allow_dash=True, path_type=Path)


def items_text(items: int) -> str:
    return f"{items:,} {'item' if items == 1 else 'items'}"


def revisions_text(revisions: dict[int, int]) -> str:
    """Describe the revisions of a backup.

    >>> revisions_text({1: 18}), revisions_text({1: 18, 2: 9})
    ('revision 18', 'the revisions of 2 partitions')
    """
    if len(revisions) == 1:
        return f"revision {next(iter(revisions.values()))}"
    return f"the revisions of {len(revisions)} partitions"


def partitioning_warnings(before: int, after: int) -> tuple[str, ...]:
    """Return the lines of a warning if a restore divides one partition into several."""
    if not before == 1 < after:
        return ()
    return (
        f"warning: with {after} partitions instead of one, these uses stop working:",
        "  etcd's clients: they need --etcd-tag NAME, and see only keys that start with {NAME}",
        "  txn on keys without a common tag: use a transaction",
        "  reads and watches of a range at a revision number, unless its keys have a common tag",
        "  watches that rely on the order of changes to keys without a common tag",
    )
