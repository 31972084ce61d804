"""The verb lock: run a command that nobody else runs at the same time, on any machine.

What becomes of the command when the lock is lost is told in ``held_command``; here are the options,
and who waits for it. The name of the user and of the machine stand beside the lock for those who
wonder who has it.
"""

from __future__ import annotations

import os
import sys
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import click

from kvorum_cli.exits import Exit, Stop
from kvorum_cli.settings import Seconds, Verb, call, settings
from kvorum_cli.views.output import escape, name_of, write_note

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from kvorum import AsyncClient, Job, Lock
    from kvorum_cli.guarded.whereabouts import Whereabouts

TOKEN_VARIABLE = "KVORUM_FENCING_TOKEN"
QUIET_SECONDS = 1.0
"""Who waits for longer wants to know for whom."""

command_argument = click.argument(
    "command", nargs=-1, type=click.UNPROCESSED, metavar="-- COMMAND..."
)
ttl_option = click.option(
    "--ttl",
    type=Seconds(),
    default=10,
    show_default=True,
    metavar="SECONDS",
    help="How long it outlives a holder that is dead or cut off.",
)


@click.command(
    cls=Verb,
    examples="""
    kvorum lock nightly -- ./job.sh
    kvorum lock nightly --ttl 30 --timeout 60 -- make deploy
    kvorum lock nightly --no-wait -- ./job.sh || echo "runs elsewhere, or failed"
    kvorum lock nightly -- sh -c 'echo "I hold token $KVORUM_FENCING_TOKEN"'
    """,
)
@click.argument("name")
@command_argument
@ttl_option
@click.option("--no-wait", is_flag=True, help="Give up at once when somebody has the lock.")
def lock(name: str, command: tuple[str, ...], ttl: float, no_wait: bool) -> int:
    """Run COMMAND while holding the lock NAME.

    Who asks first gets it first. Waits for its turn, for --timeout seconds if that is given; exits
    with 3 when others had the lock for so long, else with the code of COMMAND.

    The lock is kept while COMMAND runs, and free when it has ended, with all that it started. If
    the cluster is out of reach for too long, COMMAND gets SIGTERM when a quarter of --ttl is left
    (five seconds at most), and SIGKILL before anybody else can get the lock; the exit code is 7. A
    COMMAND that is suspended (Ctrl-Z) for longer than --ttl is killed as well.

    No lock can stop a write that is on its way already, nor a machine that stood still. For these
    COMMAND finds a number in KVORUM_FENCING_TOKEN that is greater than that of every holder before:
    let what the lock protects refuse a smaller one than it has seen.
    """
    if not command:
        raise click.UsageError("the command is missing: kvorum lock NAME -- COMMAND")
    from kvorum_cli.guarded.held_command import run_while_held
    from kvorum_cli.guarded.whereabouts import Whereabouts

    async def run(client: AsyncClient) -> int:
        timeout, title = settings().timeout, f"the lock {name!r}"
        wanted = client.lock(name_of(name), ttl=ttl, timeout=timeout, owner=whoami())
        where = Whereabouts(settings())
        return await run_while_held(
            where.after(client, taken(wanted, title, wait=not no_wait)),
            command,
            name=title,
            ttl=ttl,
            variables=lambda held: environment(held, where),
        )

    return call(run, name)


@asynccontextmanager
async def taken(wanted: Lock, title: str, *, wait: bool = True) -> AsyncIterator[Lock]:
    """A lock or a leadership, when it is our turn; on a terminal it is said whom we wait for.

    Raises Stop when others have it for longer than we want to wait.
    """
    import asyncio

    from kvorum import Locked

    async def tell() -> None:
        await asyncio.sleep(QUIET_SECONDS)
        write_note(f"waiting for {title}, which {await _holder(wanted)} has")

    telling = asyncio.create_task(tell()) if sys.stderr.isatty() else None
    try:
        is_ours = await wanted.acquire() if wait else await wanted.try_acquire()
    except Locked:
        is_ours = False
    finally:
        if telling is not None:
            telling.cancel()
    if not is_ours:
        raise Stop(Exit.CONFLICT, f"{await _holder(wanted)} has {title}")
    try:
        yield wanted
    finally:
        await wanted.release()


async def _holder(lock: Lock) -> str:
    """Who has a lock, in its own words; it may have gone by now, or have said nothing."""
    holder = await lock.holder()
    return escape(holder.value) if holder is not None and holder.value else "somebody else"


def environment(held: Lock | Job, where: Whereabouts) -> dict[str, str]:
    """What a command finds in its environment while something is held for it."""
    return {TOKEN_VARIABLE: str(held.token), **where.variables}


def whoami(process: int | None = None) -> str:
    """Who runs this, or another process, in the words of an administrator."""
    import getpass
    import socket

    try:
        user = getpass.getuser()
    except (KeyError, OSError):  # in a container, a user may have nothing but a number
        user = str(os.getuid())
    return f"{user}@{socket.gethostname()}, process {process or os.getpid()}"
