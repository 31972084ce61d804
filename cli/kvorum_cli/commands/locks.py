"""``kvorum locks``: find and free a stuck lock."""

from dataclasses import asdict

import click

from kvorum import LockInfo
from kvorum_cli.calls import call
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.settings import Command, CommandGroup, settings, show_help_without_subcommand
from kvorum_cli.views.output import age_text, escape, json_field, name_of, write_json, write_line
from kvorum_cli.views.table import console, print_renderables, table_of
from kvorum_proto.text.quoting import as_typed

SHOWN_OWNER_BYTES = 100


@click.group(cls=CommandGroup)
@click.pass_context
def locks(context: click.Context) -> None:
    show_help_without_subcommand(context)


@locks.command("list", cls=Command, examples="kvorum locks list nightly")
@click.argument("name", required=False)
def list_locks(name: str | None) -> None:
    """List holders and waiters.

    AGE is the time since the client's request; '>' marks a lower bound, because the history has
    been compacted. Without NAME, lists every lock that you may read.
    """
    found = call(lambda client: client.locks(None if name is None else name_of(name)), name or "")
    if settings().json:
        write_json({"locks": [_json(info) for info in found]})
        return
    table = table_of("KIND", "NAME", "STATE", ">TOKEN", ">AGE", "OWNER")
    # Wrap long text, so that a narrow terminal never truncates a token.
    for column in (table.columns[1], table.columns[-1]):
        column.no_wrap = False
        column.overflow = "fold"
    for info in found:
        kind = f"{info.mode} lock" if info.mode else info.kind
        age = age_text(info.age, info.is_older)
        cells = kind, escape(info.name), info.state, str(info.token), age, _owner(info)
        table.add_row(*cells)
    print_renderables(console(settings().color), table)


@locks.command("break", cls=Command, writes=True, examples="kvorum locks break nightly 4711")
@click.argument("name")
@click.argument("token", type=click.IntRange(min=1))
def break_lock(name: str, token: int) -> None:
    """Release the holder that was listed with TOKEN.

    TOKEN is the fencing token that 'kvorum locks list' shows. Exits with 1 if no holder of NAME has
    that token.
    """
    broken = call(lambda client: client.break_lock(name_of(name), token), name)
    if broken is None:
        raise Stop(
            Exit.NOT_FOUND,
            f"no holder of {as_typed(name)} has the token {token}; see 'kvorum locks list'",
        )
    if settings().json:
        write_json(_json(broken))
    else:
        write_line(f"released {escape(broken.name)}, token {token}, owner {_owner(broken)}")


def _json(info: LockInfo) -> dict[str, object]:
    return asdict(info) | json_field("name", info.name) | json_field("owner", info.owner)


def _owner(info: LockInfo) -> str:
    if not info.owner:
        return "-"
    rest = "..." if len(info.owner) > SHOWN_OWNER_BYTES else ""
    return escape(info.owner[:SHOWN_OWNER_BYTES]) + rest
