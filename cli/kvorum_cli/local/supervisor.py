"""Start and monitor a local cluster for ``kvorum up``.

Each node's status and process are polled. In the foreground on a terminal, the table is redrawn in
place. Otherwise it is printed once, when the cluster is serving. In the foreground, one line then
follows for each change of a node's role or state.

The nodes started here are stopped on return, even after an exception. Only :func:`run_detached`
can leave them running, and it never stops nodes that were already running.
"""

import asyncio
import shutil
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import datetime
from pathlib import Path

from rich.console import Group, RenderableType
from rich.live import Live
from rich.text import Text

from kvorum import (
    DEFAULT_ENDPOINTS,
    AsyncClient,
    KvorumError,
    NodeStatus,
    PermissionDenied,
    Unauthenticated,
    __version__,
)
from kvorum_cli.exits import DIED_BY_SIGNAL, Exit, Stop
from kvorum_cli.local.cluster import LocalCluster, ManifestNode
from kvorum_cli.local.level import raise_level
from kvorum_cli.settings import Settings
from kvorum_cli.signals import available_signals, handling_signals
from kvorum_cli.views.groups import known_groups, write_quorum_line
from kvorum_cli.views.output import write_json, write_line, write_note
from kvorum_cli.views.table import (
    HEALTHY,
    NodeView,
    console,
    headline,
    node_table,
    print_renderables,
)
from kvorum_proto.text.quoting import as_typed
from kvorum_proto.wire.rules import FROZEN_ALARM

NO_PERMISSIONS_HINT = (
    "auth is enabled and you have no permissions: set KVORUM_USER and KVORUM_PASSWORD_FILE, or "
    "see 'Locked out' in docs/operate/security.md"
)
REFRESH_SECONDS = 0.5
STATUS_SECONDS = 1.0
START_SECONDS_MAX = 60.0
DOWN = "down"
STARTING = "starting"
RUNNING = "running"
"""The state of a node that is up, but whose status the CLI has no permission to read."""
SERVING = (FROZEN_ALARM, HEALTHY, "catching up", RUNNING)
STOP_SIGNALS = available_signals("SIGINT", "SIGTERM", "SIGHUP")


class StatusPoller:
    def __init__(self, cluster: LocalCluster, client: AsyncClient) -> None:
        self._cluster = cluster
        self._client = client
        self._seen: set[str] = set()
        """The nodes that have responded since they were started."""
        self._has_served = False

    async def poll(self) -> list[NodeView]:
        """Query the status of every node, in the order of ``cluster.json``.

        When the cluster first serves, also raise its feature level.
        """
        self._cluster.refresh()
        running = {node.name for node in self._cluster.running()}
        views = await asyncio.gather(
            *(self._poll_node(node, node.name in running) for node in self._cluster.manifest.nodes)
        )
        # Hide nodes that exited because they were removed from the cluster.
        members = {member.name for view in views if view.status for member in view.status.members}
        if members:
            views = [view for view in views if view.state != DOWN or view.name in members]
        self._seen -= {view.name for view in views if view.state == DOWN}
        self._seen |= {view.name for view in views if view.status is not None}
        if not self._has_served and serves(views):
            self._has_served = True
            await raise_level(self._client, [view.status for view in views if view.status])
        return views

    async def _poll_node(self, node: ManifestNode, is_running: bool) -> NodeView:
        if not is_running:
            return NodeView(node.name, node.address, None, DOWN)
        try:
            status = await self._client.status(node.address, timeout=STATUS_SECONDS)
        except Unauthenticated, PermissionDenied:
            return NodeView(node.name, node.address, None, RUNNING)
        except KvorumError:
            problem = "not answering" if node.name in self._seen else STARTING
            return NodeView(node.name, node.address, None, problem)
        return NodeView(node.name, node.address, status)


def serves(views: Sequence[NodeView]) -> bool:
    """Return whether every node is up, has no alarm, and knows the partitions and the leaders of
    its groups. A node in the state `RUNNING` is assumed to be serving.
    """
    # A new node updates the partitions in its status only periodically, so it may report leaders
    # before it reports any partition.
    return all(
        view.state in SERVING and (view.status is None or view.status.partitions) for view in views
    )


async def run_detached(
    cluster: LocalCluster,
    missing: Sequence[ManifestNode],
    settings: Settings,
    directory_lock: ExitStack,
) -> None:
    """Start the `missing` nodes, release `directory_lock`, and wait until the cluster serves.

    Raise Stop after a failure, a timeout or a termination signal. The started nodes are then
    stopped, unless a node satisfies `_has_leaders` and no signal arrived.
    """
    waiting = asyncio.current_task()
    assert waiting is not None, "a coroutine runs in a task"
    received: list[int] = []
    to_stop = missing

    def give_up(number: int) -> None:
        if not received:
            waiting.cancel()
        received.append(number)

    with handling_signals((signal.SIGTERM, signal.SIGHUP), give_up):
        try:
            cluster.start(missing)
            directory_lock.close()
            views = await _until_settled(cluster)
            if any(map(_has_leaders, views)):  # the cluster works at least partly
                # Keep the running nodes. Stopping those that have exited removes their PID files.
                to_stop = [node for node in missing if node not in cluster.running()]
        except asyncio.CancelledError:
            if not received:
                raise
            line = "terminated before the cluster was ready; the started nodes were stopped"
            raise Stop(DIED_BY_SIGNAL + received[0], line) from None
        finally:
            await cluster.stop(to_stop)
    if not serves(views):
        raise _incomplete(cluster, views)
    if settings.json:
        write_json(json_cluster(cluster))
    else:
        print_renderables(console(settings.color), *cluster_parts(cluster, views))


def _client_of(cluster: LocalCluster) -> AsyncClient:
    return AsyncClient(cluster.manifest.endpoints, tls=cluster.tls, namespace=False, tracing=False)


async def _until_settled(cluster: LocalCluster) -> list[NodeView]:
    """Poll until the cluster serves or startup fails or times out. Return the last views."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + START_SECONDS_MAX
    async with _client_of(cluster) as client:
        watcher = StatusPoller(cluster, client)
        while not serves(views := await watcher.poll()) and loop.time() < deadline:
            dead = _dead(cluster, views)
            left = [view for view in views if view not in dead]
            # After a crash, stop waiting if no majority is left or the other nodes are ready.
            lacks_majority = 2 * len(left) <= len(views)
            are_others_ready = all(map(_has_leaders, left))
            if dead and (lacks_majority or are_others_ready):
                break
            await asyncio.sleep(REFRESH_SECONDS / 5)
    return views


def _has_leaders(view: NodeView) -> bool:
    """Return whether the node knows a leader for each of its groups. Alarms are ignored."""
    groups = view.status.groups if view.status is not None else ()
    if view.state == RUNNING:  # without permission to read the status, the CLI cannot check
        return True
    return bool(groups) and all(group.leader for group in groups)


def _dead(cluster: LocalCluster, views: Sequence[NodeView]) -> list[NodeView]:
    return [view for view in views if view.state == DOWN and not cluster.has_left(view.name)]


def _incomplete(cluster: LocalCluster, views: Sequence[NodeView]) -> Stop:
    """Return the error that ``kvorum up`` reports if some or all nodes failed to start."""
    running = ", ".join(node.name for node in cluster.running())
    dead = _dead(cluster, views)
    if dead:
        reason = _last_log_line(cluster, dead[0])
    else:
        states = ", ".join(f"{view.name} is {view.state}" for view in views)
        reason = (
            f"the cluster is not ready after {START_SECONDS_MAX:g} s: {states}; "
            f"the logs are {cluster.directory}/*.log"
        )
    what = f"{running} still run" if running else "the cluster was stopped"
    return Stop(Exit.UNAVAILABLE, f"{what}: {reason}")


async def run_in_foreground(
    cluster: LocalCluster, settings: Settings, directory_lock: ExitStack
) -> None:
    """Start all nodes and show their status. Stop them when a termination signal arrives."""
    with _stop_signal() as stop_requested:
        try:
            cluster.start(cluster.manifest.nodes)
            directory_lock.close()
            async with _client_of(cluster) as client:
                watcher = StatusPoller(cluster, client)
                if sys.stdout.isatty() and not settings.json:
                    await _show_live(cluster, watcher, settings, stop_requested)
                else:
                    await _print_transitions(cluster, watcher, settings, stop_requested)
        finally:
            killed = await cluster.stop()
    if killed:
        write_note(f"{', '.join(killed)} did not stop in time and had to be killed")
    if not settings.json:
        restart_hint = f"'kvorum up{cluster.data_option}' restarts it"
        write_line(f"stopped; the data stays in {cluster.directory}, {restart_hint}")


@contextmanager
def _stop_signal() -> Iterator[asyncio.Event]:
    event = asyncio.Event()
    with handling_signals(STOP_SIGNALS, lambda _: event.set()):
        yield event


async def _is_set_within(event: asyncio.Event, seconds: float) -> bool:
    try:
        await asyncio.wait_for(event.wait(), seconds)
    except TimeoutError:
        return False
    return True


async def _show_live(
    cluster: LocalCluster, watcher: StatusPoller, settings: Settings, stop_requested: asyncio.Event
) -> None:
    with Live(console=console(settings.color), auto_refresh=False) as live:
        while not stop_requested.is_set():
            views = await watcher.poll()
            live.update(Group(*cluster_parts(cluster, views)), refresh=True)
            if all(view.state == DOWN for view in views):
                break
            await _is_set_within(stop_requested, REFRESH_SECONDS)
    if not stop_requested.is_set():
        raise _all_dead(cluster, views)


async def _print_transitions(
    cluster: LocalCluster, watcher: StatusPoller, settings: Settings, stop_requested: asyncio.Event
) -> None:
    shown = False
    before: dict[str, tuple[str, int, str]] = {}
    while not stop_requested.is_set():
        views = await watcher.poll()
        now = {view.name: (view.role, view.term, view.state) for view in views}
        for view in views:
            changed = now[view.name] != before.get(view.name)
            is_reported = shown or view.state == DOWN  # during startup, only exits are reported
            if changed and is_reported:
                _print_transition(cluster, view, settings)
        before = now
        if all(view.state == DOWN for view in views):
            raise _all_dead(cluster, views)
        if not shown and serves(views):
            shown = True
            if settings.json:
                write_json(json_cluster(cluster))
            else:
                print_renderables(console(settings.color), *cluster_parts(cluster, views))
        sys.stdout.flush()
        await _is_set_within(stop_requested, REFRESH_SECONDS)


def _print_transition(cluster: LocalCluster, view: NodeView, settings: Settings) -> None:
    words = cluster.last_log_line(view.name) if view.state == DOWN else ""
    if settings.json:
        write_json(
            {
                "node": view.name,
                "role": view.role,
                "term": view.term,
                "state": view.state,
                **({"last_log_line": words} if words else {}),
            }
        )
        return
    if number := cluster.killed_by(view.name):
        words = f"killed by signal {number}"
    elif words:
        words = f"last log line: {words}"
    time = datetime.now().strftime("%H:%M:%S")
    role = f"{view.role} in term {view.term}, " if view.groups else ""
    detail = f": {words}" if words else ""
    write_line(f"{time} {view.name}: {role}{view.state}{detail}")


def _all_dead(cluster: LocalCluster, views: Sequence[NodeView]) -> Stop:
    return Stop(Exit.UNAVAILABLE, f"all nodes have exited; {_last_log_line(cluster, views[0])}")


def _last_log_line(cluster: LocalCluster, view: NodeView) -> str:
    words = cluster.last_log_line(view.name) or "none"
    number = cluster.killed_by(view.name)
    ended = f"was killed by signal {number}" if number else "exited"
    return f"{view.name} {ended}; the last line of {cluster.log_of(view.name)}: {words}"


# --- Output ---


def cluster_parts(cluster: LocalCluster, views: Sequence[NodeView]) -> list[RenderableType]:
    """Return the headline, the node table, the last log lines of exited nodes, and hints."""
    statuses = [view.status for view in views if isinstance(view.status, NodeStatus)]
    place = f"data {cluster.directory}"
    if with_partitions := [status for status in statuses if status.partitions]:
        first = headline(with_partitions[0], place)
    else:
        first = f"kvorum {__version__} · {len(views)} nodes · {place}"
    parts: list[RenderableType] = [Text(first, style="bold"), node_table(views)]
    if quorum_line := write_quorum_line(known_groups(statuses)):
        parts.append(Text(quorum_line))
    dead = [view for view in views if view.state == DOWN]
    parts += [Text(_last_log_line(cluster, view)) for view in dead]
    if dead:
        restart_hint = f"{program()} up --detach{cluster.data_option}"
        parts.append(Text(f"to restart the stopped nodes, run '{restart_hint}' in a second shell"))
    if any(view.state == RUNNING for view in views):
        parts.append(Text(NO_PERMISSIONS_HINT))
    if serves(views):
        if cluster.manifest.tls:  # a separate line, because a wrapped one cannot be pasted
            parts.append(Text(f"in a second shell, first: . {as_typed(cluster.client_file)}"))
            # The file sets the endpoints, so the example does not need to.
            parts.append(Text(f"then try it: {try_line(DEFAULT_ENDPOINTS)}"))
        else:
            second = try_line(cluster.manifest.endpoints)
            parts.append(Text(f"try it from a second shell: {second}"))
        if cluster.manifest.dns:
            host, _, port = cluster.manifest.nodes[0].dns_address.rpartition(":")
            question = "_kvorum._tcp.kvorum.internal SRV +short"
            parts.append(Text(f"or ask for its nodes: dig @{host} -p {port} {question}"))
    return parts


def program() -> str:
    """Return "kvorum" for suggested commands, or the path of this script if it is not in PATH."""
    invoked_path = Path(sys.argv[0])
    found = shutil.which("kvorum")
    if invoked_path.name != "kvorum":
        return "kvorum"
    if found and Path(found).resolve() == invoked_path.resolve():
        return "kvorum"
    return as_typed(invoked_path)


def try_line(endpoints: str) -> str:
    variable = "" if endpoints == DEFAULT_ENDPOINTS else f"export KVORUM_ENDPOINTS={endpoints}; "
    return f"{variable}{program()} put greeting hello && {program()} get greeting"


def json_cluster(cluster: LocalCluster) -> dict[str, object]:
    return {
        "data": str(cluster.directory),
        "endpoints": cluster.manifest.endpoints,
        **({"client_file": str(cluster.client_file)} if cluster.manifest.tls else {}),
        "nodes": [
            {
                "name": node.name,
                "address": node.address,
                "pid": cluster.pid_of(node.name),
                "log": str(cluster.log_of(node.name)),
            }
            for node in cluster.manifest.nodes
        ],
    }
