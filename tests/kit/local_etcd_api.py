"""An in-process node with clients of both etcd's API and kvorum's."""

import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from kvorum import AsyncClient
from kvorum_server.node.node import Node
from tests.kit.etcd_stub import UNLIMITED, EtcdStub
from tests.kit.local_node import local_node


@dataclass
class LocalEtcdApi:
    node: Node
    kv: AsyncClient
    etcd: EtcdStub


@contextlib.asynccontextmanager
async def serving(directory: Path, **options: Any) -> AsyncIterator[LocalEtcdApi]:
    """Yield a single node that runs with `options`, and its clients."""
    async with (
        local_node(directory, **options) as node,
        AsyncClient(node.config.listen) as kv,
        grpc.aio.insecure_channel(node.config.listen, UNLIMITED) as channel,
    ):
        yield LocalEtcdApi(node, kv, EtcdStub(channel))


async def failure(call: Any) -> tuple[str, str]:
    """Return the name of the status and the message with which the gRPC `call` fails."""
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call
    return raised.value.code().name, raised.value.details()
