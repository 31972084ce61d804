"""``kvorum up`` and ``kvorum down``: start and stop a local cluster.

``up`` runs in the foreground and shows the node table. Ctrl-C, SIGTERM or SIGHUP stops the nodes
gracefully. ``up --detach`` returns once the cluster is serving. In both cases the next ``up``
resumes from the data directory.

A crashed node is shown with its last log line. ``up --detach`` in a second shell restarts the node.
``up`` exits when no node is left.
"""

import asyncio
from pathlib import Path

import click

from kvorum_cli.exits import Exit, Stop
from kvorum_cli.local.cluster import ClusterOptions, LocalCluster, ManifestNode, lock_directory
from kvorum_cli.local.supervisor import run_detached, run_in_foreground
from kvorum_cli.settings import DATA_DEFAULT, Command, DataPath, Number, settings
from kvorum_cli.views.output import write_json, write_line, write_note
from kvorum_proto.agreement import PROTOCOLS, REPLICAS_DEFAULT_HELP

NODES_MAX = 15


@click.command(
    cls=Command,
    examples="""
    kvorum up
    kvorum up --nodes 5 --base-port 7500 --data /var/tmp/five
    kvorum up --nodes 5 --consensus paxos --write-quorum 2
    kvorum up --detach && kvorum put greeting hello; kvorum down
    """,
)
@click.option("--nodes", type=Number(1, NODES_MAX), metavar="N", help="Number of nodes. [3]")
@click.option(
    "--data",
    type=DataPath(),
    default=DATA_DEFAULT,
    metavar="DIRECTORY",
    help=f"Directory for data and logs. [{DATA_DEFAULT}]",
)
@click.option(
    "--base-port",
    type=Number(1, 65_535),
    metavar="PORT",
    help="Port of the first node; the others use the following ports. [7400]",
)
@click.option("--detach", is_flag=True, help="Run in the background; return once it is serving.")
@click.option("--partitions", type=Number(1), metavar="N", help="Partitions of a new cluster. [1]")
@click.option(
    "--replicas",
    type=Number(1),
    metavar="N",
    help=f"Replicas of each partition of a new cluster. [{REPLICAS_DEFAULT_HELP}]",
)
@click.option(
    "--consensus",
    type=click.Choice(PROTOCOLS),
    help="Consensus protocol of a new cluster; paxos is Multi-Paxos. [raft]",
)
@click.option(
    "--write-quorum",
    type=Number(0),
    metavar="N",
    help="With paxos: replicas that must store a write before it is acknowledged. [a majority]",
)
@click.option(
    "--dns", is_flag=True, help="Serve DNS on each node's port plus 53, also on later starts."
)
@click.option(
    "--tls/--no-tls",
    default=None,
    help="Enable or disable TLS, also for later starts. Certificates are created automatically.",
)
@click.option(
    "--dashboard-editing",
    type=click.Choice(("on", "off")),
    help="Whether the dashboard can write keys, also on later starts. [off]",
)
def up(
    nodes: int | None,
    data: Path,
    base_port: int | None,
    detach: bool,
    partitions: int | None,
    replicas: int | None,
    consensus: str | None,
    write_quorum: int | None,
    dns: bool,
    tls: bool | None,
    dashboard_editing: str | None,
) -> None:
    """If --data already contains a cluster, it restarts with its original settings and the highest
    feature level, unless KVORUM_INITIAL_LEVEL is lower. Node options are read from the environment:
    KVORUM_LOG_LEVEL=debug kvorum up.

    The directory has each node's data, log and process ID: n1/, n1.log and n1.pid. To restart a
    crashed node, run 'kvorum up --detach' in a second shell. With TLS, load the client's settings
    with '. kvorum-data/client.env'.
    """
    if settings().endpoints is not None:
        raise click.UsageError("'kvorum up' starts its own cluster: omit --endpoints")
    wanted = ClusterOptions(
        nodes=nodes,
        base_port=base_port,
        partitions=partitions,
        replicas=replicas,
        consensus=consensus,
        write_quorum=write_quorum,
        dns=dns,
        tls=tls,
        dashboard_editing=dashboard_editing,
    )
    with lock_directory(data) as directory_lock:
        cluster = LocalCluster.prepare(data, wanted)
        missing = _missing(cluster, detach=detach)
        if detach:
            asyncio.run(run_detached(cluster, missing, settings(), directory_lock))
        else:
            asyncio.run(run_in_foreground(cluster, settings(), directory_lock))


def _missing(cluster: LocalCluster, *, detach: bool) -> list[ManifestNode]:
    """Return the nodes that are not running. Raise Stop if all are running, or if some are and
    `detach` is false.
    """
    left_out = cluster.exclude_lost_nodes()
    if left_out:
        write_note(
            f"{', '.join(left_out)} left out: the cluster was recovered without them; "
            "'kvorum grow' adds new nodes"
        )
    running = cluster.processes()
    missing = [node for node in cluster.manifest.nodes if node.name not in running]
    can_start_others = detach and missing
    if running and not can_start_others:
        names = ", ".join(f"{name} (pid {min(pids)})" for name, pids in running.items())
        option = cluster.data_option
        rest = f"; 'kvorum up --detach{option}' starts the others" if missing else ""
        raise Stop(
            Exit.REFUSED,
            f"the cluster in {cluster.directory} is already running: {names}; to stop it, run "
            f"'kvorum down{option}'{rest}",
        )
    return missing


@click.command(
    cls=Command,
    examples="""
    kvorum down
    kvorum down --data /var/tmp/five
    """,
)
@click.option(
    "--data",
    type=DataPath(),
    default=DATA_DEFAULT,
    metavar="DIRECTORY",
    help=f"Data directory of 'kvorum up'. [{DATA_DEFAULT}]",
)
def down(data: Path) -> None:
    """The data is kept. Works from any shell, even if 'up' was killed. A node that does not stop
    within six seconds is killed. Exits with 1 if no node is running.
    """
    cluster = LocalCluster.find(data)
    with lock_directory(data):
        running = [node.name for node in cluster.running()]
        killed = asyncio.run(cluster.stop())
    if settings().json:
        write_json({"stopped": running, "killed": killed})
    elif running:
        write_line(f"stopped {', '.join(running)}; the data stays in {data}")
    if killed:
        write_note(f"{', '.join(killed)} did not stop in time and had to be killed")
    if not running:
        raise Stop(Exit.NOT_FOUND, f"no node of the cluster in {data} is running")
