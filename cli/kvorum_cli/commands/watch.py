"""The verb watch: a line for each change, as it happens.

Lines are flushed one by one, for whoever reads them in a pipe, and the verb ends when that reader
goes away, not only with the next line. A command can be run for each change instead: one after the
other, so none overtakes another, and changes that come meanwhile wait for their turn.

What a watch promises (each change once, in order, whatever node dies) is the work of the SDK.
"""

from __future__ import annotations

import json
import os
import stat
import sys
from contextlib import AsyncExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import click

from kvorum_cli.exits import DIED_BY_SIGNAL, OutputClosed, Stop
from kvorum_cli.settings import INT64_MAX, Number, Verb, call, settings
from kvorum_cli.views.output import escape, json_field, json_item, write_line

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from kvorum import AsyncClient, Event
    from kvorum_cli.guarded.event_command import EventCommand

STANDARD_OUTPUT = 1


class Place(Number):
    """A revision, or the places of a watch as JSON."""

    def __init__(self) -> None:
        super().__init__(1)

    def convert(
        self, value: Any, parameter: click.Parameter | None, context: click.Context | None
    ) -> Any:
        """The number, or the dictionary. Whether it is for the partitions that there are, the SDK
        finds out.
        """
        if not value.startswith("{"):
            return super().convert(value, parameter, context)
        try:
            places = json.loads(value)
        except (ValueError, RecursionError) as error:
            self.fail(f"{value!r} is not JSON: {error}", parameter, context)
        if not places or not all(map(_is_place, places, places.values())):
            complaint = f"{value!r} must have a revision for the number of each partition"
            self.fail(complaint, parameter, context)
        return places


def _is_place(group: str, revision: object) -> bool:
    return group.isdecimal() and type(revision) is int and 1 <= revision <= INT64_MAX


@click.command(
    cls=Verb,
    examples="""
    kvorum watch greeting
    kvorum watch --prefix config/ --from 1
    kvorum watch config --limit 1 && echo "it has changed"
    kvorum watch app.conf --exec 'cat > /etc/app.conf && systemctl reload app'
    """,
)
@click.argument("key", required=False)
@click.option("--prefix", metavar="PREFIX", help="All keys that begin with this.")
@click.option(
    "--from",
    "first",
    type=Place(),
    metavar="REVISION",
    help="Begin with this revision; with several partitions also JSON, one for each. [now]",
)
@click.option("--previous", is_flag=True, help="Show the value before the change as well.")
@click.option("--limit", type=Number(1), metavar="N", help="End after so many changes.")
@click.option("--exec", "command", metavar="COMMAND", help="Run this for each change.")
def watch(
    key: str | None,
    prefix: str | None,
    first: int | dict[str, int] | None,
    previous: bool,
    limit: int | None,
    command: str | None,
) -> None:
    """Print every change of KEY, of a range, or of all keys.

    One line each: revision, put or delete, key, value, with tabs between them and escapes as in
    'kvorum scan'. Goes on until Ctrl-C, whatever node dies.

    A COMMAND is run by the shell. It finds the value on its standard input, or with --output json
    the whole event, and in its environment KVORUM_EVENT_KIND, KVORUM_EVENT_KEY and
    KVORUM_EVENT_REVISION, and the cluster in KVORUM_ENDPOINTS. The first one that fails ends the
    watch, with its exit code.
    """
    if key is not None and prefix is not None:
        raise click.UsageError("give either KEY or --prefix")
    name, stem = (None if one is None else os.fsencode(one) for one in (key, prefix))

    async def follow(client: AsyncClient) -> None:
        from kvorum_cli.guarded.event_command import EventCommand
        from kvorum_cli.guarded.whereabouts import Whereabouts

        count, where = 0, Whereabouts(settings())
        async with AsyncExitStack() as stack:
            stack.enter_context(ending_with_reader())
            await stack.enter_async_context(where.following(client))
            running = None if command is None else stack.enter_context(EventCommand(command))
            watch = client.watch(name, prefix=stem, from_revision=first or 0, previous=previous)
            async for event in watch:
                if running is not None:
                    await where.look(client)
                    await run_for(event, running, watch.places, where.variables, previous=previous)
                else:
                    write_line(event_line(event, previous=previous))
                    sys.stdout.flush()
                count += 1
                if count == limit:
                    return

    call(follow, key or "")


def event_line(event: Event, *, previous: bool) -> str:
    """An event on one line, for people or for programs."""
    if settings().json:
        return json.dumps(json_event(event, previous=previous), ensure_ascii=False)
    return text_event(event, previous=previous)


def text_event(event: Event, *, previous: bool) -> str:
    """An event as cells with tabs between them; empty ones at the end are left out."""
    cells = [str(event.revision), event.kind, escape(event.key), escape(event.value)]
    if previous and event.previous is not None:
        cells.append(escape(event.previous.value))
    return "\t".join(cells).rstrip("\t")


def json_event(event: Event, *, previous: bool) -> dict[str, object]:
    """An event as a JSON object: the item as it is now, or only the key that was deleted."""
    fields: dict[str, object] = {"kind": event.kind, "revision": event.revision}
    fields |= json_field("key", event.key) if event.item is None else json_item(event.item)
    if previous:
        fields["previous"] = None if event.previous is None else json_item(event.previous)
    return fields


async def run_for(
    event: Event,
    command: EventCommand,
    places: dict[int, int],
    cluster: Mapping[str, str],
    *,
    previous: bool,
) -> None:
    """Runs a command for an event, to its end. Raises Stop when it fails, which says where the
    watch was. ``cluster`` are the variables by which the command finds that.
    """
    variables = {
        "KVORUM_EVENT_KIND": event.kind,
        "KVORUM_EVENT_KEY": variable(event.key),
        "KVORUM_EVENT_REVISION": str(event.revision),
        **cluster,
    }
    heard = event_line(event, previous=previous).encode() if settings().json else event.value
    code = await command.run(heard, variables)
    if code:
        code = code if code > 0 else DIED_BY_SIGNAL - code
        place = str(event.revision) if len(places) == 1 else f"'{json.dumps(places)}'"
        raise Stop(
            code,
            f"the command failed with exit code {code} at revision {event.revision}; "
            f"--from {place} goes on there",
        )


def variable(key: bytes) -> str:
    """A key as it is; one with a zero byte, which no variable can hold, in its escaped form."""
    return escape(key) if b"\x00" in key else os.fsdecode(key)


@contextmanager
def ending_with_reader() -> Iterator[None]:
    """Ends its body with OutputClosed when whoever reads our output through a pipe goes away."""
    import asyncio

    loop, body = asyncio.get_running_loop(), asyncio.current_task()
    assert body is not None, "a coroutine runs in a task"
    has_left = False

    def leave() -> None:
        nonlocal has_left
        has_left = True
        loop.remove_reader(STANDARD_OUTPUT)
        body.cancel()

    if stat.S_ISFIFO(os.fstat(STANDARD_OUTPUT).st_mode):
        loop.add_reader(STANDARD_OUTPUT, leave)  # nobody writes to us there: it can only break
    try:
        yield
    except asyncio.CancelledError:
        if not has_left:
            raise
        raise OutputClosed from None
    finally:
        loop.remove_reader(STANDARD_OUTPUT)
