"""Watching a local cluster: what ``kvorum up`` does once it has decided to start one.

Every half second each node is asked for its status, and its process is looked at; together they
make the rows of the table. On a terminal the table is redrawn in place. Elsewhere (a log file, a
service) it is printed once, when the cluster serves, and then a line for each change of a node's
role or state.

However the watching ends, in order or by an exception, the nodes are stopped before this returns;
only :func:`run_detached` leaves them, and only after they serve. Nodes that ran before go on.
"""

from __future__ import annotations

import asyncio
import shutil
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

from kvorum import AsyncClient, KvorumError, NodeStatus, PermissionDenied, Unauthenticated
from kvorum_cli.exits import DIED_BY_SIGNAL, Exit, Stop
from kvorum_cli.local.cluster import LocalCluster, LocalNode
from kvorum_cli.settings import DEFAULT_ENDPOINTS, Settings, version
from kvorum_cli.signals import handling_signals
from kvorum_cli.views.groups import known_groups, write_quorum_line
from kvorum_cli.views.output import as_typed, write_json, write_line, write_note
from kvorum_cli.views.table import (
    HEALTHY,
    NodeView,
    console,
    headline,
    node_table,
    print_renderables,
)

if TYPE_CHECKING:
    from rich.console import RenderableType

STRANGER = (
    "rights count here, and you have none: say who you are with KVORUM_USER and "
    "KVORUM_PASSWORD_FILE, or see 'Locked out' in docs/operate/security.md"
)
REFRESH_SECONDS = 0.5
STATUS_SECONDS = 1.0
START_SECONDS_MAX = 60.0
DOWN = "down"
STARTING = "starting"
RUNNING = "running"
"""It answers, and not to us: rights count, and we have none."""
SERVING = (HEALTHY, "catching up", RUNNING)
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class StatusPoller:
    """Asks the nodes of a local cluster how they are."""

    def __init__(self, cluster: LocalCluster, client: AsyncClient) -> None:
        self._cluster = cluster
        self._client = client
        self._seen: set[str] = set()

    async def look(self) -> list[NodeView]:
        """A view of every node, in their order."""
        self._cluster.refresh()
        running = {node.name for node in self._cluster.running()}
        views = await asyncio.gather(
            *(self._look_at(node, node.name in running) for node in self._cluster.manifest.nodes)
        )
        # Who was removed from the cluster ends by itself, and is none of its nodes any more.
        members = {one.name for view in views if view.status for one in view.status.members}
        if members:
            views = [view for view in views if view.state != DOWN or view.name in members]
        self._seen -= {view.name for view in views if view.state == DOWN}
        self._seen |= {view.name for view in views if view.status is not None}
        return views

    async def _look_at(self, node: LocalNode, is_running: bool) -> NodeView:
        if not is_running:
            return NodeView(node.name, node.address, None, DOWN)
        try:
            status = await self._client.status(node.address, timeout=STATUS_SECONDS)
        except (Unauthenticated, PermissionDenied):
            return NodeView(node.name, node.address, None, RUNNING)
        except KvorumError:
            problem = "not answering" if node.name in self._seen else STARTING
            return NodeView(node.name, node.address, None, problem)
        return NodeView(node.name, node.address, status)


def serves(views: Sequence[NodeView]) -> bool:
    """Whether every node is there and every group has a leader."""
    return all(view.state in SERVING for view in views)


async def run_detached(
    cluster: LocalCluster, missing: Sequence[LocalNode], settings: Settings, turn: ExitStack
) -> None:
    """Starts nodes and returns when the whole cluster serves.

    When nothing serves, or we are told to end before, these nodes are stopped, and only these. When
    only some nodes do not start, the others go on without them. Either way it raises Stop then.
    Others may look at the directory as soon as the processes are there.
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
            turn.close()
            views = await _until_settled(cluster)
            if any(map(_has_leaders, views)):
                to_stop = [node for node in missing if node not in cluster.running()]
        except asyncio.CancelledError:
            if not received:
                raise
            line = "told to end before the cluster served: what was started is stopped"
            raise Stop(DIED_BY_SIGNAL + received[0], line) from None
        finally:
            await cluster.stop(to_stop)
    if not serves(views):
        raise _incomplete(cluster, views)
    if settings.json:
        write_json(json_cluster(cluster))
    else:
        print_renderables(console(settings.color), *cluster_parts(cluster, views))


async def _until_settled(cluster: LocalCluster) -> list[NodeView]:
    """Waits until the whole cluster serves, or what is left of it, or it is clear that nothing
    will; how its nodes are then.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + START_SECONDS_MAX
    async with AsyncClient(cluster.manifest.endpoints, tls=cluster.tls) as client:
        watcher = StatusPoller(cluster, client)
        while not serves(views := await watcher.look()) and loop.time() < deadline:
            dead = _dead(cluster, views)
            left = [view for view in views if view not in dead]
            if dead and (2 * len(left) <= len(views) or all(map(_has_leaders, left))):
                break
            await asyncio.sleep(REFRESH_SECONDS / 5)
    return views


def _has_leaders(view: NodeView) -> bool:
    """Whether a node serves, whatever else is to be said about it."""
    groups = view.status.groups if view.status is not None else ()
    return view.state == RUNNING or (bool(groups) and all(group.leader for group in groups))


def _dead(cluster: LocalCluster, views: Sequence[NodeView]) -> list[NodeView]:
    return [view for view in views if view.state == DOWN and not cluster.has_left(view.name)]


def _incomplete(cluster: LocalCluster, views: Sequence[NodeView]) -> Stop:
    """What has become of a cluster that does not serve as a whole."""
    running = ", ".join(node.name for node in cluster.running())
    dead = _dead(cluster, views)
    if dead:
        why = _last_log_line(cluster, dead[0])
    else:
        states = ", ".join(f"{view.name} is {view.state}" for view in views)
        why = (
            f"the cluster does not serve after {START_SECONDS_MAX:g} s: {states}; "
            f"the logs are {cluster.directory}/*.log"
        )
    what = f"{running} still run" if running else "the cluster was stopped"
    return Stop(Exit.UNAVAILABLE, f"{what}: {why}")


async def run_in_front(cluster: LocalCluster, settings: Settings, turn: ExitStack) -> None:
    """Starts all nodes, shows them until told to stop, and stops them."""
    with _stop_signal() as told_to_stop:
        try:
            cluster.start(cluster.manifest.nodes)
            turn.close()
            async with AsyncClient(cluster.manifest.endpoints, tls=cluster.tls) as client:
                watcher = StatusPoller(cluster, client)
                if sys.stdout.isatty() and not settings.json:
                    await _show_live(cluster, watcher, settings, told_to_stop)
                else:
                    await _print_transitions(cluster, watcher, settings, told_to_stop)
        finally:
            killed = await cluster.stop()
    if killed:
        write_note(f"{', '.join(killed)} did not stop in time and had to be killed")
    if not settings.json:
        again = f"'kvorum up{cluster.data_option}' goes on with it"
        write_line(f"stopped; the data stays in {cluster.directory}, {again}")


@contextmanager
def _stop_signal() -> Iterator[asyncio.Event]:
    """An event that is set by the signals that end us."""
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
    cluster: LocalCluster, watcher: StatusPoller, settings: Settings, told_to_stop: asyncio.Event
) -> None:
    from rich.console import Group
    from rich.live import Live

    with Live(console=console(settings.color), auto_refresh=False) as live:
        while not told_to_stop.is_set():
            views = await watcher.look()
            live.update(Group(*cluster_parts(cluster, views)), refresh=True)
            if all(view.state == DOWN for view in views):
                break
            await _is_set_within(told_to_stop, REFRESH_SECONDS)
    if not told_to_stop.is_set():
        raise _all_dead(cluster, views)


async def _print_transitions(
    cluster: LocalCluster, watcher: StatusPoller, settings: Settings, told_to_stop: asyncio.Event
) -> None:
    shown = False
    before: dict[str, tuple[str, int, str]] = {}
    while not told_to_stop.is_set():
        views = await watcher.look()
        now = {view.name: (view.role, view.term, view.state) for view in views}
        for view in views:
            changed = now[view.name] != before.get(view.name)
            if changed and (shown or view.state == DOWN):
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
        await _is_set_within(told_to_stop, REFRESH_SECONDS)


def _print_transition(cluster: LocalCluster, view: NodeView, settings: Settings) -> None:
    words = cluster.last_words(view.name) if view.state == DOWN else ""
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
    time = datetime.now().strftime("%H:%M:%S")
    role = f"{view.role} in term {view.term}, " if view.groups else ""
    write_line(f"{time} {view.name}: {role}{view.state}{f': {words}' if words else ''}")


def _all_dead(cluster: LocalCluster, views: Sequence[NodeView]) -> Stop:
    return Stop(Exit.UNAVAILABLE, f"no node is left; {_last_log_line(cluster, views[0])}")


def _last_log_line(cluster: LocalCluster, view: NodeView) -> str:
    words = cluster.last_words(view.name)
    return f"{view.name} ended; the last line of {cluster.log_of(view.name)}: {words or 'none'}"


# --- What is shown ---


def cluster_parts(cluster: LocalCluster, views: Sequence[NodeView]) -> list[RenderableType]:
    """Headline, table, what to know about dead nodes, and how to go on."""
    from rich.text import Text

    statuses = [view.status for view in views if isinstance(view.status, NodeStatus)]
    place = f"data {cluster.directory}"
    if statuses:
        first = headline(statuses[0], place)
    else:
        first = f"kvorum {version()} · {len(views)} nodes · {place}"
    parts: list[RenderableType] = [Text(first, style="bold"), node_table(views)]
    if chosen := write_quorum_line(known_groups(statuses)):
        parts.append(Text(chosen))
    dead = [view for view in views if view.state == DOWN]
    parts += [Text(_last_log_line(cluster, view)) for view in dead]
    if dead:
        again = f"{program()} up --detach{cluster.data_option}"
        parts.append(Text(f"from a second shell, '{again}' starts what is down again"))
    if any(view.state == RUNNING for view in views):
        parts.append(Text(STRANGER))
    if serves(views):
        if cluster.manifest.tls:  # by itself, for a line that is wrapped cannot be pasted
            parts.append(Text(f"in a second shell, first: . {as_typed(cluster.client_file)}"))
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
    """How to call this program again: by name when the shell would find it, else by its path."""
    called = Path(sys.argv[0])
    found = shutil.which("kvorum")
    if called.name != "kvorum" or (found and Path(found).resolve() == called.resolve()):
        return "kvorum"
    return as_typed(called)


def try_line(endpoints: str) -> str:
    """How a newcomer makes the first request."""
    variable = "" if endpoints == DEFAULT_ENDPOINTS else f"export KVORUM_ENDPOINTS={endpoints}; "
    return f"{variable}{program()} put greeting hello && {program()} get greeting"


def json_cluster(cluster: LocalCluster) -> dict[str, object]:
    """The cluster for programs: where it is and which processes it is made of."""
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
