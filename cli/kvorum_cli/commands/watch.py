"""``kvorum watch``: print each change, or run a command for it.

Each line is flushed immediately. If the reader of the pipe exits, the watch ends without waiting
for the next change. With ``--exec``, commands run sequentially and later changes are queued.

The SDK provides the delivery guarantee: each change arrives once, and in order within its
partition, even across node failures.
"""

import asyncio
import json
import os
import stat
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial
from typing import Any, Literal

import click

from kvorum import AsyncClient, Compacted, Event, Watch
from kvorum_cli.calls import call
from kvorum_cli.commands.kv import optional_bytes
from kvorum_cli.exits import DIED_BY_SIGNAL, OutputClosed, Stop
from kvorum_cli.guarded.endpoints import ClusterEndpoints
from kvorum_cli.guarded.event_command import EventCommand
from kvorum_cli.settings import INT64_MAX, Command, Number, reject_empty_namespace, settings
from kvorum_cli.views.output import (
    as_variable,
    escape,
    json_field,
    json_item,
    json_text,
    write_line,
)

STANDARD_OUTPUT = 1
QUIET_SECONDS = 0.2
"""With ``--batch``, a burst ends after this time without a change."""
BURST_SECONDS_MAX = 2.0
"""A longer burst is divided, so that constant changes cannot postpone the command."""


class StartPosition(Number):
    """A click type for a revision, or a JSON object with one revision per partition."""

    def __init__(self) -> None:
        super().__init__(1)

    def convert(
        self, value: Any, parameter: click.Parameter | None, context: click.Context | None
    ) -> Any:
        if not value.startswith("{"):
            return super().convert(value, parameter, context)
        try:
            places = json.loads(value)
        except (ValueError, RecursionError) as error:
            self.fail(f"{value!r} is not JSON: {error}", parameter, context)
        if not places or not all(map(_is_valid_position, places, places.values(), strict=True)):
            message = f"{value!r} must map each partition number to a revision"
            self.fail(message, parameter, context)
        return places


def _is_valid_position(group: str, revision: object) -> bool:
    return group.isdecimal() and type(revision) is int and 1 <= revision <= INT64_MAX


@click.command(
    cls=Command,
    examples="""
    kvorum watch greeting
    kvorum watch --prefix config/ --from 1
    kvorum watch config --limit 1 && echo "it has changed"
    kvorum watch --prefix upstream/ --batch --exec ./render-and-reload
    kvorum watch app.conf --present --only put --exec \\
    'cat > /etc/app.conf.new && mv /etc/app.conf.new /etc/app.conf && systemctl reload app'
    """,
)
@click.argument("key", required=False)
@click.option("--prefix", metavar="PREFIX", help="Watch all keys with this prefix.")
@click.option(
    "--from",
    "first",
    type=StartPosition(),
    metavar="REVISION",
    help="Start at this revision. Across partitions, give a JSON object with one each. [now]",
)
@click.option("--present", is_flag=True, help="First report each existing key as a put.")
@click.option(
    "--only", type=click.Choice(["put", "delete"]), help="Report only this kind of change."
)
@click.option("--previous", is_flag=True, help="Also print the previous value.")
@click.option("--limit", type=Number(1), metavar="N", help="Exit after N changes.")
@click.option("--exec", "command", metavar="COMMAND", help="Run COMMAND for each change.")
@click.option("--batch", is_flag=True, help="Run COMMAND at the start and once per burst instead.")
def watch(
    key: str | None,
    prefix: str | None,
    first: int | dict[str, int] | None,
    present: bool,
    only: Literal["put", "delete"] | None,
    previous: bool,
    limit: int | None,
    command: str | None,
    batch: bool,
) -> None:
    """Prints one tab-separated line per change: revision, put or delete, key and value, escaped as
    in 'kvorum scan'. Runs until Ctrl-C and survives node failures.

    With --exec, the shell runs COMMAND for each change, one at a time. COMMAND reads the value (or,
    with --output json, the whole event) from standard input. Its environment has KVORUM_EVENT_KIND,
    KVORUM_EVENT_KEY, KVORUM_EVENT_REVISION and KVORUM_ENDPOINTS. If COMMAND fails, the watch exits
    with the same code. After a delete, the value is empty; --only put skips deletes. On SIGTERM or
    Ctrl-C, COMMAND has five seconds to exit.

    With --batch, COMMAND runs once at the start, and then after each burst of changes, which ends
    after 0.2 s without a change or lasts 2 s. It gets only KVORUM_EVENT_REVISION and
    KVORUM_ENDPOINTS, and must read the keys itself. A change during a run causes another run.
    """
    if key is not None and prefix is not None:
        raise click.UsageError("give either KEY or --prefix")
    if present and only == "delete":
        raise click.UsageError("--present reports puts, which --only delete omits; give only one")
    if batch and command is None:
        raise click.UsageError("--batch requires --exec")
    if batch and (first or previous or limit):
        raise click.UsageError("--batch cannot be combined with --from, --previous or --limit")
    if command is not None:
        reject_empty_namespace()  # COMMAND inherits the namespace, and may write
    name = optional_bytes(key)
    stem = optional_bytes(prefix)

    async def follow(client: AsyncClient) -> None:
        where = ClusterEndpoints(settings())
        new_watch = partial(
            client.watch, name, prefix=stem, from_revision=first or 0, previous=previous, only=only
        )
        async with AsyncExitStack() as stack:
            stack.enter_context(ending_with_reader())
            await stack.enter_async_context(where.following(client))
            running = None if command is None else stack.enter_context(EventCommand(command))
            if running is not None and batch:
                async for revision in _bursts(new_watch):
                    await where.refresh(client)
                    await run_for_burst(revision, running, where.variables)
            else:
                await report_each(client, new_watch(), running, where)

    async def report_each(
        client: AsyncClient, watch: Watch, running: EventCommand | None, where: ClusterEndpoints
    ) -> None:
        count = 0
        async for event, is_initial in _events(watch, present=present):
            if running is not None:
                await where.refresh(client)
                retry = _retry_options(event, watch, present=present, is_initial=is_initial)
                await run_for(event, running, retry, where.variables, previous=previous)
            else:
                write_line(event_line(event, previous=previous))
                sys.stdout.flush()
            count += 1
            if count == limit:
                return

    call(follow, key or "")


async def _events(watch: Watch, *, present: bool) -> AsyncIterator[tuple[Event, bool]]:
    """Yield each event, and whether it reports a key that existed when `watch` started."""
    if present:
        async for event in watch.present():
            yield event, True
    async for event in watch:
        yield event, False


async def _bursts(new_watch: Callable[[], Watch]) -> AsyncIterator[int]:
    """Yield the current revision, and then the last revision of each burst of changes."""
    while True:
        # A new watch yields at its start, which covers the changes that were compacted.
        with suppress(Compacted):
            async with new_watch() as watch:
                yield max(watch.places.values()) - 1
                async for event in watch:
                    yield (await _last_of_burst(watch, event)).revision


async def _last_of_burst(watch: Watch, event: Event) -> Event:
    deadline = time.monotonic() + BURST_SECONDS_MAX
    while time.monotonic() < deadline and (later := await watch.next(timeout=QUIET_SECONDS)):
        event = later
    return event


def _retry_options(event: Event, watch: Watch, *, present: bool, is_initial: bool) -> str:
    """Return the options with which a new watch reports `event` again and misses no later one."""
    places = watch.places
    if len(places) > 1:
        place = f"'{json.dumps(places)}'"
    else:
        place = str(min(places.values()) if is_initial else event.revision)
    if is_initial:
        return f"--present --from {place}"
    return f"--from {place}" + (" and without --present" if present else "")


def event_line(event: Event, *, previous: bool) -> str:
    if settings().json:
        return json_text(json_event(event, previous=previous))
    return text_event(event, previous=previous)


def text_event(event: Event, *, previous: bool) -> str:
    cells = [str(event.revision), event.kind, escape(event.key), escape(event.value)]
    if previous and event.previous is not None:
        cells.append(escape(event.previous.value))
    return "\t".join(cells).rstrip("\t")


def json_event(event: Event, *, previous: bool) -> dict[str, object]:
    fields: dict[str, object] = {"kind": event.kind, "revision": event.revision}
    fields |= json_field("key", event.key) if event.item is None else json_item(event.item)
    if previous:
        fields["previous"] = None if event.previous is None else json_item(event.previous)
    return fields


async def run_for(
    event: Event,
    command: EventCommand,
    retry: str,
    cluster: Mapping[str, str],
    *,
    previous: bool,
) -> None:
    """Run `command` for `event`, with the `cluster` variables in its environment.

    If `command` fails, raise Stop and recommend resuming with the options `retry`.
    """
    variables = {
        "KVORUM_EVENT_KIND": event.kind,
        "KVORUM_EVENT_KEY": as_variable(event.key),
        "KVORUM_EVENT_REVISION": str(event.revision),
        **cluster,
    }
    stdin_data = event_line(event, previous=previous).encode() if settings().json else event.value
    code = await command.run(stdin_data, variables)
    _check_exit_code(code, event.revision, f"to retry this event and continue, resume with {retry}")


async def run_for_burst(revision: int, command: EventCommand, cluster: Mapping[str, str]) -> None:
    code = await command.run(b"", {"KVORUM_EVENT_REVISION": str(revision), **cluster})
    _check_exit_code(code, revision, "start it again to retry")


def _check_exit_code(code: int, revision: int, remedy: str) -> None:
    if code:
        code = code if code > 0 else DIED_BY_SIGNAL - code  # -N stands for the signal N
        raise Stop(
            code,
            f"the --exec command failed with exit code {code} at revision {revision}, so the "
            f"watch stopped; {remedy}",
        )


@contextmanager
def ending_with_reader() -> Iterator[None]:
    """Raise OutputClosed in the block when the reader of the standard output pipe exits."""
    if sys.platform == "win32":  # its event loop cannot monitor pipes; the next write fails instead
        yield
        return
    loop = asyncio.get_running_loop()
    body = asyncio.current_task()
    assert body is not None, "a coroutine runs in a task"
    has_left = False

    def leave() -> None:
        nonlocal has_left
        has_left = True
        loop.remove_reader(STANDARD_OUTPUT)
        body.cancel()

    if stat.S_ISFIFO(os.fstat(STANDARD_OUTPUT).st_mode):
        loop.add_reader(STANDARD_OUTPUT, leave)  # a write end is readable only when broken
    try:
        yield
    except asyncio.CancelledError:
        if not has_left:
            raise
        raise OutputClosed from None
    finally:
        loop.remove_reader(STANDARD_OUTPUT)
