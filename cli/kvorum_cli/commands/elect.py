"""``kvorum elect``: run a command while this process is the elected leader.

An election is a lock with a visible holder, so this module builds on ``commands.lock``.
"""

import os
import sys

import click

from kvorum import AsyncClient, Participant
from kvorum_cli.calls import call
from kvorum_cli.commands.lock import (
    command_argument,
    environment,
    taken,
    ttl_option,
    wait_children_option,
    whoami,
)
from kvorum_cli.commands.watch import ending_with_reader
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.guarded.endpoints import ClusterEndpoints
from kvorum_cli.guarded.held_command import FinalStop, run_while_held
from kvorum_cli.settings import Command, reject_empty_namespace, settings
from kvorum_cli.views.output import escape, json_field, name_of, write_json, write_line


@click.command(
    cls=Command,
    waits_for="the leadership",
    examples="""
    kvorum elect scheduler -- ./scheduler
    kvorum elect scheduler --value 10.0.0.1:80 --again -- ./scheduler
    kvorum elect scheduler --observe
    """,
)
@click.argument("name")
@command_argument
@ttl_option
@wait_children_option
@click.option(
    "--value", metavar="TEXT", help="Value to publish as leader. [user, host and process]"
)
@click.option("--again", is_flag=True, help="Campaign again after losing the leadership.")
@click.option("--observe", is_flag=True, help="Print the leader, now and after every change.")
def elect(
    name: str,
    command: tuple[str, ...],
    ttl: float,
    wait_children: bool,
    value: str | None,
    again: bool,
    observe: bool,
) -> int:
    """One of the candidates for NAME is elected. Waits to be elected, for at most --timeout if
    given. COMMAND then runs as with 'kvorum lock': it is stopped if the leadership is lost, and the
    leadership is released when it exits. With --again, the process also waits out cluster outages.
    """
    if observe:
        if command or value is not None or again:
            raise click.UsageError("--observe cannot be used with COMMAND, --value or --again")
        call(lambda client: _observe(client, name), name)
        return Exit.OK
    if not command:
        raise click.UsageError("the command is missing: kvorum elect NAME -- COMMAND")
    reject_empty_namespace()
    where = ClusterEndpoints(settings())
    candidate = whoami().encode() if value is None else os.fsencode(value)
    retried_codes: set[int] = set()  # the exit codes after which --again campaigns again

    async def campaign_once(client: AsyncClient) -> int:
        if again and not retried_codes:
            # Retry only after one request has succeeded, so that wrong endpoints fail early.
            await client.election(name_of(name)).leader()
            retried_codes.update((Exit.LOST, Exit.UNAVAILABLE))
        return await _lead(
            client, name, command, ttl, candidate, where=where, wait_children=wait_children
        )

    while True:
        try:
            # A later campaign also uses the member addresses that earlier ones discovered.
            return call(campaign_once, name, endpoints=where.endpoints if where.learned else "")
        except Stop as stop:
            if stop.code not in retried_codes or isinstance(stop, FinalStop):
                raise


async def _lead(
    client: AsyncClient,
    name: str,
    command: tuple[str, ...],
    ttl: float,
    value: bytes,
    *,
    where: ClusterEndpoints,
    wait_children: bool,
) -> int:
    title = f"the leadership of {name!r}"
    election = client.election(name_of(name), ttl=ttl, timeout=settings().timeout)
    return await run_while_held(
        where.after(client, taken(election.campaign(value), title)),
        command,
        name=title,
        ttl=ttl,
        wait_children=wait_children,
        variables=lambda held, fence: environment(held, fence, where),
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
    return "nobody" if leader is None else f"{leader.token}\t{escape(leader.value)}"


def json_leader(leader: Participant) -> dict[str, object]:
    return {"token": leader.token, **json_field("value", leader.value)}
