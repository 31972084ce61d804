"""Run a node in the test's process."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from kvorum_server.config.options import Config
from kvorum_server.node.node import Node
from tests.kit.cluster import eventually, free_ports


def config_of(directory: Path, **options: str) -> Config:
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    options = {"initial_cluster": f"n1={address}", "log_format": "json"} | options
    return Config(data=directory, listen=address, segment_bytes=64 * 1024, **options)  # type: ignore[arg-type]


async def leads(node: Node) -> None:
    async def is_leader() -> bool:
        if "core" not in vars(node):
            return False
        leaders = [partition.leader for partition in node.core.hello().table.partitions]
        return leaders == [node.config.listen] and node.core.manager.replicas[0].is_leader

    await eventually(is_leader, "the node leads its cluster")


async def running(config: Config, scenario: Callable[[Node], Awaitable[None]]) -> int:
    """Run a node, call `scenario` once it is the leader, and return the exit code."""
    node = Node(config)
    task = asyncio.create_task(node.run())
    try:
        await leads(node)
        await scenario(node)
    finally:
        if not node._stopped.done():
            node.begin_stop()
        code = await task
    return code
