"""The verb elect: run a command where, and while, this machine leads.

An election is a lock that everybody can see who holds, so everything about the command is as with
``kvorum lock``. What is added: candidates have a value that says who they are, others can observe
who leads, and a service may want to stand again when it was cut off for a while.
"""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING

import click

from kvorum_cli.commands.lock import command_argument, environment, taken, ttl_option, whoami
from kvorum_cli.commands.watch import ending_with_reader
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.settings import Verb, call, settings
from kvorum_cli.views.output import escape, json_field, name_of, write_json, write_line

if TYPE_CHECKING:
    from kvorum import AsyncClient, Participant
    from kvorum_cli.guarded.whereabouts import Whereabouts


@click.command(
    cls=Verb,
    examples="""
    kvorum elect scheduler -- ./scheduler
    kvorum elect scheduler --value 10.0.0.1:80 --again -- ./scheduler
    kvorum elect scheduler --observe
    """,
)
@click.argument("name")
@command_argument
@ttl_option
@click.option("--value", metavar="TEXT", help="Who we are. [user, machine and process]")
@click.option("--again", is_flag=True, help="Stand again when the leadership was lost.")
@click.option("--observe", is_flag=True, help="Print who leads, now and after every change.")
def elect(
    name: str, command: tuple[str, ...], ttl: float, value: str | None, again: bool, observe: bool
) -> int:
    """Run COMMAND while this process leads.

    Of all who do the same for NAME, one leads. Waits until that is this one, for --timeout seconds
    if they are given. Then everything is as with 'kvorum lock': COMMAND is stopped when the
    leadership is lost, and gives it back with its end.
    """
    if observe:
        if command or value is not None or again:
            raise click.UsageError("--observe goes without COMMAND, --value and --again")
        call(lambda client: _observe(client, name), name)
        return Exit.OK
    if not command:
        raise click.UsageError("the command is missing: kvorum elect NAME -- COMMAND")
    from kvorum_cli.guarded.whereabouts import Whereabouts

    where = Whereabouts(settings())
    us = whoami().encode() if value is None else os.fsencode(value)
    overcome: set[int] = set()

    async def stand(client: AsyncClient) -> int:
        if again and not overcome:
            await client.election(name_of(name)).leader()  # fails if there never was a cluster
            overcome.update((Exit.LOST, Exit.UNAVAILABLE))
        return await _lead(client, name, command, ttl, us, where=where)

    while True:
        try:
            return call(stand, name, endpoints=where.endpoints if where.learned else "")
        except Stop as stop:
            if stop.code not in overcome:
                raise


async def _lead(
    client: AsyncClient,
    name: str,
    command: tuple[str, ...],
    ttl: float,
    value: bytes,
    *,
    where: Whereabouts,
) -> int:
    from kvorum_cli.guarded.held_command import run_while_held

    title = f"the leadership of {name!r}"
    election = client.election(name_of(name), ttl=ttl, timeout=settings().timeout)
    return await run_while_held(
        where.after(client, taken(election.campaign(value), title)),
        command,
        name=title,
        ttl=ttl,
        variables=lambda held: environment(held, where),
    )


async def _observe(client: AsyncClient, name: str) -> None:
    with ending_with_reader():
        async for leader in client.election(name_of(name)).observe():
            if settings().json:
                write_json({"leader": None if leader is None else json_leader(leader)})
            else:
                write_line(leader_line(leader))
            sys.stdout.flush()


def leader_line(leader: Participant | None) -> str:
    """Who leads, for people."""
    return "nobody" if leader is None else f"{leader.token}\t{escape(leader.value)}"


def json_leader(leader: Participant) -> dict[str, object]:
    """Who leads, for programs."""
    return {"token": leader.token, **json_field("value", leader.value)}
