"""Storage quotas, reclaims, and disks that stay full until a reclaim may discard a replica."""

from collections.abc import Callable

from kvorum_server.multigroup.reclaim import stranded_ms
from tests.simulator.faults.schedule import FaultSchedule
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.node import Node
from tests.simulator.world.scheduler import MILLISECOND

REFILL_MS = 250


class SpaceFaults:
    """Injects the faults. `restart` starts a machine that is down."""

    def __init__(
        self, cluster: Cluster, schedule: FaultSchedule, restart: Callable[[Node], None]
    ) -> None:
        self._cluster = cluster
        self._schedule = schedule
        self._generator = schedule.generator
        self._restart = restart

    def start(self) -> None:
        """Schedule the faults that the options enable."""
        options = self._cluster.options
        self._schedule.every(options.reclaim_every, self._reclaim)
        self._schedule.every(options.quota_every, self._change_quota)
        self._schedule.every(options.strand_every, self._strand)

    def stop(self) -> None:
        """Stop injecting faults."""
        self._schedule.stop()

    def _victims(self, chance_of_all: float) -> list[Node]:
        running = [node for node in self._cluster.members if node.alive]
        if not running or self._schedule.chance(chance_of_all):
            return running
        return [self._generator.choice(running)]

    def _reclaim(self) -> None:
        for node in self._victims(0.5):
            node.reclaim({})

    def _change_quota(self) -> None:
        for node in self._victims(0.3):
            size = node.engine.data_size()
            quota = (size.file_bytes + size.unflushed_bytes) * self._generator.uniform(0.5, 2)
            self._cluster.count("quota changed")
            node.set_quota(0 if node.config.storage_quota_bytes else int(quota))
            self._cluster.links_changed()
            self._restart(node)

    def _strand(self) -> None:
        config = self._cluster.options.config
        for node in self._victims(0.2):
            self._cluster.count("disk full")
            self._keep_full(node, 2 * stranded_ms(config) // REFILL_MS)
            node.later(5 * REFILL_MS * MILLISECOND, lambda node=node: node.reclaim({}))

    def _keep_full(self, node: Node, refills: int) -> None:
        """Take the space that `node` frees, so that only discarding its state would be enough."""
        if self._schedule.over or not refills:
            node.free_disk()
            return
        status = node.core.manager.space.status
        node.fill_disk(
            status.resume_bytes if status.is_full else node.config.disk_reserve_bytes // 2
        )
        node.later(REFILL_MS * MILLISECOND, lambda: self._keep_full(node, refills - 1))
