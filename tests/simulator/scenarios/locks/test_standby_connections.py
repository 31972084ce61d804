"""A client that renews leases needs no new connection after a failover."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from kvorum import AsyncClient
from kvorum._kv.leases.renewal import RENEWALS_PER_TTL
from kvorum_server.config.options import Config
from tests.simulator.clients.process import Process, ProcessClient, ProcessStream
from tests.simulator.scenarios.process_cluster import ProcessCluster, quiet_cluster

TTL = 10.0
RENEWAL_SECONDS = TTL / RENEWALS_PER_TTL


class StalledStream(ProcessStream):
    async def write(self, frame: bytes) -> None:
        await asyncio.Event().wait()


class Holder:
    """A client whose only endpoint is the leader, and the faults of its cluster."""

    def __init__(self, setup: ProcessCluster, process: Process) -> None:
        self._cluster, self._process = setup.cluster, process
        self.dials = 0
        self.handshakes_stall = False
        """Whether new connections hang, as they do while all clients reconnect together."""
        process.connect = self._connect
        self.kv: AsyncClient = ProcessClient(process, [self.leader.address])

    def _connect(self, address: str, method: str) -> ProcessStream:
        self.dials += 1
        kind = StalledStream if self.handshakes_stall else ProcessStream
        return kind(self._process, address, method)

    @property
    def leader(self):
        group = self._cluster.key_groups[0]
        replicas = self._cluster.holders(group)
        return next(one for one in replicas if one.manager.replicas[group].is_leader)

    @property
    def followers(self):
        group = self._cluster.key_groups[0]
        return [one for one in self._cluster.holders(group) if one is not self.leader]

    async def fail(self, nodes, seconds: float, fault: str = "crash") -> None:
        """Crash or pause `nodes`, and bring them back after `seconds`."""
        for node in nodes:
            node.pause() if fault == "pause" else node.crash(power_loss=False)
        self._cluster.links_changed()
        await asyncio.sleep(seconds)
        for node in nodes:
            node.resume() if fault == "pause" else node.start()
        self._cluster.links_changed()


def run(scenario: Callable[[Holder], Awaitable[None]], **options) -> None:
    async def program(process: Process) -> None:
        await asyncio.sleep(TTL)  # the preferred leader takes over
        holder = Holder(setup, process)
        async with holder.kv:
            await scenario(holder)

    with quiet_cluster(config=Config(), **{"nodes": 3} | options) as setup:
        setup.enter(program).start()


@pytest.mark.parametrize("fault", ["crash", "pause"])
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.rotated(after=1)
def test_lock_survives_a_failover_while_new_connections_stall(nodes: int, fault: str) -> None:
    async def scenario(holder: Holder) -> None:
        async with holder.kv.lock("job", ttl=TTL) as lock:
            await asyncio.sleep(RENEWAL_SECONDS + 1)
            assert holder.dials == nodes
            holder.handshakes_stall = True
            await holder.fail([holder.leader], 2 * TTL, fault)
            assert lock.held

    run(scenario, nodes=nodes, replicas=nodes)


def test_standby_connections_are_reopened_after_followers_restart() -> None:
    async def scenario(holder: Holder) -> None:
        async with holder.kv.lock("job", ttl=TTL) as lock:
            await asyncio.sleep(RENEWAL_SECONDS + 1)
            for follower in holder.followers:
                await holder.fail([follower], 1)
                await asyncio.sleep(RENEWAL_SECONDS + 1)
            holder.handshakes_stall = True
            await holder.fail([holder.leader], 2 * TTL)
            assert lock.held

    run(scenario)


def test_dead_replica_is_dialled_once_per_renewal() -> None:
    async def scenario(holder: Holder) -> None:
        async with holder.kv.lock("job", ttl=TTL):
            await asyncio.sleep(RENEWAL_SECONDS + 1)
            holder.dials = 0
            await holder.fail(holder.followers[:1], 6 * RENEWAL_SECONDS)
            assert holder.dials == 6

    run(scenario)


def test_nodes_without_a_replica_get_no_standby_connection() -> None:
    async def scenario(holder: Holder) -> None:
        name = await anext(
            name for name in "abcdefgh" if (await holder.kv.partition_of(name)).group == 1
        )
        async with holder.kv.lease(ttl=TTL) as lease:
            await holder.kv.put(name, "up", lease=lease)
            await asyncio.sleep(2 * TTL)
        assert holder.dials == 3

    run(scenario, nodes=5, replicas=3, partitions=2)


def test_locks_that_end_before_their_first_renewal_open_no_standby_connection() -> None:
    async def scenario(holder: Holder) -> None:
        for _ in range(20):
            async with holder.kv.lock("job", ttl=TTL):
                await asyncio.sleep(1)
        assert holder.dials == 1

    run(scenario)
