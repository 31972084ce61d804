"""``kvorum verify``: check that the replicas of each group have the same state.

The cluster runs this check periodically; the command runs it now. A replica that differs from a
quorum is repaired automatically, so a later ``verify`` should pass.
"""

from collections.abc import Sequence
from dataclasses import asdict

import click

from kvorum import AsyncClient, ClusterStatus, StateComparison
from kvorum_cli.calls import call
from kvorum_cli.commands.cluster import check_all_partitions_reachable
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.settings import Command, settings
from kvorum_cli.views.output import write_json, write_line

VERIFY_SECONDS = 60.0
"""The minimum timeout, because hashing all rows is slow. ``--timeout`` can only raise it."""


@click.command(
    cls=Command,
    examples="""
    kvorum verify
    kvorum verify --timeout 600
    """,
)
def verify() -> None:
    """Exits with 3 if replicas differ, with 8 if too few replicas responded or a restore has not
    been copied to a second node, and with 9 if no responding node has a replica of some partition.
    """
    timeout = max(VERIFY_SECONDS, settings().timeout_seconds)

    async def run(client: AsyncClient) -> tuple[Sequence[StateComparison], ClusterStatus]:
        return await client.compare_states(timeout=timeout), await client.cluster_status()

    found, status = call(run)
    print_comparisons(found, as_json=settings().json)
    check_all_partitions_reachable(status.nodes)


def print_comparisons(found: Sequence[StateComparison], *, as_json: bool) -> None:
    """Print each group's result. Raise Stop if replicas differ, or if too few responded."""
    if as_json:
        write_json({"groups": [asdict(comparison) for comparison in found]})
    else:
        for comparison in found:
            write_line(f"group {comparison.group}: {comparison.finding}")
    differing = [str(comparison.group) for comparison in found if comparison.differs]
    if differing:
        raise Stop(
            Exit.CONFLICT,
            f"replicas differ in group {', '.join(differing)}: they do not store the same data; "
            "see docs/operate/repair.md",
        )
    undecided = [str(comparison.group) for comparison in found if not comparison.has_quorum]
    if undecided:
        raise Stop(
            Exit.UNDECIDED,
            f"cannot verify that the replicas of group {', '.join(undecided)} store the same "
            "data, because too few replicas responded; 'kvorum status' shows which nodes are down "
            "or still receive data",
        )
