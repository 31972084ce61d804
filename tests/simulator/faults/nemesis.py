"""Fault injection: crashes, power losses, pauses, slow machines, clock jumps, leader transfers.

Network faults are in ``link_faults.py`` and disk faults in ``disk_faults.py``.

Each fault type has an independent schedule from the seed's options, so faults overlap. ``stop``
ends all schedules. ``repair_core`` repairs only a quorum, which must then work without the other
nodes. ``repair`` repairs every link and every recoverable machine.

A crash happens between two steps of a machine or, as an *ambush*, within one: during an append, a
sync or a recovery, or between two frames of a turn.
"""

import random
from collections.abc import Sequence

from kvorum_server.events import TransferRequested
from tests.simulator.faults.auth import set_auth_command
from tests.simulator.faults.disk_faults import STEPS_MAX, DiskFaults
from tests.simulator.faults.link_faults import LinkFaults
from tests.simulator.faults.operator import Operator
from tests.simulator.faults.overthrow import Overthrow
from tests.simulator.faults.schedule import FaultSchedule
from tests.simulator.faults.space_faults import SpaceFaults
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.disk import Killed
from tests.simulator.world.node import Node
from tests.simulator.world.scheduler import MILLISECOND, SECOND
from tests.simulator.world.wire import CLIENT_ENDPOINTS
from tests.simulator.world.world import Ambush

STOP_GRACE = 300 * MILLISECOND

FOREVER = 10**6 * SECOND


class Nemesis:
    """Injects faults into one cluster until it is stopped."""

    def __init__(self, cluster: Cluster, generator: random.Random) -> None:
        self._cluster = cluster
        self._generator = generator
        self._options = cluster.options
        self._schedule = FaultSchedule(cluster.scheduler, generator)
        self._links = LinkFaults(cluster, self._schedule, self._victim)
        self._overthrow = Overthrow(cluster, generator)
        self._disks = DiskFaults(cluster, self._schedule, self._victim, self._restart_later)
        own_schedule = FaultSchedule(cluster.scheduler, random.Random(f"{cluster.seed} space"))
        self._space = SpaceFaults(cluster, own_schedule, self._restart)
        self.operator = Operator(cluster, self._schedule)
        self._repairing = False
        self._core: list[Node] = []
        self._redirecting: list[Node] = []
        """The nodes whose disks are stuck but that can still redirect clients to working nodes."""
        cluster.on_end = self._ended
        cluster.on_members = self._members_changed

    def start(self) -> None:
        """Schedule the faults that the options enable."""
        options = self._options
        for mean, fault in (
            (options.crash_every, self._crash),
            (options.pause_every, self._pause),
            (options.slow_every, self._slow_down),
            (options.clock_step_every, self._step_clock),
            (options.transfer_every, self._transfer),
            (options.auth_toggle_every, self._toggle_auth),
        ):
            self._schedule.every(mean, fault)
        if options.overthrow:
            self._overthrow.start()
        self.operator.start()
        self._links.start()
        self._disks.start()
        self._space.start()

    def stop(self) -> None:
        """Stop injecting faults, without repairing existing ones."""
        self._schedule.stop()
        self._space.stop()
        self.operator.pause()
        self._overthrow.over = True

    # --- Repair ---

    def repair_core(self) -> list[Node]:
        """Repair a random quorum of the recoverable members and its links, and return it.

        Every other node stays down, partitioned, paused or stuck on its disk.
        """
        assert self._schedule.over
        cluster = self._cluster
        self._cluster.end_copies()
        for node in cluster.members:
            self._remove_quota(node)
            if not node.alive:
                node.ambush = None
                node.free_disk()
                node.start()
        core = self._core = self._choose_core()
        numbers = sorted(node.number for node in core)
        inside = [*numbers, *(client.endpoint for client in cluster.clients)]
        cluster.trace.note("nemesis", f"repair the quorum {numbers}")
        cluster.network.disable_faults()
        cluster.network.restore_among(inside)
        for node in core:
            self._repair_node(node)
        outside = [node for node in cluster.machines if node not in core]
        stuck = [node for node in outside if self._apply_lasting_fault(node, inside) == "stuck"]
        self._redirecting = [node for node in stuck if self._can_redirect(node)]
        self._point_addresses()
        cluster.links_changed()
        return core

    def _choose_core(self) -> list[Node]:
        """Return a small set of running members that contains a quorum of every group.

        Members with corrupt data are included only if the quorum needs them. They can still vote
        and acknowledge entries while they rebuild their state.
        """
        alive = [node for node in self._cluster.members if node.alive]
        core = self._generator.sample(alive, len(alive))
        for node in sorted(core, key=lambda node: not node.is_corrupt):
            if not node.is_corrupt and any(other.is_corrupt for other in core):
                # A corrupt member may have compacted entries that only one intact member has.
                break
            without = [other for other in core if other is not node]
            if self._cluster.is_quorum(without, self.operator.awaiting_replacement()):
                core = without
        return core

    def _apply_lasting_fault(self, node: Node, inside: Sequence[int]) -> str:
        """Inject a random fault into `node`, and return the fault's name.

        The fault lasts until ``repair`` is called. `inside` lists the network endpoints of the
        clients and of the nodes that must keep working.
        """
        network = self._cluster.network
        fault = self._generator.choice(("dead", "cut off", "deaf", "mute", "paused", "stuck"))
        self._cluster.count(f"outside the quorum: {fault}")
        self._cluster.trace.note(node.name, f"outside the quorum: {fault}")
        # Never cut the node off from only a part of the working quorum. Raft guarantees no progress
        # in that case: a leader that reaches a quorum stays leader even if other nodes cannot reach
        # it.
        network.restore_among([node.number, *inside])
        match fault:
            case "dead" if node.alive:
                node.crash(power_loss=False)
            case "paused" if node.alive and not node.paused:
                node.pause()
                # The node does not respond to stream pings, so clients eventually notice.
                network.split([node.number], [one for one in inside if one >= CLIENT_ENDPOINTS])
            case "stuck" if not node.paused:
                node.stick_disk(FOREVER)
            case "deaf":
                for endpoint in inside:
                    network.cut(endpoint, node.number)
            case "mute":
                for endpoint in inside:
                    network.cut(node.number, endpoint)
            case _:
                network.split([node.number], inside)
        return fault

    def _can_redirect(self, node: Node) -> bool:
        """Return whether `node` can redirect a client to the repaired quorum.

        A paused node cannot, nor can one that has not joined yet, for example due to a stuck disk.
        """
        known = {} if node.manager is None or node.paused else node.manager.directory.addresses()
        return any(one.identity in known for one in self._core)

    def _members_changed(self) -> None:
        """Point the server addresses at current members, once a quorum has been repaired."""
        if self._repairing or self._core:
            self._point_addresses()

    def _point_addresses(self) -> None:
        """Make every server address that clients know lead to a responsive member.

        A client may know only one address, and could make no progress if that node stayed down.
        """
        members = self._cluster.members
        responsive = members if self._repairing else [*self._core, *self._redirecting]
        others = members if self._repairing else self._core
        self._cluster.point_addresses_at(
            [node for node in responsive if node in members],
            [node for node in others if node in members],
        )

    def repair(self) -> None:
        """Start all machines, repair all links and disable network faults."""
        assert self._schedule.over
        self._repairing = True
        self.operator.finish()
        self._cluster.network.repair_all()
        self._cluster.end_copies()
        for node in self._cluster.machines:
            self._remove_quota(node)
            self._repair_node(node)
        self._point_addresses()
        self._cluster.links_changed()

    def _remove_quota(self, node: Node) -> None:
        if node.config.storage_quota_bytes:
            node.set_quota(0)
            self._cluster.links_changed()

    def _repair_node(self, node: Node) -> None:
        node.ambush = None
        node.slowness = 1.0
        node.free_disk()
        node.free_stuck_disk()
        if node.paused:
            node.resume()
        if node.alive and node.stopping:
            node.crash(power_loss=False)
        if not node.alive and not node.lost:
            node.start()
            self._cluster.links_changed()

    def _ended(self, node: Node) -> None:
        """Restart a process that exited, as a supervisor would."""
        if self._repairing or (self._schedule.over and node in self._core):
            self._cluster.scheduler.after(STOP_GRACE, lambda: self._repair_node(node))
        else:
            self._restart_later(node)

    # --- Victim selection ---

    def _alive(self) -> list[Node]:
        return [node for node in self._cluster.machines if node.alive]

    def _victim(self, nodes: Sequence[Node]) -> Node:
        """Return one of `nodes`, preferring leaders."""
        leaders = [node for node in nodes if node.manager is not None and node.manager.leads]
        return self._generator.choice(leaders if leaders and self._schedule.chance(0.6) else nodes)

    # --- Processes ---

    def _crash(self) -> None:
        alive = self._alive()
        if not alive:
            return
        power_loss = self._schedule.chance(self._options.power_loss)
        if self._schedule.chance(self._options.crash_all):
            for node in alive:
                self._kill(node, power_loss)
        elif self._schedule.chance(self._options.graceful):
            self._stop_gracefully(self._victim(alive))
        elif self._schedule.chance(self._options.ambush):
            # If the victim is down, the ambush triggers during its recovery.
            victim = self._victim(self._cluster.machines)
            steps = self._generator.randrange(STEPS_MAX)
            victim.ambush = Ambush(steps, Killed(power_loss=power_loss))
        else:
            self._kill(self._victim(alive), power_loss)

    def _kill(self, node: Node, power_loss: bool) -> None:
        self._cluster.count("power loss" if power_loss else "crash")
        node.crash(power_loss=power_loss)
        self._cluster.links_changed()
        self._restart_later(node)

    def _restart_later(self, node: Node) -> None:
        self._schedule.later(self._options.restart_mean, lambda: self._restart(node))

    def _restart(self, node: Node) -> None:
        self._cluster.end_copies()
        if node.alive or node.lost:
            return
        node.free_disk()
        node.start()
        self._cluster.links_changed()

    def _stop_gracefully(self, node: Node) -> None:
        if node.paused or node.stopping:
            return
        if self._options.graceful == 1 and not self._cluster.is_healthy:
            return
        incarnation = node.incarnation
        self._cluster.count("graceful stop")
        node.stop()

        def exit_process() -> None:
            if node.incarnation == incarnation:
                self._kill(node, power_loss=False)

        self._cluster.scheduler.after(STOP_GRACE, exit_process)

    def _pause(self) -> None:
        running = [node for node in self._alive() if not node.paused]
        if not running:
            return
        node = self._victim(running)
        incarnation = node.incarnation
        self._cluster.count("pause")
        node.pause()

        def resume() -> None:
            if node.incarnation == incarnation and node.paused:
                node.resume()

        self._schedule.later(self._options.pause_mean, resume)

    def _slow_down(self) -> None:
        """Make one machine process its events many times more slowly for a while."""
        node = self._victim(self._cluster.machines)
        self._cluster.count("slow machine")
        node.slowness = self._generator.uniform(2, self._options.slowness_max)
        self._cluster.trace.note(node.name, f"{node.slowness:.0f} times slower")

        def recover() -> None:
            node.slowness = 1.0

        self._schedule.later(self._options.slow_mean, recover)

    def _step_clock(self) -> None:
        alive = self._alive()
        if alive:
            self._cluster.count("clock step")
            step_ms = self._generator.randrange(1, self._options.clock_step_ms_max + 1)
            self._victim(alive).step_clock(step_ms)

    def _toggle_auth(self) -> None:
        is_wanted = self._schedule.chance(0.6)
        self._cluster.count("auth enabled" if is_wanted else "auth disabled")
        self.operator.send(set_auth_command(is_wanted))

    def _transfer(self) -> None:
        running = [node for node in self._alive() if not node.stopping]
        if running:
            identities = [node.identity for node in self._cluster.machines]
            target = self._generator.choice([None, *identities])
            group = self._generator.choice(self._cluster.groups)
            self._cluster.count("transfer")
            self._generator.choice(running).put(TransferRequested(group, target))
