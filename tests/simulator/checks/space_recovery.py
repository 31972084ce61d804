"""Checks that deletes and a reclaim make a full cluster writable, without more disk space."""

import random
from collections.abc import Callable

from kvorum_proto.command_pb2 import CommandBatch, Compact, DeleteRange, Put, Submission
from kvorum_server.events import Proposed
from kvorum_server.replica.replica import Replica
from tests.simulator.checks.checkers import require
from tests.simulator.clients.bare_client import KEY_GROUP
from tests.simulator.faults.operator import CONNECTION
from tests.simulator.options import LARGE_VALUE_BYTES
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.node import Node
from tests.simulator.world.scheduler import MILLISECOND

STEP = 50 * MILLISECOND
PUT = Submission(put=Put(key=b"ballast/", value=bytes(LARGE_VALUE_BYTES), sequential=True))
DELETE = Submission(delete_range=DeleteRange(key=b"ballast/", range_end=b"ballast0"))


def check_writes_resume(cluster: Cluster) -> None:
    """Fill the quotas or disks of a repaired, idle cluster, and recover as the manual describes."""
    _Recovery(cluster).run()


class _Recovery:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._generator = random.Random(f"{cluster.seed} space recovery")
        self._nodes = cluster.holders(KEY_GROUP)

    def run(self) -> None:
        cluster = self._cluster
        self._reclaim({})  # so that the ballast cannot take the place of garbage
        self._limit_space()
        self._repeat(PUT, "writes are never rejected", lambda one: bool(one.disk_full_reason()))
        if self._generator.random() < 0.5:
            self._reclaim({})  # too early: only lagging followers may discard anything
        self._crash_sometimes()
        self._repeat(DELETE, "keys are not deleted", lambda one: not _has_ballast(one))
        revision = self._leader().machine.status().revision
        self._repeat(
            Submission(compact=Compact(revision=revision)),
            "the history is not compacted",
            lambda one: one.machine.status().compacted_revision >= revision,
        )
        self._crash_sometimes()
        # A rebuild that is in progress may install a snapshot from before the deletes.
        rebuilding = [node for node in self._nodes if _is_rebuilding(node)]
        self._reclaim({KEY_GROUP: revision})
        if rebuilding:
            self._wait(
                "a rebuild does not end",
                lambda: not any(_is_rebuilding(one) and _has_space(one) for one in rebuilding),
            )
            if not all(map(_has_space, rebuilding)):
                self._reclaim({KEY_GROUP: revision})
        self._wait(
            "a node has no space after the reclaim", lambda: all(map(_has_space, self._nodes))
        )
        self._repeat(PUT, "writes do not resume", _has_ballast)
        self._wait("the replicas do not converge", lambda: not cluster.converged())
        for node in self._nodes:
            cluster.compare_rows(node, KEY_GROUP)

    def _limit_space(self) -> None:
        reserve = self._cluster.options.config.disk_reserve_bytes
        has_quota = self._cluster.seed % 3 == 0
        self._cluster.count("recovery from a quota" if has_quota else "recovery from full disks")
        # Any node may have to store a snapshot of the largest state.
        size = max(node.engine.data_size().file_bytes for node in self._nodes)
        for node in self._nodes:
            if has_quota:
                node.set_quota(size + reserve)
                self._start(node)
            else:
                node.fill_disk(size + self._generator.choice((2, 3, 3)) * reserve)
        # A node measures a large disk rarely, because its own writes cannot fill that quickly.
        self._wait(
            "a node does not measure its disk",
            lambda: all(one.core.free_bytes <= one.disk.capacity_bytes for one in self._nodes),
        )

    def _crash_sometimes(self) -> None:
        if self._generator.random() < 0.5:
            node = self._generator.choice(self._nodes)
            node.crash(power_loss=self._generator.random() < 0.5)
            self._start(node)

    def _start(self, node: Node) -> None:
        self._cluster.links_changed()
        node.start()
        require(node.alive, f"{node.name} does not start within its disk reserve")
        self._cluster.links_changed()

    def _reclaim(self, revisions: dict[int, int]) -> None:
        for node in self._nodes:
            node.reclaim(revisions)
        self._wait("a reclaim does not end", lambda: not any(one.reclaims for one in self._nodes))

    def _idle_leaders(self) -> list[Node]:
        return [
            node
            for node in self._nodes
            if (replica := node.core.manager.replicas[KEY_GROUP]).is_leader
            and replica.applied[0] == replica.consensus.status().last_index
        ]

    def _leader(self) -> Replica:
        """Wait for a leader that has applied its whole log."""
        self._wait("no leader applies its log", lambda: bool(self._idle_leaders()))
        return self._idle_leaders()[0].core.manager.replicas[KEY_GROUP]

    def _repeat(
        self, command: Submission, failure: str, is_done: Callable[[Replica], bool]
    ) -> None:
        """Send `command` to the leader until `is_done` is true for it."""
        batch = CommandBatch(submissions=[command] * 2).SerializeToString()

        def attempt() -> bool:
            if is_done(self._leader()):
                return True
            self._idle_leaders()[0].put(Proposed(CONNECTION, KEY_GROUP, (1, 2), batch))
            return False

        self._wait(failure, attempt)

    def _wait(self, failure: str, is_done: Callable[[], bool]) -> None:
        scheduler = self._cluster.scheduler
        deadline = scheduler.now + self._cluster.options.liveness
        while not is_done():
            require(scheduler.now < deadline, f"out of space: {failure}")
            scheduler.run(until=scheduler.now + STEP)


def _has_ballast(replica: Replica) -> bool:
    ballast = DELETE.delete_range
    return any(replica.machine._versions.scan(ballast.key, ballast.range_end, values=False))


def _is_rebuilding(node: Node) -> bool:
    return node.core.manager.replicas[KEY_GROUP].consensus.rebuilding


def _has_space(node: Node) -> bool:
    return not (node.core.manager.disk_full or node.core.manager.space.is_over_quota)
