"""Runs the workload of etcd's API on the control host, which also reaches isolated nodes."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator

import grpc.aio

from kvorum_server.transport.status import Status
from tests.chaos.cluster import Nodes
from tests.kit.cluster import NodeProcess
from tests.kit.etcd_stub import UNLIMITED
from tests.kit.etcd_workload import EtcdWorkload, RpcFailed
from tests.simulator.checks.checkers import Violation

WORKERS = 3
STEPS_PER_CONNECTION = 20
PAUSE_SECONDS = 0.05


class GrpcRpc:
    """Adapts a call of grpcio to the workload's ``Rpc``."""

    def __init__(self, call: grpc.aio.StreamStreamCall, requests: asyncio.Queue) -> None:
        self._call = call
        self._requests = requests

    async def write(self, message: bytes, *, is_last: bool = False) -> None:
        self._requests.put_nowait(message)
        if is_last:
            self._requests.put_nowait(None)

    async def read(self) -> bytes:
        try:
            message = await self._call.read()
        except grpc.aio.AioRpcError as error:
            status = Status[error.code().name]
            # grpcio reports a write to a broken connection as INTERNAL.
            is_lost = "Internal error from Core" in error.details()
            raise RpcFailed(Status.UNAVAILABLE if is_lost else status, error.details()) from None
        if message is grpc.aio.EOF:
            raise RpcFailed(Status.OK, "the call has no response")
        return message


class GrpcConnection:
    """Adapts a channel of grpcio to the workload's ``Transport``."""

    def __init__(self, nodes: Nodes, node: NodeProcess) -> None:
        self._nodes, self._name = nodes, node.name
        options = (*UNLIMITED, ("grpc.use_local_subchannel_pool", 1))
        self.channel = grpc.aio.insecure_channel(node.address, options)

    @contextlib.asynccontextmanager
    async def open(self, path: str) -> AsyncIterator[GrpcRpc]:
        requests: asyncio.Queue[bytes | None] = asyncio.Queue()

        async def messages() -> AsyncIterator[bytes]:
            while (message := await requests.get()) is not None:
                yield message

        call = self.channel.stream_stream(path)(messages())
        try:
            yield GrpcRpc(call, requests)
        finally:
            call.cancel()
            requests.put_nowait(None)

    def process(self) -> str:
        return f"{self._name} (pid {self._nodes.by_name[self._name].pid})"


class EtcdClients:
    """Workers that move between random nodes."""

    def __init__(self, nodes: Nodes, seed: int) -> None:
        self._nodes = nodes
        self._generator = random.Random(f"{seed}/etcd")
        self._workload = EtcdWorkload(self._generator)
        self._is_stopping = False
        self._workers = asyncio.gather(*(self._work() for _ in range(WORKERS)))

    @property
    def responses(self) -> int:
        """The number of successful calls."""
        return sum(call.response is not None for call in self._workload.history.calls)

    async def _work(self) -> None:
        while not self._is_stopping:
            node = GrpcConnection(self._nodes, self._generator.choice(self._nodes.cluster.nodes))
            async with node.channel:
                for _ in range(STEPS_PER_CONNECTION):
                    await asyncio.sleep(PAUSE_SECONDS)
                    if self._is_stopping or not await self._workload.step(node):
                        break

    async def finish(self) -> list[str]:
        """Stop the workers, and return the violations in their history."""
        self._is_stopping = True
        node = GrpcConnection(self._nodes, self._nodes.cluster.nodes[0])
        try:
            async with node.channel:
                await self._workers
                await self._workload.finish(node)
        except Violation as violation:
            return [f"etcd's API: {violation}"]
        return []
