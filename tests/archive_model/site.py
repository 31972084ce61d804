"""A simulated node and its client processes, with the parts that a continuous backup needs.

The simulator has no administrative calls, wall clocks in clients, or threads. This module supplies
them in virtual time. The node, the SDK and the archive run unchanged.
"""

import asyncio
import random
from contextlib import AsyncExitStack, contextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvorum._client import AsyncClient
from kvorum._cluster import backup
from kvorum._io.environment import Environment
from kvorum._undo import sources
from kvorum_cli.archiver import archiver, bases, change_feed, reporter, retention
from kvorum_proto.cluster_pb2 import StatusResponse
from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.api.native.backup_service import BackupService
from kvorum_server.node.status import backup_header, group_status
from tests.simulator.clients.process import CheckedRollbackGuard
from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, ProcessCluster
from tests.simulator.scenarios.scripted_cluster import scripted_options
from tests.simulator.world.scheduler import SECOND

EPOCH_US = 1_800_000_000 * SECOND
"""The true time at which a simulation starts."""
DURATION_MAX = 3600 * SECOND


def seconds_text(time_us):
    return f"{(time_us - EPOCH_US) / SECOND:.4f}"


class Site:
    """A cluster, by default of one node. The faults affect only its first node, `node`.

    `leader_error` and `follower_error` are clock errors in seconds. `changes` override fields of
    the simulator's ``Options``.
    """

    def __init__(self, seed, partitions, name=b"production", nodes=1, **changes):
        # Auth requires the TLS options. The simulator never opens these files.
        tls = {"tls_certificate": "node.pem", "tls_key": "key", "tls_ca": "ca"}
        config = replace(QUIET_CONFIG, **tls)
        options = scripted_options(nodes=nodes, config=config, partitions=partitions, **changes)
        self._setup = ProcessCluster(seed, options)
        self._cluster = self._setup.cluster
        self._cluster.bootstrap.cluster_id = name.ljust(16)
        self._chance = random.Random(f"{seed} site")
        self.cluster_id = self._cluster.bootstrap.cluster_id.hex()
        self.groups = range(1, partitions + 1)
        self.nodes = self._cluster.nodes
        self.node = self.nodes[0]
        # The simulator's checkers would report a return to a disk snapshot as a lost write.
        self.node.is_copy = nodes == 1
        check_turn = self._cluster.turn_finished

        def turn_finished(node, effects):
            if nodes > 1:
                check_turn(node, effects)
            self.after_turn()

        self._cluster.turn_finished = turn_finished
        self.kv = None
        """The client of the program that `run` runs."""
        self.after_turn = lambda: None
        self.leader_error = 0
        self.follower_error = 0
        self.store_delay = 0.005
        """The mean seconds that a blocking call waits before and after its work."""

    @property
    def now_us(self):
        """The true Unix time."""
        return EPOCH_US + self._setup.scheduler.now

    def run(self, program):
        """Start the node, and return the result of `program(kv)`."""
        results = []

        async def main(kv):
            self.kv = kv
            results.append(await program(kv))

        scheduler = self._setup.scheduler
        with self._virtual_time():
            try:
                for node in self.nodes[1:]:
                    node.start()
                self.start_node()
                process = self.spawn(main)
                while not process.has_ended:
                    assert scheduler.now < DURATION_MAX, "the scenario hangs"
                    scheduler.run(until=scheduler.now + SECOND)
            finally:
                self._setup.simulation.close()
        return results[0]

    def spawn(self, program):
        """Run `program(kv)` in a new process, and return the process."""

        async def main(process):
            async with AsyncExitStack() as clients:
                await program(await _Client(process, self._dial, clients).opened())

        process = self._setup.enter(main)
        process.start()
        return process

    def start_node(self):
        self.node.start()
        self.set_leader_error(self.leader_error)
        self._cluster.links_changed()

    def kill_node(self):
        self.node.crash(power_loss=False)
        self._cluster.links_changed()

    def set_leader_error(self, seconds):
        self.leader_error = seconds
        self.set_clock_error(self.node, seconds)

    def set_clock_error(self, node, seconds):
        node.wall_offset = self.now_us / SECOND + seconds - node.clock()

    def set_jitter(self, seconds):
        """Set the mean of the random delay that each message gets."""
        self._cluster.network.delay_mean = int(seconds * SECOND)

    def set_round_trip(self, seconds):
        self._cluster.network.delay_min = int(seconds / 2 * SECOND)

    def snapshot(self):
        """Return a copy of the node's disk."""
        chance = random.Random(self._chance.random())
        return self.node.disk.copy(chance), self.node.engine.copy(chance)

    def mount(self, snapshot):
        """Replace the disk of the stopped node. Existing clients may then raise WrongCluster."""
        self.node.disk, self.node.engine = snapshot
        for process in self._setup.processes:
            process.may_see_rollback = True

    async def _dial(self, address, method):
        await asyncio.sleep(0.001)
        (node,) = (one for one in self.nodes if one.name == address.partition(":")[0])
        if not node.alive:
            raise StreamBroken("connection refused")
        return _Call(node, method)

    async def _blocking_call(self, call):
        await asyncio.sleep(self._chance.expovariate(1 / self.store_delay))
        result = call()
        await asyncio.sleep(self._chance.expovariate(1 / self.store_delay))
        return result

    @contextmanager
    def _virtual_time(self):
        def monotonic():
            return asyncio.get_running_loop().time()

        clocks = SimpleNamespace(
            time_ns=lambda: (self.now_us + int(self.follower_error * SECOND)) * 1000,
            monotonic=monotonic,
        )
        with pytest.MonkeyPatch.context() as patch:
            for module in (archiver, bases, reporter, change_feed, backup):
                patch.setattr(module, "time", clocks)
            for module in (change_feed, backup):
                patch.setattr(module, "boot_time", monotonic)
            for module in (archiver, bases, retention, sources):
                patch.setattr(module, "in_daemon_thread", self._blocking_call)
            yield


class _Client(AsyncClient):
    """A client of `process`, which the exit stack `clients` closes."""

    def __init__(self, process, dial, clients):
        self._arguments = process, dial, clients
        self._environment = Environment(
            connect=process.connect,
            dial=dial,
            clock=process.loop.boot_time,
            randomness=process.generator,
            process=lambda: "simulated process",
        )
        super().__init__(list(process.nodes), timeout=30)
        self._caller.dispatcher.rollbacks = CheckedRollbackGuard(process)

    async def opened(self):
        *_, clients = self._arguments
        return await clients.enter_async_context(self)

    async def successor(self):
        """Return the new client that this process would have after a restart."""
        return await _Client(*self._arguments).opened()


class _Call:
    """A ``Cluster.Status`` or ``Cluster.Backup`` call, served on the caller's event loop."""

    def __init__(self, node, method):
        self._node = node
        self._manager = node.manager
        self._method = method
        self._responses = []

    async def write(self, request):
        await asyncio.sleep(0.001)
        self._check_connection()
        if self._method == "Cluster/Status":
            self._responses.append(self._status().SerializeToString())
            return
        assert self._method == "Cluster/Backup", self._method
        service = BackupService(
            config=self._node.config,
            header=lambda: backup_header(self._manager, "simulated"),
            view=self._manager.view,
            complete=lambda _group: None,
            fail=asyncio.get_running_loop().report_error,
        )
        await service.serve(request, SimpleNamespace(write=self._respond))

    async def read(self):
        await asyncio.sleep(0.01)
        self._check_connection()
        return self._responses.pop(0) if self._responses else None

    async def close(self):
        self._responses.clear()

    async def _respond(self, response):
        self._responses.append(response)

    def _check_connection(self):
        if self._node.manager is not self._manager:
            raise StreamBroken("connection reset")

    def _status(self):
        manager = self._manager
        return StatusResponse(
            cluster_id=manager.bootstrap.cluster_id,
            identity=manager.identity,
            name=self._node.name,
            groups=[group_status(one, "", 0, manager.fitness) for one in manager.replicas.values()],
        )
