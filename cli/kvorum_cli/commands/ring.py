"""``kvorum ring``: show how keys are distributed across nodes, as a table, JSON or SVG.

Like ``kvorum status``, the command queries the nodes directly and needs no quorum.
"""

import dataclasses
import os
from pathlib import Path

import click
from rich.console import Console, RenderableType

from kvorum import AsyncClient
from kvorum_cli.calls import call
from kvorum_cli.commands.cluster import query_nodes
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.settings import Command, UserPath, settings
from kvorum_cli.views.output import json_field, name_of, write_json, write_line, write_value
from kvorum_cli.views.ring_picture import draw
from kvorum_cli.views.ring_view import PartitionView, RingView
from kvorum_cli.views.table import console, print_renderables, side_by_side
from kvorum_proto.files.user_files import STANDARD_STREAM

NODE_COLUMNS = ("NODE", ">REPLICAS", ">LEADERS", ">KEYS")
PARTITION_COLUMNS = (">PARTITION", "TOKENS", "LEADER", "REPLICAS")


@click.command(
    cls=Command,
    examples="""
    kvorum ring
    kvorum ring user/42
    kvorum ring --svg ring.svg
    """,
)
@click.argument("key", required=False)
@click.option(
    "--svg",
    type=UserPath(dir_okay=False, allow_dash=True, path_type=Path),
    metavar="FILE",
    help="Write a diagram to this SVG file, '-' for standard output.",
)
def ring(key: str | None, svg: Path | None) -> None:
    """Lists each node's replicas, leaderships and share of the keys, and each partition's leader
    and replicas. Exits with 4 if no node responds.
    """
    if key is not None and svg is not None:
        raise click.UsageError(
            "--svg draws all partitions and cannot be used with KEY: omit KEY or --svg"
        )
    if key is not None:
        _show_key(key)
        return
    view = call(_fetch_ring)
    if svg == STANDARD_STREAM:
        write_value(draw(view).encode(), raw=True)
        return
    if svg is not None:
        svg.write_text(draw(view), encoding="utf-8")
    if settings().json:
        write_json(json_ring(view))
    elif svg is not None:
        write_line(f"drawn into {svg}")
    else:
        target = console(settings().color)
        print_renderables(target, *ring_parts(target, view))


async def _fetch_ring(client: AsyncClient) -> RingView:
    views = await query_nodes(client, settings())
    statuses = [view.status for view in views if view.status is not None]
    if not statuses:
        raise Stop(Exit.UNAVAILABLE, f"no node answers at {settings().endpoints_or_default}")
    return RingView.of(statuses)


def _show_key(key: str) -> None:
    async def run(client: AsyncClient) -> PartitionView:
        group = (await client.partition_of(name_of(key))).group
        view = await _fetch_ring(client)
        return next(part for part in view.partitions if part.group == group)

    part = call(run, key)
    if settings().json:
        write_json({**json_field("key", os.fsencode(key)), **json_partition(part)})
        return
    leader = part.leader or "none"
    write_line(f"partition {part.group}, leader {leader}, replicas {' '.join(part.replicas)}")


def ring_parts(target: Console, view: RingView) -> list[RenderableType]:
    has_zones = any(node.zone for node in view.nodes)
    has_weights = any(node.weight != 1 for node in view.nodes)
    columns = list(NODE_COLUMNS)
    if has_zones:
        columns.append("ZONE")
    if has_weights:
        columns.append(">WEIGHT")
    nodes = []
    for node in view.nodes:
        row = [node.name, str(node.replicas), str(node.leaders), f"{node.keys:.0%}"]
        if has_zones:
            row.append(node.zone or "-")
        if has_weights:
            row.append(str(node.weight))
        nodes.append(row)
    partitions = [
        (str(part.group), part.tokens, part.leader or "none", " ".join(part.replicas))
        for part in view.partitions
    ]
    return [
        view.summary,
        side_by_side(target, columns, nodes),
        "",
        side_by_side(target, PARTITION_COLUMNS, partitions),
    ]


def json_ring(view: RingView) -> dict[str, object]:
    return {
        "nodes": [dataclasses.asdict(node) for node in view.nodes],
        "partitions": list(map(json_partition, view.partitions)),
    }


def json_partition(part: PartitionView) -> dict[str, object]:
    # The tokens are hex strings, because many JSON parsers cannot represent 64-bit integers.
    return {
        "group": part.group,
        "token_first": f"{part.token_first:016x}",
        "token_last": f"{part.token_last:016x}",
        "leader": part.leader or None,
        "replicas": list(part.replicas),
    }
