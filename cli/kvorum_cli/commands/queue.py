"""``kvorum queue``: work queues for shell scripts.

A worker holds a job until it has finished, and then the job is deleted. If the work fails or the
worker crashes, the job is delivered again, so each job is processed at least once.
``--deliveries-max`` limits the attempts. The worker command is supervised as in ``kvorum lock``,
and is stopped before the job can be redelivered.
"""

import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from datetime import datetime
from typing import get_args

import click

from kvorum import (
    AsyncClient,
    DeadlineExceeded,
    Fence,
    Job,
    JobInfo,
    JobsFailed,
    KvorumError,
    QueueCounts,
)
from kvorum_cli.calls import call
from kvorum_cli.commands.kv import read_value
from kvorum_cli.commands.lock import command_argument, environment, ttl_option, wait_children_option
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.guarded.endpoints import ClusterEndpoints
from kvorum_cli.guarded.held_command import released_after_failure, run_while_held
from kvorum_cli.holding import CommandFence, holding_option
from kvorum_cli.input_files import standard_output
from kvorum_cli.internals.features import JobState
from kvorum_cli.settings import (
    Command,
    CommandGroup,
    Seconds,
    confirm,
    settings,
    show_help_without_subcommand,
)
from kvorum_cli.views.output import (
    age_text,
    as_variable,
    counted,
    escape,
    json_field,
    name_of,
    write_json,
    write_line,
    write_note,
    write_value,
)
from kvorum_cli.views.table import console, print_renderables, table_of
from kvorum_proto.text.quoting import as_typed

SHOWN_VALUE_BYTES = 60
CHECK_NAME = "check the name with 'kvorum queue list'"
JOB_ID = click.IntRange(min=1, max=2**63 - 1)
state_option = click.option(
    "--state", type=click.Choice(get_args(JobState)), help="Only the jobs in this state."
)


@click.group(cls=CommandGroup)
@click.pass_context
def queue(context: click.Context) -> None:
    show_help_without_subcommand(context)


@queue.command(
    cls=Command,
    writes=True,
    examples="""
    kvorum queue push mail 'to: ada'
    kvorum queue push pictures --file ./picture.png
    kvorum queue push mail 'reminder to: ada' --delay 1h
    kvorum queue push mail 'invoice 7' --group ada --key invoice-7
    kvorum queue push imports a.csv --key a.csv --remember 30d
    """,
)
@click.argument("name")
@click.argument("value", required=False)
@click.option("--file", metavar="PATH", help="Read the job from a file, '-' for standard input.")
@click.option("--delay", type=Seconds(zero=True), help="Deliver the job only after this time.")
@click.option("--group", help="Run the jobs of this group one at a time, in order.")
@click.option("--key", help="Replace the waiting job with this key, and do not run beside another.")
@click.option(
    "--remember",
    type=Seconds(),
    help="Ignore later pushes with this --key and --remember for this time.",
)
@holding_option
def push(
    name: str,
    value: str | None,
    file: str | None,
    delay: float | None,
    group: str | None,
    key: str | None,
    remember: float | None,
    holding: list[Fence] | None,
) -> None:
    """Append a job to a queue and print its ID.

    If VALUE is '-', it is read from standard input. If --remember has prevented the job, the
    command succeeds, and the ID in its JSON output is 0.
    """
    if remember is not None and key is None:
        raise click.UsageError("--remember applies to a job's key; give --key too")
    content = read_value("VALUE", value, "--file", file)
    if content is None:
        raise click.UsageError(
            "the job is missing: give its content as VALUE, with --file, or as '-' for standard "
            "input"
        )
    job = call(
        lambda client: client.queue(name_of(name)).put(
            content,
            delay=delay or 0,
            group=None if group is None else name_of(group),
            key=None if key is None else name_of(key),
            remember=remember,
            holding=holding,
        ),
        name,
    )
    if settings().json:
        write_json({"job": job})
    else:
        write_line(f"job {job}" if job else "no job added, because its key is remembered")


@queue.command(
    cls=Command,
    writes=True,
    waits_for="a job",
    examples="""
    kvorum queue pop mail --retry-delay 5s --deliveries-max 10 -- ./send.sh
    kvorum queue pop mail --timeout 1
    """,
)
@click.argument("name")
@command_argument
@ttl_option
@wait_children_option
@click.option(
    "--retry-delay",
    type=Seconds(zero=True),
    default="1s",
    help="Delay the job if COMMAND fails. The delay doubles with each delivery. [1s]",
)
@click.option(
    "--deliveries-max",
    type=click.IntRange(min=1),
    metavar="N",
    help="Keep the job as failed after N deliveries.",
)
def pop(
    name: str,
    command: tuple[str, ...],
    ttl: float,
    wait_children: bool,
    retry_delay: float,
    deliveries_max: int | None,
) -> int:
    """Process the next job of a queue with COMMAND.

    COMMAND reads the job from standard input. If COMMAND fails, the job is delayed; with
    --retry-delay 0, it returns to its original position in the queue. Without COMMAND, the job is
    printed and marked as done. Waits for a job, for at most --timeout if given, and exits with 1 if
    none arrives.

    COMMAND receives the job ID in KVORUM_JOB, its group in KVORUM_JOB_GROUP, and the
    delivery count in KVORUM_DELIVERIES. A count above 1 means that an earlier attempt failed.
    COMMAND runs as with 'kvorum lock', but a job without a group or key fences only the writes
    with --holding.
    """
    if not command:
        standard_output("a command")  # fail before the job is taken

    async def run(client: AsyncClient) -> int:
        source = client.queue(
            name_of(name), ttl=ttl, retry_delay=retry_delay, deliveries_max=deliveries_max
        )
        job = source.take(timeout=settings().timeout)
        try:
            if command:
                return await _work(client, job, name, command, ttl, wait_children, deliveries_max)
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
    deliveries_max: int | None,
) -> int:
    """Run `command` with the job's value on standard input."""
    where = ClusterEndpoints(settings())
    subject = f"the job of {name!r}"

    def describe_failure(taken: Job, code: int) -> str:
        if deliveries_max is None or taken.deliveries < deliveries_max:
            return released_after_failure(subject, code)
        return f"the command failed with exit code {code} in the last delivery of {subject}"

    with tempfile.TemporaryFile() as stdin:

        def variables(taken: Job, fence: CommandFence) -> dict[str, str]:
            # Write the job here, because no other callback runs between taking the job and starting
            # the command.
            stdin.write(taken.value)
            stdin.seek(0)
            return {
                **environment(taken, fence, where),
                "KVORUM_JOB": str(taken.id),
                "KVORUM_JOB_GROUP": as_variable(taken.group or b""),
                "KVORUM_DELIVERIES": str(taken.deliveries),
            }

        return await run_while_held(
            where.after(client, job),
            command,
            name=subject,
            ttl=ttl,
            wait_children=wait_children,
            variables=variables,
            stdin=stdin,
            describe_failure=describe_failure,
        )


def _print(job: Job) -> None:
    if settings().json:
        fields = {"job": job.id, "deliveries": job.deliveries}
        write_json({**fields, **_content(job)})
    else:
        write_value(job.value, raw=False)
    sys.stdout.flush()  # deliver the job before it is marked as done


def _content(job: Job | JobInfo) -> dict[str, object]:
    """Return the JSON fields of a job that can contain any bytes."""
    fields: dict[str, object] = {}
    for name, value in (("group", job.group), ("key", job.key), ("value", job.value)):
        fields.update({name: None} if value is None else json_field(name, value))
    return fields


@queue.command(cls=Command, writes=True, examples="kvorum queue pause mail")
@click.argument("name")
@holding_option
def pause(name: str, holding: list[Fence] | None) -> None:
    """Stop delivering the jobs of a queue.

    Running jobs finish, and 'kvorum queue push' still adds jobs.
    """

    async def run(client: AsyncClient) -> None:
        source = client.queue(name_of(name))
        await source.pause(holding=holding)
        with suppress(KvorumError):  # the pause has succeeded, and needs no read permission
            if await source.counts() == QueueCounts(0, 0, 0, 0, 0, paused=True):
                write_note(f"{as_typed(name)} has no jobs; {CHECK_NAME}")

    call(run, name)
    _report_pause(name, is_paused=True)


@queue.command(cls=Command, writes=True, examples="kvorum queue resume mail")
@click.argument("name")
@holding_option
def resume(name: str, holding: list[Fence] | None) -> None:
    """Deliver the jobs of a paused queue again."""
    if not call(lambda client: client.queue(name_of(name)).resume(holding=holding), name):
        write_note(f"{as_typed(name)} was not paused; {CHECK_NAME}")
    _report_pause(name, is_paused=False)


def _report_pause(name: str, *, is_paused: bool) -> None:
    if settings().json:
        write_json({"paused": is_paused})
    else:
        write_line(f"{'paused' if is_paused else 'resumed'} {as_typed(name)}")


@queue.command(
    cls=Command,
    waits_for="the queue's end",
    examples="kvorum queue wait imports --timeout 1h && ./publish.sh",
)
@click.argument("name")
def wait(name: str) -> None:
    """Wait until a queue has no jobs left.

    Exits with 9 if only failed jobs and those behind them are left, and with 1 if jobs remain after
    --timeout.
    """

    async def run(client: AsyncClient) -> None:
        try:
            await client.queue(name_of(name)).join(timeout=settings().timeout)
        except DeadlineExceeded as error:
            raise Stop(Exit.NOT_FOUND, str(error)) from None
        except JobsFailed as error:
            raise Stop(
                Exit.INCOMPLETE,
                f"{as_typed(name)} has ended with {counted(error.failed, 'failed job')} and "
                f"{counted(error.blocked, 'blocked job')}; see 'kvorum queue list'",
            ) from None

    call(run, name)


@queue.command(cls=Command, examples="kvorum queue size mail")
@click.argument("name")
def size(name: str) -> None:
    """Print the number of unfinished jobs in a queue.

    Running, delayed and blocked jobs are counted, but failed jobs are not.
    """
    count = call(lambda client: client.queue(name_of(name)).size(), name)
    if settings().json:
        write_json({"size": count})
    else:
        write_line(str(count))


@queue.command(
    "list",
    cls=Command,
    examples="""
    kvorum queue list
    kvorum queue list mail
    kvorum queue list mail --state failed
    """,
)
@click.argument("name", required=False)
@state_option
@click.option(
    "--limit",
    type=click.IntRange(min=0),
    default=100,
    show_default=True,
    metavar="N",
    help="The maximum number of jobs or queues; 0 lists all.",
)
def list_jobs(name: str | None, state: JobState | None, limit: int) -> None:
    """List the queues, or the jobs of the queue NAME.

    WORKER shows where a job is running and for how long, or where and when it last failed. Without
    NAME, lists every queue that you may read, with the AGE of its oldest waiting, running or due
    job. '>' marks a lower bound, because the history has been compacted. A blocked job waits for
    an earlier job of its group or key. A failed job halts its group until it is retried or removed.
    """
    if name is not None:
        _list_jobs(name, state, limit)
    elif state is not None:
        raise click.UsageError("--state selects the jobs of one queue; give the queue's NAME")
    else:
        _list_queues(limit)


def _list_queues(limit: int) -> None:
    # One more queue shows whether the list continues.
    found = call(lambda client: client.queues(limit=limit + 1 if limit else 0), "")
    shown = found[: limit or None]
    has_more = len(shown) < len(found)
    if settings().json:
        queues = [asdict(info) | json_field("name", info.name) for info in shown]
        write_json({"queues": queues, "more": has_more})
        return
    numbers = (*get_args(JobState), "consumers")
    table = table_of("NAME", *(f">{number.upper()}" for number in numbers), ">AGE", "STATUS")
    for column in (table.columns[0], table.columns[-1]):
        column.no_wrap = False
        column.overflow = "fold"
    for info in shown:
        table.add_row(
            escape(info.name),
            *(str(getattr(info.counts, number)) for number in numbers),
            age_text(info.age, info.is_older),
            ", ".join(_stoppages(info.counts)) or "-",
        )
    print_renderables(console(settings().color), table)
    if has_more:
        write_line(f"there are more queues; showing the first {limit}, see --limit")


def _stoppages(counts: QueueCounts) -> list[str]:
    """Return the reasons for which jobs do not start even if the queue has workers."""
    reasons = ["paused"] if counts.paused else []
    if counts.halted:
        reasons.append(counted(counts.halted, "halted group"))
    return reasons


def _list_jobs(name: str, state: JobState | None, limit: int) -> None:
    def read[T](convert: Callable[[JobInfo], T]) -> tuple[list[T], bool, QueueCounts]:
        async def run(client: AsyncClient) -> tuple[list[T], bool, QueueCounts]:
            source = client.queue(name_of(name))
            # One more job shows whether the list continues.
            found = source.jobs(state, limit=limit + 1 if limit else 0)
            # Convert each job as it arrives, so that only the printed part of its value is kept.
            rows = [convert(job) async for job in found]
            return rows[: limit or None], 0 < limit < len(rows), await source.counts()

        return call(run, name)

    if settings().json:
        jobs, has_more, counts = read(_json)
        write_json({"jobs": jobs, "counts": asdict(counts), "more": has_more})
        return
    rows, has_more, counts = read(_cells)
    columns = [">JOB", "STATE", ">DELIVERIES", "GROUP", "KEY", "VALUE", "LAST ERROR", "WORKER"]
    for optional in ("GROUP", "KEY"):
        if not any(row[optional] for row in rows):
            columns.remove(optional)
    table = table_of(*columns)
    for column in (table.columns[1], *table.columns[3:]):
        column.no_wrap = False
        column.overflow = "fold"
    for row in rows:
        table.add_row(*(row[heading] for heading in columns))
    print_renderables(console(settings().color), table)
    states = ", ".join(f"{getattr(counts, state)} {state}" for state in get_args(JobState))
    rest = [f"showing the first {limit}, see --limit"] if has_more else []
    write_line("; ".join([states, *_stoppages(counts), *rest]))


def _json(job: JobInfo) -> dict[str, object]:
    fields = asdict(job)
    del fields["id"]
    return {"job": job.id, **fields, **_content(job)}


def _cells(job: JobInfo) -> dict[str, str]:
    state: str = job.state
    if job.due is not None:
        state += f" until {_local_time(job.due)}"
    worker = "-" if job.worker is None else escape(job.worker.encode())
    if job.age is not None:
        worker += f" for {age_text(job.age, job.is_older)}"
    elif job.failed_at is not None:
        worker += f" at {_local_time(job.failed_at)}"
    return {
        ">JOB": str(job.id),
        "STATE": state,
        ">DELIVERIES": str(job.deliveries),
        "GROUP": _shortened(job.group or b""),
        "KEY": _shortened(job.key or b""),
        "VALUE": _shortened(job.value),
        "LAST ERROR": "-" if job.error is None else escape(job.error.encode()),
        "WORKER": worker,
    }


def _shortened(value: bytes) -> str:
    return escape(value[:SHOWN_VALUE_BYTES]) + ("..." if len(value) > SHOWN_VALUE_BYTES else "")


def _local_time(seconds: float) -> str:
    return f"{datetime.fromtimestamp(seconds).astimezone():%Y-%m-%d %H:%M:%S}"


@queue.command(cls=Command, writes=True, examples="kvorum queue remove mail 4711")
@click.argument("name")
@click.argument("job", type=JOB_ID)
@holding_option
def remove(name: str, job: int, holding: list[Fence] | None) -> None:
    """Delete the job with the ID JOB.

    If the job is running, its worker can no longer mark it as done. Exits with 1 if the queue has
    no such job.
    """
    if not call(lambda client: client.queue(name_of(name)).remove(job, holding=holding), name):
        raise Stop(Exit.NOT_FOUND, f"{as_typed(name)} has no job {job}; see 'kvorum queue list'")
    _report("removed", 1)


@queue.command(
    cls=Command,
    writes=True,
    examples="""
    kvorum queue retry mail
    kvorum queue retry mail 4711
    """,
)
@click.argument("name")
@click.argument("job", type=JOB_ID, required=False)
@holding_option
def retry(name: str, job: int | None, holding: list[Fence] | None) -> None:
    """Return the failed jobs to a queue.

    With JOB, return only that job, or end its delay if it is delayed. Exits with 1 if JOB is
    neither failed nor delayed. The delivery count of a failed job is reset to 0.
    """
    count = call(lambda client: client.queue(name_of(name)).retry(job, holding=holding), name)
    if job is not None and not count:
        raise Stop(
            Exit.NOT_FOUND,
            f"{as_typed(name)} has no failed or delayed job {job}; see 'kvorum queue list'",
        )
    _report("retried", count)


@queue.command(
    cls=Command,
    writes=True,
    examples="""
    kvorum queue clear mail --state failed
    kvorum queue clear mail --yes
    """,
)
@click.argument("name")
@state_option
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@holding_option
def clear(name: str, state: JobState | None, yes: bool, holding: list[Fence] | None) -> None:
    """Delete the jobs of a queue, including running ones.

    Asks for confirmation, because 'kvorum revert' cannot bring jobs back.
    """
    if not yes:
        jobs = f"{state} jobs" if state else "jobs"
        confirm(f"Delete all {jobs} of {as_typed(name)}?")
    count = call(lambda client: client.queue(name_of(name)).clear(state, holding=holding), name)
    _report("removed", count)


def _report(action: str, count: int) -> None:
    if settings().json:
        write_json({action: count})
    else:
        write_line(f"{action} {counted(count, 'job')}")
