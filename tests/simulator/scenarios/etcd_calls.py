"""A scenario of clients that use etcd's API at any node, as Kubernetes does.

The workload and its checks are shared with the chaos tests (``tests/kit/etcd_workload.py``).
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace

from kvorum._client import AsyncClient
from tests.kit.etcd_workload import EtcdWorkload, RpcFailed
from tests.simulator.checks.checkers import require
from tests.simulator.clients.grpc_channel import CallFailed, Channel, GrpcCall
from tests.simulator.clients.grpc_user import GrpcUser
from tests.simulator.clients.process import Process
from tests.simulator.options import Options
from tests.simulator.scenarios.grpc_calls import GrpcScenario
from tests.simulator.scenarios.run import ScenarioRun
from tests.simulator.world.cluster import Cluster

STEPS_MAX = 3
"""The number of concurrent workload steps in an act."""


def options_for_etcd(options: Options) -> Options:
    """Enable etcd's API, and leave compaction to the workload."""
    config = replace(
        options.config,
        etcd_tag="k8s" if options.partitions > 1 else "",
        history_revisions_max=0,
        history_age_ms=0,
    )
    return replace(options, config=config)


class SimulatedRpc:
    """Adapts a ``GrpcCall`` to the workload's ``Rpc``."""

    def __init__(self, call: GrpcCall) -> None:
        self._call = call

    async def write(self, message: bytes, *, is_last: bool = False) -> None:
        self._call.write(message, is_last=is_last)

    async def read(self) -> bytes:
        message = await self._call.read()
        require(message is not None, "a call of etcd's API ended with OK but has no response")
        return message


class SimulatedConnection:
    """Adapts a ``Channel`` to the workload's ``Transport``."""

    def __init__(self, channel: Channel, cluster: Cluster) -> None:
        self._channel = channel
        self._node = next(node for node in cluster.nodes if node.number == channel.node)

    @contextlib.asynccontextmanager
    async def open(self, path: str) -> AsyncIterator[SimulatedRpc]:
        try:
            with self._channel.open(path, None) as call:
                yield SimulatedRpc(call)
        except CallFailed as failure:
            raise RpcFailed(failure.status, failure.message) from None

    def process(self) -> str:
        return f"{self._node.name} ({self._node.number}.{self._node.incarnation})"


class EtcdCalls(GrpcScenario):
    """The scenario of etcd's API."""

    def __init__(self, run: ScenarioRun) -> None:
        super().__init__(run)
        self._cluster.leases_expire = False
        self.workload = EtcdWorkload(run.generator)

    async def _connect(self, user: GrpcUser) -> SimulatedConnection:
        return SimulatedConnection(await user.connect(), self._cluster)

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Run concurrent steps on one connection, and sometimes move to another node."""
        user = self._user(process)
        node = await self._connect(user)
        steps = [self.workload.step(node) for _ in range(self._generator.randint(1, STEPS_MAX))]
        has_succeeded = all(await asyncio.gather(*steps))
        # Clients that stay with a failing node are the ones that can see stale data.
        is_leaving = not has_succeeded and process.faults_stopped
        if is_leaving or self._generator.random() < 0.2:
            user.disconnect()
        if not has_succeeded:
            raise TimeoutError("a call failed")

    async def check(self, kv: AsyncClient) -> None:
        """Check the history and the nodes' resources."""
        user = self._user(self._setup.processes[-1])
        members = [node.number for node in self._cluster.members if node.alive]
        while (await user.connect()).node not in members:
            user.disconnect()
        await self.workload.finish(await self._connect(user))
        await self._check_resources()
