"""``kvorum bench``: options, progress bar and report. The load generator is in ``load``.

The progress bar is a plain line of text, redrawn four times per second. A rich progress bar would
block the event loop for milliseconds and distort the percentiles.
"""

import sys

import click

from kvorum_cli.commands.load import Plan, Report, measure
from kvorum_cli.settings import Command, Number, Seconds, Size, settings
from kvorum_cli.views.output import write_json, write_line

SECONDS_MAX = 600
BAR_WIDTH = 24


@click.command(
    cls=Command,
    writes=True,
    examples="""
    kvorum bench put --in-flight 256 --seconds 10
    kvorum bench get --in-flight 1
    kvorum bench mixed --value-size 1024 --keys 100000 --output json
    """,
)
@click.argument("operation", type=click.Choice(["put", "get", "mixed"]))
@click.option(
    "--in-flight",
    type=Number(1, 4096),
    default=256,
    show_default=True,
    metavar="N",
    help="Number of concurrent requests.",
)
@click.option(
    "--seconds",
    type=Seconds(SECONDS_MAX),
    default=10.0,
    show_default=True,
    help="Duration of the measurement.",
)
@click.option(
    "--value-size",
    type=Size(0, 1536 << 10),
    default=256,
    show_default=True,
    metavar="BYTES",
    help="Size of each value, such as 4Ki.",
)
@click.option(
    "--keys",
    type=Number(1, 10_000_000),
    default=10_000,
    show_default=True,
    metavar="N",
    help="Number of distinct keys.",
)
@click.option(
    "--warm-up",
    type=Seconds(SECONDS_MAX, zero=True),
    default=1.0,
    show_default=True,
    help="Duration of the warm-up.",
)
@click.option("--keep", is_flag=True, help="Do not delete the keys afterwards.")
def bench(
    operation: str,
    in_flight: int,
    seconds: float,
    value_size: int,
    keys: int,
    warm_up: float,
    keep: bool,
) -> None:
    """Runs puts, linearizable gets, or an equal mix from one client. As in other commands, a
    retried put is not applied twice. Uses keys under kvorum-bench/, writes them first if they are
    to be read, and deletes them at the end.

    Each worker waits for its response before it sends the next request, so latencies are measured
    at the achieved throughput.
    """
    plan = Plan(
        operation=operation,
        in_flight=in_flight,
        seconds=seconds,
        warm_up_seconds=warm_up,
        value_bytes=value_size,
        keys=keys,
        keep=keep,
    )
    progress = draw_bar if sys.stderr.isatty() else None
    report = measure(plan, settings(), progress)
    if settings().json:
        write_json(report.as_json())
    else:
        for line in report_lines(report):
            write_line(line)


def draw_bar(phase: str, share: float, operations: int, per_second: float) -> None:
    """Redraw the progress bar on standard error, or erase it if `phase` is empty."""
    if not phase:
        sys.stderr.write("\r\x1b[K")
    else:
        done = round(BAR_WIDTH * min(share, 1.0))
        bar = "█" * done + "░" * (BAR_WIDTH - done)
        sys.stderr.write(
            f"\r\x1b[K{phase:<10} {bar} {_grouped(operations)} done, {_grouped(per_second)}/s"
        )
    sys.stderr.flush()


def report_lines(report: Report) -> list[str]:
    plan = report.plan
    lines = [
        f"{plan.operation} · {plan.in_flight} in flight · {plan.value_bytes}-byte values · "
        f"{_grouped(plan.keys)} keys · {report.seconds:.1f} s",
        f"{_grouped(report.per_second)} operations/s   {_grouped(report.operations)} done, "
        f"{_grouped(report.failures_total)} failed",
    ]
    if report.operations:
        latencies = (f"{name} {value:.2f} ms" for name, value in report.latencies_ms())
        lines.append("latency   " + "   ".join(latencies))
    lines += [f"failed: {count} x {name}" for name, count in report.failures.most_common()]
    return lines


def _grouped(number: float) -> str:
    return f"{number:,.0f}"
