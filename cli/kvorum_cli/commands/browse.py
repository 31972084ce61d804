"""The commands that find keys: ls and du."""

import os
from collections.abc import AsyncIterator
from dataclasses import dataclass

import click

from kvorum import AsyncClient, Item
from kvorum_cli.calls import call
from kvorum_cli.commands.kv import stale_option
from kvorum_cli.settings import Command, Number, settings
from kvorum_cli.views.output import escape, json_field, write_json, write_line
from kvorum_proto.text.amounts import human_size


def _check_delimiter(_context: click.Context, _parameter: click.Parameter, value: str) -> bytes:
    if not value:
        raise click.UsageError("--delimiter is empty; give a separator such as /")
    return os.fsencode(value)


_delimiter_option = click.option(
    "--delimiter",
    default="/",
    callback=_check_delimiter,
    metavar="TEXT",
    help="Separator between the levels of a key. [/]",
)


@click.command(
    cls=Command,
    examples="""
    kvorum ls
    kvorum ls config/
    kvorum ls user: --delimiter : --limit 100 --after user:ada:
    """,
)
@click.argument("prefix", default="")
@_delimiter_option
@click.option("--limit", type=Number(1), metavar="N", help="List at most N entries.")
@click.option("--after", metavar="KEY", help="Resume after this entry.")
@stale_option
def ls(
    prefix: str, delimiter: bytes, limit: int | None, after: str | None, stale: float | None
) -> None:
    """Lists the keys that start with PREFIX. Keys with a further delimiter are combined into one
    line, which ends with the delimiter. Keys are escaped as in 'kvorum scan'.
    """
    if after and not after.startswith(prefix):
        raise click.UsageError(
            "the value of --after must start with PREFIX; "
            "pass the last line that the previous listing printed"
        )
    stem = os.fsencode(prefix)
    last = os.fsencode(after or "")

    async def print_entries(client: AsyncClient) -> None:
        as_json = settings().json
        entries = client.list_level(
            stem, delimiter, after=last, limit=limit or 0, keys_only=True, max_staleness=stale
        )
        async for entry in entries:
            if as_json:
                write_json({**json_field("key", entry.key), "is_prefix": entry.is_prefix})
            else:
                write_line(escape(entry.key))

    call(print_entries)


@dataclass(slots=True)
class Usage:
    """The number of keys with a prefix, and the total size of these keys and their values."""

    prefix: bytes
    keys: int = 0
    size_bytes: int = 0


@click.command(
    cls=Command,
    examples="""
    kvorum du --human
    kvorum du config/ --depth 2 | sort -k2 -n
    """,
)
@click.argument("prefix", default="")
@_delimiter_option
@click.option(
    "--depth", type=Number(0), default=1, metavar="N", help="Show N levels below PREFIX. [1]"
)
@click.option("--human", is_flag=True, help="Show sizes with units, such as 1.2 MB.")
@stale_option
def du(prefix: str, delimiter: bytes, depth: int, human: bool, stale: float | None) -> None:
    """Prints one tab-separated line per prefix below PREFIX: keys, bytes and prefix. The last line
    is the total. The bytes are those of the current keys and values, all of which are read.
    """
    stem = os.fsencode(prefix)

    async def print_usage(client: AsyncClient) -> None:
        as_json = settings().json
        items = client.scan(prefix=stem, max_staleness=stale)
        async for usage in usage_by_prefix(items, stem, delimiter, depth):
            if as_json:
                name = json_field("prefix", usage.prefix)
                write_json({**name, "keys": usage.keys, "bytes": usage.size_bytes})
            else:
                size = human_size(usage.size_bytes) if human else usage.size_bytes
                label = "total" if usage.prefix == stem else escape(usage.prefix)
                write_line(f"{usage.keys}\t{size}\t{label}")

    call(print_usage)


async def usage_by_prefix(
    items: AsyncIterator[Item], prefix: bytes, delimiter: bytes, depth: int
) -> AsyncIterator[Usage]:
    """Yield the usage of `prefix` and of its folders down to `depth` levels, children first.

    `items` must be sorted by key, so that a folder is complete at the first key outside it.
    """
    path = [Usage(prefix)]  # the folders that contain the current key, outermost first
    async for item in items:
        while not item.key.startswith(path[-1].prefix):
            yield path.pop()
        while len(path) <= depth and (end := item.key.find(delimiter, len(path[-1].prefix))) >= 0:
            path.append(Usage(item.key[: end + len(delimiter)]))
        for usage in path:
            usage.keys += 1
            usage.size_bytes += len(item.key) + len(item.value)
    while path:
        yield path.pop()
