"""A real node that runs on the test's own event loop, so that the test can inspect it."""

import asyncio
import contextlib
import gc
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import structlog

from kvorum_server.config.options import Config
from kvorum_server.node.node import Node
from tests.kit.cluster import UNREACHABLE, eventually, free_ports


@contextlib.asynccontextmanager
async def local_node(
    directory: Path, *, has_cluster: bool = True, **options: Any
) -> AsyncIterator[Node]:
    """Yield a single node that leads its cluster, or one that waits for a missing second node."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    members = f"n1={address}" if has_cluster else f"n1={address},n2={UNREACHABLE}"
    options = {"segment_bytes": 1 << 20, "log_format": "json", **options}
    node = Node(Config(data=directory, listen=address, initial_cluster=members, **options))
    task = asyncio.create_task(node.run())

    async def is_ready() -> bool:
        if task.done():
            task.result()
        if not node._health_at:
            return False
        leaders = [partition.leader for partition in node.core.hello().table.partitions]
        return not has_cluster or (bool(leaders) and all(leaders))

    try:
        with pytest.MonkeyPatch.context() as patch:
            # A node freezes all objects at startup. Here they must be freed after the test.
            patch.setattr(gc, "freeze", lambda: None)
            await eventually(is_ready, "the node serves")
        yield node
    finally:
        if not task.done():
            node.begin_stop()
        code = await task
        structlog.reset_defaults()
    assert code == 0, "the node has failed"
