"""Disk faults: full, failing, slow, stuck, corrupt, wiped and outdated disks.

A full, slow or failing disk at worst stops the process. Durable data survives, and the node
restarts. *Corruption* destroys durable data: bit flips in the log, unreadable rows, lost state
files, a wiped disk or an outdated disk. Such a node cannot simply recover, so corruption is
injected only if the cluster tolerates losing the node (``Cluster.tolerates_loss_of``).

An *outdated* disk is an old backup from which a node is started. Peers detect it because they
remember each node's latest boot number and durable log position. They remember these only in
memory. A backup is therefore restored only while all other members are running and know a newer
state. The node that runs on the backup is stopped before any other process starts.
"""

import errno
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.wal import Position
from tests.simulator.faults.schedule import FaultSchedule
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.damage import flip_log
from tests.simulator.world.disk import SimulatedDisk
from tests.simulator.world.engine import SimulatedEngine
from tests.simulator.world.node import Node
from tests.simulator.world.world import Ambush

READ_SECONDS = (0.0002, 0.001, 0.006)

STEPS_MAX = 30
"""The maximum number of disk operations or sends before a scheduled disk error occurs."""


@dataclass(frozen=True, slots=True)
class Backup:
    """A copy of a running node's disk, with the node's boot number and log end at that time."""

    boot: int
    log_end: Position
    disk: SimulatedDisk
    engine: SimulatedEngine


class DiskFaults:
    """Injects disk faults. `victim` chooses a machine, and `restart` schedules its restart."""

    def __init__(
        self,
        cluster: Cluster,
        schedule: FaultSchedule,
        victim: Callable[[Sequence[Node]], Node],
        restart: Callable[[Node], None],
    ) -> None:
        self._cluster = cluster
        self._options = cluster.options
        self._schedule = schedule
        self._generator = schedule.generator
        self._victim = victim
        self._restart = restart
        self._backups: dict[int, Backup] = {}
        self._seed = schedule.generator.getrandbits(63)

    def start(self) -> None:
        """Schedule the faults that the options enable."""
        options = self._options
        for mean, fault in (
            (options.fill_every, self._fill),
            (options.error_every, self._fail),
            (options.stick_every, self._stick),
            (options.slow_reads_every, self._slow_down_reads),
            (options.flip_every, self._flip),
            (options.corrupt_rows_every, self._corrupt_rows),
            (options.lose_state_every, self._lose_state),
            (options.wipe_every, self._wipe),
            (options.restore_every, self._restore),
            (options.restore_every and options.restore_every // 3 + 1, self._back_up),
        ):
            self._schedule.every(mean, fault)

    def _note(self, node: Node, fault: str, what: str = "") -> None:
        self._cluster.count(fault)
        self._cluster.trace.note(node.name, what or fault)

    # --- Transient faults ---

    def _fill(self) -> None:
        """Temporarily fill the disk of one machine or of all machines."""
        victims = [self._victim(self._cluster.machines)]
        if self._schedule.chance(0.3):
            victims = self._cluster.machines
        self._cluster.count("disk full")
        for node in victims:
            node.fill_disk(self._generator.randrange(3 * self._options.config.segment_bytes))
        self._schedule.later(self._options.fill_mean, lambda: self._free(victims))

    def _free(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            self._cluster.trace.note(node.name, "disk space freed")
            node.free_disk()

    def _fail(self) -> None:
        """Make one of a disk's next operations fail, possibly during startup."""
        node = self._victim(self._cluster.machines)
        error = OSError(errno.EIO, "input/output error")
        if self._schedule.chance(self._options.full_errors):
            error = NoSpaceLeft(errno.ENOSPC, "no space left")
        node.ambush = Ambush(self._generator.randrange(STEPS_MAX), error)

    def _stick(self) -> None:
        node = self._victim(self._cluster.machines)
        self._cluster.count("disk stuck")
        node.stick_disk(self._schedule.wait(self._options.stick_mean))

    def _slow_down_reads(self) -> None:
        node = self._victim(self._cluster.machines)
        engine, seconds = node.engine, self._generator.choice(READ_SECONDS)
        self._note(node, "slow reads", f"a read takes {seconds} s")
        engine.read_seconds = seconds

        def end() -> None:
            engine.read_seconds = 0.0

        self._schedule.later(self._options.stick_mean, end)

    # --- Corruption ---

    def _damageable(self) -> list[Node]:
        """Return the members whose loss the cluster can currently tolerate."""
        return [
            node
            for node in self._cluster.members
            if node.manager is not None
            and node.manager.has_bootstrapped
            and not node.is_corrupt
            and self._cluster.tolerates_loss_of(node)
        ]

    def _flip(self) -> None:
        candidates = self._damageable()
        if candidates:
            node = self._victim(candidates)
            where = flip_log(node.disk, self._generator)
            if where:
                self._note(node, "bit flip in the log", f"bit flipped in {where}")

    def _corrupt_rows(self) -> None:
        candidates = self._damageable()
        if candidates:
            node = self._victim(candidates)
            node.engine.corrupt_rows(self._generator.randrange(1, 10))
            self._note(node, "corrupt state rows")

    def _lose_state(self) -> None:
        """Crash a machine and delete its engine files or replace them with older ones."""
        candidates = self._damageable()
        if not candidates:
            return
        node = self._victim(candidates)
        self._note(node, "state files lost")
        node.crash(power_loss=self._schedule.chance(0.5))
        node.state_is_lost = True
        node.engine.lose()
        self._cluster.links_changed()
        self._restart(node)

    def _wipe(self) -> None:
        """Replace a machine's disk with an empty one, which gives it a new, non-member identity."""
        candidates = self._damageable()
        if not candidates:
            return
        node = self._victim(candidates)
        self._note(node, "disk lost")
        node.crash(power_loss=True)
        node.lost = "its disk was lost"
        newcomer = self._cluster.add_node(node.name, self._cluster.new_identity(), port=node.port)
        # As the only initial member, it would otherwise bootstrap a second cluster.
        newcomer.is_joining = len(self._cluster.bootstrap.members) == 1
        self._cluster.links_changed()
        self._restart(newcomer)

    # --- Outdated disks ---

    def _back_up(self) -> None:
        """Copy a machine's disk, or sometimes only its engine files."""
        running = [node for node in self._cluster.members if node.manager is not None]
        if not running:
            return
        node = self._generator.choice(running)
        assert node.manager is not None
        node.engine.save_fallback_state()
        if not node.is_corrupt:
            self._seed += 1
            self._backups[node.number] = Backup(
                node.manager.boot,
                node.log_end,
                node.disk.copy(random.Random(self._seed)),
                node.engine.copy(random.Random(self._seed)),
            )

    def _restore(self) -> None:
        """Restore an old disk in place of the current one, or on an additional machine."""
        as_extra_machine = self._schedule.chance(0.4)
        candidates = [node for node in self._cluster.members if self._peers_know_newer_state(node)]
        if not as_extra_machine:
            candidates = [node for node in self._damageable() if node in candidates]
        if not candidates:
            return
        node = self._generator.choice(candidates)
        backup = self._backups.pop(node.number)
        if as_extra_machine:
            self._note(node, "second process on an old copy of a disk")
        else:
            self._note(node, "old disk in place of the present one")
            node.crash(power_loss=True)
            node.lost = "its disk was replaced by an old copy"
        copy = self._cluster.add_node(node.name, node.identity, is_copy=True)
        copy.disk, copy.engine = backup.disk, backup.engine
        copy.start()
        for peer in self._cluster.members:
            if copy.alive and peer is not node:
                self._cluster.peer_links.send_hello(copy, peer)
        if copy.alive:
            # All members rejected the copy, but it still waits for former members. Stop it, because
            # a restarted peer could not detect it, and no guarantee covers that case.
            copy.crash(power_loss=False)
            copy.lost = "rejected by every member"

    def _peers_know_newer_state(self, node: Node) -> bool:
        """Return whether all peers know a newer state of `node` than its backup has."""
        backup = self._backups.get(node.number)
        if backup is None or node.manager is None or not node.manager.has_bootstrapped:
            return False
        peers = [peer for peer in self._cluster.members if peer is not node]
        return bool(peers) and all(
            peer.alive
            and (hello := peer.core.peers.hellos.get(node.identity)) is not None
            and (
                hello.boot > backup.boot or peer.core.peers.reached[node.identity] > backup.log_end
            )
            for peer in peers
        )
