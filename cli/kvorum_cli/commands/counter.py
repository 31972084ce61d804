"""``kvorum counter``: atomic and striped counters.

An atomic counter is an ordinary key, so ``kvorum incr`` works on it too. A striped counter is
stored across several keys, so that several nodes can process additions.
"""

import click

from kvorum import AsyncClient, Counter, DeadlineExceeded, Fence, Unavailable
from kvorum_cli.calls import call
from kvorum_cli.commands.kv import INT64
from kvorum_cli.holding import holding_option
from kvorum_cli.settings import Command, CommandGroup, settings, show_help_without_subcommand
from kvorum_cli.views.output import name_of, write_json, write_line, write_note

striped_option = click.option(
    "--striped", is_flag=True, help="Use a striped counter; no single key holds its total."
)


@click.group(cls=CommandGroup)
@click.pass_context
def counter(context: click.Context) -> None:
    show_help_without_subcommand(context)


def _counter(client: AsyncClient, name: str, striped: bool) -> Counter:
    return client.counter(name_of(name), mode="striped" if striped else "atomic")


@counter.command(cls=Command, examples="kvorum counter get orders")
@click.argument("name")
@striped_option
def get(name: str, striped: bool) -> None:
    """Print the value of a counter, or 0 if it does not exist."""
    _print(call(lambda client: _counter(client, name, striped).get(), name))


@counter.command(
    cls=Command,
    writes=True,
    examples="""
    kvorum counter add orders
    kvorum counter add orders 12
    kvorum counter add stock -- -3
    """,
)
@click.argument("name")
@click.argument("number", type=INT64, default=1)
@striped_option
@holding_option
def add(name: str, number: int, striped: bool, holding: list[Fence] | None) -> None:
    """Add NUMBER (default 1) to a counter and print the new value.

    With --striped, the printed value may include concurrent additions by other clients.
    """

    async def run(client: AsyncClient) -> int | None:
        if not striped:
            return await client.increment(name_of(name), number, holding=holding)
        chosen = _counter(client, name, striped)
        await chosen.add(number, holding=holding)
        try:
            return await chosen.get()
        # The addition succeeded. Reporting a failure would make the caller add again.
        except DeadlineExceeded, Unavailable:
            return None

    total = call(run, name)
    if total is None:
        write_note(f"added {number}; the sum could not be read")
    else:
        _print(total)


@counter.command("set", cls=Command, writes=True, examples="kvorum counter set orders 0")
@click.argument("name")
@click.argument("number", type=INT64)
@striped_option
@holding_option
def set_number(name: str, number: int, striped: bool, holding: list[Fence] | None) -> None:
    """Set a counter to NUMBER."""
    call(lambda client: _counter(client, name, striped).set(number, holding=holding), name)
    _print(number)


def _print(number: int) -> None:
    if settings().json:
        write_json({"value": number})
    else:
        write_line(str(number))
