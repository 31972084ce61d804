"""Add and remove the members of a real cluster through the CLI."""

import asyncio
import json
from dataclasses import dataclass
from pathlib import Path

from kvorum import Membership
from kvorum_proto.net.endpoints import is_loopback
from tests.kit.cluster import (
    Cluster,
    Location,
    NodeProcess,
    loopback,
    run_program,
)
from tests.kit.fork_server import KVORUM


@dataclass(frozen=True)
class CommandResult:
    """The result of a CLI command."""

    code: int
    output: str
    error_output: str


async def kvorum(cluster: Cluster, *arguments: str) -> CommandResult:
    """Run ``kvorum`` to completion."""
    argv = ("--endpoints", cluster.endpoints, "--timeout", "30", *arguments)
    ended = await asyncio.to_thread(run_program, KVORUM, *argv)
    return CommandResult(ended.returncode, ended.stdout, ended.stderr)


async def done(cluster: Cluster, *arguments: str) -> str:
    """Run ``kvorum``, assert that it succeeds, and return its output."""
    answer = await kvorum(cluster, *arguments)
    assert answer.code == 0, answer
    return answer.output


async def membership(cluster: Cluster) -> Membership:
    async with cluster.client() as kv:
        return await kv.membership()


async def newcomer(
    cluster: Cluster, directory: Path, name: str, location: Location, command: str
) -> NodeProcess:
    """Start a node with the `command` that the CLI printed for it."""
    argv = command.split()
    members = argv[argv.index("--join") + 1]
    printed = f"kvorum-server --name {name} --listen {location.address} --join {members}"
    assert command == printed + ("" if is_loopback(location.address) else " --insecure")
    node = NodeProcess(name, location, directory, ["--join", members])
    cluster.nodes.append(node)
    node.start()
    return node


async def add(cluster: Cluster, directory: Path, name: str, *options: str) -> NodeProcess:
    (location,) = loopback(1)
    arguments = ["member", "add", name, location.address, *options, "--output", "json"]
    answer = json.loads(await done(cluster, *arguments))
    return await newcomer(cluster, directory, name, location, answer["start"])


def node_of(cluster: Cluster, name: str) -> NodeProcess:
    return next(node for node in cluster.nodes if node.name == name)


async def wait_for_removal(cluster: Cluster, name: str) -> None:
    """Wait for a removed node to exit, and drop it from `cluster`."""
    node = node_of(cluster, name)
    assert await asyncio.to_thread(node.wait) == 0, node.log[-2000:]
    cluster.nodes.remove(node)
