"""``kvorum queue``: work queues for shell scripts.

A worker holds a job until it has finished, and then the job is deleted. If the work fails or the
worker crashes, the job returns to its original position, so each job is processed at least once.
The worker command is supervised as in ``kvorum lock``: it is stopped before the job can be
redelivered.
"""

from __future__ import annotations

import sys
import tempfile

import click

from kvorum import AsyncClient, DeadlineExceeded, Job
from kvorum_cli.commands.kv import read_value
from kvorum_cli.commands.lock import command_argument, environment, ttl_option, wait_children_option
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.guarded.endpoints import ClusterEndpoints
from kvorum_cli.guarded.held_command import run_while_held
from kvorum_cli.settings import Command, CommandGroup, call, settings, show_help_without_subcommand
from kvorum_cli.views.output import json_field, name_of, write_json, write_line, write_value


@click.group(cls=CommandGroup)
@click.pass_context
def queue(context: click.Context) -> None:
    """Add jobs to queues and process them."""
    show_help_without_subcommand(context)


@queue.command(
    cls=Command,
    examples="""
    kvorum queue push mail 'to: ada'
    kvorum queue push pictures --file ./picture.png
    """,
)
@click.argument("name")
@click.argument("value", required=False)
@click.option("--file", metavar="PATH", help="Read the job from a file, '-' for standard input.")
def push(name: str, value: str | None, file: str | None) -> None:
    """Append a job to a queue and print its ID.

    If VALUE is '-', it is read from standard input.
    """
    content = read_value("VALUE", value, "--file", file)
    if content is None:
        raise click.UsageError(
            "the job is missing: give its content as VALUE, with --file, or as '-' for standard "
            "input"
        )
    job = call(lambda client: client.queue(name_of(name)).put(content), name)
    if settings().json:
        write_json({"job": job})
    else:
        write_line(f"job {job}")


@queue.command(
    cls=Command,
    waits_for="a job",
    examples="""
    kvorum queue pop mail -- ./send.sh
    kvorum queue pop mail --timeout 1
    while kvorum queue pop mail -- ./send.sh; do :; done
    """,
)
@click.argument("name")
@command_argument
@ttl_option
@wait_children_option
def pop(name: str, command: tuple[str, ...], ttl: float, wait_children: bool) -> int:
    """Process the next job of a queue with COMMAND.

    COMMAND reads the job from standard input. If it fails, the job returns to its original
    position. Without COMMAND, the job is printed and marked as done. Waits for a job, for at most
    --timeout if given, and exits with 1 if none arrives.

    COMMAND receives the job ID in KVORUM_JOB and the delivery count in KVORUM_DELIVERIES. A count
    above 1 means that an earlier attempt failed.
    """

    async def run(client: AsyncClient) -> int:
        job = client.queue(name_of(name), ttl=ttl).take(timeout=settings().timeout)
        try:
            if command:
                return await _work(client, job, name, command, ttl, wait_children)
            async with job:
                _print(job)
        except DeadlineExceeded as error:
            raise Stop(Exit.NOT_FOUND, str(error)) from None
        return Exit.OK

    return call(run, name)


async def _work(
    client: AsyncClient,
    job: Job,
    name: str,
    command: tuple[str, ...],
    ttl: float,
    wait_children: bool,
) -> int:
    """Run `command` for `job`, an item taken from a queue, with its value on standard input."""
    where = ClusterEndpoints(settings())
    with tempfile.TemporaryFile() as stdin:

        def variables(taken: Job) -> dict[str, str]:
            stdin.write(taken.value)
            stdin.seek(0)
            return {
                **environment(taken, where),
                "KVORUM_JOB": str(taken.id),
                "KVORUM_DELIVERIES": str(taken.deliveries),
            }

        return await run_while_held(
            where.after(client, job),
            command,
            name=f"the job of {name!r}",
            ttl=ttl,
            wait_children=wait_children,
            variables=variables,
            stdin=stdin,
            must_succeed=True,
        )


def _print(job: Job) -> None:
    if settings().json:
        fields = {"job": job.id, "deliveries": job.deliveries}
        write_json({**fields, **json_field("value", job.value)})
    else:
        write_value(job.value, raw=False)
    sys.stdout.flush()  # deliver the job before it is marked as done


@queue.command(cls=Command, examples="kvorum queue size mail")
@click.argument("name")
def size(name: str) -> None:
    """Print the number of unfinished jobs in a queue."""
    count = call(lambda client: client.queue(name_of(name)).size(), name)
    if settings().json:
        write_json({"size": count})
    else:
        write_line(str(count))
