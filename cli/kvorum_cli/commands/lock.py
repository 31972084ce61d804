"""``kvorum lock``: run a command under a distributed lock.

This module has the options and acquires the lock; ``guarded.held_command`` supervises the command.
The user and host names are stored with the lock to identify the holder.
"""

import asyncio
import getpass
import os
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import click

from kvorum import AsyncClient, Job, Lock, Locked
from kvorum_cli.calls import call
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.guarded.endpoints import ClusterEndpoints
from kvorum_cli.guarded.held_command import run_while_held
from kvorum_cli.holding import CommandFence
from kvorum_cli.internals.features import has_expired, is_held_by_parent
from kvorum_cli.settings import Command, Seconds, settings
from kvorum_cli.views.output import escape, name_of, write_note

TOKEN_VARIABLE = "KVORUM_FENCING_TOKEN"
QUIET_SECONDS = 1.0
"""How long the CLI waits for a lock or leadership before it prints the current holder."""

command_argument = click.argument(
    "command", nargs=-1, type=click.UNPROCESSED, metavar="-- COMMAND..."
)
ttl_option = click.option(
    "--ttl",
    type=Seconds(),
    default="10s",
    show_default=True,
    help="Time until release if the holder crashes or is disconnected.",
)
wait_children_option = click.option(
    "--wait-children",
    is_flag=True,
    help="Wait for COMMAND's background processes without a time limit.",
)


@click.command(
    cls=Command,
    writes=True,
    waits_for="the lock",
    examples="""
    kvorum lock nightly -- ./job.sh
    kvorum lock nightly --ttl 30s --timeout 5m -- make deploy
    kvorum lock nightly -- sh -c './report | kvorum put report -'
    kvorum lock nightly --no-wait -- ./job.sh || echo "runs elsewhere, or failed"
    kvorum lock nightly -- sh -c 'echo "I hold token $KVORUM_FENCING_TOKEN"'
    """,
)
@click.argument("name")
@command_argument
@ttl_option
@wait_children_option
@click.option("--no-wait", is_flag=True, help="Exit immediately if the lock is held.")
def lock(
    name: str, command: tuple[str, ...], ttl: float, wait_children: bool, no_wait: bool
) -> int:
    """Waiters acquire the lock in order of arrival. Waits for at most --timeout if given, and exits
    with 3 if the lock was not acquired. Otherwise exits with the code of COMMAND.

    When COMMAND exits, its background processes get five more seconds under the lock, or unlimited
    time with --wait-children. Any that remain are reported and terminated, and the lock is
    released.

    If the lock cannot be renewed, COMMAND gets SIGTERM five seconds before the lock expires, or a
    quarter of --ttl if that is less. SIGKILL follows before another client can acquire the lock.
    The exit code is then 7. COMMAND is also killed if it is suspended (Ctrl-Z) beyond --ttl.
    Detached daemons and processes of other users are not terminated.

    A lock cannot stop a write that is in flight, or a paused machine that resumes. Therefore the
    writes of 'kvorum' and of Python programs in COMMAND are fenced: once the lock is lost, they
    exit with 7 or raise LockLost. A daemon that outlives a successful COMMAND writes freely. For
    other resources, COMMAND receives KVORUM_FENCING_TOKEN, which increases with every holder. The
    resource should reject a token smaller than the largest it has seen.
    """
    if not command:
        raise click.UsageError("the command is missing: kvorum lock NAME -- COMMAND")

    async def run(client: AsyncClient) -> int:
        title = f"the lock {name!r}"
        wanted = client.lock(name_of(name), ttl=ttl, timeout=settings().timeout, owner=whoami())
        where = ClusterEndpoints(settings())
        return await run_while_held(
            where.after(client, taken(wanted, title, wait=not no_wait)),
            command,
            name=title,
            ttl=ttl,
            wait_children=wait_children,
            variables=lambda held, fence: environment(held, fence, where),
        )

    return call(run, name)


@asynccontextmanager
async def taken(wanted: Lock, title: str, *, wait: bool = True) -> AsyncIterator[Lock]:
    """Hold `wanted` during the block. `title` describes the lock in messages.

    Raise Stop if the lock is busy and `wait` is false, if the wait times out, or if another client
    has broken the lock (``kvorum locks break``).
    """

    async def report_holder() -> None:
        await asyncio.sleep(QUIET_SECONDS)
        write_note(f"waiting for {title}, held by {await _holder(wanted)}")

    if wait and await is_held_by_parent(wanted):
        raise Stop(
            Exit.REFUSED,
            f"this command runs under {title} already, so it would wait for itself; run it "
            "directly, or after the enclosing command",
        )
    reporter = asyncio.create_task(report_holder()) if sys.stderr.isatty() else None
    try:
        is_ours = await wanted.acquire() if wait else await wanted.try_acquire()
    except Locked:
        is_ours = False
    finally:
        if reporter is not None:
            reporter.cancel()
    if not is_ours:
        raise Stop(Exit.CONFLICT, f"cannot acquire {title}: it is held by {await _holder(wanted)}")
    try:
        yield wanted
        is_expired = has_expired(wanted)
    finally:
        await wanted.release()
    # A renewal or the release can detect a break after the command has ended. An expiry is harmless
    # here, because a command that is still running is stopped before the lock expires.
    if wanted.lost.is_set() and not is_expired:
        raise Stop(Exit.LOST, f"{title} was broken while the command was running")


async def _holder(lock: Lock) -> str:
    holder = await lock.holder()
    return escape(holder.value) if holder is not None and holder.value else "another client"


def environment(held: Lock | Job, fence: CommandFence, where: ClusterEndpoints) -> dict[str, str]:
    return {TOKEN_VARIABLE: str(held.token), **fence.start(held), **where.variables}


def whoami(process: int | None = None) -> str:
    """Return ``user@host, process PID``, by default for this process."""
    try:
        user = getpass.getuser()
    except KeyError, OSError:  # in a container, the UID may have no user name
        user = str(os.getuid())
    return f"{user}@{socket.gethostname()}, process {process or os.getpid()}"
