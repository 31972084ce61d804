"""The key-value commands: put, get, scan, cas and incr.

Arguments are converted back to the exact bytes that the shell passed, which may not be UTF-8.
Values come from an argument, a file or standard input (``-``). File contents are used unchanged,
including a trailing newline.
"""

import math
import os
import sys
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from kvorum_cli.calls import call_on_keys
from kvorum_cli.commands.env_files import READERS, env_line
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.holding import holding_option
from kvorum_cli.input_files import empty_stream, input_name, is_stream, open_input
from kvorum_cli.internals.keys import (
    REQUEST_BYTES_CEILING,
    Conflict,
    Fence,
    InvalidRequest,
    KeyClient,
    get_with_ttl,
)
from kvorum_cli.settings import STANDARD_INPUT, Command, LeaseId, Number, Seconds, settings
from kvorum_cli.views.output import (
    escape,
    json_item,
    json_text,
    write_all,
    write_json,
    write_line,
    write_note,
    write_value,
)
from kvorum_proto.text.amounts import AmbiguousDuration
from kvorum_proto.text.times import parse_time

if TYPE_CHECKING:
    from kvorum import Item, PutResult

INT64 = Number(-(1 << 63))
REVISION = Number(1)
NAME_LENGTH_MAX = 60
"""An error message shows only the size of a longer key or value."""


stale_option = click.option(
    "--stale",
    type=Seconds(zero=True),
    help="Allow a read from any node that is at most this stale (0: no limit).",
)


match_option = click.option(
    "--match", metavar="GLOB", help="Select only keys that match, such as 'app/*/host'."
)


class Point(click.ParamType):  # type: ignore[type-arg]  # generic since click 8.5 only
    name = "revision or time"

    def convert(
        self, value: Any, parameter: click.Parameter | None, context: click.Context | None
    ) -> int | datetime:
        if value.strip().lstrip("+-").isdigit():
            return REVISION.convert(value, parameter, context)
        try:
            return parse_time(value)
        except AmbiguousDuration as error:
            self.fail(str(error), parameter, context)
        except ValueError as error:
            self.fail(f"{error}, or a revision", parameter, context)


def _note_time(_context: click.Context, _parameter: click.Parameter, value: object) -> object:
    if isinstance(value, datetime):
        write_note(f"reading at {value.isoformat()}")
    return value


at_option = click.option(
    "--at",
    type=Point(),
    callback=_note_time,
    metavar="REVISION|TIME",
    help="Read at this revision or time, such as '10m ago' or 14:05.",
)


def optional_bytes(argument: str | None) -> bytes | None:
    return None if argument is None else os.fsencode(argument)


@click.command(
    cls=Command,
    writes=True,
    examples="""
    kvorum put greeting hello
    kvorum put picture --file ./picture.png
    kvorum put notes - < notes.txt
    kvorum put offset -- -5
    kvorum put session/ada online --ttl 1m
    """,
)
@click.argument("key")
@click.argument("value", required=False)
@click.option("--file", metavar="PATH", help="Read the value from a file, '-' for standard input.")
@click.option("--ttl", type=Seconds(), help="Delete KEY after this time.")
@click.option("--lease", type=LeaseId(), metavar="ID", help="Delete KEY when this lease ends.")
@click.option("--allow-empty", is_flag=True, help="Accept an empty standard input or pipe.")
@holding_option
def put(
    key: str,
    value: str | None,
    file: str | None,
    ttl: float | None,
    lease: int | None,
    allow_empty: bool,
    holding: list[Fence] | None,
) -> None:
    """If VALUE is '-', it is read from standard input. Input is stored unchanged, including a
    trailing newline. A put without --ttl or --lease makes KEY permanent.
    """
    content = read_value("VALUE", value, "--file", file, allow_empty=allow_empty)
    if content is None:
        raise click.UsageError("the value is missing: give VALUE, '-' or --file")
    if ttl is not None and lease is not None:
        raise click.UsageError("give either --ttl or --lease, not both")
    name = os.fsencode(key)
    done = call_on_keys(
        lambda client: client.put(name, content, ttl=ttl, lease=lease, holding=holding),
        quoted_key(key),
    )
    _print_revision(done)


@click.command(
    cls=Command,
    examples="""
    kvorum get greeting
    kvorum get picture --raw > copy.png
    kvorum get greeting --at 2
    kvorum get greeting --at '10m ago'
    kvorum get greeting --stale 1.5
    kvorum get greeting --ttl
    """,
)
@click.argument("key")
@click.option("--raw", is_flag=True, help="Write the exact bytes, without a newline.")
@click.option("--ttl", is_flag=True, help="Print the seconds until KEY expires, or 'none'.")
@at_option
@stale_option
def get(key: str, raw: bool, ttl: bool, at: int | datetime | None, stale: float | None) -> None:
    """A text value is followed by a newline. A binary value is escaped on a terminal and written
    unchanged to a pipe or file. Reads are linearizable unless --stale is given.
    """
    if ttl:
        if raw or at or stale is not None:
            raise click.UsageError("--ttl cannot be combined with --raw, --at or --stale")
        _print_ttl(key)
        return
    name = os.fsencode(key)
    item = call_on_keys(
        lambda client: client.get(name, revision=at or 0, max_staleness=stale), quoted_key(key)
    )
    if item is None:
        raise not_found(key, at)
    if settings().json:
        write_json(json_item(item))
    else:
        write_value(item.value, raw=raw)


def _print_ttl(key: str) -> None:
    name = os.fsencode(key)
    item, remaining = call_on_keys(lambda client: get_with_ttl(client, name), quoted_key(key))
    if item is None:
        raise not_found(key, None)
    seconds = None if remaining is None else math.ceil(remaining)
    if settings().json:
        write_json(json_item(item) | {"ttl": seconds})
    else:
        write_line("none" if seconds is None else str(seconds))


@click.command(
    cls=Command,
    examples="""
    kvorum scan --prefix user/ --limit 10
    kvorum scan --from a --to c --output json
    kvorum scan --prefix user/ --count
    kvorum scan --match 'user/*/email' --at '1h ago'
    kvorum scan --prefix shop/ --env > .env.new && mv .env.new .env
    """,
)
@click.option("--prefix", metavar="PREFIX", help="List only keys with this prefix.")
@click.option("--from", "start", metavar="KEY", help="Start at this key. [the first]")
@click.option("--to", "end", metavar="KEY", help="Stop before this key. [after the last]")
@match_option
@click.option("--limit", type=Number(1), metavar="N", help="List at most N items.")
@click.option("--reverse", is_flag=True, help="List in descending order.")
@click.option("--keys-only", is_flag=True, help="Omit the values.")
@click.option("--count", is_flag=True, help="Print only the number of keys.")
@click.option("--env", is_flag=True, help="Print NAME='VALUE', where NAME omits the prefix.")
@click.option(
    "--env-reader", type=click.Choice(READERS), help="Quote for this reader only. [for both]"
)
@at_option
@stale_option
def scan(
    prefix: str | None,
    start: str | None,
    end: str | None,
    match: str | None,
    limit: int | None,
    reverse: bool,
    keys_only: bool,
    count: bool,
    env: bool,
    env_reader: str | None,
    at: int | datetime | None,
    stale: float | None,
) -> None:
    """Prints one line per item: key, tab, value. Newlines, tabs, backslashes and non-text bytes are
    escaped as \\n, \\t, \\\\ and \\xff. Use --output json to get the exact bytes.

    With --env, prints a .env file for sh and for python-dotenv. Prints
    nothing and fails if no key matches, a key is not a valid name, a value is not text, or the two
    readers need different quoting.

    A scan of any size reads one consistent state of the keys.
    """
    if env_reader and not env:
        raise click.UsageError("--env-reader requires --env")
    if env and (count or keys_only or settings().json):
        raise click.UsageError("--env cannot be combined with --count, --keys-only or -o json")
    if prefix is not None and (start is not None or end is not None):
        raise click.UsageError("give either --prefix or --from and --to")
    if end == "":
        raise click.UsageError("--to is empty; omit it to scan to the last key")
    stem = optional_bytes(prefix)
    first = optional_bytes(start)
    last = optional_bytes(end)
    pattern = optional_bytes(match)

    async def count_keys(client: KeyClient) -> int:
        if pattern is None:
            return await client.count(start=first, end=last, prefix=stem, max_staleness=stale)
        total = 0
        async for _ in client.scan(
            start=first, end=last, prefix=stem, match=pattern, keys_only=True, max_staleness=stale
        ):
            total += 1
        return total

    if count:
        if limit or reverse or keys_only or at:
            raise click.UsageError(
                "--count cannot be combined with --limit, --reverse, --keys-only or --at; "
                "omit those options to count the keys"
            )
        _print_count(call_on_keys(count_keys))
        return

    async def print_items(client: KeyClient) -> None:
        printer = _EnvItems(stem or b"", env_reader) if env else _printer_of_items(keys_only)
        async for item in client.scan(
            start=first,
            end=last,
            prefix=stem,
            match=pattern,
            limit=limit or 0,
            reverse=reverse,
            keys_only=keys_only,
            revision=at or 0,
            max_staleness=stale,
        ):
            printer.add(item)
        printer.end()

    call_on_keys(print_items)


def _print_count(count: int) -> None:
    if settings().json:
        write_json({"count": count})
    else:
        write_line(str(count))


def _printer_of_items(keys_only: bool) -> _TextItems | _JsonItems:
    return _JsonItems(keys_only) if settings().json else _TextItems(keys_only)


class _EnvItems:
    """Prints only after the last item, so that a failed scan yields no partial configuration."""

    def __init__(self, prefix: bytes, reader: str | None) -> None:
        self._prefix = prefix
        self._reader = reader
        self._lines: list[str] = []

    def add(self, item: Item) -> None:
        try:
            line = env_line(item.key.removeprefix(self._prefix), item.value, self._reader)
        except ValueError as error:
            raise Stop(
                Exit.REFUSED, f"cannot print the key {quoted_key(item.key)} as a variable: {error}"
            ) from None
        self._lines.append(line + "\n")

    def end(self) -> None:
        if not self._lines:
            raise Stop(Exit.NOT_FOUND, "no key matches; check the prefix and the namespace")
        write_all(sys.stdout.buffer, "".join(self._lines).encode())


class _TextItems:
    """Prints one line per item as it arrives, so that a scan uses constant memory."""

    def __init__(self, keys_only: bool) -> None:
        self._keys_only = keys_only

    def add(self, item: Item) -> None:
        write_line(item_line(item, keys_only=self._keys_only))

    def end(self) -> None:
        sys.stdout.flush()


class _JsonItems:
    """Prints the key-value pairs of a scan as they arrive, inside a single JSON object."""

    def __init__(self, keys_only: bool) -> None:
        self._keys_only = keys_only
        self._count = 0
        sys.stdout.write('{"items": [')

    def add(self, item: Item) -> None:
        separator = ",\n" if self._count else "\n"
        fields = json_item(item, keys_only=self._keys_only)
        sys.stdout.write(separator + json_text(fields))
        self._count += 1

    def end(self) -> None:
        sys.stdout.write(f'\n], "count": {self._count}}}\n' if self._count else '], "count": 0}\n')


def item_line(item: Item, *, keys_only: bool = False) -> str:
    return escape(item.key) if keys_only else f"{escape(item.key)}\t{escape(item.value)}"


@click.command(
    cls=Command,
    writes=True,
    examples="""
    kvorum cas greeting --expect hello --set bye
    kvorum cas job/17 --expect-absent --set taken
    kvorum cas config --expect-file old.toml --set-file new.toml
    """,
)
@click.argument("key")
@click.option("--expect", metavar="VALUE", help="Require KEY to have this value.")
@click.option("--expect-file", metavar="PATH", help="Require KEY to equal this file's contents.")
@click.option("--expect-absent", is_flag=True, help="Require KEY not to exist.")
@click.option("--set", "value", metavar="VALUE", help="The new value.")
@click.option("--set-file", metavar="PATH", help="Read the new value from this file.")
@click.option("--ttl", type=Seconds(), help="Delete KEY after this time.")
@click.option(
    "--keep-ttl/--no-keep-ttl",
    default=None,
    help="Keep or remove KEY's ttl or lease. If KEY has one, this or --ttl is required.",
)
@holding_option
def cas(
    key: str,
    expect: str | None,
    expect_file: str | None,
    expect_absent: bool,
    value: str | None,
    set_file: str | None,
    ttl: float | None,
    keep_ttl: bool | None,
    holding: list[Fence] | None,
) -> None:
    """The comparison and the write are atomic. Exits with 3 if the comparison fails. One of the
    values may be '-' for standard input.
    """
    if keep_ttl and ttl is not None:
        raise click.UsageError("give either --ttl or --keep-ttl, not both")
    if (expect, expect_file, value, set_file).count(STANDARD_INPUT) > 1:
        raise click.UsageError(
            "only one of the values can be read from standard input; give '-' for either the "
            "expected value or the new value, not both"
        )
    expected = read_value("--expect", expect, "--expect-file", expect_file)
    if (expected is None) != expect_absent:  # neither or both
        raise click.UsageError("give exactly one of --expect, --expect-file and --expect-absent")
    content = read_value("--set", value, "--set-file", set_file)
    if content is None:
        raise click.UsageError("the new value is missing: give --set or --set-file")
    name = os.fsencode(key)
    done = call_on_keys(
        lambda client: _compare_and_set(client, name, content, expected, ttl, keep_ttl, holding),
        quoted_key(key),
    )
    _print_revision(done)


async def _compare_and_set(
    client: KeyClient,
    key: bytes,
    value: bytes,
    expected: bytes | None,
    ttl: float | None,
    keep_ttl: bool | None,
    holding: list[Fence] | None,
) -> PutResult:
    try:
        return await client.compare_and_set(
            key, value, expected=expected, ttl=ttl, keep_ttl=keep_ttl, holding=holding
        )
    except Conflict as conflict:
        current = conflict.current
        if current is None:
            state = "does not exist"
        elif expected is None:
            state = f"exists, with {_shorten(current.value)} at revision {current.mod_revision}"
        else:
            state = f"has {_shorten(current.value)} at revision {current.mod_revision}"
        line = f"conflict: {quoted_key(key)} {state}; nothing was changed"
        raise Stop(Exit.CONFLICT, line) from None
    except InvalidRequest as error:
        if error._rule != "keep_ttl":
            raise
        raise InvalidRequest(
            "the key has a TTL or lease, so nothing was changed; give --keep-ttl to keep its "
            "expiry, --no-keep-ttl to make it permanent, or a new --ttl"
        ) from None


@click.command(
    cls=Command,
    writes=True,
    examples="""
    kvorum incr visits
    kvorum incr stock --by -3 --min 0
    kvorum incr requests/ada --ttl 1m
    """,
)
@click.argument("key")
@click.option("--by", type=INT64, default=1, show_default=True, metavar="N", help="Amount to add.")
@click.option("--min", "minimum", type=INT64, metavar="N", help="Reject a sum below N.")
@click.option("--max", "maximum", type=INT64, metavar="N", help="Reject a sum above N.")
@click.option("--ttl", type=Seconds(), help="If KEY is created, delete it after this time.")
@holding_option
def incr(
    key: str,
    by: int,
    minimum: int | None,
    maximum: int | None,
    ttl: float | None,
    holding: list[Fence] | None,
) -> None:
    """A missing key counts as 0. Exits with 5 if the sum is out of bounds or the value is not a
    decimal 64-bit integer.
    """
    total = call_on_keys(
        lambda client: client.increment(
            os.fsencode(key), by, minimum=minimum, maximum=maximum, ttl=ttl, holding=holding
        ),
        quoted_key(key),
    )
    if settings().json:
        write_json({"value": total})
    else:
        write_line(str(total))


# --- Helpers ---


def read_value(
    argument: str, value: str | None, option: str, file: str | None, allow_empty: bool | None = None
) -> bytes | None:
    """Return the value given as an argument or a file, or None if neither was given.

    `argument` and `option` are the names of `value` and `file` in an error message.
    `allow_empty` is None if the command lacks that option.
    """
    if value is not None and file is not None:
        raise click.UsageError(f"give either {argument} or {option}, not both")
    path = STANDARD_INPUT if value == STANDARD_INPUT else file
    if path is None:
        return optional_bytes(value)
    if allow_empty is None:
        return read_file(path, f"give '' as {argument} for an empty value")
    return read_file(path, None if allow_empty else "use --allow-empty")


def read_file(path: str, remedy: str | None, bytes_max: int = REQUEST_BYTES_CEILING) -> bytes:
    """Return the contents of `path` (``-`` is standard input).

    Raise Stop above `bytes_max`, or with `remedy` for an empty stream, unless `remedy` is None.
    """
    with open_input(path) as file:
        content = file.read(bytes_max + 1)
        if remedy and not content and is_stream(path, file):
            raise empty_stream(path, remedy)
    if len(content) > bytes_max:
        name = input_name(path)
        raise Stop(Exit.REFUSED, f"{name} is too large: the limit is {bytes_max >> 20} MiB")
    return content


def _print_revision(done: PutResult) -> None:
    if settings().json:
        write_json({"revision": done.revision})
    else:
        write_line(f"revision {done.revision}")


def not_found(key: str, at: int | datetime | None) -> Stop:
    when = ""
    if at:
        when = f" at {at.isoformat()}" if isinstance(at, datetime) else f" at revision {at}"
    return Stop(Exit.NOT_FOUND, f"key {quoted_key(key)} not found{when}")


def quoted_key(key: str | bytes) -> str:
    """Format `key` for an error message: escaped and quoted, or only its size if it is long."""
    name = os.fsencode(key)
    shown = escape(name)
    return f"'{shown}'" if len(shown) <= NAME_LENGTH_MAX else f"(a key of {len(name)} bytes)"


def _shorten(value: bytes) -> str:
    shown = escape(value)
    return f"'{shown}'" if len(shown) <= NAME_LENGTH_MAX else f"a value of {len(value)} bytes"
