"""``kvorum grow``: add nodes to a running ``kvorum up`` cluster.

The argument is the number of nodes that the cluster should have; removed nodes do not count. The
command adds each new member, starts its process and waits until the data is rebalanced. A
foreground ``kvorum up`` shows the new nodes.

A rerun after an interruption starts the nodes that were added but are not running yet, and leaves
existing members unchanged.
"""

import dataclasses
import os
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Literal

import click

from kvorum import TLS, AsyncClient, Membership
from kvorum_cli.calls import call
from kvorum_cli.commands.member import await_change, remaining_to_converge
from kvorum_cli.commands.up import NODES_MAX
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.internals.features import CATALOG_GROUP
from kvorum_cli.local.cluster import LocalCluster, ManifestNode
from kvorum_cli.settings import DATA_DEFAULT, Command, DataPath, Number, settings, tls_paths
from kvorum_cli.views.output import write_json, write_note


@click.command(
    cls=Command,
    examples="""
    kvorum grow 5
    kvorum grow 7 --data /var/tmp/five
    """,
)
@click.argument("nodes", type=Number(1, NODES_MAX))
@click.option(
    "--data",
    type=DataPath(),
    default=DATA_DEFAULT,
    metavar="DIRECTORY",
    help=f"Data directory of 'kvorum up'. [{DATA_DEFAULT}]",
)
def grow(nodes: int, data: Path) -> None:
    """Adds nodes until there are NODES, while the cluster keeps serving. Returns when the new nodes
    have their share of the data. If interrupted, run it again to resume.
    """
    if settings().endpoints is not None:
        raise click.UsageError("'kvorum grow' uses the cluster in --data: omit --endpoints")
    cluster = LocalCluster.find(data)
    if not cluster.running():
        raise Stop(
            Exit.REFUSED,
            f"the cluster in {data} is not running; 'kvorum up{cluster.data_option}' starts it",
        )
    names = call(
        lambda client: _grow(client, cluster, nodes),
        endpoints=cluster.manifest.endpoints,
        tls=_tls_for(cluster),
    )
    if settings().json:
        write_json({"nodes": len(cluster.manifest.nodes), "joined": names})


def _tls_for(cluster: LocalCluster) -> TLS | Literal[False]:
    """Return the TLS settings for connecting to `cluster`, or False for plaintext.

    By default, the client certificate is the one that ``kvorum up`` issued. A certificate given on
    the command line takes precedence. One from environment variables is used only if the
    configured CA is this cluster's CA, because the shell may be set up for another cluster.
    """
    own = cluster.tls
    chosen = settings()
    if not own:
        return False
    ca, certificate, key = tls_paths(chosen).values()
    is_same_ca = os.path.realpath(ca) == os.path.realpath(own.ca)
    is_given = chosen.tls_certificate or chosen.tls_key
    is_inherited = certificate and is_same_ca
    if is_given or is_inherited:
        return dataclasses.replace(own, certificate=certificate, key=key)
    return own


async def _grow(client: AsyncClient, cluster: LocalCluster, nodes: int) -> list[str]:
    """Add nodes until there are `nodes`. Return the new names once the data is rebalanced."""
    known = await client.membership()
    members = {member.name for member in known.members}
    expected = {newcomer.name for newcomer in known.expected}
    # A node that has run, but that the cluster does not know, has been removed.
    removed = [
        node
        for node in cluster.manifest.nodes
        if (cluster.directory / node.name).exists() and node.name not in members | expected
    ]
    present = [node for node in cluster.manifest.nodes if node not in removed]
    if nodes < len(present):
        raise Stop(
            Exit.USAGE,
            f"the cluster already has {len(present)} nodes and 'kvorum grow' only adds nodes; to "
            f"remove one, run 'kvorum member remove {present[-1].name}'",
        )
    for node in removed:
        cluster.forget(node)
    newcomers = [
        node
        for node in cluster.manifest.grown(nodes).nodes
        if node.joined and node.name not in members
    ]
    for node in newcomers:
        if node.name not in expected:
            await client.add_member(node.name, node.address)
    cluster.grow(nodes, newcomers)
    names = [node.name for node in newcomers]
    done = f"{nodes} nodes; {' and '.join(names) or 'nobody'} joined"

    def missing(membership: Membership) -> str:
        _check_alive(cluster, newcomers)
        return remaining_to_rebalance(membership, stopped=_stopped(cluster))

    await await_change(client, missing, done)
    for name in _stopped(cluster):
        write_note(
            f"{name} is not running (see {cluster.log_of(name)}); 'kvorum up{cluster.data_option} "
            "--detach' starts it"
        )
    return names


def _stopped(cluster: LocalCluster) -> list[str]:
    running = {node.name for node in cluster.running()}
    return [node.name for node in cluster.manifest.nodes if node.name not in running]


def _check_alive(cluster: LocalCluster, newcomers: Sequence[ManifestNode]) -> None:
    """Raise Stop if a new node has exited, because it would never join."""
    stopped = _stopped(cluster)
    for node in newcomers:
        if node.name in stopped:
            raise Stop(
                Exit.UNAVAILABLE,
                f"{node.name} exited; the last line of {cluster.log_of(node.name)}: "
                f"{cluster.last_log_line(node.name)}",
            )


def remaining_to_rebalance(membership: Membership, stopped: Collection[str] = ()) -> str:
    """Describe what remains until all nodes have joined and hold equal shares, or return "".

    The `stopped` nodes keep their replicas, so the balance ignores them.
    """
    if membership.expected:
        return f"{' and '.join(node.name for node in membership.expected)} to join"
    if not membership.settled:
        return remaining_to_converge(membership)
    voters = (member.name for member in membership.members if not member.learner)
    held = {name: 0 for name in voters if name not in stopped}
    for group in membership.groups:
        if group.group != CATALOG_GROUP:
            for name in held.keys() & group.voters:
                held[name] += 1
    return "partitions to move" if max(held.values()) - min(held.values()) > 1 else ""
